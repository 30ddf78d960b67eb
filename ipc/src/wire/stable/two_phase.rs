//! The two-phase commit of transactions across partitions (ADR 70). Since level 5.
//!
//! A coordinator sends a [`Hold`] to each participant, and then a [`Commit`] to the meta group. The meta leader logs the
//! commits in a [`Round`]. Each participant's leader receives a [`Decision`] with its next ticket, and logs it.
//!
//! Since level 6, contended transactions do so together, with a [`HoldSeries`] and a list of commits (ADR 78).

use super::command::{IdempotencyKey, Item, Op, OpResult, Outcome, SessionRef, Txn, TxnResult};
use crate::wire::{GroupId, RandomId, Revision};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::fmt;

/// Maximum number of partitions that one transaction spans.
pub const PARTICIPANTS_MAX: usize = 64;
/// Maximum number of commits in a round.
pub const ROUND_COMMITS_MAX: usize = 4_096;
/// Maximum number of transactions in a series.
pub const SERIES_MAX: usize = 64;
/// Maximum size of a [`HoldSeries`], and of its outcome. It fits the smallest rings and log segments.
pub const SERIES_BYTES_MAX: usize = 120 << 10;
/// Maximum number of holds that a member of a series has in one partition.
pub const MEMBER_HOLDS_MAX: usize = 4;
/// The distance from a hold's revision to its deadline in a first attempt, in milliseconds of revisions.
pub const HOLD_MS: u64 = 1_000;
/// The interval at which the coordinator of a longer attempt shows the participants' leaders that it is alive. They end
/// its holds after [`HOLD_MS`] without such a heartbeat.
pub const HEARTBEAT_MS: u64 = 200;

/// Returns the distance to the deadline after `times_late` attempts have missed theirs. It doubles up to eight seconds.
pub fn hold_ms(times_late: u8) -> u64 {
    HOLD_MS << times_late.min(3)
}

/// Maximum encoded size of [`Commit::result`]. A larger result goes into [`Hold::result`].
pub const COMMIT_RESULT_BYTES_MAX: usize = 1_024;
/// The placeholder for the revision of a transaction that has not committed yet. See [`TxnResult::resolve`].
pub const PENDING: Revision = Revision(u64::MAX);
/// The lowest placeholder. In the results of a member of a series, `PENDING - n` stands for the revision of the member
/// that is `n` places ahead of it.
pub const FIRST_PENDING: Revision = Revision(PENDING.0 - (SERIES_MAX as u64 - 1));

/// Identifies one attempt of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TxnId(pub RandomId);

impl TxnId {
    /// The number of bits that identify a family.
    const FAMILY_BITS: u32 = 96;

    /// Returns the id that is `count` places further in this one's *family*: that of a later attempt, or of a later
    /// member of a series. The ids of a family share their turn in a partition.
    #[must_use]
    pub fn plus(self, count: usize) -> TxnId {
        TxnId(RandomId(self.0.0.wrapping_add((count as u128) << Self::FAMILY_BITS)))
    }

    /// Returns whether two ids belong to the same family.
    pub fn is_related_to(self, other: TxnId) -> bool {
        (self.0.0 ^ other.0.0).trailing_zeros() >= Self::FAMILY_BITS
    }
}

impl fmt::Display for TxnId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Stores one partition's part of a transaction, and holds the keys, ranges and leases that it uses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hold {
    /// Exactly-once identity of the command.
    pub origin: SessionRef,
    /// The transaction.
    pub id: TxnId,
    /// The comparisons and operations whose keys lie in this partition.
    pub part: Txn,
    /// The user, or empty if there is none.
    pub by: String,
    /// The client's idempotency key. Only the home gets it.
    pub idempotency: Option<IdempotencyKey>,
    /// The result to store with the idempotency key, if it is too large for the [`Commit`]. Together with `replaces`,
    /// it is added to the existing hold, whose part stays as it is.
    pub result: Option<TxnResult>,
    /// Whether this replaces the part of an existing hold. The keys of both parts are then held until a new deadline.
    pub replaces: bool,
    /// Whether the keys that the part only reads are held as if it wrote them.
    pub exclusive: bool,
    /// Whether the coordinator repeats this command until it succeeds. Later holds of a contended key then wait too.
    pub waits: bool,
    /// Whether watches report the part's writes as caused by expiry.
    pub is_expiry: bool,
    /// Whether the part may exceed the quota, as the `on_expiry` put of a key may.
    pub ignores_quota: bool,
    /// The closed leases that end if the `success` branch applies. It is ruled out if one of them has ended already.
    /// Only the first partition gets them, in ascending order.
    pub ends_leases: Vec<u64>,
    /// The closed leases whose keys the `success` branch expires, in ascending order. If there are any, its deletes
    /// spare the keys that are attached to none of them.
    pub closed_leases: Vec<u64>,
    /// The number of earlier attempts that have missed their deadlines. See [`hold_ms`].
    pub times_late: u8,
    /// A piece of a hold that is too large for one command. The part is then empty.
    pub piece: Option<Piece>,
}

/// Some of the bytes of an encoded [`Hold`]. The partition collects them, and applies that hold with the last piece.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Piece {
    /// The bytes that follow those of the previous piece.
    pub bytes: Bytes,
    /// Whether the hold is complete.
    pub is_last: bool,
}

/// Holds one partition's parts of a series of transactions, each in the state that the earlier ones would leave. It
/// replaces all holds of the series in that partition, so one without members releases them. Since level 6.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HoldSeries {
    /// Exactly-once identity of the command.
    pub origin: SessionRef,
    /// The first transaction. The ids of the others [follow it](TxnId::plus).
    pub id: TxnId,
    /// The transactions, in the order of their revisions.
    pub members: Vec<Member>,
}

/// What one transaction of a series needs in one partition.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The holds that the transaction would send one after another, if any. Their origins are not used.
    pub holds: Vec<Hold>,
    /// Whether its comparisons are expected to hold in all partitions, or `None` to go by those in this one.
    pub succeeded: Option<bool>,
}

/// What a partition has assumed about a [`Member`] when it held the later ones.
#[derive(Debug, PartialEq, Eq)]
pub struct Guess {
    /// Whether the member commits its `success` branch.
    pub succeeded: bool,
    /// The keys that it deletes in addition, because they are this partition's candidates for an unresolved take.
    pub taken: Vec<Bytes>,
}

impl Member {
    /// Returns the position of the hold whose part remains. Only one that stores a result can follow it.
    pub fn last_part(&self) -> Option<usize> {
        self.holds.iter().rposition(|hold| hold.result.is_none())
    }

    /// Returns the guess that follows from the [last part](Member::last_part) and its outcome.
    pub fn guess(&self, hold: &Hold, held: &Held) -> Guess {
        let succeeded = self.succeeded.unwrap_or(held.succeeded);
        let taken =
            match if succeeded { (&hold.part.success, &held.success) } else { (&hold.part.failure, &held.failure) } {
                (ops, Branch::Done(results)) if hold.exclusive => {
                    ops.iter().zip(results).filter_map(candidate).collect()
                }
                _ => Vec::new(),
            };
        Guess { succeeded, taken }
    }
}

fn candidate(read: (&Op, &OpResult)) -> Option<Bytes> {
    let (Op::Sorted { limit: 1, .. }, OpResult::Range { items, .. }) = read else { return None };
    Some(items.first()?.key.clone())
}

/// The outcome of a successful [`Hold`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Held {
    /// The highest revision at which the transaction may commit.
    pub deadline: Revision,
    /// Whether the part's own comparisons hold.
    pub succeeded: bool,
    /// The result of the part's `success` operations.
    pub success: Branch,
    /// The result of the part's `failure` operations.
    pub failure: Branch,
}

/// The result that a branch of a part will have if the transaction commits with it. Only a branch that is
/// [`Branch::Done`] may be committed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Branch {
    /// One result for each operation. The versions that the branch writes have the revision [`PENDING`].
    Done(Vec<OpResult>),
    /// The results of both branches do not fit into one outcome. A further hold with this branch alone returns them.
    Omitted,
    /// The part's own comparisons rule this branch out.
    Impossible,
    /// See [`Outcome::QuotaExceeded`].
    QuotaExceeded,
    /// See [`Outcome::LeaseUnknown`].
    LeaseUnknown(u64),
    /// See [`Outcome::Invalid`].
    Invalid(String),
    /// The results up to the first one that does not fit into an outcome. That one ends with the first item that does
    /// not fit, which has no value. A further hold with fewer reads returns the other results.
    Cut(Vec<OpResult>),
}

impl Branch {
    /// Returns the outcome of a transaction that takes this branch, if the branch rejects it.
    pub fn rejection(&self) -> Option<Outcome> {
        match self {
            Branch::Done(_) | Branch::Cut(_) | Branch::Omitted | Branch::Impossible => None,
            Branch::QuotaExceeded => Some(Outcome::QuotaExceeded),
            Branch::LeaseUnknown(lease) => Some(Outcome::LeaseUnknown { lease: *lease }),
            Branch::Invalid(message) => Some(Outcome::Invalid { message: message.clone() }),
        }
    }
}

/// Asks the meta group to commit a transaction whose parts are all held.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Commit {
    /// Exactly-once identity of the command, in a session of the meta group.
    pub origin: SessionRef,
    /// The transaction.
    pub id: TxnId,
    /// Whether the `success` branch applies.
    pub succeeded: bool,
    /// The partitions that hold a part, starting with the home.
    pub participants: Vec<GroupId>,
    /// The participants in which the branch changes a key, in ascending order.
    pub writers: Vec<GroupId>,
    /// The earliest deadline of the holds.
    pub deadline: Revision,
    /// The result that the home stores with the idempotency key, unless its hold has one.
    pub result: Option<TxnResult>,
}

impl Commit {
    /// Returns the decision for each participant, once the transaction has committed at `revision`.
    pub fn decisions(&self, revision: Revision) -> impl Iterator<Item = (GroupId, Decision)> + '_ {
        self.participants.iter().enumerate().map(move |(number, group)| {
            let result = if number == 0 { self.result.clone() } else { None };
            let writers = self.writers.clone();
            (*group, Decision { revision, id: self.id, succeeded: self.succeeded, writers, result })
        })
    }
}

/// The entry in which the meta group decides transactions. It is stamped with the round's ticket.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Round {
    /// The transactions. [`revision_in_round`] returns the revision of each, and [`series_of`] groups them.
    pub commits: Vec<Commit>,
    /// Partitions with a clock that they have applied. Their decisions up to that revision are deleted.
    pub delivered: Vec<(GroupId, Revision)>,
}

/// Divides commits into series, each with the position of its first commit. A series has one origin and consecutive
/// ids. It commits as a whole, and has one outcome, with the revision of its first commit. Below level 6, each series
/// has only one commit.
pub fn series_of(commits: &[Commit]) -> impl Iterator<Item = (usize, &[Commit])> {
    let all = commits.chunk_by(|earlier, next| next.origin == earlier.origin && next.id == earlier.id.plus(1));
    all.scan(0, |position, series| Some((std::mem::replace(position, *position + series.len()), series)))
}

/// Returns the revision of the commit at the zero-based `position` of a round.
pub fn revision_in_round(ticket: Revision, position: usize) -> Revision {
    Revision(ticket.0.saturating_add(position as u64 + 1))
}

/// Tells one participant that a transaction has committed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Decision {
    /// The transaction's revision.
    pub revision: Revision,
    /// The transaction.
    pub id: TxnId,
    /// Whether the `success` branch applies.
    pub succeeded: bool,
    /// See [`Commit::writers`].
    pub writers: Vec<GroupId>,
    /// See [`Commit::result`]. Only the home gets it.
    pub result: Option<TxnResult>,
}

/// A hold, as the status and a recovery describe it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenHold {
    /// The transaction.
    pub id: TxnId,
    /// The highest revision at which the transaction may commit.
    pub deadline: Revision,
    /// The first key that is held, or empty if there is none.
    pub first_key: Bytes,
}

/// Returns the placeholders for revisions in these results.
pub fn pending_revisions(results: &mut [OpResult]) -> impl Iterator<Item = &mut Revision> {
    let items = results.iter_mut().flat_map(|result| -> &mut [Item] {
        match result {
            OpResult::Get { item } | OpResult::Take { item, .. } => item.as_mut_slice(),
            OpResult::Range { items, .. } => items,
            _ => &mut [],
        }
    });
    items.flat_map(|item| [&mut item.create_revision, &mut item.mod_revision]).filter(|at| **at >= FIRST_PENDING)
}

impl TxnResult {
    /// Replaces the placeholders, given the revision at which the transaction has committed.
    pub fn resolve(&mut self, revision: Revision) {
        let own = Some(&mut self.revision).filter(|at| **at == PENDING);
        for at in pending_revisions(&mut self.results).chain(own) {
            at.0 = revision.0.saturating_sub(PENDING.0 - at.0);
        }
    }
}
