//! The write path, which proposes a write and retries until its outcome is known.

use super::errors::{consensus_error, outcome_error};
use super::outage::LeaderWait;
use super::session::Request;
use super::trace::Trace;
use super::{AttemptError, Authorized, FORWARD_TIMEOUT, Leader, PartitionRef, RETRY_DELAY, Router};
use crate::auth::{Caller, ReadConsistency, Requirement};
use crate::limits::pauses::ConnectedAt;
use crate::peer::frame::{Call, Reply};
use crate::telemetry::metrics::Hop;
use crate::text::display_key;
use bytes::Bytes;
use mareedb_api::{ApiError, ErrorCode};
use mareedb_config::MESSAGE_EXTRA_BYTES;
use mareedb_ipc::planted;
use mareedb_ipc::wire::stable::command::{
    ClientSignature, Command, IdempotencyKey, Op, OpResult, Outcome, SessionRef, Txn, TxnResult, encode_command,
};
use mareedb_ipc::wire::stable::etcd::{EtcdRequest, Step};
use mareedb_ipc::wire::{GroupId, decode};
use std::pin::pin;
use tokio::time::{Instant, timeout_at};

/// A transaction and its caller.
struct Write<'a> {
    caller: &'a Caller,
    /// The authorized user's name, or empty if there is no user.
    by: &'a str,
    /// The operation name used in metrics.
    operation: &'static str,
    txn: &'a Authorized<Txn>,
    idempotency: Option<IdempotencyKey>,
    signature: Option<Box<ClientSignature>>,
    /// The target partition, or `None` for the partition of the first key.
    partition: Option<&'a PartitionRef>,
}

impl Router {
    /// Applies a transaction once, however often it has to be proposed. `operation` is its name in metrics.
    ///
    /// # Errors
    /// Returns the state machine's rejection. Once `deadline` has passed, returns NO_QUORUM or NOT_READY if the write
    /// was definitely not proposed, and OUTCOME_UNKNOWN otherwise.
    pub async fn write(
        &self,
        caller: &Caller,
        operation: &'static str,
        txn: Txn,
        idempotency: Option<IdempotencyKey>,
        signature: Option<Box<ClientSignature>>,
        deadline: Instant,
    ) -> Result<TxnResult, ApiError> {
        let (txn, permit) = self.authorize(caller, operation, txn, ReadConsistency::Linearizable, deadline).await?;
        // Boxed, because most writes have no lease.
        if txn.needs_watch_level()
            && txn.etcd().is_none()
            && let Err(error) = Box::pin(self.allow_attaching(caller, &permit.grant, &txn, deadline)).await
        {
            permit.finish_write(Err(&error));
            return Err(error);
        }
        let write =
            Write { caller, by: &permit.grant.user, operation, txn: &txn, idempotency, signature, partition: None };
        let mut may_adopt = true;
        let result = loop {
            match self.write_by(&write, deadline).await {
                // The partition may not have adopted the lease yet. Boxed, because this path is rare.
                Err(error) if error.code == ErrorCode::NotFound && std::mem::take(&mut may_adopt) => {
                    match Box::pin(self.adopt_leases(&first_key(&txn), &txn, deadline)).await {
                        Ok(true) => {}
                        Ok(false) => break Err(error),
                        Err(error) => break Err(error),
                    }
                }
                result => break result,
            }
        };
        let result = match result {
            Err(error) if error.code == ErrorCode::NotFound => {
                Box::pin(self.await_ends_of_leases(&txn, deadline)).await.and(Err(error))
            }
            result => result,
        };
        permit.finish_write(result.as_ref());
        result
    }

    /// Executes an internal operation on a whole partition. Fails with [`super::outdated`] if the partition has been
    /// split.
    pub(crate) async fn write_in(
        &self,
        partition: &PartitionRef,
        operation: &'static str,
        op: Op,
        deadline: Instant,
    ) -> Result<Option<OpResult>, ApiError> {
        Ok(self.write_in_for("", partition, operation, op, deadline).await?.results.pop())
    }

    /// Like [`Router::write_in`], but records the changes under the name of a user whose request was authorized
    /// already.
    pub(crate) async fn write_in_for(
        &self,
        by: &str,
        partition: &PartitionRef,
        operation: &'static str,
        op: Op,
        deadline: Instant,
    ) -> Result<TxnResult, ApiError> {
        let write = Write {
            caller: Caller::internal(),
            by,
            operation,
            txn: &Authorized::internal(op.into()),
            idempotency: None,
            signature: None,
            partition: Some(partition),
        };
        self.write_by(&write, deadline).await
    }

    /// Selects the partition for a write. A write that spans partitions is rejected, unless the selected partition may
    /// hold the outcome of an earlier request.
    fn route(&self, write: &Write<'_>, key: &[u8], rejected_by: Option<GroupId>) -> Result<PartitionRef, AttemptError> {
        let partition = match write.partition {
            Some(_) if rejected_by.is_some() => return Err(AttemptError::Final(super::outdated())),
            Some(partition) => partition.clone(),
            None if write.txn.etcd().is_some() => PartitionRef::etcd(),
            None => self.group_of(key)?.0,
        };
        if (write.idempotency.is_none() || rejected_by == Some(partition.group))
            && !write.txn.is_within(&partition.range)
        {
            return Err(AttemptError::Final(spans_partitions(write.txn, key, partition.group)));
        }
        Ok(partition)
    }

    fn command(&self, write: &Write<'_>, origin: SessionRef, epoch: u64) -> Command {
        let (txn, by) = (Txn::clone(write.txn), write.by.to_owned());
        match (write.idempotency.clone().filter(|_| !planted("idempotency-key-dropped")), write.signature.clone()) {
            (Some(IdempotencyKey { key, .. }), Some(signature)) => {
                Command::Signed { origin, epoch, idempotency_key: key, txn, signature }
            }
            (idempotency, _) if self.is_partitioned() => {
                Command::WriteAfter { origin, epoch, idempotency, txn, by, after: self.highest_seen() }
            }
            (idempotency, _) if !by.is_empty() => Command::WriteBy { origin, epoch, idempotency, txn, by },
            (idempotency, _) => Command::Write { origin, epoch, idempotency, txn },
        }
    }

    async fn write_by(&self, write: &Write<'_>, deadline: Instant) -> Result<TxnResult, ApiError> {
        let Write { caller, by, operation, txn, .. } = *write;
        let (connected_at, policy_version) = (self.pauses.connection(), self.access.version());
        let needs_level = txn.needs_watch_level() || !by.is_empty();
        if needs_level {
            // MEM-6: a node that does not know the operation would crash on it.
            self.await_watch_level(deadline).await?;
        }
        let key = match write.partition {
            Some(partition) if !partition.group.is_etcd() => partition.range.start.clone(),
            _ => first_key(txn),
        };
        self.check_disk_space(&key, txn).map_err(|mut error| {
            if write.idempotency.is_some() {
                error.message.push_str("; if this was a retry, an earlier attempt may have been applied");
            }
            error
        })?;
        let trace = Trace::start(self, operation, &key);
        let (mut uncertain, mut is_retry, mut rejected_by) = (false, false, None);
        let mut request: Option<(GroupId, Request, Bytes)> = None;
        let leader_wait = LeaderWait::new(self);
        loop {
            // ACCESS-2: the caller's permissions may have been revoked while the write waited.
            let allowed = match std::mem::replace(&mut is_retry, true) {
                true => {
                    Box::pin(async {
                        self.allow(caller, operation, Requirement::Txn(txn), ReadConsistency::Linearizable, deadline)
                            .await?;
                        match self.access.version() == policy_version {
                            true => Ok(()),
                            false => self.allow_revoking(caller, txn, deadline).await,
                        }
                    })
                    .await
                }
                false => Ok(()),
            };
            let attempt = async {
                allowed.map_err(AttemptError::Final)?;
                // PART-4: retry in the same group until it reports an outcome, even if the key has since moved.
                let (group, command) = match &request {
                    Some((group, _, command)) => (*group, command.clone()),
                    None => {
                        let PartitionRef { group, range } = self.route(write, &key, rejected_by)?;
                        self.open_session(group, connected_at).await?;
                        let open = self.sessions.start_request(group);
                        let command = encode_command(&self.command(write, open.origin, range.epoch));
                        self.check_command(&command)?;
                        trace.set_route(group, Some(open.origin.into()));
                        request = Some((group, open, command.clone()));
                        (group, command)
                    }
                };
                let outcome = self.propose(Some(&trace), group, command, connected_at, deadline).await?;
                Ok::<_, AttemptError>(outcome)
            };
            let result = match timeout_at(deadline, attempt).await {
                Ok(result) => result,
                // The deadline interrupted an attempt, which may have proposed the write.
                Err(_) if request.is_some() => Err(AttemptError::Uncertain),
                // Without a session nothing was proposed.
                Err(_) => Err(AttemptError::NotProposed(
                    ErrorCode::NoQuorum,
                    "the gateway's session was not opened in time".into(),
                )),
            };
            let failure = match result {
                Ok(outcome) => match outcome {
                    Outcome::Done(result) => {
                        if let Some((group, ..)) = request.as_ref().filter(|(group, ..)| !group.is_etcd()) {
                            self.observe_revision(result.revision);
                            if write.partition.is_none() && self.is_partitioned() {
                                self.metrics.partition_writes.count(*group);
                            }
                        }
                        return Ok(result);
                    }
                    // This attempt applied nothing, but the outcome of any earlier attempt was lost with the session
                    // (ONCE-1).
                    Outcome::SessionUnknown => {
                        if let Some((of, lost, _)) = request.take() {
                            self.sessions.on_unknown(of, lost.origin.session);
                        }
                        if uncertain {
                            return Err(ApiError::new(
                                ErrorCode::OutcomeUnknown,
                                "the gateway's session expired before the outcome was known",
                            ));
                        }
                        rerouted("the gateway's session had expired")
                    }
                    // No attempt with this sequence number has been or will be applied, so reroute the write with a new
                    // number.
                    Outcome::WrongEpoch { .. } => {
                        (rejected_by, uncertain) = (request.take().map(|(group, ..)| group), false);
                        rerouted("the key's partition accepts no writes until its split is complete")
                    }
                    // All members support the format level, and the group will log it shortly.
                    Outcome::Unsupported if needs_level => {
                        request = None;
                        rerouted("the partition has not enabled the required format level yet")
                    }
                    other => return Err(outcome_error(other)),
                },
                // This rejection does not rule out that an earlier attempt takes effect (ONCE-1).
                Err(AttemptError::Final(error)) if uncertain && !planted("uncertainty-forgotten") => {
                    return Err(ApiError::new(
                        ErrorCode::OutcomeUnknown,
                        format!(
                            "an attempt received no response, so the write may or may not take effect; a retry was \
                             rejected: {}",
                            error.message
                        ),
                    ));
                }
                Err(AttemptError::Final(error)) => return Err(error),
                Err(AttemptError::Uncertain) => {
                    uncertain = true;
                    request.take_if(|_| planted("retry-renumbered"));
                    AttemptError::Uncertain
                }
                Err(not_proposed) => match self.route(write, &key, None) {
                    // A write that may have been proposed keeps waiting for its outcome.
                    Ok(partition) if !uncertain => leader_wait.limit(partition.group, not_proposed),
                    _ => not_proposed,
                },
            };
            if Instant::now() >= deadline || matches!(failure, AttemptError::Final(_)) {
                return Err(if uncertain {
                    ApiError::new(
                        ErrorCode::OutcomeUnknown,
                        "no response within timeout_ms; the write may or may not take effect",
                    )
                } else {
                    failure.into_api_error()
                });
            }
            trace.on_wait();
            self.wait_to_retry(RETRY_DELAY, deadline).await;
        }
    }

    async fn open_session(&self, group: GroupId, connected_at: ConnectedAt) -> Result<(), AttemptError> {
        if self.is_bft() {
            let me = self.view().and_then(|view| view.me.id);
            self.sessions.set_owner(me.ok_or_else(|| self.no_group())?);
        }
        self.sessions.renew_after(self.pauses.last_end_us());
        if self.sessions.session_to_open(group).is_none() {
            return Ok(());
        }
        let _guard = self.sessions.opening(group).lock_owned().await;
        let Some(session) = self.sessions.session_to_open(group) else {
            return Ok(());
        };
        let node = self.view().and_then(|view| view.me.id).ok_or_else(|| self.no_group())?;
        let command = encode_command(&Command::OpenSession { session, node });
        let limit = Instant::now() + FORWARD_TIMEOUT;
        let outcome = self.propose(None, group, command, connected_at, limit).await;
        match outcome {
            Ok(Outcome::SessionOpen) => {
                self.sessions.on_opened(group, session);
                Ok(())
            }
            Ok(other) => Err(AttemptError::Final(outcome_error(other))),
            // The write itself was not proposed.
            Err(AttemptError::Uncertain) => {
                Err(AttemptError::NotProposed(ErrorCode::NoQuorum, "the gateway's session could not be opened".into()))
            }
            Err(other) => Err(other),
        }
    }

    /// Checks that a command fits in the rings, which hold slightly more than the largest request.
    fn check_command(&self, command: &Bytes) -> Result<(), AttemptError> {
        let max = self.config.limits.request_bytes_max;
        if command.len() as u64 <= max + MESSAGE_EXTRA_BYTES / 2 {
            return Ok(());
        }
        Err(AttemptError::Final(
            ApiError::new(
                ErrorCode::ValueTooLarge,
                format!(
                    "the request is {} bytes long, including comparisons and all branches; the limit is {max} \
                     (limits.request_bytes_max)",
                    command.len()
                ),
            )
            .with_remedy("Split the request, or raise limits.request_bytes_max on all nodes."),
        ))
    }

    /// Makes one attempt to have the group's leader apply a command.
    pub(super) async fn propose(
        &self,
        trace: Option<&Trace<'_>>,
        group: GroupId,
        command: Bytes,
        connected_at: ConnectedAt,
        deadline: Instant,
    ) -> Result<Outcome, AttemptError> {
        let leader = self.leader_of(group)?;
        let response = pin!(async {
            let until = self.permit(connected_at, deadline)?;
            match &leader {
                Leader::Local => {
                    let started = self.enter(trace, Hop::Propose, None);
                    let proposal = self.calls.propose(group, command, until).await;
                    self.leave(trace, Hop::Propose, started);
                    if let Some(steps) = proposal.steps {
                        self.metrics.record_steps(&steps);
                        if let Some(trace) = trace {
                            trace.set_leader_steps(steps);
                        }
                    }
                    Ok(proposal.result)
                }
                Leader::Remote(node, addr) => {
                    let call = Call::Propose { group, command };
                    let reply = self.forward_for(trace, Some(*node), addr, deadline, call);
                    match reply.await? {
                        Reply::Proposed(result) => Ok(result),
                        _ => Err(AttemptError::Uncertain),
                    }
                }
            }
        });
        let result = self.unless_leader_changes(group, &leader, response).await?;
        match result {
            Ok(outcome) => decode(&outcome)
                .map_err(|error| AttemptError::Final(ApiError::new(ErrorCode::OutcomeUnknown, error.to_string()))),
            Err(error) => Err(consensus_error(error)),
        }
    }
}

/// Returns the error for a write whose `key` is in `group`, and which has other keys that are not.
fn spans_partitions(txn: &Txn, key: &[u8], group: GroupId) -> ApiError {
    let key = display_key(key);
    let reason = match (&txn.compare[..], &txn.success[..], &txn.failure[..]) {
        ([], [Op::PutExpiring { on_expiry: Some(put), .. }], []) => format!(
            "the key was not written because on_expiry must write to the same partition: {key} is in {group}, but {} \
             is not",
            display_key(&put.key)
        ),
        _ => format!(
            "the transaction was not executed because its keys are in more than one partition: {key} is in {group}, \
             but some other keys are not"
        ),
    };
    ApiError::new(ErrorCode::TxnSpansPartitions, reason)
}

/// Returns the error for an attempt that applied nothing and must be routed again.
fn rerouted(reason: &str) -> AttemptError {
    AttemptError::NotProposed(ErrorCode::NotReady, reason.into())
}

fn first_key(txn: &Txn) -> Bytes {
    if let Some(EtcdRequest::Steps { steps, .. }) = txn.etcd() {
        return steps.iter().find_map(Step::written_key).cloned().unwrap_or_default();
    }
    let compared = txn.compare.first().map(|compare| &compare.key);
    compared.or_else(|| Some(txn.ops().next()?.keys()?.0)).cloned().unwrap_or_default()
}
