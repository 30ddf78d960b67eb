use super::*;
use crate::auth::Caller;
use crate::daemons::tests::later;
use crate::router::tests::{TestNode, put, split_view, view};
use crate::service::cluster::no_member;
use crate::service::{licence, partitions};
use mareedb_config::{Config, TlsMode};
use mareedb_ipc::wire::gateway::FromConsensus;
use mareedb_ipc::wire::stable::command::Command;
use mareedb_ipc::wire::{NodeId, ReplicaId, Revision, decode};
use std::pin::pin;

/// The first view of a restarted consensusd in a cluster that grew from this node.
fn view_after_restart() -> ClusterView {
    let mut view = ClusterView { has_metadata: false, level: 0, ..view(1, 1) };
    view.members.truncate(1);
    view
}

fn report(node: &mut TestNode, view: ClusterView) {
    node.consensus_sends(&FromConsensus::View(Box::new(view)));
}

#[tokio::test]
async fn mem_12_writes_stay_ordered_across_partitions_while_consensusd_restarts() {
    let mut node = TestNode::new(Config::default());
    report(&mut node, split_view());
    node.router.observe_revision(Revision(70));
    report(&mut node, view_after_restart());
    let router = node.router.clone();
    let write = pin!(router.write(Caller::internal(), "put", put(), None, None, later()));
    let command: Command = decode(&node.first_proposal(write).await.1).unwrap();
    assert!(matches!(command, Command::WriteAfter { after: Revision(70), .. }), "unordered: {command:?}");
}

#[tokio::test]
async fn mem_12_the_first_node_keeps_confirming_its_users_while_consensusd_restarts() {
    let mut config = Config::default();
    config.tls.mode = TlsMode::Required;
    let mut node = TestNode::new(config);
    let router = node.router.clone();
    let mut follower = pin!(router.follow_views());
    let alone = ClusterView { has_metadata: true, ..view_after_restart() };
    for (view, needs_confirmation) in [(view(1, 1), true), (view_after_restart(), true), (alone, false)] {
        report(&mut node, view);
        assert!(futures::poll!(follower.as_mut()).is_pending());
        assert_eq!(router.access.may_change_elsewhere(), needs_confirmation);
    }
}

#[tokio::test]
async fn access_2_a_member_does_not_trust_its_own_records_without_the_leader() {
    let mut node = TestNode::without_policy(Config::default());
    let router = node.router.clone();
    let mut follower = pin!(router.follow_views());
    report(&mut node, ClusterView { access: Some(bytes::Bytes::new()), ..view(1, 1) });
    assert!(futures::poll!(follower.as_mut()).is_pending());
    assert!(router.access.policy(crate::auth::ReadConsistency::Linearizable).is_none(), "ACCESS-2");
}

#[tokio::test]
async fn mem_12_nothing_is_reported_as_absent_without_the_metadata() {
    let mut node = TestNode::new(Config::default());
    report(&mut node, view_after_restart());
    assert_eq!(partitions::list(&node.router).unwrap_err().code, ErrorCode::NotReady);
    assert_eq!(node.router.no_chain().code, ErrorCode::NotReady);
    assert_eq!(no_member(&view_after_restart(), "node2").code, ErrorCode::NotReady);
    assert_eq!(no_member(&view(1, 1), "node4").code, ErrorCode::NotFound);
    assert_eq!(licence::status(&ClusterView { has_metadata: false, ..view(1, 1) }), None);
}

#[tokio::test]
async fn requests_wait_for_the_metadata_unless_it_is_quarantined() {
    let mut node = TestNode::new(Config::default());
    let router = node.router.clone();
    let quarantined = ClusterView { quarantine: Some("a file is damaged".into()), ..view_after_restart() };
    for (next, partitions) in [(split_view(), Some(2)), (quarantined, None)] {
        report(&mut node, view_after_restart());
        assert_eq!(router.await_metadata(Instant::now()).await.unwrap_err().code, ErrorCode::NotReady);
        let mut request = pin!(router.await_metadata(later()));
        assert!(futures::poll!(request.as_mut()).is_pending());
        report(&mut node, next);
        let response = futures::FutureExt::now_or_never(request).expect("the view should end the wait");
        assert_eq!(response.ok().map(|view| view.partitions().len()), partitions);
    }
}

#[tokio::test]
async fn a_drain_waits_for_the_first_message_of_each_member() {
    let mut node = TestNode::new(Config::default());
    let cluster = node.services.cluster.clone();
    let mut healthy = view(1, 1);
    for group in &mut healthy.groups {
        group.replicas = [1, 2, 3].map(|id| (ReplicaId(id), NodeId(id), true)).into();
    }
    let mut restarted = healthy.clone();
    (restarted.members[1].online, restarted.members[1].last_contact_ms) = (false, None);
    report(&mut node, restarted.clone());
    let request = mareedb_api::v1::DrainNodeRequest { name: "node3".into(), dry_run: true, ..Default::default() };
    let dry_run = |deadline| cluster.drain(&request, deadline);
    assert_eq!(dry_run(Instant::now()).await.unwrap_err().code, ErrorCode::NotReady);
    assert_eq!(dry_run(later()).await.unwrap_err().code, ErrorCode::PreconditionFailed, "node2 stayed silent");
    assert_eq!(dry_run(Instant::now()).await.unwrap_err().code, ErrorCode::PreconditionFailed, "the wait is over");

    report(&mut node, view_after_restart());
    report(&mut node, restarted);
    let mut request = pin!(dry_run(later()));
    assert!(futures::poll!(request.as_mut()).is_pending());
    report(&mut node, healthy);
    request.await.unwrap();
}
