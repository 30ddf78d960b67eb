//! The coordinator of a transaction across partitions (ADR 70).
//!
//! It does no I/O and reads no clock, so gatewayd and the simulation's clients run the same code. A [`Coordinator`]
//! makes one attempt. Its driver sends the commands of each [`Step`], reports their outcomes, and decides whether there
//! is time for another attempt. A [`Series`] makes one attempt for several transactions that contend for the same keys.
//!
//! **Invariant.** TXN-10: an attempt commits with the earliest deadline of its holds. Once its commit may have been
//! logged, it neither releases them nor lets another attempt start.

mod coordinator;
mod merge;
mod plan;
mod series;

pub use coordinator::Coordinator;
pub use merge::RESULT_BYTES_MAX;
pub use plan::{Partition, extent, home_key};
pub use series::{Series, SeriesEnd, SeriesStep};

use crate::wire::stable::command::{Command, IdempotencyKey, Outcome, SessionRef, Txn, TxnResult, encode_command};
use crate::wire::stable::two_phase::{Hold, Piece};
use crate::wire::{GroupId, encode, encoded_len};
use bytes::Bytes;
use std::time::Duration;

/// A request that may span partitions. Each of its operations must have keys.
#[derive(Clone, Debug, Default)]
pub struct Transaction {
    /// The comparisons and operations.
    pub txn: Txn,
    /// The user, or empty if there is none.
    pub by: String,
    /// The client's idempotency key, if any.
    pub idempotency: Option<IdempotencyKey>,
    /// Whether watches report the writes as caused by expiry.
    pub is_expiry: bool,
    /// Whether the quota and the free disk space are ignored, as they are for the `on_expiry` put of a key.
    pub ignores_quota: bool,
    /// Whether a take with `put_back` renames a job rather than overwrite another, as it does from format level 6.
    pub keeps_jobs: bool,
    /// The closed leases that end with the `success` branch. The transaction must have a part in the first partition.
    pub ends_leases: Vec<u64>,
    /// The closed leases whose keys the `success` branch expires, in ascending order. Its deletes spare other keys.
    pub closed_leases: Vec<u64>,
}

/// How an attempt acquires its holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Acquisition {
    /// All at once, giving up at the first conflict.
    Parallel,
    /// One after another, waiting for each. This avoids deadlocks, and is for attempts after [`Retry::Blocked`]. They
    /// keep their turn in a partition if their ids [are related](crate::wire::stable::two_phase::TxnId::plus).
    InKeyOrder,
}

/// A command that needs a number in its group's session.
#[derive(Clone, Debug)]
pub struct Proposal {
    /// A participant, or the meta group for the commit.
    pub group: GroupId,
    command: Command,
}

impl Proposal {
    /// Encodes the command as the request `origin`.
    pub fn encode(&mut self, origin: SessionRef) -> Bytes {
        match &mut self.command {
            Command::Hold(hold) => hold.origin = origin,
            Command::Commit(commit) => commit.origin = origin,
            Command::HoldSeries(series) => series.origin = origin,
            Command::CommitSeries(commits) => commits.iter_mut().for_each(|commit| commit.origin = origin),
            _ => unreachable!("a coordinator proposes only holds and commits"),
        }
        encode_command(&self.command)
    }

    /// Divides a hold of more than `bytes_max` into pieces of that size. It can be larger than its request, because it
    /// may contain stored values. Propose the pieces in order, for as long as their outcome is [`Outcome::Held`].
    pub fn into_pieces(self, bytes_max: usize) -> Vec<Proposal> {
        let whole = match &self.command {
            Command::Hold(hold) if encoded_len(hold) > bytes_max => hold,
            _ => return vec![self],
        };
        let encoded = Bytes::from(encode(whole));
        let count = encoded.len().div_ceil(bytes_max);
        let pieces = encoded.chunks(bytes_max).enumerate().map(|(number, bytes)| {
            let hold = Hold {
                part: Txn::default(),
                by: String::new(),
                idempotency: None,
                result: None,
                ends_leases: Vec::new(),
                closed_leases: Vec::new(),
                replaces: whole.replaces || number > 0,
                piece: Some(Piece { bytes: encoded.slice_ref(bytes), is_last: number + 1 == count }),
                ..**whole
            };
            Proposal { group: self.group, command: Command::Hold(Box::new(hold)) }
        });
        pieces.collect()
    }
}

/// What the driver does next.
#[derive(Debug)]
pub enum Step {
    /// Send these commands in parallel, each as a new request, and pass each result to [`Coordinator::on_result`].
    Propose {
        /// The time to wait first.
        delay: Duration,
        /// The commands. There is at least one, and at most one for each group.
        proposals: Vec<Proposal>,
    },
    /// The attempt is over.
    End {
        /// The partitions to send [`Command::Release`] to first. If that fails, their holds expire.
        release: Vec<GroupId>,
        /// How it has ended.
        end: End,
    },
}

/// The end of an attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum End {
    /// The transaction has committed, in this attempt or in an earlier one with the same idempotency key.
    Done(TxnResult),
    /// The attempt has had no effect, and one with a new id may succeed.
    Retry(Retry),
    /// The transaction is rejected and has had no effect. The client gets the first outcome, and there is at least one.
    Rejected(Vec<(GroupId, Outcome)>),
    /// The transaction spans more partitions than it may, and nothing was sent.
    TooManyPartitions(usize),
    /// The transaction may have committed, or may still do so.
    Unknown,
}

/// The reason for another attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Retry {
    /// Another transaction holds this key, or something other than a key if it is empty.
    Blocked(Bytes),
    /// A partition is being split, or has not reached the format level yet.
    Outdated,
    /// This group did not respond.
    Unanswered(GroupId),
    /// A hold has reached its deadline.
    Late,
}

/// Returns how long to wait after a command has been blocked `times` times in a row.
///
/// The first retries follow immediately, because their own tickets deliver the decision that they wait for. No pause is
/// so long that the claim of a blocked command lapses.
pub fn pause_after(times: u32) -> Duration {
    times.checked_sub(3).map_or(Duration::ZERO, |doublings| Duration::from_millis(1 << doublings.min(5)))
}

#[cfg(test)]
mod tests;
