//! Drives a node's bootstrap with messages from other nodes, and checks FORM-1.

use super::next;
use mareedb_config::Config;
use mareedb_consensusd::bootstrap::{Action, Bootstrap, Message};
use mareedb_consensusd::members::{InitialCluster, Member, NodeInfo};
use mareedb_ipc::wire::stable::hello::Reason;
use mareedb_ipc::wire::stable::log::NodeRecord;
use mareedb_ipc::wire::{NodeId, RandomId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// This node's incarnation.
pub(crate) const ME: RandomId = RandomId(7);

/// An event for the bootstrap.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Step {
    /// Advances the clock by this many milliseconds.
    Tick(u16),
    /// A message from a node.
    Message(u8, Message),
    /// A node with this incarnation was found at an address.
    Connected(u8, u8),
    /// The oldest pending record becomes durable.
    Saved,
}

/// Creates the bootstrap state machine of `node1` from the given stored records.
pub(crate) fn start(records: &[NodeRecord]) -> Result<Bootstrap, Reason> {
    let mut config = Config::default();
    config.cluster.enabled = true;
    config.cluster.replication_factor = 2;
    config.cluster.peers = vec![addr(1), addr(2)];
    let mut next_id = ME.0;
    let generate_id = Box::new(move || {
        next_id += 1;
        RandomId(next_id - 1)
    });
    Bootstrap::new(&config, "node1", &addr(0), "127.0.0.1:8080", records, generate_id)
}

fn addr(number: u8) -> String {
    format!("127.0.0.{}:7001", number % 4)
}

/// Runs the steps in `bytes` and checks FORM-1. A node may accept a second cluster only after a message has indicated
/// that the first can never form, and it never accepts a cluster that it has rejected.
pub(crate) fn drive(bootstrap: &mut Bootstrap, mut bytes: &[u8]) {
    let mut now = 0;
    let mut unsaved: Vec<NodeRecord> = Vec::new();
    let mut accepted: Option<RandomId> = None;
    let mut rejected: BTreeSet<RandomId> = BTreeSet::new();
    // Track the clusters that a peer has rejected, and whether any peer already belongs to a cluster.
    let (mut rejected_by_peers, mut formed_elsewhere) = (BTreeSet::new(), false);
    while let Some(step) = next::<Step>(&mut bytes) {
        let actions = match step {
            Step::Tick(ms) => {
                now += u64::from(ms);
                bootstrap.tick(now)
            }
            Step::Message(from, message) => {
                let incarnation = RandomId(u128::from(from % 16));
                match &message {
                    Message::Rejected(cluster) => drop(rejected_by_peers.insert(*cluster)),
                    Message::Hello { cluster, .. } => formed_elsewhere |= cluster.is_some(),
                    _ => {}
                }
                bootstrap.message(&addr(from), incarnation, message, now)
            }
            Step::Connected(from, incarnation) => {
                bootstrap.connected(&addr(from), RandomId(u128::from(incarnation)), None);
                Vec::new()
            }
            Step::Saved if unsaved.is_empty() => Vec::new(),
            Step::Saved => bootstrap.saved(&unsaved.remove(0).name),
        };
        for action in actions {
            match action {
                Action::Save(record) => unsaved.push(record),
                Action::Send(_, Message::Accepted(cluster)) => {
                    let before = accepted.replace(cluster).unwrap_or(cluster);
                    let may_accept = before == cluster || formed_elsewhere || rejected_by_peers.contains(&before);
                    assert!(may_accept && !rejected.contains(&cluster), "FORM-1");
                }
                Action::Send(_, Message::Rejected(cluster)) => {
                    rejected.insert(cluster);
                }
                Action::Send(..) => {}
            }
        }
        let _ = (bootstrap.forming(), bootstrap.targets(), bootstrap.my_id());
        let _ = (bootstrap.is_founder(), bootstrap.rejection().is_some());
    }
}

pub(crate) fn node_info(number: u8) -> NodeInfo {
    NodeInfo {
        name: format!("node{}", number + 1),
        incarnation: RandomId(u128::from(number) + ME.0),
        addr: addr(number),
        rest_addr: "127.0.0.1:8080".into(),
    }
}

pub(crate) fn proposal() -> InitialCluster {
    InitialCluster {
        cluster: RandomId(9),
        members: [0, 1].map(|number| Member { id: NodeId(u64::from(number) + 1), info: node_info(number) }).to_vec(),
    }
}

/// Returns the steps of a bootstrap in which this node proposes the cluster.
pub(crate) fn steps() -> Vec<Step> {
    let hello = Message::Hello {
        info: node_info(1),
        met: [node_info(0).incarnation, node_info(1).incarnation].into(),
        peers: vec![addr(0)],
        cluster: None,
        min_members: 2,
    };
    let third = Message::Hello {
        info: node_info(2),
        met: [0, 1, 2].map(|number| node_info(number).incarnation).into(),
        peers: vec![addr(0), addr(1)],
        cluster: None,
        min_members: 2,
    };
    vec![
        Step::Tick(100),
        Step::Saved,
        Step::Connected(1, 8),
        Step::Connected(2, 9),
        Step::Message(1, hello),
        Step::Message(2, third),
        Step::Tick(100),
        Step::Saved,
        Step::Tick(100),
        Step::Message(8, Message::Accepted(RandomId(8))),
        Step::Message(9, Message::Accepted(RandomId(8))),
        Step::Tick(100),
        Step::Saved,
        Step::Tick(100),
    ]
}

/// Returns the steps of a bootstrap in which another node proposes the cluster.
pub(crate) fn proposal_steps() -> Vec<Step> {
    vec![
        Step::Tick(100),
        Step::Saved,
        Step::Message(1, Message::Propose(proposal())),
        Step::Saved,
        Step::Message(1, Message::Propose(proposal())),
        Step::Message(1, Message::Formed(proposal())),
        Step::Saved,
        Step::Tick(100),
    ]
}
