//! Tests of the bundles that a validator builds from its clients' commands.

use super::*;
use crate::bft::mempool::author::Author;
use crate::gateway_replies::GatewayReplies;
use crate::group::Proposal;
use mareedb_ipc::testing::NodeInProcess;
use mareedb_ipc::wire::gateway::Deadline;
use mareedb_ipc::{Channel, Outbox, Role};

#[test]
fn a_full_bundle_passes_the_validation_of_its_peers() {
    let mut chain = Chain::new(7);
    chain.config.settings.block_bytes = 16 << 10;
    let node = NodeInProcess::small("{}");
    let to_gateway = node.attach(Role::Consensus).sender(Role::Gateway, Channel::Client);
    let replies = GatewayReplies::new([Outbox::for_sender(&to_gateway, || {})]);
    let mut author = Author::new(NodeId(2), replies.clone());
    for number in 0..500 {
        let (call, deadline) = (replies.call(0, number), Deadline(u64::MAX));
        author.add(Proposal { call, command: write(2, "k"), deadline, arrived: crate::rt::now() }, 0);
    }
    let context = ValidationContext { keys: &chain.keys_of(2), ..chain.validation_context() };
    let bundle = author.bundle(context, NOW_MS, 0).unwrap();
    assert!(author.waiting_since().is_some(), "the commands must exceed one bundle");
    chain.validation_context().check_bundle(&bundle.signed, &bundle.body).unwrap();
}
