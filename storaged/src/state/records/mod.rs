//! The values of a replica's tree. Their encoding is on disk and in snapshots; the state record has one format version for all of them.

pub(super) mod change_list;
pub(super) mod chunk;
pub(super) mod digest;
pub(super) mod retention;

use super::chain::Chain;
use super::engine::Pair;
use super::error::StoreError;
use super::keys;
use super::tree::Pin;
use super::values::large_bytes;
use bytes::Bytes;
use mareedb_ipc::wire::lasting::command::{Election, Item, LEVEL, Outcome, PARTITION_LEVEL, Rules, WATCH_LEVEL};
use mareedb_ipc::wire::lasting::expiry::Expiry;
use mareedb_ipc::wire::lasting::log::{KeyRange, SnapshotMeta};
use mareedb_ipc::wire::lasting::partition::SplitRefusal;
use mareedb_ipc::wire::lasting::tamperlock::CHAIN_LEVEL;
use mareedb_ipc::wire::{GroupId, NodeId, Revision, decode, decode_first, encode_into};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The format version of all records, the first byte of the state record.
const VERSION: u8 = 4;
/// The same with the group's level, once that is above 0.
const VERSION_WITH_LEVEL: u8 = 5;
/// With the level and the chain, from level 2 on.
const VERSION_WITH_CHAIN: u8 = 6;
/// The same of a group in BFT mode.
const VERSION_BFT: u8 = 7;
/// With the [`Extension`], from level 3 on, in either mode.
const VERSION_EXTENDED: u8 = 8;
/// With the [`Partitioning`], from level 4 on.
const VERSION_PARTITIONED: u8 = 9;

/// The value of a garbage pair for a large version, above level 0; of others it is empty.
pub(super) const LARGE: &[u8] = &[1];

/// Bytes of the state record before its body: the version, and a CRC-32C of the body.
const HEAD_BYTES: usize = 5;

/// A logged time that never comes.
pub(super) const NEVER: u64 = u64::MAX;

/// A version of a key. Its expiry and its user, if it has either, stand behind the other fields.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(super) struct Version {
    pub(super) create: Revision,
    pub(super) modified: Revision,
    pub(super) version: u64,
    /// `None`: the key was deleted at `modified`.
    pub(super) value: Option<Bytes>,
    #[serde(skip)]
    pub(super) expiry: Option<Box<Expiry>>,
    /// Who wrote it; empty: no user is known.
    #[serde(skip)]
    pub(super) by: String,
}

/// A [`Version`] that borrows its value.
#[derive(Debug)]
pub(super) struct VersionRef<'a> {
    pub(super) create: Revision,
    pub(super) modified: Revision,
    pub(super) version: u64,
    pub(super) value: Option<&'a [u8]>,
    pub(super) expiry: Option<Box<Expiry>>,
    pub(super) by: &'a str,
}

impl VersionRef<'_> {
    pub(super) fn decode(bytes: &[u8]) -> Result<VersionRef<'_>, StoreError> {
        let ((create, modified, version, value), rest) =
            decode_first(bytes).map_err(|error| StoreError::Damaged(error.to_string()))?;
        let (expiry, by) = if rest.is_empty() { (None, "") } else { read(rest)? };
        Ok(VersionRef { create, modified, version, value, expiry, by })
    }
}

impl Version {
    /// Decodes a tree's value. A large one stays a part of it: it is most of it.
    pub(super) fn decode(bytes: &Bytes) -> Result<Version, StoreError> {
        let VersionRef { create, modified, version, value, expiry, by } = VersionRef::decode(bytes)?;
        let value = value.map(|value| {
            if value.len() >= large_bytes() { bytes.slice_ref(value) } else { Bytes::copy_from_slice(value) }
        });
        Ok(Version { create, modified, version, value, expiry, by: by.to_owned() })
    }

    pub(super) fn encode(&self) -> Bytes {
        /// The most bytes that its numbers take.
        const NUMBERS: usize = 40;
        let expiry = self.expiry.as_deref();
        let bytes = self.value.as_ref().map_or(0, Bytes::len) + expiry.map_or(0, Expiry::bytes);
        let mut out = Vec::with_capacity(NUMBERS + bytes + self.by.len());
        encode_into(self, &mut out);
        if expiry.is_some() || !self.by.is_empty() {
            encode_into(&(expiry, &self.by), &mut out);
        }
        out.into()
    }

    /// It as an item; `None` for a deletion.
    pub(super) fn into_item(self, key: &[u8]) -> Option<Item> {
        Some(Item {
            key: Bytes::copy_from_slice(key),
            value: self.value?,
            create_revision: self.create,
            mod_revision: self.modified,
            version: self.version,
            expiry: self.expiry,
            by: self.by,
        })
    }
}

/// A lease. Times are those of the expiry clock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Lease {
    pub(super) ttl_ms: u64,
    /// Its end, unless it is renewed.
    pub(super) due_ms: u64,
    /// The same by the leader's wall clock.
    pub(super) unix_ms: u64,
    /// The time of its `x` pair, which a renewal does not move. [`NEVER`]: it is adopted, and has none.
    pub(super) look_ms: u64,
    /// Set once it has ended, while its keys go: whether nobody has revoked it.
    pub(super) has_expired: Option<bool>,
    /// Who has granted it; empty: no user is known.
    pub(super) by: String,
}

/// A prefix whose history is kept longer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Retained {
    pub(super) prefix: Bytes,
    pub(super) history_ms: u64,
    /// The revision since which it is kept.
    pub(super) id: Revision,
    /// As in the state record.
    pub(super) oldest: Revision,
    pub(super) marks: Vec<(u64, Revision)>,
}

/// The last restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Restore {
    pub(super) backup: u128,
    /// How many records it has brought.
    pub(super) records: u64,
    pub(super) is_whole: bool,
}

/// What the state record has from level 3 on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Extension {
    /// The changes after this revision are kept.
    pub(super) changes_since: Revision,
    /// Whether a key may ever have been written, other than by an abandoned restore.
    pub(super) is_written: bool,
    /// The expiry clock: logged time without what passed while the group stood still.
    pub(super) clock_ms: u64,
    /// How many `x` pairs there are.
    pub(super) due_pairs: u64,
    /// None of them is earlier.
    pub(super) due_ms: u64,
    pub(super) leases: u64,
    /// In the order of their ids. No prefix begins with another one.
    pub(super) retained: Vec<Retained>,
    pub(super) restore: Option<Restore>,
}

impl Extension {
    pub(super) fn is_restoring(&self) -> bool {
        self.restore.is_some_and(|restore| !restore.is_whole)
    }
}

/// What the state record has from level 4 on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Partitioning {
    /// `None`: the group has taken part in no split, and has the range that it was created with.
    pub(super) range: Option<KeyRange>,
    /// The last child that it has decided on, and why it has refused that one, if it has.
    pub(super) last_split: Option<(GroupId, Option<SplitRefusal>)>,
    pub(super) splitting: Option<Splitting>,
    /// Keys outside of the range may be left from this one on.
    pub(super) sweep_from: Option<Bytes>,
    /// Whether the end of a key may write another one.
    pub(super) has_on_expiry: bool,
    /// The revision at which level 4 was reached.
    pub(super) since: Revision,
    /// Whether the group has records of an abandoned restore, which the next restore has to remove first.
    pub(super) has_abandoned_restore: bool,
}

/// A split that has not ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Splitting {
    pub(super) child: GroupId,
    pub(super) range: KeyRange,
    pub(super) members: Bytes,
    /// The child's first state record, without its digest. Empty until the batch of the split has ended.
    pub(super) first: Bytes,
}

impl Partitioning {
    /// Whether a key is not one that a split has left behind.
    pub(super) fn holds(&self, key: &[u8]) -> bool {
        self.range.as_ref().is_none_or(|range| range.contains(key))
    }

    /// Whether leases live here. Other partitions only adopt them.
    pub(super) fn has_leases(&self) -> bool {
        self.holds(b"")
    }

    /// PART-2: whether the pairs have to stay as they are, since a child may still be cut from them.
    pub(super) fn is_frozen(&self) -> bool {
        self.splitting.is_some()
    }
}

/// A client's idempotency key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct IdempotencyRecord {
    pub(super) fingerprint: u128,
    /// Logged time of that use.
    pub(super) at: u64,
    pub(super) outcome: Bytes,
}

/// A gateway's session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Session {
    pub(super) node: NodeId,
    pub(super) low_water: u64,
    /// Logged time of the last request.
    pub(super) used: u64,
}

/// The state record, which changes with each batch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StateRecord {
    pub(super) meta: SnapshotMeta,
    /// The revision of the last command.
    pub(super) clock: Revision,
    /// Logged time in ms: the sum of what leaders have measured.
    pub(super) logged_ms: u64,
    /// Bytes of current keys and values.
    pub(super) data_bytes: u64,
    /// How many idempotency keys are kept.
    pub(super) idempotency_keys: u64,
    /// Idempotency keys used before this logged time are removed: the next search begins here.
    pub(super) expired: u64,
    /// No idempotency key that is kept was used before this logged time.
    pub(super) next_expiry: u64,
    /// Sum of the hashes of all pairs that replicas must agree on (DET-1).
    pub(super) digest: u128,
    /// The settings that outcomes depend on, as the last leader logged them.
    pub(super) rules: Rules,
    /// The oldest revision that can be read. It goes by logged time, so that it is the same on all replicas, whenever old versions are
    /// collected.
    pub(super) oldest: Revision,
    /// Some logged times with the revision at each, ascending ([`retention`]).
    pub(super) marks: Vec<(u64, Revision)>,
    /// The term of the last election that is kept.
    pub(super) elected_term: u64,
    /// Number of elections that are kept.
    pub(super) elections: u64,
    /// The group's level ([`LEVEL`]). Above 0 it stands behind the others, in a record of the next version.
    #[serde(skip)]
    pub(super) level: u32,
    /// From level 2 on. It stands behind the level.
    #[serde(skip)]
    pub(super) chain: Option<Chain>,
    /// Whether the log has blocks, and so commands of nodes that may lie. The record's version says it.
    #[serde(skip)]
    pub(super) is_bft: bool,
    /// In BFT mode: how many of the idempotency keys each node has made. It stands behind the chain.
    #[serde(skip)]
    pub(super) keys_by_node: BTreeMap<NodeId, u64>,
    /// Empty below level 3. It stands behind the others.
    #[serde(skip)]
    pub(super) extension: Extension,
    /// Empty below level 4. It stands last.
    #[serde(skip)]
    pub(super) partition: Partitioning,
}

impl StateRecord {
    /// The state record of a replica that has applied nothing.
    pub(super) fn first(rules: &Rules) -> Self {
        StateRecord {
            meta: SnapshotMeta { last_applied: None, membership: None },
            clock: Revision(0),
            logged_ms: 0,
            data_bytes: 0,
            idempotency_keys: 0,
            expired: 0,
            next_expiry: NEVER,
            digest: 0,
            rules: rules.clone(),
            oldest: Revision(0),
            marks: Vec::new(),
            elected_term: 0,
            elections: 0,
            level: 0,
            chain: None,
            is_bft: false,
            keys_by_node: BTreeMap::new(),
            extension: Extension::default(),
            partition: Partitioning::default(),
        }
    }

    /// The record of a tree; an empty one has the first.
    pub(super) fn read(pin: &Pin, first: &Rules) -> Result<StateRecord, StoreError> {
        match pin.get(keys::STATE_RECORD)? {
            Some(bytes) => StateRecord::decode(&bytes),
            None => Ok(StateRecord::first(first)),
        }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = vec![VERSION, 0, 0, 0, 0];
        encode_into(self, &mut out);
        if self.level > 0 {
            // Replicas of release 0.1.0, which have the same digest, know none.
            out[0] = VERSION_WITH_LEVEL;
            encode_into(&self.level, &mut out);
        }
        if let Some(chain) = &self.chain {
            out[0] = if self.is_bft { VERSION_BFT } else { VERSION_WITH_CHAIN };
            encode_into(chain, &mut out);
        }
        if self.level >= WATCH_LEVEL {
            out[0] = VERSION_EXTENDED;
            encode_into(&(self.is_bft, &self.keys_by_node, &self.extension), &mut out);
        } else if self.is_bft {
            encode_into(&self.keys_by_node, &mut out);
        }
        if self.level >= PARTITION_LEVEL {
            out[0] = VERSION_PARTITIONED;
            encode_into(&self.partition, &mut out);
        }
        let sum = crc32c::crc32c(&out[HEAD_BYTES..]);
        out[1..HEAD_BYTES].copy_from_slice(&sum.to_le_bytes());
        out
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<StateRecord, StoreError> {
        let Some((head, body)) = bytes.split_at_checked(HEAD_BYTES) else {
            return Err(StoreError::Damaged("a state that is cut short".into()));
        };
        if head[1..] != crc32c::crc32c(body).to_le_bytes() {
            return Err(StoreError::Damaged("a state whose checksum is wrong".into()));
        }
        let state = match head[0] {
            VERSION => read(body)?,
            VERSION_WITH_LEVEL => {
                let (state, level): (StateRecord, _) = read(body)?;
                StateRecord { level, ..state }
            }
            VERSION_BFT => {
                let (state, level, chain, keys_by_node): (StateRecord, _, _, _) = read(body)?;
                StateRecord { level, chain: Some(chain), is_bft: true, keys_by_node, ..state }
            }
            VERSION_WITH_CHAIN => {
                let (state, level, chain): (StateRecord, _, _) = read(body)?;
                StateRecord { level, chain: Some(chain), ..state }
            }
            VERSION_EXTENDED | VERSION_PARTITIONED => {
                let ((state, level, chain, is_bft, keys_by_node, extension), rest): ((StateRecord, _, _, _, _, _), _) =
                    decode_first(body).map_err(|error| StoreError::Damaged(error.to_string()))?;
                let partition = match head[0] {
                    VERSION_PARTITIONED => read(rest)?,
                    _ => read::<()>(rest).map(|()| Partitioning::default())?,
                };
                StateRecord { level, chain: Some(chain), is_bft, keys_by_node, extension, partition, ..state }
            }
            version if version > VERSION_PARTITIONED => {
                let what = format!("a state of version {version}, this one knows {VERSION_PARTITIONED}");
                return Err(StoreError::Newer(what));
            }
            version => {
                return Err(StoreError::Damaged(format!("a state of version {version}")));
            }
        };
        check_level(state.level)?;
        if (head[0] >= VERSION_EXTENDED) != (state.level >= WATCH_LEVEL)
            || (head[0] == VERSION_PARTITIONED) != (state.level >= PARTITION_LEVEL)
        {
            return Err(StoreError::Damaged("a state whose version is not that of its level".into()));
        }
        if !state.has_its_chain() {
            let what = "TL-1: a state whose chain has no leaf for each entry";
            return Err(StoreError::Damaged(what.into()));
        }
        if !retention::is_sound(&state) {
            return Err(StoreError::Damaged("a state whose moments contradict its clock".into()));
        }
        Ok(state)
    }

    fn has_its_chain(&self) -> bool {
        match (&self.chain, self.meta.last_applied) {
            (Some(chain), Some(at)) => self.level >= CHAIN_LEVEL && chain.is_complete(at.index),
            (chain, _) => self.level < CHAIN_LEVEL && chain.is_none(),
        }
    }

    /// The digest that replicas must agree on (DET-1): of pairs and record.
    pub(super) fn digest(&self) -> String {
        format!("{:032x}", digest::pair_hash(keys::STATE_RECORD, &self.encode()))
    }
}

/// # Errors
/// This version does not know the level.
pub(super) fn check_level(level: u32) -> Result<(), StoreError> {
    if level > LEVEL {
        let what = format!("a state of level {level}, this version knows {LEVEL}");
        return Err(StoreError::Newer(what));
    }
    Ok(())
}

pub(super) fn read<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, StoreError> {
    decode(bytes).map_err(|error| StoreError::Damaged(error.to_string()))
}

/// A pair as all replicas have it: how they keep their values is their own.
pub(super) fn common((key, value): Pair) -> Pair {
    if key.first() == Some(&b'g') {
        return (key, Bytes::new());
    }
    (key, value)
}

/// Whether a raw pair is one that this version could have written.
pub(super) fn is_record(key: &[u8], value: &[u8]) -> bool {
    let is_version = |may_be_deletion: bool| {
        VersionRef::decode(value).is_ok_and(|version| {
            let mut then = version.expiry.iter().filter_map(|it| it.on_expiry.as_ref());
            // With the highest number the key could not be written again.
            version.version < u64::MAX
                && then.all(|put| keys::is_user_key(&put.key))
                && (may_be_deletion || version.value.is_some())
        })
    };
    match key.first() {
        Some(b'a') => {
            let older = keys::Past::Retained.parse(key);
            older.is_some_and(|older| older.superseded.is_some()) && is_version(false)
        }
        Some(b'b') => {
            keys::parse_retained_change(key).is_some() && read::<change_list::RetainedChange<'_>>(value).is_ok()
        }
        Some(b'c') => keys::parse_changes(key).is_some() && change_list::listed(value).all(|change| change.is_ok()),
        Some(b'd') => is_version(false),
        Some(b'k') => keys::parse_leased(key).is_some() && value.is_empty(),
        Some(b'l') => keys::parse_lease(key).is_some() && read::<Lease>(value).is_ok(),
        Some(b'x') => keys::parse_due(key).is_some() && value.is_empty(),
        Some(b'h') => keys::parse_history(key).is_some_and(|older| is_version(older.superseded.is_none())),
        Some(b'g') => {
            let older = keys::parse_garbage(key).and_then(|(_, key)| keys::parse_history(key));
            older.is_some_and(|older| older.superseded.is_none()) && value.is_empty()
        }
        Some(b'f') => key == keys::FLOOR && read::<Revision>(value).is_ok(),
        Some(b'i') => {
            std::str::from_utf8(&key[1..]).is_ok()
                && read::<IdempotencyRecord>(value).is_ok_and(|record| read::<Outcome>(&record.outcome).is_ok())
        }
        Some(b'e') => keys::parse_expiry(key).is_some() && (value.is_empty() || read::<u64>(value).is_ok()),
        Some(b'o') => keys::parse_session(key).is_some() && read::<Session>(value).is_ok(),
        Some(b'r') => keys::parse_result(key).is_some() && read::<Outcome>(value).is_ok(),
        Some(b'v') => keys::parse_election(key).is_some() && read::<Election>(value).is_ok(),
        Some(b's') => key == keys::STATE_RECORD && StateRecord::decode(value).is_ok(),
        Some(b't') => keys::parse_tile(key).is_some(),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mareedb_ipc::wire::encode;

    #[test]
    fn only_large_values_keep_what_they_were_read_from() {
        for (len, is_part) in [(10, false), (large_bytes(), true)] {
            let version = Version {
                create: Revision(300),
                modified: Revision(301),
                version: 2,
                value: Some(Bytes::from(vec![7; len])),
                expiry: None,
                by: String::new(),
            };
            let bytes = Bytes::from(encode(&version));
            let decoded = Version::decode(&bytes).unwrap();
            assert_eq!(decoded, version);
            let value = decoded.value.unwrap();
            assert_eq!(bytes.as_ptr_range().contains(&value.as_ptr()), is_part);
        }
    }
}
