//! The state of the fake node: its keys, the chain of their writes, and the voters that sign the chain.

use ed25519_dalek::SigningKey;
use mareedb_api::{ApiError, ErrorCode, v1};
use mareedb_trust::Hash;
use mareedb_trust::checkpoint::{Checkpoint, chain_origin};
use mareedb_trust::leaf::{Kind, Leaf, writes_root};
use mareedb_trust::merkle::{consistency_ranges, inclusion_ranges, root_of};
use mareedb_trust::note::{Note, VerifierKey};
use mareedb_trust::receipt::OwnedWrite;
use mareedb_trust::tiles::whole_tiles;
use std::collections::VecDeque;
use std::ops::Range;
use tonic::codegen::Bytes;

/// The revision of entry 0. Entry `n` has revision `FIRST_REVISION + n`.
const FIRST_REVISION: u64 = 1000;

/// A cluster as reported by one node. Tests modify the fields to simulate a dishonest node.
pub struct Ledger {
    /// The cluster's id.
    pub cluster: &'static str,
    /// The writes of each entry.
    pub entries: Vec<Vec<OwnedWrite>>,
    /// The members whose public keys the node reports.
    pub members: Vec<u8>,
    /// The number of voters that the node reports.
    pub voters: u32,
    /// The size of the second partition, if there is one. Its entries are a prefix of the first partition's entries.
    pub second_size: Option<u64>,
    /// The nodes that sign checkpoints.
    pub signers: Vec<u8>,
    /// The oldest retained leaf. Proofs that need an earlier leaf fail.
    pub oldest_leaf: u64,
    /// If set, all proof requests fail with this error.
    pub rejection: Option<ErrorCode>,
    /// Whether the node corrupts one hash in each proof.
    pub corrupts_proofs: bool,
    /// Whether the node stores a value that differs from the one in the put request.
    pub corrupts_values: bool,
    /// Queued responses to `Status`. The last one is repeated.
    pub statuses: VecDeque<v1::TrustStatus>,
    /// The rebuild requests received.
    pub rebuilds: Vec<v1::RebuildRequest>,
}

impl Default for Ledger {
    fn default() -> Ledger {
        Ledger {
            cluster: "c1",
            entries: Vec::new(),
            members: vec![1, 2, 3],
            voters: 3,
            second_size: None,
            signers: vec![1, 2, 3],
            oldest_leaf: 0,
            rejection: None,
            corrupts_proofs: false,
            corrupts_values: false,
            statuses: VecDeque::new(),
            rebuilds: Vec::new(),
        }
    }
}

/// Returns the checkpoint as a note signed by `nodes`.
pub fn signed(checkpoint: Checkpoint, nodes: &[u8]) -> String {
    let mut note = Note::new(checkpoint);
    for &node in nodes {
        note.add_signature(&key(node), &note.checkpoint.sign(&secret(node)));
    }
    note.to_string()
}

fn secret(node: u8) -> SigningKey {
    SigningKey::from_bytes(&[node; 32])
}

fn key(node: u8) -> VerifierKey {
    let public_key = secret(node).verifying_key().to_bytes();
    VerifierKey::new(&format!("node{node}"), public_key)
}

impl Ledger {
    /// Adds an entry, and returns its revision.
    pub fn append(&mut self, writes: Vec<OwnedWrite>) -> u64 {
        self.entries.push(writes);
        FIRST_REVISION + self.size() - 1
    }

    /// Adds entries that write nothing.
    pub fn grow(&mut self, entries: usize) {
        self.entries.resize(self.entries.len() + entries, Vec::new());
    }

    /// Replaces the writes of an existing entry.
    pub fn rewrite(&mut self, entry: usize) {
        let (key, value) = ("forged".into(), None);
        self.entries[entry] = vec![OwnedWrite { key, value }];
    }

    /// Makes `nodes` the voters, all of which sign checkpoints.
    pub fn set_members(&mut self, nodes: &[u8]) {
        (self.members, self.signers) = (nodes.into(), nodes.into());
        self.voters = nodes.len().try_into().unwrap();
    }

    /// Reads a key at revision `as_of`, or at the latest revision if that is 0.
    pub fn get(&self, key: &[u8], as_of: u64) -> Option<v1::Item> {
        let entries = (FIRST_REVISION..).zip(&self.entries);
        let past = entries.filter(|(revision, _)| as_of == 0 || *revision <= as_of);
        let writes = past.flat_map(|(revision, all)| all.iter().map(move |one| (revision, one)));
        let (mod_revision, last) = writes.filter(|(_, write)| write.key == key).last()?;
        Some(v1::Item {
            key: last.key.clone().into(),
            value: last.value.clone()?.into(),
            mod_revision,
            ..v1::Item::default()
        })
    }

    /// Returns the current checkpoint of a group.
    pub fn checkpoint(&self, group: Option<u64>) -> Result<v1::Checkpoint, ApiError> {
        self.check_leaf(self.size())?;
        let size = self.second_size.filter(|_| group == Some(2));
        if group == Some(2) && size.is_none() {
            return Err(ApiError::new(ErrorCode::NotFound, "there is no group 2"));
        }
        Ok(self.checkpoint_at(group.unwrap_or(1), size.unwrap_or(self.size())))
    }

    fn checkpoint_at(&self, group: u64, size: u64) -> v1::Checkpoint {
        let origin = chain_origin(self.cluster, group.try_into().unwrap());
        let root = self.root(0..size);
        let keys = self.members.iter().map(|&node| key(node).to_string());
        v1::Checkpoint {
            checkpoint: signed(Checkpoint { origin, size, root }, &self.signers),
            keys: keys.collect(),
            voters: self.voters,
            partitions: self.second_size.map_or(vec![1], |_| vec![1, 2]),
        }
    }

    /// Returns the receipt for a write, with the oldest checkpoint that includes it.
    pub fn receipt(&self, revision: u64) -> Result<v1::Receipt, ApiError> {
        let leaf = revision - FIRST_REVISION;
        let v1::InclusionProof { data, path, .. } = self.proof(leaf, leaf + 1)?;
        let v1::Checkpoint { checkpoint, keys, voters, .. } = self.checkpoint_at(1, leaf + 1);
        Ok(v1::Receipt { checkpoint, keys, voters, leaf, data, path })
    }

    /// Returns an inclusion proof.
    pub fn proof(&self, leaf: u64, size: u64) -> Result<v1::InclusionProof, ApiError> {
        self.check_leaf(leaf)?;
        Ok(v1::InclusionProof {
            leaf,
            data: self.leaf(leaf).encode().to_vec().into(),
            size,
            root: self.root(0..size).to_vec().into(),
            path: self.path(inclusion_ranges(leaf, size).unwrap()),
        })
    }

    /// Returns a consistency proof.
    pub fn consistency(&self, from: u64, to: u64) -> Result<v1::ConsistencyProof, ApiError> {
        if whole_tiles(from) != from {
            self.check_leaf(from)?;
        }
        Ok(v1::ConsistencyProof {
            from,
            from_root: self.root(0..from).to_vec().into(),
            to,
            to_root: self.root(0..to).to_vec().into(),
            path: self.path(consistency_ranges(from, to).unwrap()),
        })
    }

    fn check_leaf(&self, leaf: u64) -> Result<(), ApiError> {
        let pruned = (leaf < self.oldest_leaf).then_some(ErrorCode::RevisionCompacted);
        let rejection = self.rejection.or(pruned);
        rejection.map_or(Ok(()), |code| Err(ApiError::new(code, "injected by the test")))
    }

    fn size(&self) -> u64 {
        self.entries.len() as u64
    }

    fn leaf(&self, number: u64) -> Leaf {
        let writes = &self.entries[usize::try_from(number).unwrap()];
        Leaf {
            kind: Kind::Write,
            revision: FIRST_REVISION + number,
            outcome: 0,
            writes: writes_root(writes.iter().map(OwnedWrite::as_write)),
        }
    }

    fn root(&self, range: Range<u64>) -> Hash {
        root_of(range.map(|number| self.leaf(number).hash()))
    }

    fn path(&self, ranges: Vec<Range<u64>>) -> Vec<Bytes> {
        let mut path: Vec<Hash> = ranges.into_iter().map(|range| self.root(range)).collect();
        if self.corrupts_proofs {
            path[0][0] ^= 1;
        }
        path.iter().map(|hash| hash.to_vec().into()).collect()
    }
}
