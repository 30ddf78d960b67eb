//! The write path, which proposes a write and retries until its outcome is known.

use super::errors::{consensus_error, outcome_error};
use super::outage::LeaderWait;
use super::trace::Trace;
use super::two_phase::pause;
use super::{AttemptError, Authorized, FORWARD_TIMEOUT, Leader, PartitionRef, RETRY_DELAY, Router};
use crate::auth::{Caller, ReadConsistency, Requirement};
use crate::limits::pauses::ConnectedAt;
use crate::limits::responses::results;
use crate::peer::frame::{Call, Reply};
use crate::telemetry::metrics::Hop;
use bytes::Bytes;
use mareedb_api::{ApiError, ErrorCode};
use mareedb_config::MESSAGE_EXTRA_BYTES;
use mareedb_ipc::once::{Attempt, Failure, Request, WriteState};
use mareedb_ipc::two_phase::{Transaction, home_key, pause_after};
use mareedb_ipc::wire::stable::command::{
    ClientSignature, Command, IdempotencyKey, Op, OpResult, Outcome, SessionRef, Txn, TxnResult, encode_command,
};
use mareedb_ipc::wire::stable::etcd::{EtcdRequest, Step};
use mareedb_ipc::wire::stable::log::KeyRange;
use mareedb_ipc::wire::{GroupId, decode, encoded_len};
use mareedb_planted::planted;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use tokio::time::{Instant, timeout_at};

const BLOCKED: &str = "the request was not executed: transactions across partitions hold its keys or its lease";

/// For each group, the lock that a request holds while it opens the session.
pub(super) type SessionOpenings = Mutex<BTreeMap<GroupId, Arc<tokio::sync::Mutex<()>>>>;

/// A transaction and its caller.
struct Write<'a> {
    caller: &'a Caller,
    /// The authorized user's name, or empty if there is no user.
    by: &'a str,
    /// The version of the policy, read before the write was authorized.
    policy_version: u64,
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
        let policy_version = self.access.version();
        let (txn, permit) = self.authorize(caller, operation, txn, ReadConsistency::Linearizable, deadline).await?;
        // Boxed, because most writes have no lease.
        if txn.needs_watch_level()
            && txn.etcd().is_none()
            && let Err(error) = Box::pin(self.allow_attaching(caller, &permit.grant, &txn, deadline)).await
        {
            permit.finish_write(Err(&error));
            return Err(error);
        }
        let write = Write {
            caller,
            by: &permit.grant.user,
            policy_version,
            operation,
            txn: &txn,
            idempotency,
            signature,
            partition: None,
        };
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
                Err(error) if error.code == ErrorCode::TxnSpansPartitions => {
                    break Box::pin(self.write_across(&write, deadline)).await;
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
            policy_version: self.access.version(),
            operation,
            txn: &Authorized::internal(op.into()),
            idempotency: None,
            signature: None,
            partition: Some(partition),
        };
        self.write_by(&write, deadline).await
    }

    async fn write_across(&self, write: &Write<'_>, deadline: Instant) -> Result<TxnResult, ApiError> {
        let (txn, by, idempotency) = (Txn::clone(write.txn), write.by.to_owned(), write.idempotency.clone());
        self.check_command(encoded_len(&txn), &txn).map_err(AttemptError::into_api_error)?;
        let transaction = Transaction { txn, by, idempotency, keeps_jobs: self.keeps_jobs(), ..Transaction::default() };
        let allow_retry = || self.allow_retry(write, deadline);
        let result = self.transact_across(write.operation, &transaction, allow_retry, deadline).await?;
        self.on_written(write, self.partition_of(&home_key(write.txn)).group, &result);
        Ok(result)
    }

    /// Selects the partition for a write, or fails with TXN_SPANS_PARTITIONS if it needs [`Router::write_across`].
    fn route(&self, write: &Write<'_>, key: &[u8], rejected_by: Option<GroupId>) -> Result<PartitionRef, AttemptError> {
        let partition = match write.partition {
            Some(_) if rejected_by.is_some() => return Err(AttemptError::Final(super::outdated())),
            Some(partition) => partition.clone(),
            None if write.txn.etcd().is_some() => PartitionRef::etcd(),
            None => self.group_of(key)?.0,
        };
        let (txn, range) = (&**write.txn, &partition.range);
        if deletes_beyond(txn, range) || !txn.has_keys_within(range) {
            let reason = format!("the transaction has keys outside {}", partition.group);
            return Err(AttemptError::Final(ApiError::new(ErrorCode::TxnSpansPartitions, reason)));
        }
        Ok(partition)
    }

    fn command(&self, write: &Write<'_>, origin: SessionRef, epoch: u64) -> Command {
        let (txn, by) = (self.for_command(write.txn), write.by.to_owned());
        let idempotency = write.idempotency.clone();
        planted!(IdempotencyKeyDropped => let idempotency = None);
        match (idempotency, write.signature.clone()) {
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
        let Write { operation, txn, .. } = *write;
        let connected_at = self.pauses.connection();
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
        let (mut state, mut rejected_by, mut allowed) = (WriteState::<(Request, Bytes)>::Unnumbered, None, Ok(()));
        let (leader_wait, mut times_blocked) = (LeaderWait::new(self), 0);
        loop {
            let attempt = async {
                allowed.map_err(AttemptError::Final)?;
                if state.request().is_none() {
                    let PartitionRef { group, range } = self.route(write, &key, rejected_by)?;
                    let request = self.start_request(group, connected_at).await?;
                    let command = encode_command(&self.command(write, request.origin, range.epoch));
                    self.check_command(command.len(), write.txn)?;
                    trace.set_route(group, Some(request.origin.into()));
                    state.number((request, command));
                }
                let (request, command) = state.request().expect("the write has been numbered");
                let outcome =
                    self.propose(Some(&trace), request.group, command.clone(), connected_at, deadline).await?;
                Ok::<_, AttemptError>((request.group, request.origin.session, outcome))
            };
            let result = timeout_at(deadline, attempt).await;
            let (attempt, error) = match result.unwrap_or_else(|_| Err(interrupted(&state))) {
                // BODY-3: the session returns these results again once there is memory for them.
                Ok((_, _, Outcome::Done(result))) if write.partition.is_none() && !results::cover(&result) => {
                    drop(result);
                    classify(AttemptError::Uncertain)
                }
                Ok((group, _, Outcome::Done(mut result))) => {
                    super::etcd_limits::unpack_results(&mut result);
                    self.on_written(write, group, &result);
                    return Ok(result);
                }
                Ok((group, session, outcome)) => {
                    self.sessions.on_outcome(group, session, &outcome);
                    let attempt = Attempt::of_outcome(&outcome, true).ok_or_else(|| outcome_error(outcome))?;
                    let reason = match attempt {
                        Attempt::SessionUnknown => "the gateway's session had expired",
                        Attempt::WrongPartition => {
                            rejected_by = Some(group);
                            "the key's partition accepts no writes until its split is complete"
                        }
                        Attempt::Blocked => BLOCKED,
                        _ => "the partition has not reached the cluster's format level yet",
                    };
                    (attempt, AttemptError::NotProposed(ErrorCode::NotReady, reason.into()))
                }
                // A write that may have been proposed keeps waiting for its outcome.
                Err(error) => classify(match self.route(write, &key, None) {
                    Ok(partition) if state.failure() == Failure::NotApplied => {
                        leader_wait.limit(partition.group, error)
                    }
                    _ => error,
                }),
            };
            state = match state.after(attempt) {
                Ok(next) if Instant::now() < deadline => next,
                Ok(next) => return Err(final_error(next.failure(), attempt, error)),
                Err(failure) => return Err(final_error(failure, attempt, error)),
            };
            trace.on_wait();
            if attempt == Attempt::Blocked {
                times_blocked += 1;
                pause(pause_after(times_blocked), deadline).await;
            } else {
                self.wait_to_retry(RETRY_DELAY, deadline).await;
            }
            // Boxed, because most writes need no retry.
            Box::pin(results::wait(deadline)).await;
            allowed = Box::pin(self.allow_retry(write, deadline)).await;
        }
    }

    /// ACCESS-2: the caller's permissions may have been revoked while the write waited.
    async fn allow_retry(&self, write: &Write<'_>, deadline: Instant) -> Result<(), ApiError> {
        let Write { caller, policy_version, operation, txn, .. } = *write;
        self.allow(caller, operation, Requirement::Txn(txn), ReadConsistency::Linearizable, deadline).await?;
        match self.access.version() == policy_version {
            true => Ok(()),
            false => self.allow_revoking(caller, txn, deadline).await,
        }
    }

    fn on_written(&self, write: &Write<'_>, group: GroupId, result: &TxnResult) {
        if group.is_etcd() {
            return;
        }
        self.observe_revision(result.revision);
        if write.partition.is_none() && self.is_partitioned() {
            self.metrics.partition_writes.count(group);
        }
    }

    /// Numbers a request in the group's session, which it opens if necessary.
    pub(super) async fn start_request(
        &self,
        group: GroupId,
        connected_at: ConnectedAt,
    ) -> Result<Request, AttemptError> {
        if self.is_bft() {
            let me = self.view().and_then(|view| view.me.id);
            self.sessions.set_owner(me.ok_or_else(|| self.no_group())?);
        }
        loop {
            self.sessions.renew_after(self.pauses.last_end_us());
            if let Some(request) = self.sessions.start_request_if_open(group) {
                return Ok(request);
            }
            self.open_session(group, connected_at).await?;
        }
    }

    async fn open_session(&self, group: GroupId, connected_at: ConnectedAt) -> Result<(), AttemptError> {
        let opening = self.session_openings.lock().entry(group).or_default().clone();
        let _guard = opening.lock().await;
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
    pub(super) fn check_command(&self, bytes: usize, txn: &Txn) -> Result<(), AttemptError> {
        let max = self.config.limits.request_bytes_max;
        let excess = (bytes as u64).saturating_sub(max + MESSAGE_EXTRA_BYTES / 2);
        if excess == 0 || excess <= super::etcd_limits::repeated_bytes(txn, &self.config.limits) {
            return Ok(());
        }
        Err(AttemptError::Final(
            ApiError::new(
                ErrorCode::ValueTooLarge,
                format!(
                    "the request is {bytes} bytes long, including comparisons and all branches; the limit is {max} \
                     (limits.request_bytes_max)"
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

/// Returns whether a batch of a range deletion extends beyond a partition.
fn deletes_beyond(txn: &Txn, range: &KeyRange) -> bool {
    matches!(&txn.success[..], [Op::DeleteRange { start, end, in_parts: true }] if !range.covers(start, end))
}

/// Returns the error for an attempt that has met the hold of a transaction.
pub(super) fn blocked() -> AttemptError {
    AttemptError::NotProposed(ErrorCode::NotReady, BLOCKED.into())
}

/// Returns the error for an attempt that the deadline has interrupted.
pub(super) fn interrupted<R>(state: &WriteState<R>) -> AttemptError {
    match state.request() {
        Some(_) => AttemptError::Uncertain,
        None => AttemptError::NotProposed(ErrorCode::NoQuorum, "the gateway's session was not opened in time".into()),
    }
}

pub(super) fn classify(error: AttemptError) -> (Attempt, AttemptError) {
    let attempt = match error {
        AttemptError::NotProposed(..) | AttemptError::NotApplied { .. } => Attempt::NotProposed,
        AttemptError::Uncertain => Attempt::Unanswered,
        AttemptError::Final(_) => Attempt::Rejected,
    };
    (attempt, error)
}

/// Returns the client's error for a write whose last attempt ended with `error`.
pub(super) fn final_error(failure: Failure, attempt: Attempt, error: AttemptError) -> ApiError {
    let error = error.into_api_error();
    let message = match attempt {
        _ if failure == Failure::NotApplied => return error,
        Attempt::SessionUnknown => "the gateway's session expired before the outcome was known".to_owned(),
        Attempt::Rejected => format!(
            "an attempt received no response, so the write may or may not take effect; a retry was rejected: {}",
            error.message
        ),
        _ => "no response within timeout_ms; the write may or may not take effect".to_owned(),
    };
    ApiError::new(ErrorCode::OutcomeUnknown, message)
}

fn first_key(txn: &Txn) -> Bytes {
    if let Some(EtcdRequest::Steps { steps, .. }) = txn.etcd() {
        return steps.iter().find_map(Step::written_key).cloned().unwrap_or_default();
    }
    home_key(txn)
}
