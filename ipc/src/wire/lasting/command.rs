//! What a log entry says: commands to the state machine, and their outcomes.
//!
//! A normal entry's payload is stamped bytes: a [`Stamp`], then the postcard of a [`Command`]. gatewayd encodes the
//! command, consensusd puts the stamp in front without looking inside, storaged decodes both at apply. Payloads are on disk and cross nodes: variants are only ever added at the end of an enum, and
//! fields never change (docs/formats/wire.md).

pub use super::item::Item;

use super::partition::Split;
pub use super::txn::{Compare, CompareOp, CompareTarget, Move, Op, OpResult, Order, Take, Txn, TxnResult};
use crate::wire::{GroupId, NodeId, RandomId, Revision, WireError, decode_first, decode_record, encode_into};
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
    /// Reserved by release 0.1.0: applying it answers [`Outcome::Unsupported`]. See [`Command::BeginSplit`].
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
    /// Splits the group's range. It takes no writes until [`Command::EndSplit`]. Since level 4, like all that follow.
    BeginSplit(Box<Split>),
    /// A majority holds the child: the group takes writes again, and may remove the child's keys.
    EndSplit {
        /// The child.
        child: GroupId,
    },
    /// Removes some of the keys that a split has left outside of the group's range.
    Sweep,
    /// Moves the group's clock to a revision that another group has given out.
    Advance {
        /// The revision; 0: one second beyond the clock, for a node that goes on alone.
        to: Revision,
    },
    /// A [`Command::WriteBy`] that gets a later revision than one of another group.
    WriteAfter {
        /// Exactly-once identity of the request.
        origin: SessionRef,
        /// The range epoch that the gateway routed by.
        epoch: u64,
        /// The client's idempotency key, when it gave one.
        idempotency: Option<IdempotencyKey>,
        /// What to do.
        txn: Txn,
        /// The user; empty: none.
        by: String,
        /// The highest revision that the gateway has seen.
        after: Revision,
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
/// 4: [`PARTITION_LEVEL`].
pub const LEVEL: u32 = 4;
/// From this level on a group can be split.
pub const PARTITION_LEVEL: u32 = 4;
/// The level from which BFT mode measures durations with monotonic clocks, and remembers a signed write until its signature expires.
pub const MONOTONIC_LEVEL: u32 = 4;

/// From this level on a group keeps what watches need, and has expiry, leases, restores and the other operations after [`Op::Range`].
pub const WATCH_LEVEL: u32 = 3;

/// How many kinds of commands this version knows; a later one has a higher number in its first byte.
const COMMANDS: u32 = 14;
/// The number of [`Command::BeginSplit`].
const BEGIN_SPLIT: u8 = 9;

/// Whether a log entry's payload has a [`Command::BeginSplit`], without decoding it.
pub fn begins_split(payload: &[u8]) -> bool {
    payload.get(STAMP_BYTES) == Some(&BEGIN_SPLIT)
}

/// The same for [`Command::EndSplit`], which is the next one.
pub fn ends_split(payload: &[u8]) -> bool {
    payload.get(STAMP_BYTES) == Some(&(BEGIN_SPLIT + 1))
}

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

/// What applying a [`Command`] gives; the same on every replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// A write's result; also of a repeat, which gets the first one.
    Done(TxnResult),
    /// A session is open.
    SessionOpen,
    /// Time was logged. Also of the commands about partitions, whose effect the state shows.
    Ticked,
    /// The session is not open (never was, or expired): nothing was applied.
    SessionUnknown,
    /// The request number lies below the session's low-water mark: nothing was applied.
    BelowLowWater,
    /// The idempotency key was used for another request: nothing was applied.
    IdempotencyKeyReused,
    /// Too many live idempotency keys: nothing was applied.
    IdempotencyKeysExhausted,
    /// A key outside this group's range, a range epoch that has passed, or a split that is under way: nothing was applied.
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
        let last = stamped(&encode_command(&Command::Advance { to: Revision(1) }));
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
