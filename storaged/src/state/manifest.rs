//! The manifest, a small, atomically replaced file that maps each replica to its tree.
//!
//! Format: magic `MAREEMAN`, version u32, length u32, CRC-32C u32 (all little-endian), then the postcard encoding of
//! [`Manifest`]. Version 2 appends the integrity status of each replica, and is written only if there is a chain.

use super::error::StoreError;
use crate::disk_error;
use crate::io::sync_dir;
use mareedb_ipc::wire::stable::log::KeyRange;
use mareedb_ipc::wire::stable::tamperlock::IntegrityStatus;
use mareedb_ipc::wire::{GroupId, ReplicaId, decode, encode};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write;
use std::path::Path;

const MAGIC: &[u8; 8] = b"MAREEMAN";
const VERSION: u32 = 1;
const VERSION_WITH_INTEGRITY: u32 = 2;
const HEADER_BYTES: usize = 20;

/// The content of the file `manifest`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Manifest {
    pub(super) replicas: Vec<ListedReplica>,
    /// The number of the next tree. Numbers are never reused.
    pub(super) next_tree: u64,
}

/// A replica with the number of its tree.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ListedReplica {
    pub(super) group: GroupId,
    pub(super) replica: ReplicaId,
    pub(super) range: KeyRange,
    pub(super) tree: u64,
    #[serde(skip)]
    pub(super) integrity: IntegrityStatus,
}

impl Manifest {
    /// Reads the manifest. In a new directory, it writes an empty one before any tree exists.
    ///
    /// # Errors
    /// Returns an error if the manifest is damaged. A missing manifest counts as damage if trees exist, because they
    /// would be mistaken for leftovers (SM-2).
    pub(super) fn load(dir: &Path) -> Result<Manifest, StoreError> {
        let path = dir.join("manifest");
        let damaged = |message: &str| StoreError::Damaged(format!("{} {message}", path.display()));
        match std::fs::read(&path) {
            Ok(bytes) => match Self::parse(&bytes) {
                Some((_, Some(manifest))) => Ok(manifest),
                Some((version, _)) if version > VERSION_WITH_INTEGRITY => Err(StoreError::Newer(format!(
                    "{} has format version {version}, but this release supports up to {VERSION_WITH_INTEGRITY}",
                    path.display()
                ))),
                _ => Err(damaged("is not a valid manifest")),
            },
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                for entry in std::fs::read_dir(dir)? {
                    if entry?.file_name().to_string_lossy().starts_with("tree-") {
                        return Err(damaged("is missing, but tree directories exist"));
                    }
                }
                let empty = Manifest::default();
                empty.store(dir)?;
                Ok(empty)
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Returns the format version, and the content if that version is supported. Returns `None` if `bytes` is not a
    /// valid manifest.
    fn parse(bytes: &[u8]) -> Option<(u32, Option<Manifest>)> {
        let (head, body) = bytes.split_at_checked(HEADER_BYTES)?;
        let word = |at: usize| u32::from_le_bytes(head[at..at + 4].try_into().expect("the slice has 4 bytes"));
        let (version, body_bytes, checksum) = (word(8), word(12), word(16));
        if &head[..8] != MAGIC || body_bytes as usize != body.len() || checksum != crc32c::crc32c(body) {
            return None;
        }
        let manifest: Manifest = match version {
            VERSION => decode(body).ok()?,
            VERSION_WITH_INTEGRITY => {
                let (mut manifest, statuses): (Manifest, Vec<IntegrityStatus>) = decode(body).ok()?;
                if statuses.len() != manifest.replicas.len() {
                    return None;
                }
                for (listed, integrity) in manifest.replicas.iter_mut().zip(statuses) {
                    listed.integrity = integrity;
                }
                manifest
            }
            _ => return Some((version, None)),
        };
        // Each group must have one replica, each replica its own tree, and each tree an already allocated number.
        let groups: BTreeSet<_> = manifest.replicas.iter().map(|listed| listed.group).collect();
        let trees: BTreeSet<_> = manifest.replicas.iter().map(|listed| listed.tree).collect();
        let is_consistent = groups.len() == manifest.replicas.len()
            && trees.len() == manifest.replicas.len()
            && trees.last().is_none_or(|last| *last < manifest.next_tree);
        is_consistent.then_some((version, Some(manifest)))
    }

    /// Allocates the number of a new tree.
    ///
    /// # Errors
    /// Returns an error if the numbers are exhausted.
    pub(super) fn allocate_tree_number(&mut self) -> Result<u64, StoreError> {
        let number = self.next_tree;
        let next = number.checked_add(1);
        self.next_tree = next.ok_or_else(|| StoreError::Damaged("tree numbers are exhausted".into()))?;
        Ok(number)
    }

    /// Replaces the file durably.
    pub(super) fn store(&self, dir: &Path) -> Result<(), StoreError> {
        let statuses: Vec<&IntegrityStatus> = self.replicas.iter().map(|it| &it.integrity).collect();
        let (version, body) = if statuses.iter().all(|it| **it == IntegrityStatus::default()) {
            (VERSION, encode(self))
        } else {
            (VERSION_WITH_INTEGRITY, encode(&(self, statuses)))
        };
        let len = u32::try_from(body.len()).map_err(|_| StoreError::Damaged("manifest too large".into()))?;
        let new = dir.join("manifest.new");
        let mut file = File::create(&new)?;
        file.write_all(MAGIC)?;
        for word in [version, len, crc32c::crc32c(&body)] {
            file.write_all(&word.to_le_bytes())?;
        }
        file.write_all(&body)?;
        file.sync_all()?;
        std::fs::rename(&new, dir.join("manifest"))?;
        // The new manifest is now visible, but a crash before this sync could bring back the old one.
        sync_dir(dir).map_err(|error| {
            disk_error::record_fault(&error);
            StoreError::DurabilityUnknown(format!("{}: {error}", dir.display()))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mareedb_ipc::testing::hex;
    use proptest::prelude::*;

    fn manifest() -> Manifest {
        Manifest {
            replicas: vec![ListedReplica {
                group: GroupId(1),
                replica: ReplicaId(9),
                range: KeyRange::full(),
                tree: 3,
                integrity: IntegrityStatus::default(),
            }],
            next_tree: 4,
        }
    }

    /// Every version since commit 5eb6252 reads and writes these bytes.
    #[test]
    fn encoding_is_stable() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("manifest");
        let bytes = hex("4d4152 45454d41 4e  01000000 08000000 9b3d1d74  01 01 09 00 00 01 03 04");
        manifest().store(dir.path()).unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), bytes);
        assert_eq!(Manifest::load(dir.path()).unwrap(), manifest());
        let mut newer = bytes;
        newer[8] = 3;
        std::fs::write(&path, newer).unwrap();
        let error = Manifest::load(dir.path()).unwrap_err();
        assert!(matches!(error, StoreError::Newer(_)), "{error}");
    }

    #[test]
    fn version_2_appends_integrity_statuses() {
        let dir = tempfile::tempdir().unwrap();
        let mut manifest = manifest();
        manifest.replicas[0].integrity =
            IntegrityStatus { has_peers: true, version: "1".into(), version_since: 5, ..IntegrityStatus::default() };
        manifest.store(dir.path()).unwrap();
        let bytes = std::fs::read(dir.path().join("manifest")).unwrap();
        assert_eq!(bytes[8..12], [2, 0, 0, 0]);
        let body = hex("01 01 09 00 00 01 03 04  01  01 00 0131 05 00 00 00");
        assert_eq!(bytes[HEADER_BYTES..], body);
        assert_eq!(Manifest::load(dir.path()).unwrap(), manifest);
    }

    #[test]
    fn round_trips_and_detects_every_flipped_bit() {
        let dir = tempfile::tempdir().unwrap();
        let manifest = manifest();
        assert_eq!(Manifest::load(dir.path()).unwrap(), Manifest::default());
        assert!(dir.path().join("manifest").is_file());
        manifest.store(dir.path()).unwrap();
        assert_eq!(Manifest::load(dir.path()).unwrap(), manifest);
        let bytes = std::fs::read(dir.path().join("manifest")).unwrap();
        for bit in 0..bytes.len() * 8 {
            let mut bad = bytes.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(!matches!(Manifest::parse(&bad), Some((_, Some(_)))), "bit {bit}");
        }
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_are_rejected(bytes in prop::collection::vec(any::<u8>(), 0..100)) {
            prop_assert_eq!(Manifest::parse(&bytes), None);
        }
    }
}
