//! Tests requests over real rings, with the test acting as consensusd.

use super::*;
use crate::auth::Caller;
use crate::daemons::tests::{Consensus, gateway, later};
use crate::daemons::{Pump, StatusPages};
use crate::service::Services;
use crate::stats::NodeStats;
use bytes::Bytes;
use mareedb_api::v1;
use mareedb_ipc::testing::NodeInProcess;
use mareedb_ipc::wire::gateway::{DiskTime, FromConsensus, ToConsensus, WriteSteps};
use mareedb_ipc::wire::read::{ReadReply, SentReadCall};
use mareedb_ipc::wire::stable::command::{Command, Item, Op, OpResult, Outcome, Txn, TxnResult};
use mareedb_ipc::wire::stable::forwarded::{ConsensusError, Query, ReadError, ReadResponse};
use mareedb_ipc::wire::stable::hello::NodeIdentity;
use mareedb_ipc::wire::stable::local_query::{LocalQuery, LocalQueryError, LocalQueryResponse, ReplicaStatus};
use mareedb_ipc::wire::stable::log::KeyRange;
use mareedb_ipc::wire::view::{GroupView, MemberView};
use mareedb_ipc::wire::{FIRST_DATA_GROUP, META_GROUP, NodeId, RandomId, decode, encode};
use mareedb_ipc::world::uptime_us;
use mareedb_ipc::{Channel, Role};
use std::collections::VecDeque;
use std::fmt::Debug;
use std::pin::Pin;
use tokio::time::sleep;

/// The gateway of node 1 in a three-node cluster whose other nodes are not running.
pub(crate) struct TestNode {
    pub(crate) router: Arc<Router>,
    pub(crate) services: Arc<Services>,
    /// The time that [`TestNode::serve`] takes to close a revision.
    pub(crate) close_delay: Duration,
    pump: Pump,
    consensus: Consensus,
    _node: NodeInProcess,
}

impl TestNode {
    pub(crate) fn new(config: Config) -> TestNode {
        let node = TestNode::without_policy(config);
        node.router.offer_policy(&Bytes::new());
        node.router.access.confirm(Instant::now());
        node
    }

    /// Creates a node that does not know yet whether the cluster has users.
    pub(crate) fn without_policy(config: Config) -> TestNode {
        let node = NodeInProcess::small("{}");
        let pump = gateway(&node);
        let (calls, peers) = (pump.calls.clone(), pump.peers.clone());
        let router = Router::new(calls, peers, Sessions::new(), config);
        let (services, consensus) = (Services::new(&router), Consensus::new(&node));
        TestNode { router, services, close_delay: Duration::ZERO, pump, consensus, _node: node }
    }

    /// Creates the node statistics collector without starting its polling.
    pub(crate) fn stats(&self) -> Arc<NodeStats> {
        let mut own = self._node.attach(Role::Gateway);
        let status_pages = StatusPages {
            supervisor: own.peer_status_page(Role::Supervisor),
            storage: own.peer_status_page(Role::Storage),
        };
        let samples = own.samples().expect("gatewayd has shared memory for samples");
        NodeStats::new(self.router.clone(), Arc::new(status_pages), samples)
    }

    /// Sends a view with the given leaders of the meta group and the data group.
    pub(crate) fn set_leaders(&mut self, meta: u64, data: u64) {
        let view = Box::new(view(meta, data));
        self.consensus_sends(&FromConsensus::View(view));
    }

    pub(crate) fn consensus_sends(&mut self, message: &FromConsensus) {
        self.consensus.send(message);
        self.pump.turn().unwrap();
    }

    /// Polls `request` until consensusd receives a call, and returns that call.
    pub(crate) async fn next_call<T: Debug>(&mut self, mut request: Pin<&mut impl Future<Output = T>>) -> ToConsensus {
        let end = Instant::now() + Duration::from_secs(20);
        loop {
            if let std::task::Poll::Ready(response) = futures::poll!(request.as_mut()) {
                panic!("the request completed unexpectedly: {response:?}");
            }
            self.pump.turn().unwrap();
            if let Some(message) = self.consensus.receive() {
                return message;
            }
            assert!(Instant::now() < end, "consensusd received no call");
            // Let the retry delay elapse.
            tokio::task::yield_now().await;
        }
    }

    /// Returns the number and command of the next call, which must be a proposal.
    pub(crate) async fn next_proposal<T: Debug>(&mut self, request: Pin<&mut impl Future<Output = T>>) -> (u64, Bytes) {
        match self.next_call(request).await {
            ToConsensus::Propose { call, command, .. } => (call, command),
            other => panic!("{other:?}"),
        }
    }

    /// Runs `request` to completion. Every read index is 1, and `respond` serves the local queries as storaged.
    pub(crate) async fn serve_queries<T>(
        &mut self,
        request: impl Future<Output = T>,
        respond: impl FnMut(&mut TestNode, &LocalQuery) -> Result<LocalQueryResponse, LocalQueryError>,
    ) -> T {
        self.serve(request, respond, |_, op| panic!("unexpected proposal: {op:?}")).await
    }

    /// Like [`TestNode::serve_queries`], and `apply` executes or rejects the operation of each write, at revision 1.
    pub(crate) async fn serve<T>(
        &mut self,
        request: impl Future<Output = T>,
        mut respond: impl FnMut(&mut TestNode, &LocalQuery) -> Result<LocalQueryResponse, LocalQueryError>,
        mut apply: impl FnMut(GroupId, Op) -> Result<OpResult, Outcome>,
    ) -> T {
        let mut storage = self._node.attach(Role::Storage);
        let mut replies = storage.sender(Role::Gateway, Channel::Read(0));
        let mut calls = storage.receiver(Role::Gateway, Channel::Read(0));
        let mut closes = VecDeque::new();
        tokio::pin!(request);
        loop {
            if let std::task::Poll::Ready(response) = futures::poll!(request.as_mut()) {
                return response;
            }
            self.pump.turn().unwrap();
            match self.consensus.receive() {
                Some(ToConsensus::Close { call, .. }) => closes.push_back((call, Instant::now() + self.close_delay)),
                Some(ToConsensus::ReadIndex { call, .. }) => {
                    self.consensus_sends(&FromConsensus::ReadIndex { call, result: Ok(1) });
                }
                Some(ToConsensus::Ticket { call, above }) => {
                    let ticket = mareedb_ipc::wire::stable::ticket::ticket_after(above);
                    self.consensus_sends(&FromConsensus::Ticket { call, result: Ok(ticket) });
                }
                Some(ToConsensus::Propose { call, group, command, .. }) => {
                    let done =
                        |it| Outcome::Done(TxnResult { succeeded: true, revision: Revision(1), results: vec![it] });
                    let outcome = match decode(&command).unwrap() {
                        Command::OpenSession { .. } => Outcome::SessionOpen,
                        Command::Write { mut txn, .. } | Command::WriteAfter { mut txn, .. } => {
                            apply(group, txn.success.remove(0)).map_or_else(|rejection| rejection, done)
                        }
                        other => panic!("unexpected proposal: {other:?}"),
                    };
                    self.respond_to_proposal(call, Ok(&outcome));
                }
                _ => {}
            }
            while let Some((call, _)) = closes.pop_front_if(|(_, due)| *due <= Instant::now()) {
                self.consensus_sends(&FromConsensus::ReadIndex { call, result: Ok(1) });
            }
            while let Some((SentReadCall { call, .. }, end)) = calls.try_recv().unwrap() {
                calls.release(end);
                let mareedb_ipc::wire::read::Read::LocalQuery(query) = &call.read else { panic!("{call:?}") };
                let reply = ReadReply::LocalQuery { call: call.call, result: respond(self, query) };
                replies.try_send(&reply).unwrap().expect("the ring has free space");
                replies.publish();
            }
            tokio::task::yield_now().await;
        }
    }

    /// Returns whether no call to consensusd is currently queued.
    pub(crate) fn has_no_call(&mut self) -> bool {
        self.pump.turn().unwrap();
        self.consensus.receive().is_none()
    }

    /// Responds to a proposal as consensusd.
    pub(crate) fn respond_to_proposal(&mut self, call: u64, result: Result<&Outcome, ConsensusError>) {
        let result = result.map(|outcome| encode(outcome).into());
        self.consensus_sends(&FromConsensus::Proposed { call, result, steps: None });
    }

    /// Opens the session that the first write needs, and returns the proposal that follows.
    pub(crate) async fn first_proposal<T: Debug>(
        &mut self,
        mut write: Pin<&mut impl Future<Output = T>>,
    ) -> (u64, Bytes) {
        let (call, command) = self.next_proposal(write.as_mut()).await;
        let command: Command = decode(&command).unwrap();
        assert!(matches!(command, Command::OpenSession { .. }), "{command:?}");
        self.respond_to_proposal(call, Ok(&Outcome::SessionOpen));
        self.next_proposal(write).await
    }
}

pub(crate) fn view(meta: u64, data: u64) -> ClusterView {
    let member = |id: u64| MemberView {
        zone: None,
        etcd_url: String::new(),
        id: NodeId(id),
        name: format!("node{id}"),
        // Nothing listens on this port.
        addr: format!("127.0.0.{id}:1"),
        rest_addr: String::new(),
        version: String::new(),
        known_level: None,
        voter: true,
        reads_only: false,
        joining: false,
        leaving: false,
        draining: false,
        online: true,
        disk_stalled: false,
        clock_ahead: false,
        clock_offset_s: Some(0),
        slow_round_trip_ms: None,
        last_contact_ms: None,
        lag_ms: None,
    };
    let group = |id, leader| GroupView {
        id,
        range: KeyRange::full(),
        replicas: Vec::new(),
        leader: Some(NodeId(leader)),
        quorum_ok: true,
        term: 1,
        local: None,
        partition: None,
    };
    ClusterView {
        me: NodeIdentity {
            name: "node1".into(),
            id: Some(NodeId(1)),
            incarnation: RandomId(1),
            cluster: Some(RandomId(2)),
            addr: "127.0.0.1:1".into(),
            rest_addr: String::new(),
            version: String::new(),
        },
        ready: true,
        forming: None,
        blocked: None,
        quarantine: None,
        members: vec![member(1), member(2), member(3)],
        groups: vec![group(META_GROUP, meta), group(FIRST_DATA_GROUP, data)],
        stalls: Default::default(),
        waiting: Vec::new(),
        moved: Vec::new(),
        obstacles: Vec::new(),
        is_missing_data: false,
        has_metadata: true,
        can_finalize: false,
        licence: String::new(),
        bft: None,
        level: mareedb_ipc::wire::stable::command::LEVEL,
        access: None,
        announced: Vec::new(),
        partition_settings: Default::default(),
        other_settings: Vec::new(),
    }
}

/// Returns a view with the etcd group and a second partition that starts at "m". Node 1 leads all groups.
pub(crate) fn split_view() -> ClusterView {
    let mut view = view(1, 1);
    let whole = view.groups[1].clone();
    view.groups[1].range = KeyRange { start: Bytes::new(), end: "m".into(), epoch: 2 };
    let range = KeyRange { start: "m".into(), ..KeyRange::full() };
    view.groups.push(GroupView { id: mareedb_ipc::wire::GroupId(2), range, ..whole.clone() });
    view.groups.push(GroupView { id: mareedb_ipc::wire::ETCD_GROUP, ..whole });
    view
}

/// Returns the status of a replica that has reached `revision` and holds one lease.
pub(crate) fn status_at(revision: u64) -> ReplicaStatus {
    ReplicaStatus {
        level: mareedb_ipc::wire::stable::command::LEVEL,
        revision: Revision(revision),
        clock_ms: 0,
        due_ms: None,
        leases: 1,
        is_restoring: false,
        oldest: Revision(0),
        retained: Vec::new(),
    }
}

pub(super) fn put() -> Txn {
    Txn { success: vec![Op::Put { key: Bytes::from_static(b"k"), value: Bytes::from_static(b"v") }], ..Txn::default() }
}

#[tokio::test]
async fn once_1_a_rejection_does_not_rule_out_an_earlier_proposal() {
    for (before, code) in
        [(None, ErrorCode::ValueTooLarge), (Some(ConsensusError::Uncertain), ErrorCode::OutcomeUnknown)]
    {
        let mut node = TestNode::new(Config::default());
        node.set_leaders(1, 1);
        let router = node.router.clone();
        let write = router.write(Caller::internal(), "put", put(), None, None, later());
        tokio::pin!(write);
        let (mut call, _) = node.first_proposal(write.as_mut()).await;
        if let Some(before) = before {
            node.respond_to_proposal(call, Err(before));
            (call, _) = node.next_proposal(write.as_mut()).await;
        }
        let too_large = ConsensusError::TooLarge("no ring carries it".into());
        node.respond_to_proposal(call, Err(too_large));
        let error = write.await.unwrap_err();
        assert_eq!(error.code, code, "{error}");
        assert!(error.message.contains("no ring carries it"), "{error}");
    }
}

#[tokio::test]
async fn once_1_a_write_is_retried_immediately_when_the_leader_changes() {
    let mut node = TestNode::new(Config::default());
    node.set_leaders(1, 1);
    let router = node.router.clone();
    let write = router.write(Caller::internal(), "put", put(), None, None, later());
    tokio::pin!(write);
    let (first, command) = node.first_proposal(write.as_mut()).await;
    // The proposal never gets a response. This node transfers leadership and then regains it.
    node.set_leaders(1, 2);
    assert!(futures::poll!(write.as_mut()).is_pending());
    node.set_leaders(1, 1);
    let (second, again) = node.next_proposal(write.as_mut()).await;
    assert_ne!(second, first);
    assert_eq!(again, command);
}

/// The response is lost while the key moves to another partition. Proposing the write there would apply it twice.
#[tokio::test]
async fn part_4_a_write_stays_with_its_partition_until_rejected() {
    let mut node = TestNode::new(Config::default());
    node.set_leaders(1, 1);
    let router = node.router.clone();
    let write = router.write(Caller::internal(), "put", put(), None, None, later());
    tokio::pin!(write);
    let (call, first) = node.first_proposal(write.as_mut()).await;
    let mut split = view(1, 1);
    let mut child = GroupView { id: GroupId(2), ..split.groups[1].clone() };
    (split.groups[1].range.end, child.range.start) = ("b".into(), "b".into());
    split.groups.push(child);
    node.consensus_sends(&FromConsensus::View(Box::new(split)));
    node.respond_to_proposal(call, Err(ConsensusError::Uncertain));
    let ToConsensus::Propose { call, group, command, .. } = node.next_call(write.as_mut()).await else {
        panic!("no proposal")
    };
    assert_eq!((group, command), (FIRST_DATA_GROUP, first));
    node.respond_to_proposal(call, Ok(&Outcome::WrongEpoch { epoch: 2 }));
    let next = node.next_call(write.as_mut()).await;
    assert!(matches!(next, ToConsensus::Propose { group: GroupId(2), .. }), "{next:?}");
}

/// Performs a write on the leader, with step timings from consensusd, and returns its entry in the slow request log.
async fn traced_write(config: Config) -> v1::SlowPart {
    let mut node = TestNode::new(config);
    node.set_leaders(1, 1);
    let router = node.router.clone();
    let mut txn = put();
    txn.success = vec![Op::Delete { key: Bytes::from_static(b"orders/17") }];
    let write = router.write(Caller::internal(), "delete", txn, None, None, later());
    tokio::pin!(write);
    let (call, command) = node.first_proposal(write.as_mut()).await;
    let Ok(Command::Write { origin, .. }) = decode(&command) else {
        panic!("{command:?}");
    };
    let disk = |node, took_us| DiskTime { node: NodeId(node), took_us };
    let steps = WriteSteps { order_us: 10, quorum_us: 300, apply_us: 40, disks: vec![disk(1, 100), disk(3, 299)] };
    // Wait long enough for the reported steps to fit in the total time.
    sleep(Duration::from_millis(1)).await;
    node.consensus_sends(&FromConsensus::Proposed {
        call,
        result: Ok(encode(&Outcome::SessionOpen).into()),
        steps: Some(steps),
    });
    // The outcome is not valid for a write, which does not matter here.
    assert!(write.await.is_err());
    let mut parts = router.metrics.slow.parts(0);
    let part = parts.pop().expect("the only write is the slowest");
    assert_eq!((parts.len(), part.number), (0, origin.sequence));
    part
}

#[tokio::test]
async fn the_trace_of_a_slow_write_lists_its_steps_in_order() {
    let part = traced_write(Config::default()).await;
    assert_eq!((&*part.operation, &*part.key), ("delete", "orders/"));
    let steps: Vec<(&str, u64)> = part.steps.iter().map(|step| (&*step.name, step.node)).collect();
    assert_eq!(steps, [("admit", 0), ("order", 0), ("disk", 1), ("disk", 3), ("quorum", 3), ("apply", 0)]);
    let [admit, order, disk, _, quorum, apply] = &part.steps[..] else {
        panic!("{:?}", part.steps);
    };
    assert_eq!(admit.took_us, order.from_us);
    assert_eq!((disk.from_us, disk.took_us), (quorum.from_us, 100));
    let end = |step: &v1::PartStep| step.from_us + step.took_us;
    assert!(end(quorum).abs_diff(apply.from_us) <= 1);
    assert!(end(apply) <= part.took_us + 1);
}

#[tokio::test]
async fn traces_omit_keys_when_show_keys_is_off() {
    let mut config = Config::default();
    config.server.show_keys = false;
    assert_eq!(traced_write(config).await.key, "");
}

#[tokio::test]
async fn a_read_is_retried_immediately_when_the_leader_changes() {
    let mut node = TestNode::new(Config::default());
    node.set_leaders(1, 1);
    let router = node.router.clone();
    let query = Query::Get { key: Bytes::from_static(b"k"), revision: None };
    let read = router.read(Caller::internal(), Kind::Get, b"k", query, Freshness::Linearizable, later());
    tokio::pin!(read);
    let index = |call| match call {
        ToConsensus::ReadIndex { call, .. } => call,
        other => panic!("{other:?}"),
    };
    let first = index(node.next_call(read.as_mut()).await);
    node.set_leaders(1, 2);
    assert!(futures::poll!(read.as_mut()).is_pending());
    node.set_leaders(1, 1);
    let second = index(node.next_call(read.as_mut()).await);
    assert_ne!(second, first);
}

#[tokio::test]
async fn lin_1_an_early_read_is_returned_only_if_it_covers_the_read_index() {
    for (read_index, expected) in [(5, vec![1]), (6, vec![1, 6])] {
        let mut node = TestNode::new(Config::default());
        node.set_leaders(1, 1);
        let mut storage = node._node.attach(Role::Storage);
        let mut replies = storage.sender(Role::Gateway, Channel::Read(0));
        let mut calls = storage.receiver(Role::Gateway, Channel::Read(0));
        let mut min_indexes = Vec::new();
        // The reader has applied entry 5, and applies a later one only when a read needs it.
        let mut serve_reads = |node: &mut TestNode| {
            node.pump.turn().unwrap();
            while let Some((SentReadCall { call, .. }, end)) = calls.try_recv().unwrap() {
                calls.release(end);
                let mareedb_ipc::wire::read::Read::Keys(read) = &call.read else { panic!("only keys are read") };
                min_indexes.push(read.min_index);
                let response = ReadResponse {
                    items: Vec::new(),
                    elections: Vec::new(),
                    more: false,
                    revision: Revision(1),
                    applied_index: read.min_index.max(5),
                };
                replies.try_send(&ReadReply::Keys { call: call.call, result: Ok(response) }).unwrap().unwrap();
                replies.publish();
            }
            node.pump.turn().unwrap();
        };
        let router = node.router.clone();
        let query = Query::Get { key: Bytes::from_static(b"k"), revision: None };
        let mut read =
            Box::pin(router.read(Caller::internal(), Kind::Get, b"k", query, Freshness::Linearizable, later()));
        let ToConsensus::ReadIndex { call, .. } = node.next_call(read.as_mut()).await else { panic!("no read index") };
        serve_reads(&mut node);
        assert!(futures::poll!(read.as_mut()).is_pending(), "the voters have not confirmed the leader yet");
        node.consensus_sends(&FromConsensus::ReadIndex { call, result: Ok(read_index) });
        let response = loop {
            if let std::task::Poll::Ready(response) = futures::poll!(read.as_mut()) {
                break response.unwrap();
            }
            serve_reads(&mut node);
            tokio::task::yield_now().await;
        };
        assert_eq!(response.applied_index, read_index, "LIN-1: the read has missed a write");
        assert_eq!(min_indexes, expected);
    }
}

/// Reads a page with a staleness bound of one hour, from a reader that takes `needed` to respond. Returns the applied
/// index of the response and the number of reader calls.
async fn read_page(node: &mut TestNode, needed: Duration) -> (Result<u64, ApiError>, usize) {
    let mut storage = node._node.attach(Role::Storage);
    let mut replies = storage.sender(Role::Gateway, Channel::Read(0));
    let mut calls = storage.receiver(Role::Gateway, Channel::Read(0));
    let router = node.router.clone();
    let known = &router.read_indexes.known;
    known.add(FIRST_DATA_GROUP, uptime_us() - 1_000_000, 5);
    let query = Query::Range {
        start: Bytes::new(),
        end: Bytes::new(),
        limit: 1000,
        max_bytes: 1 << 20,
        revision: None,
        keys_only: false,
    };
    let freshness = Freshness::AtMost(Duration::from_secs(3600));
    let deadline = Instant::now() + Duration::from_secs(3);
    let read = router.read_range(Caller::internal(), b"", query, freshness, deadline);
    tokio::pin!(read);
    let (mut open, mut call_count) = (Vec::new(), 0);
    loop {
        if let std::task::Poll::Ready(response) = futures::poll!(read.as_mut()) {
            return (response.map(|page| page.response.applied_index), call_count);
        }
        node.pump.turn().unwrap();
        while let Some((SentReadCall { call, .. }, end)) = calls.try_recv().unwrap() {
            calls.release(end);
            open.push((Instant::now() + needed, call));
            call_count += 1;
        }
        for (_, call) in open.extract_if(.., |(at, _)| *at <= Instant::now()) {
            let mareedb_ipc::wire::read::Read::Keys(read) = &call.read else { panic!("only keys are read") };
            let response = ReadResponse {
                items: Vec::new(),
                elections: Vec::new(),
                more: false,
                revision: Revision(1),
                applied_index: read.min_index,
            };
            let reply = ReadReply::Keys { call: call.call, result: Ok(response) };
            replies.try_send(&reply).unwrap().expect("the ring has free space");
            replies.publish();
        }
        sleep(Duration::from_millis(1)).await;
    }
}

/// A slow page does not indicate a hung storaged. The node keeps serving reads, and restarts the page only if it takes
/// very long.
#[tokio::test]
async fn an_isolated_node_serves_a_slow_bounded_staleness_read() {
    // Node 2 is unreachable.
    for (leader, ms, call_count) in [(1, 150, 1), (2, 150, 1), (2, 1_150, 2)] {
        let mut node = TestNode::new(Config::default());
        node.set_leaders(1, leader);
        let page = read_page(&mut node, Duration::from_millis(ms)).await;
        assert_eq!(page, (Ok(5), call_count));
        assert!(!node.router.read_indexes.has_failed());
    }
}

/// Counts keys with a reader that returns `pages` pages, and then reports that the revision has been compacted.
async fn count_until_compacted(revision: u64, mut pages: usize) -> ApiError {
    let mut node = TestNode::new(Config::default());
    node.set_leaders(1, 1);
    let mut storage = node._node.attach(Role::Storage);
    let mut replies = storage.sender(Role::Gateway, Channel::Read(0));
    let mut calls = storage.receiver(Role::Gateway, Channel::Read(0));
    let services = node.services.clone();
    let request = v1::RangeRequest { revision, ..Default::default() };
    let mut count = Box::pin(services.kv.count(Caller::internal(), request));
    loop {
        if let std::task::Poll::Ready(response) = futures::poll!(count.as_mut()) {
            return response.unwrap_err();
        }
        node.pump.turn().unwrap();
        if let Some(ToConsensus::ReadIndex { call, .. }) = node.consensus.receive() {
            node.consensus_sends(&FromConsensus::ReadIndex { call, result: Ok(5) });
        }
        while let Some((SentReadCall { call, .. }, end)) = calls.try_recv().unwrap() {
            calls.release(end);
            let revision = Revision(1);
            let (key, value, by) = (Bytes::from_static(b"k"), Bytes::new(), Default::default());
            let item =
                Item { key, value, create_revision: revision, mod_revision: revision, version: 1, by, expiry: None };
            let page =
                ReadResponse { items: vec![item], elections: Vec::new(), more: true, revision, applied_index: 5 };
            let result = if pages > 0 { Ok(page) } else { Err(ReadError::Compacted { oldest: Revision(2) }) };
            pages = pages.saturating_sub(1);
            replies.try_send(&ReadReply::Keys { call: call.call, result }).unwrap().expect("the ring has free space");
            replies.publish();
        }
        sleep(Duration::from_millis(1)).await;
    }
}

#[tokio::test]
async fn only_a_read_that_names_a_revision_fails_as_compacted() {
    for pages in [0, 1] {
        let latest = count_until_compacted(0, pages).await;
        assert!(latest.code == ErrorCode::NotReady && latest.message.contains("during the read"), "{latest:?}");
        let named = count_until_compacted(1, pages).await;
        assert_eq!(named.code, ErrorCode::RevisionCompacted, "{named:?}");
    }
}

#[test]
fn a_transaction_that_reads_too_much_is_told_how_to_read_less() {
    let message = "the transaction reads more than 1638400 bytes: nothing of it was done".into();
    assert!(errors::outcome_error(Outcome::Invalid { message }).remedy.contains("Read fewer keys"));
}
