//! Tests the etcd calls under overload and while permissions change, with the test acting as the other daemons.

use super::*;
use crate::auth::{Client, Transport};
use crate::daemons::tests::{Consensus, gateway, later};
use crate::router::Authorized;
use crate::service::Services;
use crate::service::watch::{Subscription, WatchSlot, WatchSpec};
use bytes::Bytes;
use futures::channel::mpsc;
use futures::{FutureExt, StreamExt, poll, stream};
use mareedb_api::{ErrorCode, v1};
use mareedb_config::Config;
use mareedb_ipc::once::Sessions;
use mareedb_ipc::testing::NodeInProcess;
use mareedb_ipc::wire::gateway::{FromConsensus, ToConsensus};
use mareedb_ipc::wire::read::{Read, ReadReply, SentReadCall};
use mareedb_ipc::wire::stable::etcd::{Page, ScanPage};
use mareedb_ipc::wire::stable::local_query::{Filter, LeaseStatus, LocalQueryKind, LocalQueryResponse};
use mareedb_ipc::wire::view::GroupView;
use mareedb_ipc::{Channel, Role};
use pb::request_op::Request;
use pb::watch_request::RequestUnion;
use prost::Message;
use std::task::Waker;
use std::time::Duration;

const LEASE: u64 = 7;

/// Responds as a replica that has one lease and no keys.
fn respond(read: &Read) -> Option<LocalQueryResponse> {
    let Read::LocalQuery(query) = read else { return None };
    Some(match query.kind {
        LocalQueryKind::EtcdScan(_) => LocalQueryResponse::EtcdScan(ScanPage {
            value_bytes: Vec::new(),
            page: Page { items: Vec::new(), count: 0, next: None, newest: Revision(1), applied_index: 1 },
        }),
        LocalQueryKind::Leases { from, .. } => {
            let lease = LeaseStatus { id: LEASE, ttl_ms: 9_000, unix_ms: 0, by: String::new() };
            LocalQueryResponse::Leases((from <= LEASE).then_some(lease).into_iter().collect())
        }
        LocalQueryKind::Lease { id } => {
            let lease = LeaseStatus { id, ttl_ms: 9_000, unix_ms: 0, by: String::new() };
            LocalQueryResponse::Lease((id == LEASE).then_some((lease, 5_000)))
        }
        LocalQueryKind::LeaseItems { .. } => LocalQueryResponse::LeaseItems(Vec::new(), false),
        LocalQueryKind::LeaseKeys { .. } => LocalQueryResponse::LeaseKeys(Vec::new(), false),
        _ => return None,
    })
}

/// Starts the gateway of a leader that serves reads, but never completes a write.
fn start() -> Arc<Services> {
    let node = NodeInProcess::small("{}");
    let (mut pump, mut consensus) = (gateway(&node), Consensus::new(&node));
    let router = Router::new(pump.calls.clone(), pump.peers.clone(), Sessions::new(), Config::default());
    router.offer_policy(&Bytes::new());
    router.access.confirm(Instant::now());
    let mut view = crate::router::tests::view(1, 1);
    view.groups.push(GroupView { id: ETCD_GROUP, ..view.groups[1].clone() });
    consensus.send(&FromConsensus::View(Box::new(view)));
    pump.turn().unwrap();
    tokio::spawn(async move {
        let mut storage = node.attach(Role::Storage);
        let mut replies = storage.sender(Role::Gateway, Channel::Read(0));
        let mut calls = storage.receiver(Role::Gateway, Channel::Read(0));
        loop {
            pump.turn().unwrap();
            if let Some(ToConsensus::ReadIndex { call, .. }) = consensus.receive() {
                consensus.send(&FromConsensus::ReadIndex { call, result: Ok(1) });
            }
            while let Some((SentReadCall { call, .. }, end)) = calls.try_recv().unwrap() {
                calls.release(end);
                if let Some(response) = respond(&call.read) {
                    replies.try_send(&ReadReply::LocalQuery { call: call.call, result: Ok(response) }).unwrap();
                }
            }
            replies.publish();
            tokio::task::yield_now().await;
        }
    });
    Services::new(&router)
}

#[tokio::test]
async fn access_2_reads_of_leases_are_authorized_again_after_they_have_waited() {
    let (services, caller) = (start(), Caller::new(Arc::new(Client::local(Transport::Tls)), None));
    let (etcd, native) = (&services.etcd, &services.leases);
    let time_to_live = |id| etcd.lease_time_to_live(&caller, pb::LeaseTimeToLiveRequest { id, keys: true }, later());
    let mut reads = Box::pin(futures::future::join5(
        time_to_live(LEASE.cast_signed()),
        time_to_live(404),
        etcd.lease_leases(&caller, pb::LeaseLeasesRequest {}, later()),
        native.get_lease(&caller, v1::LeaseRequest { lease: LEASE, ..Default::default() }),
        native.list_leases(&caller, v1::ListLeasesRequest::default()),
    ));
    assert!(poll!(&mut reads).is_pending());
    let closed = v1::Policy { number: 1, mode: "closed".into(), ..Default::default() };
    etcd.router.offer_policy(&closed.encode_to_vec().into());
    let (found, missing, list, native_lease, native_list) = reads.await;
    assert_eq!([found.err(), missing.err(), list.err()], [const { Some(EtcdError::InvalidToken) }; 3]);
    assert_eq!([native_lease.unwrap_err().code, native_list.unwrap_err().code], [ErrorCode::Unauthenticated; 2]);
}

#[tokio::test]
async fn streams_share_a_limit_on_renewals_but_each_can_always_send_one() {
    let etcd = start().etcd.clone();
    etcd.renewal_slots.forget_permits(lease::SHARED_RENEWALS_MAX - 10);
    let mut streams = Vec::new();
    for in_flight in [11, 1] {
        let (requests, receiver) = mpsc::unbounded();
        (0..100).for_each(|id| requests.unbounded_send(Ok(pb::LeaseKeepAliveRequest { id })).unwrap());
        let mut responses = etcd.lease_keep_alive(Caller::internal().clone(), receiver.boxed());
        assert!(poll!(responses.next()).is_pending());
        // One more request has been read, and waits for a slot.
        assert_eq!(100 - requests.len(), in_flight + 1);
        streams.push(responses);
    }
    drop(streams);
    assert_eq!(etcd.renewal_slots.available_permits(), 10);
}

#[tokio::test]
async fn large_requests_of_long_lived_calls_need_the_request_budget() {
    let (etcd, large) = (start().etcd.clone(), Bytes::from(vec![1; 10_000]));
    let _others = etcd.router.memory.fill(crate::limits::memory::Class::Requests, 100);
    let campaign = pb::CampaignRequest { name: "vote".into(), lease: 1, value: large.clone() };
    assert_eq!(etcd.campaign(Caller::internal(), campaign, later()).await, Err(EtcdError::TooManyRequests));

    let immediate_error = |create| {
        let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let mut responses = etcd.watch(Caller::internal().clone(), stream::iter([Ok(request)]).boxed());
        responses.next().now_or_never().map(|response| response.unwrap().unwrap_err().code())
    };
    let large_key = pb::WatchCreateRequest { key: large, ..Default::default() };
    assert_eq!(immediate_error(large_key), Some(tonic::Code::Unavailable));
    let repeated_filters = pb::WatchCreateRequest { filters: vec![0; 10_000], ..Default::default() };
    assert_eq!(immediate_error(repeated_filters), None, "duplicates should not be queued");
}

#[tokio::test]
async fn the_historical_reads_of_a_write_need_an_admission_slot() {
    let etcd = start().etcd.clone();
    let _slots: Vec<_> = std::iter::from_fn(|| etcd.router.admit(Kind::Other).ok()).collect();
    let read = Request::RequestRange(pb::RangeRequest { key: "a".into(), revision: 1, ..Default::default() });
    let put = Request::RequestPut(pb::PutRequest { key: "a".into(), ..Default::default() });
    let success = [read, put].map(|request| pb::RequestOp { request: Some(request) }).into();
    let txn = etcd.txn(Caller::internal(), pb::TxnRequest { success, ..Default::default() }, Instant::now());
    assert_eq!(txn.await, Err(EtcdError::TooManyRequests));
}

#[tokio::test]
async fn a_node_whose_watches_are_stale_counts_as_having_no_leader() {
    for (age_s, follows_leader) in [(0, true), (60, false)] {
        let etcd = start().etcd.clone();
        let filter = Authorized::internal(Filter::new(vec![("a".into(), "b".into())], None));
        let slot = WatchSlot::acquire(&etcd.watches.feeds, &filter).unwrap();
        let spec = WatchSpec { filter, values: true, previous: false };
        let replica = (Revision(1), Duration::from_secs(age_s));
        let _watch = Subscription::new(slot, spec, Revision(1), Waker::noop().clone(), replica).unwrap();
        assert_eq!(etcd.follows_leader(), follows_leader);
    }
}
