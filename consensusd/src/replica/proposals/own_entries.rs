//! The entries that a leader writes on its own behalf: the first entry of its term, ticks, seals and other commands.
//! They bypass the queue.

use super::Proposals;
use crate::raft::Proposed;
use crate::replica::election_cause::ElectionCause;
use crate::rt;
use futures::{Stream, StreamExt};
use mareedb_ipc::wire::stable::command::{Command, Outcome, Rules, SessionRef, Stamp, Txn, encode_command};
use mareedb_ipc::wire::stable::forwarded::ConsensusError;
use mareedb_ipc::wire::stable::ticket::Ticket;
use mareedb_ipc::wire::{GroupId, NodeId, RandomId, decode};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;

/// The number of attempts to write a leader's first entry before the commands waiting for it are rejected.
const FIRST_ENTRY_TRIES: u32 = 10;
const FIRST_ENTRY_RETRY_DELAY: Duration = Duration::from_millis(1);

/// The content of a leader's first entry in its term.
pub struct FirstEntry {
    /// The group.
    pub group: GroupId,
    /// This node.
    pub node: NodeId,
    /// This node's settings, or `None` while they are unknown.
    pub rules: Mutex<Option<Rules>>,
    /// The reason this node became the leader.
    pub election_cause: Arc<ElectionCause>,
}

/// Waits for the outcome of a single proposed command.
async fn first_outcome(
    proposed: Result<impl Stream<Item = Proposed> + Unpin, String>,
) -> Result<Outcome, ConsensusError> {
    let mut results = proposed.map_err(|_| ConsensusError::Uncertain)?;
    let outcome = results.next().await.ok_or(ConsensusError::Uncertain)?.result?;
    decode(&outcome).map_err(|_| ConsensusError::Uncertain)
}

impl Proposals {
    /// Writes this leader's first entry if the current term does not have one yet. Returns `false` if this node is not
    /// the leader or Raft does not accept the write.
    ///
    /// The entry records the election cause and this node's settings, on which subsequent outcomes depend (DET-1).
    /// Nothing else is proposed until it is applied.
    ///
    /// If this future is cancelled, an entry that was already proposed remains, and the next call proposes another.
    pub async fn write_first_entry(&self) -> bool {
        let me = &self.0;
        let mut written = me.first_entry_term.lock().await;
        let Some(term) = self.leading_term() else {
            return false;
        };
        if term == *written {
            return true;
        }
        let Some(rules) = me.first_entry.rules.lock().clone() else {
            return false;
        };
        let command = encode_command(&Command::Lead {
            node: me.first_entry.node,
            cause: me.first_entry.election_cause.cause(),
            rules,
        });
        for _ in 0..FIRST_ENTRY_TRIES {
            // This leader does not log time that elapsed before its term.
            let from = rt::now();
            let stamped = Stamp::at(me.clock.revision()).prepend_to(&command);
            match me.raft.propose(stamped).await {
                Ok(()) => {
                    *me.logged_until.lock() = from;
                    *written = term;
                    let (group, cause) = (me.first_entry.group, me.first_entry.election_cause.cause());
                    tracing::info!(%group, term, ?cause, "this node became the leader");
                    me.first_entry.election_cause.clear_campaign();
                    self.watch_holds();
                    return true;
                }
                // This node is no longer the leader or cannot write yet.
                Err(error) => {
                    tracing::debug!(term, %error, "failed to write the leader's first entry");
                    rt::sleep(FIRST_ENTRY_RETRY_DELAY).await;
                }
            }
            if self.leading_term() != Some(term) {
                break;
            }
        }
        false
    }

    /// Replaces this node's settings. If they have changed, a leader writes its first entry again.
    pub fn set_rules(&self, rules: Rules) {
        let before = self.0.first_entry.rules.lock().replace(rules.clone());
        if before.is_some_and(|before| before != rules) {
            let me = self.0.clone();
            self.thread().spawn(async move { *me.first_entry_term.lock().await = 0 });
        }
    }

    /// Executes a transaction in this group on the node's own behalf. Returns whether its comparisons succeeded.
    ///
    /// # Errors
    /// Returns an error if this node is not the leader, the write was rejected, or its outcome is unknown.
    pub async fn write(&self, txn: Txn) -> Result<bool, ConsensusError> {
        let session = RandomId::generate();
        let node = self.0.first_entry.node;
        self.execute(&Command::OpenSession { session, node }).await?;
        let write = Command::Write {
            origin: SessionRef { session, sequence: 1, low_water: 1 },
            epoch: 1,
            idempotency: None,
            txn,
        };
        match self.execute(&write).await? {
            Outcome::Done(result) => Ok(result.succeeded),
            other => Err(ConsensusError::Rejected(format!("{other:?}"))),
        }
    }

    /// Appends an entry that raises the format level. Subsequent entries may require that level.
    ///
    /// # Errors
    /// See [`Proposals::write`].
    pub async fn raise(&self, level: u32) -> Result<(), ConsensusError> {
        self.execute(&Command::Raise { level }).await.map(drop)
    }

    /// Appends a seal entry.
    ///
    /// # Errors
    /// See [`Proposals::write`].
    pub async fn seal(&self) -> Result<(), ConsensusError> {
        self.execute(&Command::Seal).await.map(drop)
    }

    /// Proposes a command and waits until it is applied.
    ///
    /// # Errors
    /// See [`Proposals::write`].
    pub async fn execute(&self, command: &Command) -> Result<Outcome, ConsensusError> {
        self.execute_with(command, None).await
    }

    /// Like [`Proposals::execute`], but with a ticket that the caller has reserved.
    pub(in crate::replica) async fn execute_with(
        &self,
        command: &Command,
        ticket: Option<Ticket>,
    ) -> Result<Outcome, ConsensusError> {
        let now = rt::now();
        if !self.write_first_entry().await {
            return Err(ConsensusError::NotLeader { leader: None });
        }
        let stamp = Stamp { revision: self.time(), elapsed_ms: self.take_elapsed_ms(now) };
        let stamped = stamp.prepend_with(ticket, &encode_command(command));
        first_outcome(self.0.raft.propose_all(std::iter::once(stamped)).await).await
    }

    /// Like [`Proposals::execute`], but with a ticket. The command takes effect only if the tickets have overtaken the
    /// group's clock, which must hold before a partition starts to take its revisions from them.
    ///
    /// # Errors
    /// See [`Proposals::write`]. After `NotReady`, another attempt gets a higher ticket.
    pub async fn execute_with_ticket(&self, command: &Command) -> Result<Outcome, ConsensusError> {
        let now = rt::now();
        if !self.write_first_entry().await {
            return Err(ConsensusError::NotLeader { leader: None });
        }
        let turn = self.0.stamper.turn_with_ticket(&self.0.raft, self.0.clock.revision()).await?;
        let proposed = self.append(&turn, std::iter::once(encode_command(command)), self.take_elapsed_ms(now)).await;
        match first_outcome(proposed).await? {
            Outcome::NeedsTicket { above } => {
                self.0.stamper.overtake(above);
                Err(ConsensusError::NotReady)
            }
            outcome => Ok(outcome),
        }
    }

    /// Proposes an entry that only advances the clock, without waiting for it to be applied (see
    /// `Raft::transfer_to`). The entry also records the time since the previous entry, which a leader change would
    /// otherwise lose (LEASE-2).
    pub async fn write_tick(&self) {
        // Read the time before checking leadership, so that this node is known to have been the leader until then.
        let now = rt::now();
        // Nothing may precede the term's first entry (DET-1), which serves the same purpose as a tick.
        let written = self.0.first_entry_term.try_lock();
        if !written.is_ok_and(|written| self.leading_term() == Some(*written)) {
            return;
        }
        let stamp = Stamp { revision: self.0.clock.revision(), elapsed_ms: self.take_elapsed_ms(now) };
        let tick = stamp.prepend_to(&encode_command(&Command::Tick));
        if let Err(fatal) = self.0.raft.propose_all(std::iter::once(tick)).await {
            tracing::debug!(%fatal, "failed to propose a tick");
        }
    }

    fn leading_term(&self) -> Option<u64> {
        self.0.raft.leading_term()
    }

    /// Returns whether this node is the leader, its term has no first entry, and no task is writing one. This is only a
    /// hint, because the state can change at any time.
    pub fn needs_first_entry(&self) -> bool {
        let written = self.0.first_entry_term.try_lock();
        written.is_ok_and(|written| self.leading_term().is_some_and(|term| term != *written))
    }
}
