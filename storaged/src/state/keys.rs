//! Encodes the keys of a replica's tree. The first byte selects the keyspace:
//!
//! | byte | key | value |
//! |---|---|---|
//! | `d` | user key | current version |
//! | `h` | escaped user key, inverted revision, superseding revision | old version |
//! | `h` | escaped user key, inverted revision | old version (large or from format level 0), or its deletion |
//! | `g` | superseding revision, `h` key | garbage index: empty, or a marker for a large version |
//! | `c` | last revision, number | [changes](super::read::changes) of a batch |
//! | `a` | as the first `h` form | old version under a [retained](super::apply::retained_prefixes) prefix |
//! | `b` | retained prefix id, revision, user key | change under that prefix |
//! | `l` | lease | TTL and deadline |
//! | `k` | lease, user key | empty (lease index) |
//! | `j` | lease, user key | empty (index of the leased keys whose `on_expiry` put writes another key) |
//! | `w` | user key | [target](super::apply::expiry_targets) of the `on_expiry` puts of ending leases |
//! | `x` | expiry clock time, then 0 and a user key or 1 and a lease | empty (expiry index) |
//! | `y` | user key | time to which the key's `x` pair was [postponed](super::apply::expiry_elsewhere) |
//! | `p` | transaction, chunk number | chunk of a [hold](super::records::holds) |
//! | `u` | | claims of the commands that wait for holds |
//! | `q` | partition, revision | [decision](super::apply::two_phase::rounds) of the meta group |
//! | `n` | partition | revision of its last deleted decision |
//! | `f` | | oldest revision readable on this replica, if its state was received without history |
//! | `i` | idempotency key or slot | fingerprint, time, original outcome, a slot's last sequence number |
//! | `e` | logged time, idempotency key | expiry index for `i`: empty, or the time until which a signature is valid |
//! | `o` | session | node, low-water mark, last use |
//! | `r` | session, request number | outcome |
//! | `v` | revision | election |
//! | `s` | `-state` | state record |
//! | `t` | 0, tile number | up to 256 leaves of the chain |
//! | `t` | level, number | root of 256^level leaves |
//! | `L` | | format level, if above 0; appears only as the first pair of a snapshot |
//!
//! Escaping preserves the order of user keys and makes them prefix-free: 0x00 becomes 0x00 0xFF, and the terminator is
//! 0x00 0x01.

use mareedb_config::bounds;
use mareedb_ipc::wire::stable::two_phase::TxnId;
use mareedb_ipc::wire::{GroupId, RandomId, Revision};

/// Maximum length of a native key under any settings. A longer etcd key is a long key (ADR 65).
pub(super) const KEY_BYTES_MAX: usize = bounds::KEY_BYTES_MAX;
/// Maximum length of a range bound, which is that of the longest key's successor.
pub(super) const BOUND_BYTES_MAX: usize = KEY_BYTES_MAX + 1;
/// Overhead of a tree key beyond the escaped user key: two keyspace bytes, two revisions and the terminator.
pub(super) const EXTRA_BYTES: usize = 2 + 2 * 8 + 2;

/// Maximum length of a range bound in the etcd key space, from format level 5.
pub(super) const ETCD_BOUND_BYTES_MAX: usize = bounds::ETCD_KEY_BYTES_MAX + 1;
/// Maximum length of a tree key. Escaping can double a user key.
pub(super) const TREE_KEY_BYTES_MAX: usize = 2 * bounds::ETCD_KEY_BYTES_MAX + EXTRA_BYTES;

/// Returns whether a tree key is longer than that of any native key. It may have megabytes, so a limit on the number
/// of such keys does not bound their memory.
pub(super) fn is_long_tree_key(key: &[u8]) -> bool {
    key.len() > 2 * BOUND_BYTES_MAX + EXTRA_BYTES
}

/// Returns the maximum length of a range bound in a query.
pub(super) fn bound_bytes_max(is_etcd: bool) -> usize {
    if is_etcd { ETCD_BOUND_BYTES_MAX } else { BOUND_BYTES_MAX }
}

/// Key of the state record.
pub(super) const STATE_RECORD: &[u8] = b"s-state";
/// Key of the oldest revision that can be read after a sealed snapshot.
pub(super) const FLOOR: &[u8] = b"f";
/// Key of the claims.
pub(super) const CLAIMS: &[u8] = b"u";
/// Key of the format level, which is the first pair of a snapshot. It sorts before all tree keys.
pub(super) const LEVEL_RECORD: &[u8] = b"L";

pub(super) fn current(key: &[u8]) -> Vec<u8> {
    joined(b'd', key, &[])
}

/// Builds a key in a keyspace with a single allocation.
fn joined(space: u8, first: &[u8], second: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(1 + first.len() + second.len());
    out.push(space);
    out.extend_from_slice(first);
    out.extend_from_slice(second);
    out
}

fn escaped(key: &[u8]) -> Vec<u8> {
    // Reserve capacity for the terminator and two revisions.
    let mut out = Vec::with_capacity(1 + key.len() + 2 + 16);
    out.push(b'h');
    append_escaped(key, &mut out);
    out
}

fn append_escaped(key: &[u8], out: &mut Vec<u8>) {
    // This search is much faster than splitting, and few keys have a zero byte.
    if !key.contains(&0) {
        return out.extend_from_slice(key);
    }
    for (at, part) in key.split(|byte| *byte == 0).enumerate() {
        if at > 0 {
            out.extend_from_slice(&[0, 0xff]);
        }
        out.extend_from_slice(part);
    }
}

/// Returns the prefix of a user key's history, in which the newest version sorts first.
pub(super) fn history_prefix(key: &[u8]) -> Vec<u8> {
    let mut out = escaped(key);
    out.extend_from_slice(&[0, 1]);
    out
}

/// Returns the history key of a version that has a garbage pair.
pub(super) fn history(key: &[u8], revision: Revision) -> Vec<u8> {
    let mut out = history_prefix(key);
    out.extend_from_slice(&(!revision.0).to_be_bytes());
    out
}

/// Returns the history key of a version without a garbage pair. The key includes the superseding revision `at`.
pub(super) fn superseded(key: &[u8], revision: Revision, at: Revision) -> Vec<u8> {
    let mut out = history(key, revision);
    out.extend_from_slice(&at.0.to_be_bytes());
    out
}

/// Returns the lower bound of the history keys of `key` and all later user keys.
pub(super) fn history_from(key: &[u8]) -> Vec<u8> {
    escaped(key)
}

/// A decoded history key.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct HistoryKey {
    pub(super) key: Vec<u8>,
    pub(super) revision: Revision,
    /// The superseding revision, or `None` if a garbage pair records it instead.
    pub(super) superseded: Option<Revision>,
}

/// Returns the superseding revision, if `bytes` is a history key that includes one.
pub(super) fn superseded_at(bytes: &[u8]) -> Option<Revision> {
    parse_superseded_at(bytes.strip_prefix(b"h")?)
}

/// Like [`superseded_at`], for a key without its keyspace byte.
fn parse_superseded_at(bytes: &[u8]) -> Option<Revision> {
    let (rest, at) = bytes.split_last_chunk::<8>()?;
    let (key, _) = rest.split_last_chunk::<8>()?;
    // In the shorter key form these two bytes belong to the escaped user key, where 0x01 never follows 0x00.
    key.ends_with(&[0, 1]).then(|| Revision(u64::from_be_bytes(*at)))
}

/// Decodes an `h` key, or returns `None` if it is invalid.
pub(super) fn parse_history(bytes: &[u8]) -> Option<HistoryKey> {
    HistorySpace::Recent.parse(bytes)
}

/// A keyspace that stores old versions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum HistorySpace {
    /// The history of all keys, retained for `storage.history_ms`.
    Recent = b'h',
    /// The history of retained prefixes.
    Retained = b'a',
}

impl HistorySpace {
    /// Moves a history key or bound into this keyspace.
    pub(super) fn key(self, mut history: Vec<u8>) -> Vec<u8> {
        history[0] = self as u8;
        history
    }

    /// Overwrites `bounds` with the first and the last possible key of the versions up to `revision`.
    pub(super) fn set_bounds(self, key: &[u8], revision: Revision, [first, last]: &mut [Vec<u8>; 2]) {
        first.clear();
        first.push(self as u8);
        append_escaped(key, first);
        first.extend_from_slice(&[0, 1]);
        last.clone_from(first);
        first.extend_from_slice(&(!revision.0).to_be_bytes());
        last.extend_from_slice(&u64::MAX.to_be_bytes());
    }

    /// Decodes a history key, or returns `None` if it is not a valid key of this keyspace.
    pub(super) fn parse(self, bytes: &[u8]) -> Option<HistoryKey> {
        parse_history_body(bytes.strip_prefix(&[self as u8])?)
    }
}

fn parse_history_body(bytes: &[u8]) -> Option<HistoryKey> {
    let superseded = parse_superseded_at(bytes);
    let end = if superseded.is_some() { 8 } else { 0 };
    let (body, revision) = bytes[..bytes.len() - end].split_last_chunk::<8>()?;
    let mut body = body.strip_suffix(&[0, 1])?.iter();
    let mut key = Vec::with_capacity(bytes.len());
    while let Some(byte) = body.next() {
        key.push(*byte);
        if *byte == 0 && body.next() != Some(&0xff) {
            return None;
        }
    }
    Some(HistoryKey { key, revision: Revision(!u64::from_be_bytes(*revision)), superseded })
}

pub(super) fn garbage(superseded: Revision, history: &[u8]) -> Vec<u8> {
    joined(b'g', &superseded.0.to_be_bytes(), history)
}

/// Decodes a garbage key into the superseding revision and the version's history key.
pub(super) fn parse_garbage(bytes: &[u8]) -> Option<(Revision, &[u8])> {
    let (revision, history) = bytes.strip_prefix(b"g")?.split_first_chunk::<8>()?;
    Some((Revision(u64::from_be_bytes(*revision)), history))
}

/// Returns the key of a change list that ends at revision `last`. `number` distinguishes the lists of one batch.
pub(super) fn changes(last: Revision, number: u32) -> Vec<u8> {
    joined(b'c', &last.0.to_be_bytes(), &number.to_be_bytes())
}

/// Returns the last revision of a change list, or `None` if `bytes` is not a `c` key.
pub(super) fn parse_changes(bytes: &[u8]) -> Option<Revision> {
    let (last, number) = bytes.strip_prefix(b"c")?.split_first_chunk::<8>()?;
    (number.len() == 4).then(|| Revision(u64::from_be_bytes(*last)))
}

/// Returns the key of a change under the retained prefix `id`.
pub(super) fn retained_change(id: Revision, revision: Revision, key: &[u8]) -> Vec<u8> {
    joined(b'b', [id.0, revision.0].map(u64::to_be_bytes).as_flattened(), key)
}

/// Decodes a `b` key into its revision and user key, or returns `None` if it is invalid.
pub(super) fn parse_retained_change(bytes: &[u8]) -> Option<(Revision, &[u8])> {
    let (revision, key) = bytes.strip_prefix(b"b")?.get(8..)?.split_first_chunk::<8>()?;
    is_user_key(key).then(|| (Revision(u64::from_be_bytes(*revision)), key))
}

/// Returns whether `key` has a valid length for a user key of either key space.
pub(super) fn is_user_key(key: &[u8]) -> bool {
    (1..=bounds::ETCD_KEY_BYTES_MAX).contains(&key.len())
}

pub(super) fn lease(id: u64) -> Vec<u8> {
    joined(b'l', &id.to_be_bytes(), &[])
}

pub(super) fn parse_lease(bytes: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(bytes.strip_prefix(b"l")?.try_into().ok()?))
}

/// Returns the index key that attaches a user key to a lease.
pub(super) fn leased(lease: u64, key: &[u8]) -> Vec<u8> {
    joined(b'k', &lease.to_be_bytes(), key)
}

/// Extracts the user key from a `k` key, or returns `None` if it is invalid.
pub(super) fn parse_leased(bytes: &[u8]) -> Option<&[u8]> {
    bytes.strip_prefix(b"k")?.get(8..).filter(|key| is_user_key(key))
}

/// Returns the index key of a leased key whose `on_expiry` put writes another key.
pub(super) fn expiry_source(lease: u64, key: &[u8]) -> Vec<u8> {
    joined(b'j', &lease.to_be_bytes(), key)
}

pub(super) fn expiry_target(key: &[u8]) -> Vec<u8> {
    joined(b'w', key, &[])
}

/// The target of a scheduled expiry check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Due<'a> {
    Key(&'a [u8]),
    Lease(u64),
}

/// Returns the lower bound of the `x` keys that are due at `at_ms` or later.
pub(super) fn due_from(at_ms: u64) -> Vec<u8> {
    joined(b'x', &at_ms.to_be_bytes(), &[])
}

pub(super) fn due(at_ms: u64, target: Due<'_>) -> Vec<u8> {
    match target {
        Due::Key(key) => [&due_from(at_ms), &[0][..], key].concat(),
        Due::Lease(id) => [&due_from(at_ms), &[1][..], &id.to_be_bytes()].concat(),
    }
}

pub(super) fn parse_due(bytes: &[u8]) -> Option<(u64, Due<'_>)> {
    let (at_ms, target) = bytes.strip_prefix(b"x")?.split_first_chunk::<8>()?;
    let target = match target.split_first()? {
        (0, key) if is_user_key(key) => Due::Key(key),
        (1, id) => Due::Lease(u64::from_be_bytes(id.try_into().ok()?)),
        _ => return None,
    };
    Some((u64::from_be_bytes(*at_ms), target))
}

pub(super) fn postponed(key: &[u8]) -> Vec<u8> {
    joined(b'y', key, &[])
}

pub(super) fn hold(id: TxnId, chunk: u32) -> Vec<u8> {
    joined(b'p', &id.0.0.to_be_bytes(), &chunk.to_be_bytes())
}

pub(super) fn parse_hold(bytes: &[u8]) -> Option<TxnId> {
    let (id, chunk) = bytes.strip_prefix(b"p")?.split_first_chunk::<16>()?;
    (chunk.len() == 4).then(|| TxnId(RandomId(u128::from_be_bytes(*id))))
}

pub(super) fn decision(group: GroupId, revision: Revision) -> Vec<u8> {
    joined(b'q', &group.0.to_be_bytes(), &revision.0.to_be_bytes())
}

pub(super) fn parse_decision(bytes: &[u8]) -> Option<(GroupId, Revision)> {
    let (group, revision) = bytes.strip_prefix(b"q")?.split_first_chunk::<4>()?;
    Some((GroupId(u32::from_be_bytes(*group)), Revision(u64::from_be_bytes(revision.try_into().ok()?))))
}

pub(super) fn delivered(group: GroupId) -> Vec<u8> {
    joined(b'n', &group.0.to_be_bytes(), &[])
}

pub(super) fn parse_delivered(bytes: &[u8]) -> Option<GroupId> {
    Some(GroupId(u32::from_be_bytes(bytes.strip_prefix(b"n")?.try_into().ok()?)))
}

pub(super) fn idempotency(key: &str) -> Vec<u8> {
    joined(b'i', key.as_bytes(), &[])
}

/// Splits an idempotency key of the form `mareedb-slot-ID-SEQUENCE` into its slot, `mareedb-slot-ID`, and its sequence
/// number. Only the exact form counts: 32 and 16 lowercase hexadecimal digits.
pub(super) fn parse_slot_key(key: &str) -> Option<(&str, u64)> {
    let is_hex = |text: &str, digits: usize| {
        text.len() == digits && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
    };
    let (slot, sequence) = key.rsplit_once('-')?;
    if !is_hex(slot.strip_prefix("mareedb-slot-")?, 32) || !is_hex(sequence, 16) {
        return None;
    }
    Some((slot, u64::from_str_radix(sequence, 16).ok()?))
}

/// The inverse of [`parse_slot_key`].
pub(super) fn slot_key(slot: &str, sequence: u64) -> String {
    format!("{slot}-{sequence:016x}")
}

pub(super) fn expiry(at: u64, key: &str) -> Vec<u8> {
    joined(b'e', &at.to_be_bytes(), key.as_bytes())
}

pub(super) fn parse_expiry(bytes: &[u8]) -> Option<(u64, &str)> {
    let (at, key) = bytes.strip_prefix(b"e")?.split_first_chunk::<8>()?;
    Some((u64::from_be_bytes(*at), std::str::from_utf8(key).ok()?))
}

pub(super) fn session(session: RandomId) -> Vec<u8> {
    joined(b'o', &session.0.to_be_bytes(), &[])
}

pub(super) fn parse_session(bytes: &[u8]) -> Option<RandomId> {
    let bytes = bytes.strip_prefix(b"o")?;
    Some(RandomId(u128::from_be_bytes(bytes.try_into().ok()?)))
}

pub(super) fn result(session: RandomId, sequence: u64) -> Vec<u8> {
    joined(b'r', &session.0.to_be_bytes(), &sequence.to_be_bytes())
}

pub(super) fn election(at: Revision) -> Vec<u8> {
    joined(b'v', &at.0.to_be_bytes(), &[])
}

/// Extracts the revision from an election key, or returns `None` if it is invalid.
pub(super) fn parse_election(bytes: &[u8]) -> Option<Revision> {
    let at = bytes.strip_prefix(b"v")?;
    Some(Revision(u64::from_be_bytes(at.try_into().ok()?)))
}

/// Returns the key of a tile of leaves (level 0), or of a single hash at a higher level.
pub(super) fn tile(level: u32, number: u64) -> Vec<u8> {
    let level = u8::try_from(level).expect("a chain has eight levels at most");
    joined(b't', &[level], &number.to_be_bytes())
}

/// Decodes a `t` key into its level and number, or returns `None` if it is invalid.
pub(super) fn parse_tile(bytes: &[u8]) -> Option<(u32, u64)> {
    let (level, number) = bytes.strip_prefix(b"t")?.split_first()?;
    Some(((*level).into(), u64::from_be_bytes(number.try_into().ok()?)))
}

/// Decodes an outcome key into its session and request number, or returns `None` if it is invalid.
pub(super) fn parse_result(bytes: &[u8]) -> Option<(RandomId, u64)> {
    let (session, sequence) = bytes.strip_prefix(b"r")?.split_first_chunk::<16>()?;
    Some((RandomId(u128::from_be_bytes(*session)), u64::from_be_bytes(sequence.try_into().ok()?)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn history_keys_preserve_order_and_round_trip(
            a in prop::collection::vec(0u8..3, 0..6), b in prop::collection::vec(0u8..3, 0..6), x: u64, y: u64, end: u64,
        ) {
            let expected = a.cmp(&b).then(y.cmp(&x));
            let both = |key: &[u8], revision| {
                [history(key, revision), superseded(key, revision, Revision(end))]
            };
            for ha in both(&a, Revision(x)) {
                let parsed_end = superseded_at(&ha);
                prop_assert!(parsed_end.is_none_or(|at| at == Revision(end)));
                let older = HistoryKey { key: a.clone(), revision: Revision(x), superseded: parsed_end };
                prop_assert_eq!(parse_history(&ha), Some(older));
                prop_assert!(history_from(&a) <= ha && history(&a, Revision(x)) <= ha);
                for hb in both(&b, Revision(y)) {
                    // A version uses only one of the two key forms, so their relative order does not matter.
                    prop_assert!(expected.is_eq() || ha.cmp(&hb) == expected);
                    prop_assert!(b >= a || hb < history_from(&a));
                }
            }
            let mut bounds = [b.clone(), b];
            HistorySpace::Recent.set_bounds(&a, Revision(x), &mut bounds);
            prop_assert_eq!(bounds, [x, 0].map(|revision| history(&a, Revision(revision))));
            prop_assert!(superseded_at(&superseded(&a, Revision(x), Revision(end))).is_some());
        }

        #[test]
        fn hostile_keys_are_parsed_without_a_panic(bytes in prop::collection::vec(any::<u8>(), 0..40)) {
            let _ = (parse_history(&bytes), superseded_at(&bytes));
            let _ = (parse_hold(&bytes), parse_decision(&bytes), parse_delivered(&bytes));
            let _ = parse_garbage(&bytes);
            let _ = parse_expiry(&bytes);
            let _ = parse_session(&bytes);
            let _ = parse_result(&bytes);
            let _ = (parse_election(&bytes), parse_tile(&bytes));
        }
    }
}
