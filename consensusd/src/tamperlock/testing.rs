//! Replica fixtures for the TamperLock unit tests.

use super::Member;
use super::vote::Ballot;
use crate::messages::tamperlock::ChainReport;
use bytes::Bytes;
use mareedb_ipc::wire::stable::tamperlock::{
    Difference, Head, IntegrityStatus, Quarantine, QuarantineCause, SealMark, SignedHead,
};
use mareedb_ipc::wire::{FIRST_DATA_GROUP, NodeId, Revision};
use std::sync::Arc;

pub const SEAL: SealMark = SealMark { size: 10, revision: Revision(1 << 50), previous: 0 };

pub fn signed(size: u64, root: u8) -> SignedHead {
    let root = [root; 32];
    SignedHead { head: Head { size, root }, signature: Bytes::new() }
}

/// Builds one ballot per letter, starting at node 1. The letter is the root: upper case for a confirmed replica and
/// lower case for an unconfirmed one. The first `voters` nodes are voters.
pub fn ballots(roots: &str, voters: usize) -> Vec<Ballot> {
    let ballot = |(node, letter): (u64, u8)| Ballot {
        node: NodeId(node),
        root: [letter.to_ascii_uppercase(); 32],
        is_voter: node <= voters as u64,
        is_unconfirmed: letter.is_ascii_lowercase(),
    };
    (1..).zip(roots.bytes()).map(ballot).collect()
}

/// Returns `count` voters with identical reports, starting at node 1.
pub fn members(count: u64) -> Vec<Member> {
    let report = Arc::new(ChainReport {
        group: FIRST_DATA_GROUP,
        voters: (1..=count).map(NodeId).collect(),
        head: Some(signed(100, 1)),
        seal: Some(signed(SEAL.size, 2)),
        is_sealing: false,
        integrity: IntegrityStatus::default(),
        healing: None,
        mismatch: None,
    });
    let member = |node| Member {
        node: NodeId(node),
        name: format!("node{node}"),
        addr: String::new(),
        is_voter: true,
        public_key: Bytes::new(),
        report: Some(report.clone()),
    };
    (1..=count).map(member).collect()
}

/// Changes a node's report.
pub fn change(members: &mut [Member], node: usize, change: impl FnOnce(&mut ChainReport)) {
    change(Arc::make_mut(members[node - 1].report.as_mut().unwrap()));
}

pub fn outvoted(report: &mut ChainReport, leaf: u64) {
    report.integrity.quarantine = Some(Quarantine {
        cause: QuarantineCause::Outvoted(Difference::Chain { leaf, index: leaf, revision: None }),
        since_unix_ms: 0,
        order: None,
    });
}
