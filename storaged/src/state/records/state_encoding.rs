//! Encodes and decodes the state record in each of its format versions.

use super::{EtcdState, ImportedKeys, LeaseMarks, Partitioning, StateRecord, digest, read, retention};
use crate::state::error::StoreError;
use crate::state::keys;
use mareedb_ipc::wire::stable::command::{LEVEL, PARTITION_LEVEL, WATCH_LEVEL};
use mareedb_ipc::wire::stable::tamperlock::CHAIN_LEVEL;
use mareedb_ipc::wire::stable::ticket::TICKET_LEVEL;
use mareedb_ipc::wire::{Revision, decode_first, encode_into};
use std::fmt::Display;

/// The base format version. The version is the first byte of the state record and applies to all records.
const VERSION: u8 = 4;
/// The version that adds the group's format level, used once that is above 0.
const VERSION_WITH_LEVEL: u8 = 5;
/// The version that adds the chain, from format level 2 on.
const VERSION_WITH_CHAIN: u8 = 6;
/// The counterpart of [`VERSION_WITH_CHAIN`] for a group in BFT mode.
const VERSION_BFT: u8 = 7;
/// The version that adds the [`Extension`](super::state_record::Extension), from format level 3 on, in both modes.
const VERSION_EXTENDED: u8 = 8;
/// The version that adds the [`Partitioning`], from format level 4 on.
const VERSION_PARTITIONED: u8 = 9;

/// The version of the etcd API's group: an [`EtcdState`], followed by a whole record of an earlier version.
const VERSION_ETCD: u8 = 10;
/// The version that adds [`EtcdState::resumed_ms`], used once that is above 0.
const VERSION_ETCD_RESUMED: u8 = 11;
/// The version that adds [`EtcdState::imported`], used while that is not empty.
const VERSION_ETCD_IMPORTING: u8 = 12;

/// Size of the state record's header: the version and a CRC-32C of the body.
const HEADER_BYTES: usize = 5;

impl StateRecord {
    pub(in crate::state) fn encode(&self) -> Vec<u8> {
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

    pub(in crate::state) fn decode(bytes: &[u8]) -> Result<StateRecord, StoreError> {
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
        check_level("the state", state.level)?;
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
    pub(in crate::state) fn digest(&self) -> String {
        format!("{:032x}", digest::pair_hash(keys::STATE_RECORD, &self.encode()))
    }
}

fn with_checksum(mut record: Vec<u8>) -> Vec<u8> {
    let sum = crc32c::crc32c(&record[HEADER_BYTES..]);
    record[1..HEADER_BYTES].copy_from_slice(&sum.to_le_bytes());
    record
}

/// Checks that this version supports the format level that `subject` requires.
///
/// # Errors
/// Returns [`StoreError::Newer`] if the level is too high.
pub(in crate::state) fn check_level(subject: impl Display, level: u32) -> Result<(), StoreError> {
    if level > LEVEL {
        let message = format!("{subject} requires format level {level}, but this version supports up to {LEVEL}");
        return Err(StoreError::Newer(message));
    }
    Ok(())
}
