//! Main loop tests, which hold the opposite ends of its rings.

use super::*;
use crate::bootstrap::{IDENTITY, Identity, encode_identity};
use crate::testing::{self, END};
use mareedb_ipc::testing::NodeInProcess;
use mareedb_ipc::wire::stable::command::LEVEL;
use mareedb_ipc::wire::stable::log::NodeRecord;
use mareedb_ipc::wire::storage::{FromStorage, StorageRequest, ToStorage};
use mareedb_ipc::wire::{FIRST_DATA_GROUP, META_GROUP, RandomId};
use mareedb_ipc::{Channel, Role};
use std::time::Duration;

/// A generous timeout, since the machine may be slow.
const TIMEOUT: Duration = Duration::from_secs(40);

/// Creates the host for a node with the given name.
fn host(node: &NodeInProcess, name: &str) -> Host {
    Host::new(Config::default(), name.into(), &mut node.attach(Role::Consensus), Vec::new(), Arc::default()).0
}

/// Returns the parts of node1 of a formed three-node cluster.
pub(crate) fn first_member(node: &NodeInProcess) -> Node {
    let mut host = host(node, "node1");
    let identity = Identity { incarnation: RandomId(1), name: "node1".into(), formed: Some(testing::formed()) };
    host.start_bootstrap(&[NodeRecord { name: IDENTITY.into(), value: encode_identity(&identity, LEVEL) }]);
    host.node
}

#[tokio::test]
async fn stopping_node_notifies_peers_immediately() {
    let node = NodeInProcess::small("{}");
    let mut host = host(&node, "node1");
    assert!(host.accepts_leadership());
    host.node.schedule.ping.start(0, PING_MS);
    assert!(!host.node.schedule.ping.is_due(1));
    assert!(!host.leave(), "the node leads no group");
    assert!(!host.accepts_leadership());
    assert!(host.node.schedule.ping.is_due(1));
}

#[tokio::test]
async fn a_reported_command_limit_outlives_consensusd() {
    let node = NodeInProcess::small("{}");
    let first = host(&node, "node1");
    let limit = first.node.io.rpc.command_limit();
    limit.set_member_limit("b", "node2", 1000);
    drop(first);
    let second = host(&node, "node1");
    let largest = second.node.io.rpc.command_limit().effective();
    assert_eq!(largest.rejection_reason(1000), None);
    assert!(largest.rejection_reason(1001).is_some());
}

/// LIVE-4: storaged may restart between its report and the start of the replicas, and lose applied state that was not
/// flushed.
#[tokio::test]
async fn known_entries_are_applied_again_when_replicas_start() {
    let node = NodeInProcess::small("{}");
    let mut host = host(&node, "node2");
    let mut storage = node.attach(Role::Storage);
    let mut receiver = storage.receiver(Role::Consensus, Channel::Log(0));
    let mut sender = storage.sender(Role::Consensus, Channel::Log(0));
    let identity =
        Identity { incarnation: RandomId(testing::ME.0.into()), name: "node2".into(), formed: Some(testing::formed()) };
    let record = NodeRecord { name: IDENTITY.into(), value: encode_identity(&identity, LEVEL) };
    host.hello();
    let mut applied = Vec::new();
    let deadline = rt::now() + TIMEOUT;
    // Run extra iterations to check that each apply is requested only once.
    let mut more = 100;
    while more > 0 && rt::now() < deadline {
        host.turn().unwrap();
        tokio::task::yield_now().await;
        while let Some((message, end)) = receiver.try_recv::<ToStorage>().unwrap() {
            receiver.release(end);
            let responses = match message {
                ToStorage::Hello { attachment, number } => vec![
                    FromStorage::Recovered {
                        attachment,
                        number,
                        generation: receiver.generation(),
                        replicas: [META_GROUP, FIRST_DATA_GROUP].map(testing::state).into(),
                        records: vec![record.clone()],
                        dropped: Vec::new(),
                    },
                    FromStorage::Up { attachment: sender.attachment() },
                ],
                ToStorage::Request { request, body } => {
                    let group = match body {
                        StorageRequest::Apply { group, results_from, upto } => {
                            applied.push((group, results_from, upto));
                            group
                        }
                        StorageRequest::CurrentSnapshot { group } => group,
                        // The host also reads the metadata and the chains.
                        StorageRequest::Read(_) | StorageRequest::ChainStatus { .. } => continue,
                        ref other => panic!("{other:?}"),
                    };
                    let body = testing::mock_response(&testing::state(group), &body);
                    vec![FromStorage::Response { request, body }]
                }
                _ => Vec::new(),
            };
            for response in responses {
                assert!(sender.try_send(&response).unwrap().is_some());
            }
            sender.publish();
        }
        if applied.len() >= 2 && host.replicas().count() == 2 {
            more -= 1;
        }
    }
    applied.sort();
    let again = |group| (group, u64::MAX, END);
    assert_eq!(applied, [again(META_GROUP), again(FIRST_DATA_GROUP)]);
}
