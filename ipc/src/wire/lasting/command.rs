//! What a log entry says: commands to the state machine, and their outcomes.
//!
//! A normal entry's payload is stamped bytes: a [`Stamp`], then the postcard of a [`Command`]. gatewayd encodes the
//! command, consensusd puts the stamp in front without looking inside, storaged decodes both at apply. Payloads are on disk and cross nodes: variants are only ever added at the end of an enum, and
//! fields never change (docs/formats/wire.md).

use super::expiry::{Life, OnExpiry};
pub use super::item::Item;
use super::restore::RestoreStep;
use crate::wire::{NodeId, RandomId, Revision, WireError, decode_first, decode_record, encode_into};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// Who asks, so that each command takes effect once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SessionRef {
    /// The session: the incarnation of the gateway that the client spoke to.
    pub session: RandomId,
    /// Number of the request within the session, from 1.
    pub sequence: u64,
    /// Every request below this one was answered; its result may be forgotten.
    pub low_water: u64,
}

/// A client's Idempotency-Key with the fingerprint of the request that it came with.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdempotencyKey {
    /// The client's text, 1 to 255 bytes.
    pub key: String,
    /// A 128-bit hash over everything else in the request.
    pub fingerprint: u128,
}

/// One command of the replicated state machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Opens a gateway session. Opening an open one changes nothing.
    OpenSession {
        /// The session.
        session: RandomId,
        /// The node whose gateway it is.
        node: NodeId,
    },
    /// Reads and writes, in one revision.
    Write {
        /// Exactly-once identity of the request.
        origin: SessionRef,
        /// The range epoch that the gateway routed by; another one at apply gives [`Outcome::WrongEpoch`].
        epoch: u64,
        /// The client's idempotency key, when it gave one.
        idempotency: Option<IdempotencyKey>,
        /// What to do.
        txn: Txn,
    },
    /// Nothing but logged time: clears away the sessions that are expired, as opening one does, and expired idempotency keys, as every
    /// command does. Nobody proposes it; it stays for the numbers of those behind it, which are on disk.
    Tick,
    /// Splits this group's key range; reserved: applying it answers [`Outcome::Unsupported`].
    Split {
        /// First key of the right child.
        at: Bytes,
    },
    /// A leader's first word in its term, before any other proposal of it: what outcomes depend on from here on, and why it
    /// leads. Repeated by a leader that was restored, which is no new election.
    Lead {
        /// The leader's node.
        node: NodeId,
        /// Why it came to lead.
        cause: Cause,
        /// Its settings, which are the group's from this entry on.
        rules: Rules,
    },
    /// From this entry on the group's log and state may hold what nodes below this level do not know. To be proposed only once every member
    /// knows the level. Since release 0.2.
    Raise {
        /// See [`LEVEL`].
        level: u32,
    },
    /// Has each replica compute the root of its state as it is after this entry. Since level 2.
    Seal,
    /// A [`Command::Write`] that its client has signed. Validators check the signature before they vote. Only in BFT mode.
    Signed {
        /// Exactly-once identity of the request.
        origin: SessionRef,
        /// The range epoch that the gateway routed by.
        epoch: u64,
        /// The client's idempotency key, which keeps a node from using the signature twice.
        idempotency_key: String,
        /// What to do.
        txn: Txn,
        /// Of key and transaction.
        signature: Box<ClientSignature>,
    },
    /// A [`Command::Write`] of a user. Since level 3.
    WriteBy {
        /// Exactly-once identity of the request.
        origin: SessionRef,
        /// The range epoch that the gateway routed by.
        epoch: u64,
        /// The client's idempotency key, when it gave one.
        idempotency: Option<IdempotencyKey>,
        /// What to do.
        txn: Txn,
        /// The user, whose rights the gateway has checked.
        by: String,
    },
}

/// A client's signature of a write (docs/formats/bft.md).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientSignature {
    /// The client's Ed25519 key.
    pub public_key: [u8; 32],
    /// The write is in no block that is later, in milliseconds since 1970.
    pub expires_unix_ms: u64,
    /// Ed25519.
    pub signature: Bytes,
}

/// The highest level of a group's log that this version knows. What an entry does, and how a state is written, depends on the level in the
/// log, never on the executable, so that all replicas agree while they run different versions.
///
/// 0 is release 0.1.0. 1 is release 0.2: the state record names its level. 2: the group keeps a chain (TamperLock). 3: [`WATCH_LEVEL`].
pub const LEVEL: u32 = 3;

/// From this level on a group keeps what watches need, and has expiry, leases, restores and the other operations after [`Op::Range`].
pub const WATCH_LEVEL: u32 = 3;

/// How many kinds of commands this version knows; a later one has a higher number in its first byte.
const COMMANDS: u32 = 9;

/// Whether a log entry's payload has a command that a newer version has added.
pub fn is_newer(payload: &[u8]) -> bool {
    let command = payload.get(STAMP_BYTES..).unwrap_or_default();
    decode_first::<u32>(command).is_ok_and(|(kind, _)| kind >= COMMANDS)
}

/// Settings that outcomes depend on. They are in the log, so that all replicas apply an entry under the same ones (DET-1),
/// whatever their own configurations say.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rules {
    /// Data bytes beyond which growth is refused; 0: none.
    pub quota_bytes: u64,
    /// Live idempotency keys.
    pub idempotency_keys_max: u64,
    /// How long one is kept, in logged time.
    pub idempotency_ttl_ms: u64,
    /// How long an unused session is kept, in logged time.
    pub session_ttl_ms: u64,
    /// How long superseded versions are kept, in logged time; up to an eighth longer.
    pub history_ms: u64,
}

/// What holds before a leader has said otherwise. Never to be changed: old logs were applied under it.
impl Default for Rules {
    fn default() -> Self {
        Rules {
            quota_bytes: 0,
            idempotency_keys_max: 1_000_000,
            idempotency_ttl_ms: 300_000,
            session_ttl_ms: 600_000,
            history_ms: 300_000,
        }
    }
}

/// Why a node came to lead a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cause {
    /// It knew of no leader before: a new group, or all nodes were away.
    NoLeader,
    /// Nothing was heard of the leader on this node.
    Silence(NodeId),
    /// The leader's node refused connections.
    Refused(NodeId),
    /// The leader on this node handed over.
    HandOver(NodeId),
}

/// An election, as a group remembers it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Election {
    /// The term.
    pub term: u64,
    /// Who was elected.
    pub node: NodeId,
    /// Why.
    pub cause: Cause,
}

/// A transaction: if all comparisons hold, `success`, else `failure`; in order, a later operation sees the earlier ones.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Txn {
    /// Comparisons, all of which must hold.
    pub compare: Vec<Compare>,
    /// Operations when they hold.
    pub success: Vec<Op>,
    /// Operations when one does not.
    pub failure: Vec<Op>,
}

/// One comparison of a key's state with a constant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compare {
    /// The key.
    pub key: Bytes,
    /// What is compared, with the constant.
    pub target: CompareTarget,
    /// How.
    pub op: CompareOp,
}

/// The left side of a comparison and its constant. An absent key has version and revisions 0; a comparison of its value is false.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CompareTarget {
    /// The value, bytewise.
    Value(Bytes),
    /// Number of writes since the key was created.
    Version(u64),
    /// Revision of its creation.
    CreateRevision(u64),
    /// Revision of its last write.
    ModRevision(u64),
}

/// A comparison operator: `state OP constant`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CompareOp {
    /// `==`
    Equal,
    /// `!=`
    NotEqual,
    /// `<`
    Less,
    /// `>`
    Greater,
    /// `==`, or the key is absent. Since level 3, like the next ones.
    EqualOrAbsent,
    /// `!=`, or the key is absent.
    NotEqualOrAbsent,
    /// `<`, or the key is absent.
    LessOrAbsent,
    /// `>`, or the key is absent.
    GreaterOrAbsent,
}

impl CompareOp {
    /// Whether the comparison holds for an absent key, whatever the constant.
    pub fn admits_absent(self) -> bool {
        use CompareOp::{Equal, Greater, Less, NotEqual};
        !matches!(self, Equal | NotEqual | Less | Greater)
    }
}

/// The order of a range's keys. Keys of one revision are in key order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Order {
    /// By key.
    Key,
    /// By key, the last one first.
    KeyDescending,
    /// By the revision of the last write, the newest first.
    Newest,
    /// By the revision of the creation, the oldest first.
    Oldest,
}

/// One operation of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Op {
    /// Writes a key.
    Put {
        /// The key.
        key: Bytes,
        /// The value.
        #[serde(with = "crate::wire::large")]
        value: Bytes,
    },
    /// Deletes a key; deleting an absent one is no write.
    Delete {
        /// The key.
        key: Bytes,
    },
    /// Reads a key.
    Get {
        /// The key.
        key: Bytes,
    },
    /// Reads a range.
    Range {
        /// First key.
        start: Bytes,
        /// First key beyond; empty: to the end of the key space.
        end: Bytes,
        /// At most so many items.
        limit: u32,
    },
    /// Writes a key that ends. Since level 3, like all that follow.
    PutExpiring {
        /// The key.
        key: Bytes,
        /// The value.
        #[serde(with = "crate::wire::large")]
        value: Bytes,
        /// When it ends.
        life: Life,
        /// What is written then.
        on_expiry: Option<Box<OnExpiry>>,
    },
    /// Reads a range in an order.
    Sorted {
        /// First key.
        start: Bytes,
        /// First key beyond; empty: to the end of the key space.
        end: Bytes,
        /// At most so many items.
        limit: u32,
        /// Which come first.
        order: Order,
    },
    /// Counts the keys of a range.
    Count {
        /// First key.
        start: Bytes,
        /// First key beyond; empty: to the end of the key space.
        end: Bytes,
    },
    /// Deletes the keys of a range, but for those that a later operation writes.
    DeleteRange {
        /// First key.
        start: Bytes,
        /// First key beyond; empty: to the end of the key space.
        end: Bytes,
        /// Whether it may stop when an entry has deleted as much as it may. Else the transaction is invalid then.
        in_parts: bool,
    },
    /// Reads the first key of a range, and deletes or moves it.
    Take(Box<Take>),
    /// Makes a lease, whose id is the entry's revision. Alone in its transaction, like all that follow.
    Grant {
        /// It ends so long after its last renewal.
        ttl_ms: u64,
    },
    /// Gives leases their whole TTL again.
    Renew {
        /// Their ids.
        leases: Vec<u64>,
    },
    /// Ends a lease with its keys.
    Revoke {
        /// Its id.
        lease: u64,
    },
    /// Ends the keys and leases that are due. Too early it only logs time.
    EndDue,
    /// Keeps the history of a prefix for longer than that of other keys.
    Retain {
        /// The prefix.
        prefix: Bytes,
        /// For how long; 0: no longer.
        history_ms: u64,
    },
    /// Brings a part of a backup.
    Restore(Box<RestoreStep>),
    /// Ends a restore that is under way. What it has brought stays.
    AbandonRestore,
}

/// See [`Op::Take`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Take {
    /// First key.
    pub start: Bytes,
    /// First key beyond; empty: to the end of the key space.
    pub end: Bytes,
    /// Which key is the first.
    pub order: Order,
    /// `None`: the key is only deleted.
    pub to: Option<Move>,
}

/// Where a key that is taken goes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Move {
    /// It replaces as many first bytes of the key as the range's start has.
    pub prefix: Bytes,
    /// When the new key ends; `None`: never.
    pub life: Option<Life>,
    /// Whether the old key is written again then.
    pub puts_back: bool,
}

impl Op {
    /// The key that it writes, if it names one.
    pub fn written_key(&self) -> Option<&Bytes> {
        match self {
            Op::Put { key, .. } | Op::PutExpiring { key, .. } | Op::Delete { key } => Some(key),
            _ => None,
        }
    }

    /// The key that it is about, or the start and end of its range. `None`: it is about the group.
    pub fn keys(&self) -> Option<(&Bytes, Option<&Bytes>)> {
        match self {
            Op::Put { key, .. } | Op::PutExpiring { key, .. } | Op::Delete { key } | Op::Get { key } => {
                Some((key, None))
            }
            Op::Range { start, end, .. }
            | Op::Sorted { start, end, .. }
            | Op::Count { start, end }
            | Op::DeleteRange { start, end, .. } => Some((start, Some(end))),
            Op::Take(take) => Some((&take.start, Some(&take.end))),
            Op::Grant { .. }
            | Op::Renew { .. }
            | Op::Revoke { .. }
            | Op::EndDue
            | Op::Retain { .. }
            | Op::Restore(_)
            | Op::AbandonRestore => None,
        }
    }

    /// Whether the state decides which keys it writes.
    pub fn writes_unnamed_keys(&self) -> bool {
        matches!(self, Op::DeleteRange { .. } | Op::Take(_) | Op::Revoke { .. } | Op::EndDue | Op::Restore(_))
    }
}

impl Txn {
    /// The operations of both branches.
    pub fn ops(&self) -> impl Iterator<Item = &Op> + Clone {
        self.success.iter().chain(&self.failure)
    }

    /// Whether it has something that nodes below [`WATCH_LEVEL`] do not know.
    pub fn needs_watch_level(&self) -> bool {
        let is_old = |op: &Op| matches!(op, Op::Put { .. } | Op::Delete { .. } | Op::Get { .. } | Op::Range { .. });
        !self.ops().all(is_old) || self.compare.iter().any(|it| it.op.admits_absent())
    }
}

impl From<Op> for Txn {
    fn from(op: Op) -> Txn {
        Txn { success: vec![op], ..Txn::default() }
    }
}

/// The result of one [`Op`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OpResult {
    /// Of `Put` and `PutExpiring`.
    Put,
    /// Of `Delete`: whether the key was there.
    Delete {
        /// Whether the key was there.
        deleted: bool,
    },
    /// Of `Get`.
    Get {
        /// The item, when there is one.
        item: Option<Item>,
    },
    /// Of `Range` and `Sorted`.
    Range {
        /// Items in key order.
        items: Vec<Item>,
        /// Whether the limit cut the answer.
        more: bool,
    },
    /// Of `Count`. Since level 3, like all that follow.
    Count {
        /// How many keys there are.
        count: u64,
    },
    /// Of `DeleteRange`.
    DeleteRange {
        /// How many keys were deleted.
        deleted: u64,
        /// The first key that is left; `None`: there is none.
        next: Option<Bytes>,
    },
    /// Of `Take`.
    Take {
        /// The key as it was; `None`: the range is empty.
        item: Option<Item>,
        /// The key that it has now, if it was moved.
        moved_to: Option<Bytes>,
    },
    /// Of `Grant`, `Retain` and `AbandonRestore`.
    Done,
    /// Of `Renew`.
    Renew {
        /// The TTL of each lease; 0: it has ended.
        ttls_ms: Vec<u64>,
    },
    /// Of `Revoke` and `EndDue`.
    End {
        /// Whether more is due than one entry ends.
        more: bool,
    },
    /// Of `Restore`.
    Restore {
        /// How many records are there.
        records: u64,
        /// Whether those are all.
        is_whole: bool,
    },
}

/// What a transaction answers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TxnResult {
    /// Whether the comparisons held.
    pub succeeded: bool,
    /// The revision of its writes; the group's last revision when it wrote nothing.
    pub revision: Revision,
    /// One result an operation of the branch taken.
    pub results: Vec<OpResult>,
}

/// What applying a [`Command`] gives; the same on every replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// A write's result; also of a repeat, which gets the first one.
    Done(TxnResult),
    /// A session is open.
    SessionOpen,
    /// Time was logged.
    Ticked,
    /// The session is not open (never was, or expired): nothing was applied.
    SessionUnknown,
    /// The request number lies below the session's low-water mark: nothing was applied.
    BelowLowWater,
    /// The idempotency key was used for another request: nothing was applied.
    IdempotencyKeyReused,
    /// Too many live idempotency keys: nothing was applied.
    IdempotencyKeysExhausted,
    /// A key outside this group's range, or a range epoch that has passed: nothing was applied.
    WrongEpoch {
        /// The epoch in force.
        epoch: u64,
    },
    /// The soft space quota is reached and the command would grow the store: nothing was applied.
    QuotaExceeded,
    /// A malformed command (a key written twice, too many operations, a limit passed): nothing was applied.
    Invalid {
        /// Why. The same text in all versions, since it is part of the state (DET-1).
        message: String,
    },
    /// A command that this version does not carry out.
    Unsupported,
    /// A leader's first entry is taken.
    Led,
    /// The group has this level. Since release 0.2.
    Raised {
        /// The level.
        level: u32,
    },
    /// The replicas compute a seal. Since level 2.
    Sealed {
        /// The size of the chain with the seal's leaf.
        size: u64,
    },
    /// The lease has ended, or never was: nothing was applied. Since level 3, like all that follow.
    LeaseUnknown {
        /// Its id.
        lease: u64,
    },
    /// A restore is under way, and the command is no part of it: nothing was applied.
    Restoring,
    /// The group has been written to, and takes no restore: nothing was applied.
    NotEmpty,
}

/// What a leader knows of time as it proposes a command: all that the state machine ever learns of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stamp {
    /// The revision that is proposed, by the leader's wall clock.
    pub revision: Revision,
    /// Milliseconds since the leader's last stamp in this group and term, by a clock that nobody sets; 0 in the first one.
    /// Their sum is the logged time, by which sessions and idempotency keys expire: no wall clock that jumps can end them
    /// early (ONCE-1). What passes between two leaders is not counted.
    pub elapsed_ms: u32,
}

/// Bytes of a stamp: the revision, then the milliseconds, little-endian.
pub const STAMP_BYTES: usize = 12;

impl Stamp {
    /// A stamp that counts no time.
    pub fn at(revision: Revision) -> Stamp {
        Stamp { revision, elapsed_ms: 0 }
    }

    /// Puts it in front of an encoded command.
    pub fn on(self, command: &[u8]) -> Bytes {
        let mut out = Vec::with_capacity(STAMP_BYTES + command.len());
        out.extend_from_slice(&self.revision.0.to_le_bytes());
        out.extend_from_slice(&self.elapsed_ms.to_le_bytes());
        out.extend_from_slice(command);
        Bytes::from(out)
    }
}

/// Splits a stamped payload into the stamp and the command.
///
/// # Errors
/// It is too short, or no command follows.
pub fn unstamp(payload: &Bytes) -> Result<(Stamp, Command), WireError> {
    let split =
        payload.split_first_chunk::<8>().and_then(|(revision, rest)| Some((revision, rest.first_chunk::<4>()?)));
    let Some((revision, elapsed)) = split else {
        return Err(WireError { what: "stamped command", source: postcard::Error::DeserializeUnexpectedEnd });
    };
    let stamp = Stamp { revision: Revision(u64::from_le_bytes(*revision)), elapsed_ms: u32::from_le_bytes(*elapsed) };
    Ok((stamp, decode_record(&payload.slice(STAMP_BYTES..))?))
}

/// Encodes a command, without a stamp.
pub fn encode_command(command: &Command) -> Bytes {
    let mut out = Vec::with_capacity(128);
    encode_into(command, &mut out);
    Bytes::from(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_of_a_newer_version_is_told_from_damage() {
        let stamped = |command: &[u8]| Stamp::at(Revision(1)).on(command);
        let last = stamped(&encode_command(&Command::Seal));
        assert!(unstamp(&last).is_ok() && !is_newer(&last));
        let next = stamped(&[u8::try_from(COMMANDS).unwrap(), 0]);
        assert!(unstamp(&next).is_err() && is_newer(&next));
        assert!(!is_newer(&last[..STAMP_BYTES]));
    }

    #[test]
    fn a_stamp_comes_off_again() {
        let command = Command::Tick;
        let stamp = Stamp { revision: Revision(7), elapsed_ms: 9 };
        let stamped = stamp.on(&encode_command(&command));
        assert_eq!(unstamp(&stamped).unwrap(), (stamp, command));
        for cut in 0..=STAMP_BYTES {
            assert!(unstamp(&stamped.slice(..cut)).is_err());
        }
    }
}
