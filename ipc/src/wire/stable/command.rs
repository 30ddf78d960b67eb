//! State machine commands and their outcomes.
//!
//! The payload of a normal log entry is a [`Stamp`], an optional [`Ticket`] and a postcard-encoded [`Command`].
//! gatewayd encodes the command, consensusd prepends the rest without decoding it, and storaged decodes all of it when
//! it applies the entry. Payloads are stored on disk and sent between nodes, so enum variants may only be appended and
//! fields never change (docs/formats/wire.md).

pub use super::item::Item;

use super::partition::Split;
use super::ticket::Ticket;
use super::two_phase::{Commit, Decision, Held, Hold, HoldSeries, Round, SERIES_MAX, TxnId, series_of};
pub use super::txn::{Compare, CompareOp, CompareTarget, Move, Op, OpResult, Order, Take, Txn, TxnResult};
use crate::wire::{GroupId, NodeId, RandomId, Revision, WireError, decode_first, decode_record, encode_into};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// Identifies a request within a session, so that its command is applied exactly once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SessionRef {
    /// The session id, which identifies the gateway instance that received the request.
    pub session: RandomId,
    /// The request's sequence number within the session, starting at 1.
    pub sequence: u64,
    /// All requests below this sequence number have completed, so their results may be discarded.
    pub low_water: u64,
}

/// A client's Idempotency-Key and the fingerprint of its request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdempotencyKey {
    /// The client-supplied key, 1 to 255 bytes long.
    pub key: String,
    /// A 128-bit hash over everything else in the request.
    pub fingerprint: u128,
}

/// One command of the replicated state machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Opens a gateway session. This is a no-op if the session is already open.
    OpenSession {
        /// The session.
        session: RandomId,
        /// The node on which the gateway runs.
        node: NodeId,
    },
    /// Executes a transaction at a single revision.
    Write {
        /// Exactly-once identity of the request.
        origin: SessionRef,
        /// The range epoch that the gateway used for routing. A mismatch at apply time yields [`Outcome::WrongEpoch`].
        epoch: u64,
        /// The client's idempotency key, if any.
        idempotency: Option<IdempotencyKey>,
        /// The transaction to execute.
        txn: Txn,
    },
    /// Advances logged time only. It removes expired sessions, as `OpenSession` does, and expired idempotency keys, as
    /// every command does. A leader proposes it before it transfers leadership.
    Tick,
    /// Reserved by release 0.1.0. Applying it yields [`Outcome::Unsupported`]. See [`Command::BeginSplit`].
    Split {
        /// First key of the right child.
        at: Bytes,
    },
    /// A leader's first proposal in its term. It records the settings that later outcomes depend on, and the cause of
    /// the election. A leader that is restored after a restart proposes it again, which does not count as a new
    /// election.
    Lead {
        /// The leader's node.
        node: NodeId,
        /// The cause of the election.
        cause: Cause,
        /// The leader's settings, which apply to the group from this entry on.
        rules: Rules,
    },
    /// Raises the group's format level. From this entry on, the log and state may hold data that nodes below the level
    /// cannot read, so propose it only once every member supports the level. Since release 0.2.
    Raise {
        /// See [`LEVEL`].
        level: u32,
    },
    /// Makes each replica compute the root hash of its state as of this entry. Since level 2.
    Seal,
    /// A [`Command::Write`] that its client has signed. Validators check the signature before they vote. Only in BFT
    /// mode.
    Signed {
        /// Exactly-once identity of the request.
        origin: SessionRef,
        /// The range epoch that the gateway used for routing.
        epoch: u64,
        /// The client's idempotency key, which prevents a node from replaying the signature.
        idempotency_key: String,
        /// The transaction to execute.
        txn: Txn,
        /// The client's signature over the idempotency key and the transaction.
        signature: Box<ClientSignature>,
    },
    /// A [`Command::Write`] that is attributed to a user. Since level 3.
    WriteBy {
        /// Exactly-once identity of the request.
        origin: SessionRef,
        /// The range epoch that the gateway used for routing.
        epoch: u64,
        /// The client's idempotency key, if any.
        idempotency: Option<IdempotencyKey>,
        /// The transaction to execute.
        txn: Txn,
        /// The user, whose permissions the gateway has already checked.
        by: String,
    },
    /// Splits the group's range. The group rejects writes until [`Command::EndSplit`]. This and all later variants
    /// require level 4.
    BeginSplit(Box<Split>),
    /// Completes a split once a majority holds the child. The group accepts writes again and may remove the child's
    /// keys.
    EndSplit {
        /// The child group.
        child: GroupId,
    },
    /// Removes a batch of the keys that a split left outside the group's range.
    Sweep,
    /// Advances the group's clock to a revision that another group has issued. In the meta group, it raises the ceiling
    /// of the tickets.
    Advance {
        /// The target revision. The value 0 advances the clock by one second, for recovery from a single surviving
        /// node.
        to: Revision,
    },
    /// A [`Command::WriteBy`] whose revision must be later than a given revision from another group.
    WriteAfter {
        /// Exactly-once identity of the request.
        origin: SessionRef,
        /// The range epoch that the gateway used for routing.
        epoch: u64,
        /// The client's idempotency key, if any.
        idempotency: Option<IdempotencyKey>,
        /// The transaction to execute.
        txn: Txn,
        /// The user, or empty if there is none.
        by: String,
        /// The highest revision that the gateway has seen.
        after: Revision,
    },
    /// Holds a partition's part of a transaction across partitions. This and all later variants require level 5.
    Hold(Box<Hold>),
    /// Drops the hold of a transaction that cannot commit. It does nothing if there is none.
    Release {
        /// The transaction.
        id: TxnId,
    },
    /// Commits a transaction. The meta leader does not log this command, but adds it to a [`Command::Round`].
    Commit(Box<Commit>),
    /// Decides transactions in the meta group. The outcome is [`Outcome::Round`].
    Round(Box<Round>),
    /// Applies a held part at its transaction's revision, and moves the clock there. The entry has no ticket.
    Finish {
        /// The decision.
        decision: Box<Decision>,
        /// The revision of this partition's previous decision, which its clock must have reached, or 0.
        after: Revision,
    },
    /// Holds a partition's parts of a series of transactions. This and all later variants require level 6.
    HoldSeries(Box<HoldSeries>),
    /// Like [`Command::Commit`], but commits a [series](series_of) at consecutive revisions, or none of it.
    CommitSeries(Vec<Commit>),
}

/// A client's signature of a write (docs/formats/bft.md).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientSignature {
    /// The client's Ed25519 public key.
    pub public_key: [u8; 32],
    /// The latest block time at which the write may be included, in Unix milliseconds.
    pub expires_unix_ms: u64,
    /// The Ed25519 signature.
    pub signature: Bytes,
}

/// The highest format level that this version supports.
///
/// The effect of an entry and the layout of the state depend on the level recorded in the log, never on the executable,
/// so that replicas agree even while they run different versions.
///
/// - 0: release 0.1.0.
/// - 1: release 0.2. The state record includes its level.
/// - 2: the group maintains a chain (TamperLock).
/// - 3: [`WATCH_LEVEL`].
/// - 4: [`PARTITION_LEVEL`].
/// - 5: [`SCALE_LEVEL`] and [`TICKET_LEVEL`](super::ticket::TICKET_LEVEL).
/// - 6: [`BOUNDED_LEVEL`].
pub const LEVEL: u32 = 6;
/// The lowest format level at which a group executes requests. Data below it is migrated when its cluster starts.
pub const MIN_LEVEL: u32 = 5;
/// The format level of release 0.5, from which the work of one entry is bounded. `docs/formats/state.md` lists its
/// other rules.
pub const BOUNDED_LEVEL: u32 = 6;
/// The format level from which all peers prove their keys, and a new cluster rejects other machines' requests.
pub const KEYS_LEVEL: u32 = 6;
/// The format level from which an etcd write may read and delete any number of keys, each etcd lease ends in its own
/// revision, and the events of an etcd revision are in the order of its operations.
pub const SCALE_LEVEL: u32 = 5;

/// The format level from which a group can be split.
pub const PARTITION_LEVEL: u32 = 4;

/// The format level from which a cluster can have the group of the etcd API.
pub const ETCD_LEVEL: u32 = 4;
/// The format level from which BFT mode measures durations with monotonic clocks and tracks a signed write until its
/// signature expires.
pub const MONOTONIC_LEVEL: u32 = 4;

/// The format level from which a group supports watches, expiry, leases, restores and the other operations declared
/// after [`Op::Range`].
pub const WATCH_LEVEL: u32 = 3;

/// Number of [`Command`] variants in this version. A command added by a newer version starts with a tag of at least
/// this value.
const COMMAND_COUNT: u32 = 21;
/// The variant tag of [`Command::BeginSplit`].
const BEGIN_SPLIT: u8 = 9;
/// The variant tag of [`Command::Commit`].
const COMMIT: u8 = 16;
/// The variant tag of [`Command::CommitSeries`].
const COMMIT_SERIES: u8 = 20;

/// Decodes a command without a stamp if it is a [`Command::Commit`] or a valid [`Command::CommitSeries`], and no other.
pub fn as_commits(command: &[u8]) -> Option<Vec<Commit>> {
    let commits: Vec<Commit> = match command.split_first()? {
        (&COMMIT, commit) => vec![crate::wire::decode(commit).ok()?],
        (&COMMIT_SERIES, commits) => crate::wire::decode(commits).ok()?,
        _ => return None,
    };
    (commits.len() <= SERIES_MAX && series_of(&commits).count() == 1).then_some(commits)
}

/// Returns the ticket and the encoded command of a log entry's payload.
pub fn after_stamp(payload: &[u8]) -> (Option<Ticket>, &[u8]) {
    Ticket::split(payload.get(STAMP_BYTES..).unwrap_or_default())
}

/// Returns whether a log entry's payload is a [`Command::BeginSplit`], without decoding it.
pub fn begins_split(payload: &[u8]) -> bool {
    after_stamp(payload).1.first() == Some(&BEGIN_SPLIT)
}

/// Returns whether a log entry's payload is a [`Command::EndSplit`], whose tag follows that of `BeginSplit`.
pub fn ends_split(payload: &[u8]) -> bool {
    after_stamp(payload).1.first() == Some(&(BEGIN_SPLIT + 1))
}

/// Returns whether a log entry's payload is one of the frequent commands that never change the meta group's records:
/// [`Command::OpenSession`], [`Command::Tick`], [`Command::Seal`], [`Command::Advance`] or [`Command::Round`].
pub fn keeps_records(payload: &[u8]) -> bool {
    matches!(after_stamp(payload).1.first(), Some(0 | 2 | 6 | 12 | 17))
}

/// Returns whether a log entry's payload holds a command that was added by a newer version.
pub fn is_from_newer_version(payload: &[u8]) -> bool {
    decode_first::<u32>(after_stamp(payload).1).is_ok_and(|(kind, _)| kind >= COMMAND_COUNT)
}

/// Settings that affect command outcomes. They are replicated through the log so that all replicas apply an entry with
/// the same values, regardless of their local configuration (DET-1).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rules {
    /// The data size in bytes above which further growth is rejected, or 0 for no quota.
    pub quota_bytes: u64,
    /// Maximum number of live idempotency keys.
    pub idempotency_keys_max: u64,
    /// Retention period of an idempotency key, in logged time.
    pub idempotency_ttl_ms: u64,
    /// Retention period of an idle session, in logged time.
    pub session_ttl_ms: u64,
    /// Retention period of superseded versions, in logged time. They may be retained up to one eighth longer.
    pub history_ms: u64,
}

/// The settings in effect until a leader logs its own. Never change them, because existing logs were applied with these
/// values.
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

/// The reason why a node became the leader of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cause {
    /// No previous leader was known, because the group is new or all nodes were down.
    NoLeader,
    /// Contact with the previous leader, on the given node, timed out.
    Silence(NodeId),
    /// The previous leader's node refused connections.
    Refused(NodeId),
    /// The previous leader, on the given node, transferred leadership. If that is the elected node, it has restarted.
    HandOver(NodeId),
}

/// An entry in a group's election history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Election {
    /// The term.
    pub term: u64,
    /// The elected node.
    pub node: NodeId,
    /// The cause of the election.
    pub cause: Cause,
}

/// The result of applying a [`Command`]. It is identical on every replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// The result of a write. A duplicate gets the original result.
    Done(TxnResult),
    /// The session is open.
    SessionOpen,
    /// Logged time advanced. Partition commands also return this, and their effect is visible in the state.
    Ticked,
    /// The session was never opened or has expired. Nothing was applied.
    SessionUnknown,
    /// The sequence number is below the session's low-water mark or, since level 5, below the last one of the
    /// idempotency key's slot. Nothing was applied.
    BelowLowWater,
    /// The idempotency key was already used for a different request. Nothing was applied.
    IdempotencyKeyReused,
    /// There are too many live idempotency keys. Nothing was applied.
    IdempotencyKeysExhausted,
    /// A key is outside the group's range, the range epoch is stale, or a split is in progress. Nothing was applied.
    WrongEpoch {
        /// The current epoch.
        epoch: u64,
    },
    /// The soft space quota has been reached and the command would grow the store. Nothing was applied.
    QuotaExceeded,
    /// The command is malformed, for example because it writes a key twice, has too many operations or exceeds a limit.
    /// Nothing was applied.
    Invalid {
        /// The reason. The text is part of the replicated state, so it must be identical in all versions (DET-1).
        message: String,
    },
    /// This version does not support the command.
    Unsupported,
    /// A [`Command::Lead`] was applied.
    Led,
    /// A [`Command::Raise`] was applied. Since release 0.2.
    Raised {
        /// The group's format level.
        level: u32,
    },
    /// The replicas have started to compute a seal. Since level 2.
    Sealed {
        /// The size of the chain, including the seal's leaf.
        size: u64,
    },
    /// The lease no longer exists or never did. Nothing was applied. This and all later variants require level 3.
    LeaseUnknown {
        /// The lease id.
        lease: u64,
    },
    /// A restore is in progress and the command is not part of it. Nothing was applied.
    Restoring,
    /// The restore was rejected because the group has already been written to. Nothing was applied.
    NotEmpty,
    /// The entry had no ticket, or one from which it could not take a revision. Nothing was applied, and the outcome is
    /// not stored in the session. Since level 5.
    NeedsTicket {
        /// The revision that the next ticket must exceed.
        above: Revision,
    },
    /// A transaction across partitions holds something that the command needs. Nothing was applied, and the command may
    /// be repeated with a new sequence number. This and all later variants require level 5.
    Blocked {
        /// The first contended key, or empty if the command waits for something else, such as a lease.
        key: Bytes,
    },
    /// A [`Command::Hold`] was applied.
    Held(Box<Held>),
    /// The transaction has committed.
    Committed {
        /// Its revision.
        revision: Revision,
    },
    /// The transaction has missed the deadline of a hold, and can no longer commit.
    Aborted,
    /// The encoded outcome of each [series](series_of) of a [`Command::Round`].
    Round(Vec<Bytes>),
    /// A [`Command::HoldSeries`] was applied. For each of its first members, this has the encoded outcomes of its
    /// holds, up to the first that is not [`Outcome::Held`]. The other members are not held. Since level 6.
    SeriesHeld(Vec<Vec<Bytes>>),
}

/// The variant tag of [`Outcome::NeedsTicket`].
const NEEDS_TICKET: u8 = 17;

/// Returns the revision of an encoded [`Outcome::NeedsTicket`], without decoding any other outcome.
pub fn needed_ticket(outcome: &[u8]) -> Option<Revision> {
    Some(decode_first(outcome.strip_prefix(&[NEEDS_TICKET])?).ok()?.0)
}

/// The leader's clock readings when it proposed a command. Stamps are the state machine's only source of time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stamp {
    /// The proposed revision, derived from the leader's wall clock.
    pub revision: Revision,
    /// Monotonic milliseconds since the leader's previous stamp in this group and term, or 0 in its first stamp.
    ///
    /// The sum of these values is the logged time. Sessions and idempotency keys expire by logged time, so a wall clock
    /// jump cannot expire them early (ONCE-1). Time between two leaders is not counted.
    pub elapsed_ms: u32,
}

/// Size of an encoded stamp: the revision followed by the elapsed milliseconds, both little-endian.
pub const STAMP_BYTES: usize = 12;

impl Stamp {
    /// Creates a stamp with no elapsed time.
    pub fn at(revision: Revision) -> Stamp {
        Stamp { revision, elapsed_ms: 0 }
    }

    /// Prepends the stamp to an encoded command.
    pub fn prepend_to(self, command: &[u8]) -> Bytes {
        self.prepend_with(None, command)
    }

    /// Prepends the stamp and an optional ticket to an encoded command.
    pub fn prepend_with(self, ticket: Option<Ticket>, command: &[u8]) -> Bytes {
        let mut out = Vec::with_capacity(STAMP_BYTES + ticket.map_or(0, Ticket::bytes) + command.len());
        out.extend_from_slice(&self.revision.0.to_le_bytes());
        out.extend_from_slice(&self.elapsed_ms.to_le_bytes());
        out.extend(ticket.into_iter().flat_map(Ticket::encode));
        out.extend_from_slice(command);
        Bytes::from(out)
    }
}

/// Decodes a payload into its stamp and command.
///
/// # Errors
/// Returns an error if the payload is too short or the command cannot be decoded.
pub fn unstamp(payload: &Bytes) -> Result<(Stamp, Command), WireError> {
    let split =
        payload.split_first_chunk::<8>().and_then(|(revision, rest)| Some((revision, rest.first_chunk::<4>()?)));
    let Some((revision, elapsed)) = split else {
        return Err(WireError { expected: "stamped command", reason: crate::wire::TRUNCATED });
    };
    let stamp = Stamp { revision: Revision(u64::from_le_bytes(*revision)), elapsed_ms: u32::from_le_bytes(*elapsed) };
    Ok((stamp, decode_record(&payload.slice_ref(after_stamp(payload).1))?))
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
    fn a_newer_command_is_distinguished_from_corruption() {
        let stamped = |command: &[u8]| Stamp::at(Revision(1)).prepend_to(command);
        let last = stamped(&encode_command(&Command::Advance { to: Revision(1) }));
        assert!(unstamp(&last).is_ok() && !is_from_newer_version(&last));
        let next = stamped(&[u8::try_from(COMMAND_COUNT).unwrap(), 0]);
        assert!(unstamp(&next).is_err() && is_from_newer_version(&next));
        assert!(!is_from_newer_version(&last[..STAMP_BYTES]));
    }

    #[test]
    fn a_ticket_stands_between_the_stamp_and_the_command() {
        let (stamp, ticket) =
            (Stamp::at(Revision(1)), Ticket { revision: Revision(0x4000), term: 3, after: Revision(0) });
        let command = Command::EndSplit { child: GroupId(2) };
        let payload = stamp.prepend_with(Some(ticket), &encode_command(&command));
        assert_eq!(payload[STAMP_BYTES..], crate::testing::hex("7f 0040000000000000 0300000000000000 0a 02"));
        assert_eq!((after_stamp(&payload).0, unstamp(&payload).unwrap()), (Some(ticket), (stamp, command)));
        assert!(ends_split(&payload) && !is_from_newer_version(&payload));
        assert!((0..payload.len()).all(|len| unstamp(&payload.slice(..len)).is_err()));
    }

    #[test]
    fn a_ticket_names_its_last_decision_only_if_there_is_one() {
        let ticket = Ticket { revision: Revision(0x4000), term: 3, after: Revision(5) };
        let payload = Stamp::at(Revision(1)).prepend_with(Some(ticket), &encode_command(&Command::Tick));
        let expected = "7e 0040000000000000 0300000000000000 0500000000000000 02";
        assert_eq!(payload[STAMP_BYTES..], crate::testing::hex(expected));
        assert_eq!(after_stamp(&payload), (Some(ticket), &[2][..]));
    }

    #[test]
    fn a_missing_ticket_is_recognized_in_an_encoded_outcome() {
        let needed = |outcome| needed_ticket(&crate::wire::encode(&outcome));
        assert_eq!(needed(Outcome::NeedsTicket { above: Revision(300) }), Some(Revision(300)));
        assert_eq!(needed(Outcome::LeaseUnknown { lease: 300 }), None);
    }

    #[test]
    fn a_stamped_command_round_trips() {
        let command = Command::Tick;
        let stamp = Stamp { revision: Revision(7), elapsed_ms: 9 };
        let stamped = stamp.prepend_to(&encode_command(&command));
        assert_eq!(unstamp(&stamped).unwrap(), (stamp, command));
        for len in 0..=STAMP_BYTES {
            assert!(unstamp(&stamped.slice(..len)).is_err());
        }
    }
}
