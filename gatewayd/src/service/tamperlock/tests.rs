//! Tests chain requests over real rings, with the test acting as consensusd.

use super::*;
use crate::auth::Caller;
use crate::daemons::tests::later;
use crate::router::tests::{TestNode, view};
use bytes::Bytes;
use futures::poll;
use mareedb_api::v1;
use mareedb_config::Config;
use mareedb_ipc::wire::gateway::{FromConsensus, ToConsensus};
use mareedb_ipc::wire::stable::command::{Command, Outcome};
use mareedb_ipc::wire::stable::forwarded::ConsensusError;
use mareedb_ipc::wire::stable::tamperlock::*;
use mareedb_ipc::wire::tamperlock::*;
use mareedb_ipc::wire::{META_GROUP, NodeId, ReplicaId, Revision, decode};
use mareedb_trust::leaf::LEAF_BYTES;
use std::fmt::Debug;
use std::pin::{Pin, pin};

const HEAD: Head = Head { size: 300, root: [7; 32] };

fn signed(head: Head) -> Option<SignedHead> {
    let signature = vec![9; 64].into();
    Some(SignedHead { head, signature })
}

/// Returns the chain of a group whose three replicas agree.
pub(crate) fn healthy_chain(group: GroupId) -> ChainView {
    let replica = |id: u8| ReplicaChain {
        node: NodeId(id.into()),
        is_voter: true,
        public_key: vec![id; 32].into(),
        agreement: Agreement::Equal,
        head: signed(HEAD),
        seal: None,
        is_sealing: false,
        integrity: IntegrityStatus::default(),
        healing: None,
    };
    ChainView {
        group,
        chain: Some(ChainState {
            first_index: 2,
            since: Revision::from_unix_ms(1_000),
            head: HEAD,
            oldest_leaf: 0,
            seal: None,
        }),
        replicas: vec![replica(1), replica(2), replica(3)],
        mismatch: None,
    }
}

/// Puts a node's replica into quarantine.
pub(crate) fn quarantine(chain: &mut ChainView, node: usize, cause: QuarantineCause, healing: Healing) {
    let replica = &mut chain.replicas[node - 1];
    (replica.agreement, replica.healing) = (Agreement::Quarantined, Some(healing));
    replica.integrity.quarantine = Some(Quarantine { cause, since_unix_ms: 5_000, order: None });
}

/// Converts a chain to its representation in the status.
pub(crate) fn document(view: &ClusterView, chain: &ChainView) -> v1::Chain {
    status::chain(view, chain)
}

/// Creates a node that leads all groups and knows these chains.
fn node_with(chains: Vec<ChainView>) -> (TestNode, Arc<Router>) {
    let mut node = TestNode::new(Config::default());
    node.set_leaders(1, 1);
    node.consensus_sends(&FromConsensus::Chains(chains));
    let router = node.router.clone();
    (node, router)
}

fn healthy_node() -> (TestNode, Arc<Router>) {
    node_with(vec![healthy_chain(META_GROUP), healthy_chain(FIRST_DATA_GROUP)])
}

/// Responds to the next call, which must be a chain request, and returns that request.
async fn respond<T: Debug>(
    node: &mut TestNode,
    request: Pin<&mut impl Future<Output = T>>,
    result: Result<ChainReply, ChainError>,
) -> (GroupId, ChainCall) {
    match node.next_call(request).await {
        ToConsensus::Chain { call, group, request } => {
            let result = result.map(Box::new);
            node.consensus_sends(&FromConsensus::Chain { call, result });
            (group, request)
        }
        other => panic!("{other:?}"),
    }
}

async fn respond_to_read_index<T: Debug>(node: &mut TestNode, request: Pin<&mut impl Future<Output = T>>, index: u64) {
    match node.next_call(request).await {
        ToConsensus::ReadIndex { call, .. } => {
            let result = Ok(index);
            node.consensus_sends(&FromConsensus::ReadIndex { call, result });
        }
        other => panic!("{other:?}"),
    }
}

fn proof_request(index: u64, size: u64) -> v1::ProofRequest {
    v1::ProofRequest { group: None, index, size, timeout_ms: 60_000 }
}

#[tokio::test]
async fn lin_1_a_checkpoint_covers_a_read_index_and_has_the_keys_of_all_voters() {
    let (mut node, router) = healthy_node();
    let mut pending = pin!(checkpoint(&router, Caller::internal(), v1::CheckpointRequest::default()));
    respond_to_read_index(&mut node, pending.as_mut(), 77).await;
    let signer = |id: u8, key_bytes: usize, has_signed: bool| Signer {
        node: NodeId(id.into()),
        public_key: vec![id; key_bytes].into(),
        signature: has_signed.then(|| vec![id; 64].into()),
    };
    let signers = vec![signer(1, 32, true), signer(2, 32, false), signer(3, 32, true), signer(4, 0, false)];
    let reply = ChainReply::Checkpoint(Cosigned { head: HEAD, signers });
    let call = respond(&mut node, pending.as_mut(), Ok(reply)).await;
    assert_eq!(call, (FIRST_DATA_GROUP, ChainCall::Checkpoint { min_index: 77 }));
    let signed = pending.await.unwrap();
    let lines: Vec<&str> = signed.checkpoint.lines().collect();
    assert_eq!(lines[..2], ["maree-db/00000000000000000000000000000002/1", "300"]);
    let signers: Vec<_> = lines[4..].iter().filter_map(|line| line.split(' ').nth(1)).collect();
    assert_eq!(signers, ["node1", "node3"]);
    let keys: Vec<_> = signed.keys.iter().filter_map(|key| key.split('+').next()).collect();
    assert_eq!((keys, signed.voters), (vec!["node1", "node2", "node3"], 4));
}

#[tokio::test]
async fn a_size_is_not_found_only_when_all_acknowledged_writes_are_applied() {
    let (mut node, router) = healthy_node();
    let not_reached = || Err(ChainError::NotReached { size: 300 });
    let mut pending = pin!(proof(&router, Caller::internal(), proof_request(0, 301)));
    for newest in [not_reached(), Ok(ChainReply::Query(ChainQueryResponse::Head(HEAD)))] {
        respond(&mut node, pending.as_mut(), not_reached()).await;
        respond_to_read_index(&mut node, pending.as_mut(), 77).await;
        let (_, call) = respond(&mut node, pending.as_mut(), newest).await;
        assert_eq!(call, ChainCall::Query(ChainQuery::Newest { min_index: 77 }));
    }
    respond(&mut node, pending.as_mut(), not_reached()).await;
    assert_eq!(pending.await.unwrap_err().code, ErrorCode::NotFound);
}

#[tokio::test]
async fn a_proof_is_retried_if_storaged_restarts_after_it_has_caught_up() {
    let (mut node, router) = healthy_node();
    let not_reached = || Err(ChainError::NotReached { size: 200 });
    let mut pending = pin!(proof(&router, Caller::internal(), proof_request(0, HEAD.size)));
    let first = respond(&mut node, pending.as_mut(), not_reached()).await;
    respond_to_read_index(&mut node, pending.as_mut(), 77).await;
    respond(&mut node, pending.as_mut(), Ok(ChainReply::Query(ChainQueryResponse::Head(HEAD)))).await;
    respond(&mut node, pending.as_mut(), not_reached()).await;
    assert_eq!(respond(&mut node, pending.as_mut(), not_reached()).await, first);
}

#[tokio::test]
async fn final_errors_have_a_code_and_a_remedy() {
    let (mut node, router) = healthy_node();
    let since = Revision(5);
    for (error, code, remedy) in [
        (ChainError::Quarantined("rot".into()), ErrorCode::NotReady, "another node"),
        (ChainError::Pruned { oldest: 256 }, ErrorCode::RevisionCompacted, "proofs_bytes"),
        (ChainError::BeforeChain { since }, ErrorCode::RevisionCompacted, "again"),
        (ChainError::Overloaded, ErrorCode::Overloaded, "short delay"),
    ] {
        let mut pending = pin!(proof(&router, Caller::internal(), proof_request(0, 300)));
        respond(&mut node, pending.as_mut(), Err(error.clone())).await;
        let received = pending.await.unwrap_err();
        assert_eq!((received.code, received.message), (code, error.to_string()));
        assert!(received.remedy.contains(remedy), "{}", received.remedy);
    }
}

#[tokio::test]
async fn a_call_is_retried_until_a_restarted_consensusd_is_ready() {
    let (mut node, router) = healthy_node();
    let request = v1::TileRequest { index: 1, width: 2, timeout_ms: 60_000, ..v1::TileRequest::default() };
    let mut pending = pin!(tile(&router, Caller::internal(), request));
    let lost = node.next_call(pending.as_mut()).await;
    assert!(matches!(lost, ToConsensus::Chain { .. }), "{lost:?}");
    node.consensus_sends(&FromConsensus::Hello { attachment: 2 });
    let starting = ChainError::NotReady("the replica does not run".into());
    respond(&mut node, pending.as_mut(), Err(starting)).await;
    let leaves = [[1; LEAF_BYTES], [2; LEAF_BYTES]];
    let reply = ChainReply::Query(ChainQueryResponse::Tile(leaves.concat().into()));
    let (_, call) = respond(&mut node, pending.as_mut(), Ok(reply)).await;
    assert_eq!(call, ChainCall::Query(ChainQuery::Leaves { tile: 1, width: 2 }));
    let bundle = [&[0, 50][..], &leaves[0], &[0, 50], &leaves[1]].concat();
    assert_eq!(pending.await.unwrap().data, bundle);
}

#[tokio::test]
async fn invalid_requests_do_not_reach_consensusd() {
    let (mut node, router) = healthy_node();
    let of_tile = async |group, level, index, width| {
        let request = v1::TileRequest { group, level, index, width, timeout_ms: 0 };
        tile(&router, Caller::internal(), request).await.unwrap_err().code
    };
    assert_eq!(of_tile(None, None, 0, 257).await, ErrorCode::BadRequest);
    assert_eq!(of_tile(None, None, u64::MAX, 1).await, ErrorCode::NotFound);
    assert_eq!(of_tile(None, Some(7), 0, 0).await, ErrorCode::NotFound);
    assert_eq!(of_tile(None, Some(u32::MAX), 0, 1).await, ErrorCode::NotFound);
    assert_eq!(of_tile(Some((1 << 32) + 1), None, 0, 1).await, ErrorCode::NotFound);
    let beyond = proof(&router, Caller::internal(), proof_request(5, 5)).await;
    assert_eq!(beyond.unwrap_err().code, ErrorCode::BadRequest);
    assert!(node.has_no_call());
}

#[tokio::test]
async fn requests_are_bounded_in_number_and_in_time() {
    let (_node, router) = healthy_node();
    let mut open = Vec::new();
    let rejected = loop {
        let mut pending = Box::pin(proof(&router, Caller::internal(), proof_request(0, 1)));
        match poll!(pending.as_mut()) {
            std::task::Poll::Ready(response) => break response.unwrap_err(),
            std::task::Poll::Pending => open.push(pending),
        }
    };
    assert_eq!((open.len(), rejected.code), (256, ErrorCode::Overloaded));
    open.clear();
    let short_timeout = v1::ProofRequest { timeout_ms: 1, ..proof_request(0, 1) };
    let timed_out = proof(&router, Caller::internal(), short_timeout).await.unwrap_err();
    assert_eq!(timed_out.code, ErrorCode::NotReady);
}

#[tokio::test]
async fn a_seal_is_proposed_only_where_there_is_a_chain() {
    let (mut node, router) = node_with(Vec::new());
    assert_eq!(seal(&router, v1::SealRequest::default()).await.unwrap_err().code, ErrorCode::NotReady);
    assert!(node.has_no_call());

    node.consensus_sends(&FromConsensus::Chains(vec![healthy_chain(META_GROUP)]));
    let mut pending = pin!(seal(&router, v1::SealRequest { timeout_ms: 60_000 }));
    for result in [Err(ConsensusError::Uncertain), Ok(&Outcome::Sealed { size: 9 })] {
        let ToConsensus::Propose { call, group, command, .. } = node.next_call(pending.as_mut()).await else {
            panic!("expected a proposal");
        };
        assert_eq!((group, decode(&command).ok()), (META_GROUP, Some(Command::Seal)));
        node.respond_to_proposal(call, result);
    }
    assert_eq!(pending.await.unwrap().seals, [v1::SealBegun { group: 0, size: 9 }]);
    assert!(node.has_no_call());
}

#[tokio::test]
async fn a_command_targets_the_groups_where_the_replica_is_suspect() {
    let mut meta = healthy_chain(META_GROUP);
    let waits = Healing::NeedsOperator("it was rebuilt today".into());
    quarantine(&mut meta, 3, QuarantineCause::Ordered, waits);
    let (mut node, router) = node_with(vec![meta, healthy_chain(FIRST_DATA_GROUP)]);
    for (id, group) in [(3, META_GROUP), (2, FIRST_DATA_GROUP)] {
        let request =
            v1::RebuildRequest { node: format!("node{id}"), from: "node1".into(), ..v1::RebuildRequest::default() };
        let mut pending = pin!(rebuild(&router, request));
        let given = respond(&mut node, pending.as_mut(), Ok(ChainReply::Done)).await;
        let order = OperatorOrder::Rebuild(RebuildOrder { from: Some(NodeId(1)) });
        assert_eq!(given, (group, ChainCall::Order { node: NodeId(id), order }));
        assert_eq!(pending.await.unwrap().groups, [u64::from(group.0)]);
    }
    let release_of = |name: &str| v1::ReleaseRequest { node: name.into(), ..v1::ReleaseRequest::default() };
    let not_quarantined = release(&router, release_of("node2")).await.unwrap_err();
    assert_eq!(not_quarantined.code, ErrorCode::PreconditionFailed);
    let mut pending = pin!(release(&router, release_of("node3")));
    let (group, _) = respond(&mut node, pending.as_mut(), Ok(ChainReply::Done)).await;
    assert_eq!((group, pending.await.unwrap().groups), (META_GROUP, vec![0]));
}

#[tokio::test]
async fn a_quarantined_node_is_not_ready_and_rejects_stale_reads_immediately() {
    let (mut node, router) = healthy_node();
    let mut view = view(1, 1);
    (view.ready, view.quarantine) = (false, Some("its files are damaged".into()));
    node.consensus_sends(&FromConsensus::View(Box::new(view)));
    let reason = "this node's replica is in quarantine: its files are damaged";
    assert_eq!(router.check_ready().unwrap_err().message, reason);
    let get = |consistency: v1::Consistency| v1::GetRequest {
        key: Bytes::from_static(b"k"),
        consistency: consistency.into(),
        ..v1::GetRequest::default()
    };
    let kv = node.services.kv.clone();
    let stale = poll!(pin!(kv.get(Caller::internal(), get(v1::Consistency::Stale))));
    let std::task::Poll::Ready(Err(rejected)) = stale else {
        panic!("{stale:?}");
    };
    assert_eq!((rejected.code, &*rejected.message), (ErrorCode::NotReady, reason));
    assert!(rejected.remedy.contains("tamperlock status"), "{rejected:?}");
    // A linearizable read still goes to the leader.
    let linearizable = pin!(kv.get(Caller::internal(), get(v1::Consistency::Linearizable)));
    respond_to_read_index(&mut node, linearizable, 1).await;
}

#[tokio::test]
async fn leadership_is_not_transferred_to_a_quarantined_node() {
    let mut data = healthy_chain(FIRST_DATA_GROUP);
    quarantine(&mut data, 3, QuarantineCause::Ordered, Healing::Waiting("a moment".into()));
    let (node, _) = node_with(vec![data]);
    let rejected = node.services.cluster.transfer_to("node3", later()).await.unwrap_err();
    assert_eq!(rejected.code, ErrorCode::PreconditionFailed);
}

#[tokio::test]
async fn the_last_healthy_replica_cannot_be_drained_or_transfer_leadership() {
    let (mut node, _) = healthy_node();
    let mut view = view(1, 1);
    for group in &mut view.groups {
        group.replicas = [1, 2, 3].map(|id| (ReplicaId(id), NodeId(id), true)).into();
    }
    node.consensus_sends(&FromConsensus::View(Box::new(view)));
    let request = v1::DrainNodeRequest { name: "node1".into(), dry_run: true, ..Default::default() };
    node.services.cluster.drain(&request, later()).await.unwrap();
    let mut data = healthy_chain(FIRST_DATA_GROUP);
    for node in [2, 3] {
        let waits = Healing::Waiting("a moment".into());
        quarantine(&mut data, node, QuarantineCause::Ordered, waits);
    }
    node.consensus_sends(&FromConsensus::Chains(vec![data]));
    let rejected = node.services.cluster.transfer_to("", later()).await.unwrap_err();
    assert_eq!(rejected.code, ErrorCode::PreconditionFailed);
    let rejected = node.services.cluster.drain(&request, later()).await.unwrap_err();
    assert_eq!(rejected.code, ErrorCode::PreconditionFailed);
}

#[test]
fn only_equal_roots_of_the_last_seal_count_for_it() {
    let mut chain = healthy_chain(FIRST_DATA_GROUP);
    chain.chain.as_mut().unwrap().seal =
        Some(SealMark { size: 200, revision: Revision::from_unix_ms(4_000), previous: 100 });
    let agreeing = |seals: [(u64, u8); 3]| {
        let mut chain = chain.clone();
        for (replica, (size, byte)) in chain.replicas.iter_mut().zip(seals) {
            replica.seal = signed(Head { size, root: [byte; 32] });
        }
        let shown = document(&view(1, 1), &chain);
        let first_line = shown.nodes[0].signed_seal.lines().next();
        assert_eq!(first_line, Some(&*format!("{}/seal", shown.origin)));
        let seal = shown.seal.unwrap();
        (seal.agreeing, seal.root.first().copied())
    };
    assert_eq!(agreeing([(200, 1), (200, 2), (200, 1)]), (2, Some(1)));
    assert_eq!(agreeing([(100, 1), (100, 1), (200, 2)]), (1, Some(2)));
    assert_eq!(agreeing([(100, 1); 3]), (0, None));
}
