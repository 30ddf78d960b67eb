//! The records stored in a replica's tree. Their encoding is used on disk and in snapshots, and the state record
//! carries one format version for all of them.

pub(super) mod change_list;
pub(super) mod chunk;
pub(super) mod digest;
pub(super) mod footprint;
pub(super) mod holds;
mod lease;
pub(super) mod retention;
mod validation;

pub(super) use lease::{Adopters, ExpiryTarget, Lease, LeaseMarks, Sharing};
pub(super) use validation::is_valid_record;

use super::chain::Chain;
use super::engine::Pair;
use super::error::StoreError;
use super::keys;
use super::tree::Pin;
use super::values::large_bytes;
use bytes::Bytes;
use holds::Holds;
use mareedb_ipc::wire::stable::command::{Item, LEVEL, PARTITION_LEVEL, Rules, SCALE_LEVEL, WATCH_LEVEL};
use mareedb_ipc::wire::stable::expiry::Expiry;
use mareedb_ipc::wire::stable::log::{KeyRange, SnapshotMeta};
use mareedb_ipc::wire::stable::partition::SplitRejection;
use mareedb_ipc::wire::stable::tamperlock::CHAIN_LEVEL;
use mareedb_ipc::wire::stable::ticket::TICKET_LEVEL;
use mareedb_ipc::wire::{GroupId, NodeId, Revision, decode, decode_first, encode_into};
use serde::{Deserialize, Deserializer, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The base format version. The version is the first byte of the state record and applies to all records.
const VERSION: u8 = 4;
/// The version that adds the group's format level, used once that is above 0.
const VERSION_WITH_LEVEL: u8 = 5;
/// The version that adds the chain, from format level 2 on.
const VERSION_WITH_CHAIN: u8 = 6;
/// The counterpart of [`VERSION_WITH_CHAIN`] for a group in BFT mode.
const VERSION_BFT: u8 = 7;
/// The version that adds the [`Extension`], from format level 3 on, in both modes.
const VERSION_EXTENDED: u8 = 8;
/// The version that adds the [`Partitioning`], from format level 4 on.
const VERSION_PARTITIONED: u8 = 9;

/// The version of the etcd API's group: an [`EtcdState`], followed by a whole record of an earlier version.
const VERSION_ETCD: u8 = 10;
/// The version that adds [`EtcdState::resumed_ms`], used once that is above 0.
const VERSION_ETCD_RESUMED: u8 = 11;
/// The version that adds [`EtcdState::imported`], used while that is not empty.
const VERSION_ETCD_IMPORTING: u8 = 12;

/// The value of a large version's garbage pair above format level 0. Other garbage pairs are empty.
pub(super) const LARGE: &[u8] = &[1];

/// Size of the state record's header: the version and a CRC-32C of the body.
const HEADER_BYTES: usize = 5;

/// A logged time that is never reached.
pub(super) const NEVER: u64 = u64::MAX;

/// A version of a key. If it has an expiry or a user, both are encoded after the other fields.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(super) struct Version {
    pub(super) create: Revision,
    pub(super) modified: Revision,
    pub(super) version: u64,
    /// The value, or `None` if the key was deleted at `modified`.
    pub(super) value: Option<Bytes>,
    #[serde(skip)]
    pub(super) expiry: Option<Box<Expiry>>,
    /// The user who wrote this version, or empty if unknown.
    #[serde(skip)]
    pub(super) user: String,
}

/// A [`Version`] that borrows its value.
#[derive(Debug)]
pub(super) struct VersionRef<'a> {
    pub(super) create: Revision,
    pub(super) modified: Revision,
    pub(super) version: u64,
    pub(super) value: Option<&'a [u8]>,
    pub(super) expiry: Option<Box<Expiry>>,
    pub(super) user: &'a str,
}

impl VersionRef<'_> {
    pub(super) fn decode(bytes: &[u8]) -> Result<VersionRef<'_>, StoreError> {
        let ((create, modified, version, value), rest) =
            decode_first(bytes).map_err(|error| StoreError::Damaged(error.to_string()))?;
        let (expiry, user) = if rest.is_empty() { (None, "") } else { read(rest)? };
        Ok(VersionRef { create, modified, version, value, expiry, user })
    }
}

impl Version {
    /// Takes a value out of its encoded version. A large value shares the buffer, since it makes up most of it.
    pub(super) fn detach(encoded: &Bytes, value: &[u8]) -> Bytes {
        if value.len() >= large_bytes() { encoded.slice_ref(value) } else { Bytes::copy_from_slice(value) }
    }

    pub(super) fn decode(bytes: &Bytes) -> Result<Version, StoreError> {
        let VersionRef { create, modified, version, value, expiry, user } = VersionRef::decode(bytes)?;
        let value = value.map(|value| Version::detach(bytes, value));
        Ok(Version { create, modified, version, value, expiry, user: user.to_owned() })
    }

    pub(super) fn encode(&self) -> Bytes {
        /// Maximum encoded size of the integer fields.
        const OVERHEAD_BYTES: usize = 40;
        let expiry = self.expiry.as_deref();
        let bytes = self.value.as_ref().map_or(0, Bytes::len) + expiry.map_or(0, Expiry::bytes);
        let mut out = Vec::with_capacity(OVERHEAD_BYTES + bytes + self.user.len());
        encode_into(self, &mut out);
        if expiry.is_some() || !self.user.is_empty() {
            encode_into(&(expiry, &self.user), &mut out);
        }
        out.into()
    }

    /// Converts the version into an item, or returns `None` for a deletion.
    pub(super) fn into_item(self, key: &[u8]) -> Option<Item> {
        Some(Item {
            key: Bytes::copy_from_slice(key),
            value: self.value?,
            create_revision: self.create,
            mod_revision: self.modified,
            version: self.version,
            expiry: self.expiry,
            by: self.user,
        })
    }
}

/// A prefix whose history is retained longer than that of other keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Retained {
    pub(super) prefix: Bytes,
    pub(super) history_ms: u64,
    /// The revision at which retention started, which also identifies the prefix.
    pub(super) id: Revision,
    /// The oldest readable revision under this prefix. See [`StateRecord::oldest`].
    pub(super) oldest: Revision,
    pub(super) marks: Vec<(u64, Revision)>,
}

/// The progress of the most recent restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Restore {
    pub(super) backup: u128,
    /// The number of records restored so far.
    pub(super) records: u64,
    pub(super) is_complete: bool,
}

/// The state record fields added by format level 3.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Extension {
    /// Changes are recorded for the revisions after this one.
    pub(super) changes_since: Revision,
    /// Whether a key may ever have been written, other than by an abandoned restore.
    pub(super) is_written: bool,
    /// The expiry clock: logged time, excluding periods in which the group was stalled.
    pub(super) clock_ms: u64,
    /// The number of `x` pairs.
    pub(super) due_pairs: u64,
    /// A lower bound on the times of all `x` pairs.
    pub(super) due_ms: u64,
    pub(super) leases: u64,
    /// The retained prefixes, ordered by id. None is a prefix of another.
    pub(super) retained: Vec<Retained>,
    pub(super) restore: Option<Restore>,
}

impl Extension {
    pub(super) fn is_restoring(&self) -> bool {
        self.restore.is_some_and(|restore| !restore.is_complete)
    }
}

/// The state record fields added by format level 4.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Partitioning {
    /// The key range, or `None` if the group has never taken part in a split and still has its initial range.
    pub(super) range: Option<KeyRange>,
    /// The child of the last split decision, and the reason if that split was rejected.
    pub(super) last_split: Option<(GroupId, Option<SplitRejection>)>,
    pub(super) splitting: Option<Splitting>,
    /// The key at which the sweep resumes. Keys outside the range may remain from here on.
    pub(super) sweep_from: Option<Bytes>,
    /// Whether any key may have an `on_expiry` put that targets another key.
    pub(super) has_on_expiry: bool,
    /// The revision at which format level 4 was reached.
    pub(super) since: Revision,
    /// Whether the group has records that a restore has to remove first, because it replaces them or because they come
    /// from an abandoned restore.
    pub(super) has_abandoned_restore: bool,
    /// Empty below format level 5. It is encoded after the other fields, unless it is empty.
    #[serde(skip)]
    pub(super) lease_marks: LeaseMarks,
    /// The revision of the first partition that the retained prefixes reflect. It is 0 below format level 5, and is
    /// encoded after the lease marks, unless it is 0.
    #[serde(skip)]
    pub(super) retained_as_of: Revision,
}

/// The state record fields of the etcd API's group, whose revisions count changes instead of following the time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct EtcdState {
    /// The hybrid logical time of the last command, which dates elections and seals.
    pub(super) hybrid: Revision,
    /// The revision of the last compaction. Its keys and its events remain readable.
    pub(super) compacted: Option<Revision>,
    /// The expiry clock at the end of the last outage or election, from format level 5 on.
    #[serde(skip)]
    pub(super) resumed_ms: u64,
    /// The keys that the updates of an unfinished import have left, from format level 5 on.
    #[serde(skip)]
    pub(super) imported: ImportedKeys,
}

/// The number of keys of an import, and the wrapping sum of their checksums.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ImportedKeys {
    pub(super) count: u64,
    pub(super) checksum: u128,
}

/// A split in progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Splitting {
    pub(super) child: GroupId,
    pub(super) range: KeyRange,
    pub(super) members: Bytes,
    /// The child's initial state record, without its digest. Empty until the batch that started the split has finished.
    pub(super) child_record: Bytes,
}

impl Partitioning {
    /// Returns whether this partition owns the key, as opposed to it being left over from a split.
    pub(super) fn owns(&self, key: &[u8]) -> bool {
        self.range.as_ref().is_none_or(|range| range.contains(key))
    }

    /// Returns whether this partition owns the leases. Other partitions only adopt them.
    pub(super) fn owns_leases(&self) -> bool {
        self.owns(b"")
    }

    /// Returns whether the pairs must stay unchanged because a child may still be cloned from them (PART-2).
    pub(super) fn is_frozen(&self) -> bool {
        self.splitting.is_some()
    }
}

/// The record of a client's idempotency key, or of the last key of a slot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct IdempotencyRecord {
    pub(super) fingerprint: u128,
    /// The logged time at which the key was used.
    pub(super) at: u64,
    pub(super) outcome: Bytes,
    /// The sequence number of a slot's last key, since format level 5. Other records end before this field.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "sequence_at_end")]
    pub(super) sequence: Option<u64>,
}

fn sequence_at_end<'de, D: Deserializer<'de>>(input: D) -> Result<Option<u64>, D::Error> {
    Ok(Option::<u64>::deserialize(input).unwrap_or_default())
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
    /// Logged time in milliseconds: the sum of the durations that leaders have measured.
    pub(super) logged_ms: u64,
    /// Total size of the current keys and values.
    pub(super) data_bytes: u64,
    /// The number of stored idempotency keys.
    pub(super) idempotency_keys: u64,
    /// Idempotency keys used before this logged time have been removed. The next expiry scan starts here.
    pub(super) expired: u64,
    /// A lower bound on the logged time at which any stored idempotency key was used.
    pub(super) next_expiry: u64,
    /// Sum of the hashes of all pairs that replicas must agree on (DET-1).
    pub(super) digest: u128,
    /// The settings that outcomes depend on, as the last leader logged them.
    pub(super) rules: Rules,
    /// The oldest readable revision. It advances with logged time, so it is equal on all replicas regardless of when
    /// they collect old versions.
    pub(super) oldest: Revision,
    /// Samples that map logged time to revision, in ascending order ([`retention`]).
    pub(super) marks: Vec<(u64, Revision)>,
    /// The term of the last recorded election.
    pub(super) elected_term: u64,
    /// The number of stored elections.
    pub(super) elections: u64,
    /// The group's format level ([`LEVEL`]). If above 0, it is encoded after the fields above, under a later record
    /// version.
    #[serde(skip)]
    pub(super) level: u32,
    /// The chain, from format level 2 on. It is encoded after the level.
    #[serde(skip)]
    pub(super) chain: Option<Chain>,
    /// Whether the log contains BFT blocks, and hence commands from potentially Byzantine nodes. At format level 2 the
    /// record version implies this flag.
    #[serde(skip)]
    pub(super) is_bft: bool,
    /// The number of idempotency keys that each node has created, in BFT mode. It is encoded after the chain.
    #[serde(skip)]
    pub(super) keys_by_node: BTreeMap<NodeId, u64>,
    /// Empty below format level 3. It is encoded after the fields above.
    #[serde(skip)]
    pub(super) extension: Extension,
    /// Empty below format level 4. It is encoded last.
    #[serde(skip)]
    pub(super) partition: Partitioning,
    /// Present only in the group of the etcd API. It is encoded before all other fields.
    #[serde(skip)]
    pub(super) etcd: Option<EtcdState>,
    /// The holds and claims, which are not encoded here. A replica reads them from their pairs when it is opened.
    #[serde(skip)]
    pub(super) holds: Arc<Holds>,
}

impl StateRecord {
    /// Returns the state record of a replica that has applied nothing.
    pub(super) fn initial(rules: &Rules) -> Self {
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
            etcd: None,
            holds: Arc::default(),
        }
    }

    /// Reads a tree's state record, or returns the initial record if the tree is empty.
    pub(super) fn read(pin: &Pin, initial_rules: &Rules) -> Result<StateRecord, StoreError> {
        match pin.get(keys::STATE_RECORD)? {
            Some(bytes) => StateRecord::decode(&bytes),
            None => Ok(StateRecord::initial(initial_rules)),
        }
    }

    /// Returns the oldest revision at which keys can be read.
    pub(super) fn oldest_readable(&self) -> Revision {
        self.oldest.max(self.etcd.and_then(|etcd| etcd.compacted).unwrap_or_default())
    }

    /// Returns whether this is the etcd group at a format level without limits on the size of a write.
    pub(super) fn is_scaled_etcd(&self) -> bool {
        self.etcd.is_some() && self.level >= SCALE_LEVEL
    }

    /// Returns whether this is a partition of a split cluster that takes its revisions from tickets (ADR 55).
    pub(super) fn uses_tickets(&self) -> bool {
        self.level >= TICKET_LEVEL && self.partition.range.is_some()
    }

    /// Returns whether this group accepts rounds (ADR 70). Only the leader of the meta group proposes them.
    pub(super) fn decides_transactions(&self) -> bool {
        self.level >= TICKET_LEVEL && self.partition.range.is_none() && self.etcd.is_none() && !self.is_bft
    }

    /// Returns whether history expires with time. Otherwise it is kept until an etcd client compacts it.
    pub(super) fn has_history_limit(&self) -> bool {
        self.etcd.is_none() || self.rules.history_ms > 0
    }

    /// Returns the distance by which garbage collection runs ahead of [`StateRecord::oldest_readable`].
    ///
    /// etcd revisions stop when writes stop, so the versions that the oldest revision has superseded must be dropped
    /// without waiting for another one. Its events must stay, so change lists are stored this much later (ETCD-3).
    pub(super) fn collection_offset(&self) -> u64 {
        self.etcd.is_some().into()
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = vec![VERSION, 0, 0, 0, 0];
        encode_into(self, &mut out);
        if self.level > 0 {
            // Level 0 is not encoded, so that the digest matches that of 0.1.0 replicas, which have no levels.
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
            if self.partition.retained_as_of != Revision(0) {
                encode_into(&(&self.partition.lease_marks, self.partition.retained_as_of), &mut out);
            } else if self.partition.lease_marks != LeaseMarks::default() {
                encode_into(&self.partition.lease_marks, &mut out);
            }
        }
        let record = with_checksum(out);
        let Some(etcd) = &self.etcd else { return record };
        let mut out = vec![VERSION_ETCD, 0, 0, 0, 0];
        encode_into(etcd, &mut out);
        if etcd.imported != ImportedKeys::default() {
            out[0] = VERSION_ETCD_IMPORTING;
            encode_into(&(etcd.resumed_ms, etcd.imported), &mut out);
        } else if etcd.resumed_ms > 0 {
            out[0] = VERSION_ETCD_RESUMED;
            encode_into(&etcd.resumed_ms, &mut out);
        }
        out.extend(record);
        with_checksum(out)
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<StateRecord, StoreError> {
        let Some((head, body)) = bytes.split_at_checked(HEADER_BYTES) else {
            return Err(StoreError::Damaged("the state record is truncated".into()));
        };
        if head[1..] != crc32c::crc32c(body).to_le_bytes() {
            return Err(StoreError::Damaged("checksum mismatch in the state record".into()));
        }
        let state = match head[0] {
            VERSION_ETCD..=VERSION_ETCD_IMPORTING => return StateRecord::decode_etcd(head[0], body),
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
                let ((state, level, chain, is_bft, keys_by_node, extension), rest): (
                    (StateRecord, u32, _, _, _, _),
                    _,
                ) = decode_first(body).map_err(|error| StoreError::Damaged(error.to_string()))?;
                let partition = match head[0] {
                    VERSION_PARTITIONED => match decode_first::<Partitioning>(rest) {
                        Ok((partition, marks @ [_, ..])) if level >= TICKET_LEVEL => {
                            let (lease_marks, retained_as_of) = match decode_first::<LeaseMarks>(marks) {
                                Ok((marks, [])) => (marks, Revision(0)),
                                _ => read(marks)?,
                            };
                            Partitioning { lease_marks, retained_as_of, ..partition }
                        }
                        _ => read(rest)?,
                    },
                    _ => read::<()>(rest).map(|()| Partitioning::default())?,
                };
                StateRecord { level, chain: Some(chain), is_bft, keys_by_node, extension, partition, ..state }
            }
            version if version > VERSION_ETCD => {
                let message = format!(
                    "the state record has format version {version}, but this release supports up to \
                     {VERSION_ETCD_IMPORTING}"
                );
                return Err(StoreError::Newer(message));
            }
            version => {
                return Err(StoreError::Damaged(format!("the state record has invalid format version {version}")));
            }
        };
        check_level(state.level)?;
        if (head[0] >= VERSION_EXTENDED) != (state.level >= WATCH_LEVEL)
            || (head[0] == VERSION_PARTITIONED) != (state.level >= PARTITION_LEVEL)
        {
            return Err(StoreError::Damaged("the state record's version does not match its format level".into()));
        }
        if !state.has_valid_chain() {
            let message = "TL-1: the chain does not have one leaf per applied entry";
            return Err(StoreError::Damaged(message.into()));
        }
        if !retention::is_valid(&state) {
            return Err(StoreError::Damaged(
                "the state record's retention marks are inconsistent with its clock".into(),
            ));
        }
        Ok(state)
    }

    fn decode_etcd(version: u8, body: &[u8]) -> Result<StateRecord, StoreError> {
        let damaged = || StoreError::Damaged("the etcd fields of the state record are invalid".into());
        let (mut etcd, mut record) = decode_first::<EtcdState>(body).map_err(|_| damaged())?;
        if version >= VERSION_ETCD_RESUMED {
            (etcd.resumed_ms, record) = decode_first(record).map_err(|_| damaged())?;
        }
        if version == VERSION_ETCD_IMPORTING {
            (etcd.imported, record) = decode_first(record).map_err(|_| damaged())?;
        }
        if matches!(record.first(), Some(&(VERSION_ETCD..=VERSION_ETCD_IMPORTING))) {
            return Err(damaged());
        }
        let state = StateRecord { etcd: Some(etcd), ..StateRecord::decode(record)? };
        if etcd.compacted > Some(state.clock) || i64::try_from(state.clock.0).is_err() {
            return Err(damaged());
        }
        Ok(state)
    }

    fn has_valid_chain(&self) -> bool {
        match (&self.chain, self.meta.last_applied) {
            (Some(chain), Some(at)) => self.level >= CHAIN_LEVEL && chain.is_complete(at.index),
            (chain, _) => self.level < CHAIN_LEVEL && chain.is_none(),
        }
    }

    /// Returns the digest that replicas must agree on (DET-1). It covers the pairs and this record.
    pub(super) fn digest(&self) -> String {
        format!("{:032x}", digest::pair_hash(keys::STATE_RECORD, &self.encode()))
    }
}

fn with_checksum(mut record: Vec<u8>) -> Vec<u8> {
    let sum = crc32c::crc32c(&record[HEADER_BYTES..]);
    record[1..HEADER_BYTES].copy_from_slice(&sum.to_le_bytes());
    record
}

/// Checks that this version supports a format level.
///
/// # Errors
/// Returns [`StoreError::Newer`] if the level is too high.
pub(super) fn check_level(level: u32) -> Result<(), StoreError> {
    if level > LEVEL {
        let message = format!("the state requires format level {level}, but this version supports up to {LEVEL}");
        return Err(StoreError::Newer(message));
    }
    Ok(())
}

pub(super) fn read<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, StoreError> {
    decode(bytes).map_err(|error| StoreError::Damaged(error.to_string()))
}

/// Returns a pair in the form that all replicas share, without the local marker for how its value is stored.
pub(super) fn canonical((key, value): Pair) -> Pair {
    if key.first() == Some(&b'g') {
        return (key, Bytes::new());
    }
    (key, value)
}

#[cfg(test)]
mod tests {
    use super::*;
    use mareedb_ipc::wire::encode;

    #[test]
    fn only_large_values_share_the_source_buffer() {
        for (len, shares_buffer) in [(10, false), (large_bytes(), true)] {
            let version = Version {
                create: Revision(300),
                modified: Revision(301),
                version: 2,
                value: Some(Bytes::from(vec![7; len])),
                expiry: None,
                user: String::new(),
            };
            let bytes = Bytes::from(encode(&version));
            let decoded = Version::decode(&bytes).unwrap();
            assert_eq!(decoded, version);
            let value = decoded.value.unwrap();
            assert_eq!(bytes.as_ptr_range().contains(&value.as_ptr()), shares_buffer);
        }
    }
}
