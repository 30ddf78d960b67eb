//! Writes: proposed, and proposed again, until their outcome is known.

use super::errors::{consensus_error, refusal};
use super::trace::Trace;
use super::{AttemptError, Core, FORWARD_LIMIT, Fresh, Leader, RETRY_DELAY};
use crate::access::{Need, Who};
use crate::metrics::Hop;
use crate::pauses::ConnectedAt;
use crate::peer::frame::{Call, Reply};
use crate::session::Request;
use bytes::Bytes;
use mareedb_api::{ApiError, ErrorCode};
use mareedb_config::MESSAGE_EXTRA_BYTES;
use mareedb_ipc::wire::lasting::command::{
    ClientSignature, Command, IdempotencyKey, Outcome, Txn, TxnResult, encode_command,
};
use mareedb_ipc::wire::{GroupId, decode};
use std::pin::pin;
use tokio::time::{Instant, timeout_at};

impl Core {
    /// Applies a transaction once, however often it has to be proposed. `operation`: its name in metrics.
    ///
    /// # Errors
    /// The state machine's refusal; after `deadline` NO_QUORUM or NOT_READY if it was certainly not proposed, else OUTCOME_UNKNOWN.
    pub async fn write(
        &self,
        who: &Who,
        operation: &'static str,
        txn: Txn,
        idempotency: Option<IdempotencyKey>,
        signature: Option<Box<ClientSignature>>,
        deadline: Instant,
    ) -> Result<TxnResult, ApiError> {
        let (grant, entry) = self.allow_keys(who, operation, Need::Txn(&txn), Fresh::Linearizable, deadline).await?;
        let done = self.write_by((who, &grant.user), operation, txn, idempotency, signature, deadline).await;
        if let Some(mut entry) = entry {
            entry.end(done.as_ref().map(|done| done.revision.0));
        }
        done
    }

    /// `by`: the user, who is allowed to; empty: none.
    async fn write_by(
        &self,
        (who, by): (&Who, &str),
        operation: &'static str,
        txn: Txn,
        idempotency: Option<IdempotencyKey>,
        signature: Option<Box<ClientSignature>>,
        deadline: Instant,
    ) -> Result<TxnResult, ApiError> {
        let connected_at = self.pauses.connection();
        let needs_level = txn.needs_watch_level() || !by.is_empty();
        if needs_level {
            // MEM-6: a node that does not know the operation would end on it.
            self.await_watch_level(deadline).await?;
        }
        let key = first_key(&txn);
        let trace = Trace::begin(self, operation, &key);
        let (mut uncertain, mut is_repeat) = (false, false);
        let mut request: Option<(GroupId, Request, Bytes)> = None;
        loop {
            // ACCESS-2: its rights may have ended while it waited.
            let allowed = match std::mem::replace(&mut is_repeat, true) {
                true => {
                    Box::pin(self.allow(who, operation, Need::Txn(&txn), Fresh::Linearizable, deadline)).await.map(drop)
                }
                false => Ok(()),
            };
            let attempt = async {
                allowed.map_err(AttemptError::Final)?;
                let (group, epoch) = self.group_of(&key)?;
                self.open_session(group, connected_at).await?;
                if request.as_ref().is_none_or(|(of, ..)| *of != group) {
                    let open = self.sessions.begin(group);
                    let (origin, txn) = (open.origin, txn.clone());
                    let command = encode_command(&match (idempotency.clone(), signature.clone()) {
                        (Some(IdempotencyKey { key, .. }), Some(signature)) => {
                            Command::Signed { origin, epoch, idempotency_key: key, txn, signature }
                        }
                        (idempotency, _) if !by.is_empty() => {
                            Command::WriteBy { origin, epoch, idempotency, txn, by: by.into() }
                        }
                        (idempotency, _) => Command::Write { origin, epoch, idempotency, txn },
                    });
                    self.check_command(&command)?;
                    trace.routed(group, Some(open.origin.into()));
                    request = Some((group, open, command));
                }
                let command = request.as_ref().map(|(.., command)| command.clone()).unwrap_or_default();
                let outcome = self.propose(Some(&trace), group, command, connected_at, deadline).await?;
                Ok::<_, AttemptError>(outcome)
            };
            let result = match timeout_at(deadline, attempt).await {
                Ok(result) => result,
                // The deadline came in the middle of an attempt, which may have proposed it.
                Err(_) if request.is_some() => Err(AttemptError::Uncertain),
                // Without a session nothing was proposed.
                Err(_) => Err(AttemptError::NotProposed(
                    ErrorCode::NoQuorum,
                    "the gateway's session was not opened in time".into(),
                )),
            };
            let why = match result {
                Ok(outcome) => match outcome {
                    Outcome::Done(result) => return Ok(result),
                    // This attempt applied nothing. Whether an earlier one did was forgotten with the session (ONCE-1).
                    Outcome::SessionUnknown => {
                        if let Some((of, lost, _)) = request.take() {
                            self.sessions.on_unknown(of, lost.origin.session);
                        }
                        if uncertain {
                            return Err(ApiError::new(
                                ErrorCode::OutcomeUnknown,
                                "the gateway's session has expired before the outcome was known",
                            ));
                        }
                        rerouted("the gateway's session had expired")
                    }
                    // The range was split or moved, and nothing was applied: routed again, with a new number.
                    Outcome::WrongEpoch { .. } => {
                        request = None;
                        rerouted("the range of the key was split or moved")
                    }
                    // All members have the level, and the group logs it in a moment.
                    Outcome::Unsupported if needs_level => {
                        request = None;
                        rerouted("the group has not logged its level yet")
                    }
                    other => return Err(refusal(other)),
                },
                // This refusal says nothing about a copy that an earlier attempt proposed (ONCE-1).
                Err(AttemptError::Final(error)) if uncertain => {
                    return Err(ApiError::new(
                        ErrorCode::OutcomeUnknown,
                        format!(
                            "an attempt had no answer, so that the write may or may not take effect; another one was refused: {}",
                            error.message
                        ),
                    ));
                }
                Err(AttemptError::Final(error)) => return Err(error),
                Err(AttemptError::Uncertain) => {
                    uncertain = true;
                    AttemptError::Uncertain
                }
                Err(not_proposed) => not_proposed,
            };
            if Instant::now() >= deadline {
                return Err(if uncertain {
                    ApiError::new(
                        ErrorCode::OutcomeUnknown,
                        "no answer within timeout_ms; the write may or may not take effect",
                    )
                } else {
                    why.into_api_error()
                });
            }
            trace.waits();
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
        let _one = self.sessions.opening.lock().await;
        let Some(session) = self.sessions.session_to_open(group) else {
            return Ok(());
        };
        let node = self.view().and_then(|view| view.me.id).ok_or_else(|| self.no_group())?;
        let command = encode_command(&Command::OpenSession { session, node });
        let limit = Instant::now() + FORWARD_LIMIT;
        let outcome = self.propose(None, group, command, connected_at, limit).await;
        match outcome {
            Ok(Outcome::SessionOpen) => {
                self.sessions.on_opened(group, session);
                Ok(())
            }
            Ok(other) => Err(AttemptError::Final(refusal(other))),
            // The write itself was not proposed.
            Err(AttemptError::Uncertain) => {
                Err(AttemptError::NotProposed(ErrorCode::NoQuorum, "the gateway's session could not be opened".into()))
            }
            Err(other) => Err(other),
        }
    }

    /// Whether a command fits the rings: they hold the largest request, and a little more.
    fn check_command(&self, command: &Bytes) -> Result<(), AttemptError> {
        let max = self.config.limits.request_bytes_max;
        if command.len() as u64 <= max + MESSAGE_EXTRA_BYTES / 2 {
            return Ok(());
        }
        Err(AttemptError::Final(ApiError::new(
            ErrorCode::ValueTooLarge,
            format!(
                "the request has {} bytes, comparisons and all branches included, at most {max} (limits.request_bytes_max)",
                command.len()
            ),
        )))
    }

    /// Has a command applied by the leader of its group, in one attempt.
    pub(super) async fn propose(
        &self,
        trace: Option<&Trace<'_>>,
        group: GroupId,
        command: Bytes,
        connected_at: ConnectedAt,
        deadline: Instant,
    ) -> Result<Outcome, AttemptError> {
        let leader = self.leader_of(group)?;
        let answer = pin!(async {
            let until = self.permit(connected_at, deadline)?;
            match &leader {
                Leader::Here => {
                    let began = self.enter(trace, Hop::Propose, None);
                    let written = self.calls.propose(group, command, until).await;
                    self.leave(trace, Hop::Propose, began);
                    if let Some(steps) = written.steps {
                        self.metrics.record_steps(&steps);
                        if let Some(trace) = trace {
                            trace.led(steps);
                        }
                    }
                    Ok(written.result)
                }
                Leader::At(node, addr) => {
                    let call = Call::Propose { group, command };
                    let reply = self.forward_for(trace, Some(*node), addr, deadline, call);
                    match reply.await? {
                        Reply::Proposed(result) => Ok(result),
                        _ => Err(AttemptError::Uncertain),
                    }
                }
            }
        });
        let result = self.unless_leader_changes(group, &leader, answer).await?;
        match result {
            Ok(outcome) => decode(&outcome)
                .map_err(|error| AttemptError::Final(ApiError::new(ErrorCode::OutcomeUnknown, error.to_string()))),
            Err(error) => Err(consensus_error(error)),
        }
    }
}

/// The error of an attempt that applied nothing, and whose successor is routed again.
fn rerouted(why: &str) -> AttemptError {
    AttemptError::NotProposed(ErrorCode::NotReady, why.into())
}

fn first_key(txn: &Txn) -> Bytes {
    let compared = txn.compare.first().map(|compare| &compare.key);
    compared.or_else(|| Some(txn.ops().next()?.keys()?.0)).cloned().unwrap_or_default()
}
