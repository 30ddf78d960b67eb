//! Tests watches, locks and elections of the etcd API.

use super::{EtcdClient, WatchStream, bytes, etcd_cluster};
use crate::support::{TIMEOUT, metric, poll_until};
use mareedb_api::etcd as pb;
use mareedb_testbed::cluster::{DAEMONS, Node};
use nix::sys::signal::Signal;
use pb::election_client::ElectionClient;
use pb::lock_client::LockClient;
use pb::watch_create_request::FilterType;
use pb::watch_request::RequestUnion;
use tokio::time::timeout;

/// Returns a request to watch the keys under `FOLDER/`, with previous values.
fn folder(name: &str) -> pb::WatchCreateRequest {
    let (key, range_end) = (format!("{name}/").into(), format!("{name}0").into());
    pb::WatchCreateRequest { key, range_end, prev_kv: true, ..Default::default() }
}

async fn created(client: &EtcdClient, request: pb::WatchCreateRequest) -> WatchStream {
    let mut stream = client.watch(request).await.unwrap();
    let response = stream.next().await;
    assert!(response.created && !response.canceled, "{response:?}");
    stream
}

/// Requests progress, and returns the events before the notification and its revision.
async fn synchronize(stream: &mut WatchStream) -> (Vec<pb::Event>, i64) {
    stream.send(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
    let mut events = Vec::new();
    loop {
        let response = stream.next().await;
        assert!(!response.canceled, "{response:?}");
        if response.watch_id == -1 {
            return (events, response.header.unwrap().revision);
        }
        events.extend(response.events);
    }
}

fn revisions(events: &[pb::Event]) -> Vec<i64> {
    events.iter().map(|event| event.kv.as_ref().unwrap().mod_revision).collect()
}

/// ETCD-6, ETCD-7
async fn a_follower_reflects_every_acknowledged_write(leader: &EtcdClient, follower: &EtcdClient) {
    for _ in 0..10 {
        leader.put("now/a", "before").await.unwrap();
        let mut stream = created(follower, folder("now")).await;
        let written = [leader.put("now/a", "1").await.unwrap(), leader.put("now/a", "2").await.unwrap()];
        let revision = leader.put("other", "").await.unwrap();
        leader.kv().compact(pb::CompactionRequest { revision, physical: false }).await.unwrap();
        let (events, reached) = synchronize(&mut stream).await;
        assert_eq!((revisions(&events), reached), (written.into(), revision));
        assert_eq!(events[0].prev_kv.as_ref().unwrap().value, "before");
    }
    let filters = vec![FilterType::Noput.into(), FilterType::Nodelete.into()];
    let mut quiet = created(follower, pb::WatchCreateRequest { progress_notify: true, filters, ..folder("now") }).await;
    quiet.requests.close_channel();
    let revision = leader.put("now/a", "filtered").await.unwrap();
    poll_until(async || {
        let response = quiet.next().await;
        assert_eq!((response.watch_id, response.events.len()), (0, 0));
        (response.header.unwrap().revision == revision).then_some(()).ok_or(format!("{response:?}"))
    })
    .await;
}

async fn a_large_revision_is_split_only_on_request(client: &EtcdClient) {
    let value = "x".repeat(600_000);
    for key in ["large/a", "large/b", "large/c"] {
        client.put(key, &value).await.unwrap();
    }
    let mut whole = created(client, folder("large")).await;
    client.put("large/a", &value).await.unwrap();
    assert_eq!(whole.next().await.events[0].prev_kv.as_ref().map(|kv| kv.value.len()), Some(value.len()));
    let mut fragments = created(client, pb::WatchCreateRequest { fragment: true, ..folder("large") }).await;
    let all = pb::DeleteRangeRequest { key: bytes("large/"), range_end: bytes("large0"), prev_kv: false };
    client.kv().delete_range(all).await.unwrap();
    let response = whole.next().await;
    assert_eq!((response.events.len(), response.fragment), (3, false));
    for (event, has_more) in response.events.into_iter().zip([true, true, false]) {
        let fragment = fragments.next().await;
        assert!(fragment.fragment == has_more && fragment.events == [event]);
    }
}

async fn await_key(client: &EtcdClient, key: &str, exists: bool) {
    let is_expected = async || client.get(key).await.unwrap().is_some() == exists;
    poll_until(async || is_expected().await.then_some(()).ok_or(format!("{key} should exist: {exists}"))).await;
}

async fn a_lock_passes_to_the_next_waiter_that_is_still_there(client: &EtcdClient) {
    let lock = |lease| {
        let mut locks = LockClient::new(client.channel.clone());
        tokio::spawn(async move { locks.lock(pb::LockRequest { name: bytes("lock"), lease }).await })
    };
    #[allow(clippy::async_yields_async, reason = "the waiter stays in the queue")]
    let enqueue = async |id: i64| {
        client.leases().lease_grant(pb::LeaseGrantRequest { id, ttl: 600 }).await.unwrap();
        let waiter = lock(id);
        await_key(client, &format!("lock/{id:x}"), true).await;
        waiter
    };
    // Go's client writes such a key itself.
    client.put("lock/ff", "").await.unwrap();
    let (abandoned, expired, patient) = (enqueue(0xa).await, enqueue(0xb).await, enqueue(0xc).await);
    abandoned.abort();
    await_key(client, "lock/a", false).await;
    client.leases().lease_revoke(pb::LeaseRevokeRequest { id: 0xb }).await.unwrap();
    assert_eq!(expired.await.unwrap().unwrap_err().message(), "mutex: session is expired");
    assert_eq!(lock(0xb).await.unwrap().unwrap_err().message(), "etcdserver: requested lease not found");
    let unlocked = LockClient::new(client.channel.clone()).unlock(pb::UnlockRequest { key: bytes("lock/ff") }).await;
    let locked = patient.await.unwrap().unwrap().into_inner();
    assert_eq!(locked.key, "lock/c");
    assert_eq!(locked.header.unwrap().revision, unlocked.unwrap().into_inner().header.unwrap().revision);
    assert_eq!(lock(0xc).await.unwrap().unwrap().into_inner().key, "lock/c", "the holder may repeat its request");
}

/// Two calls wait with one lease. The later one's node learns of its cancellation after the earlier one has the lock.
async fn a_cancelled_call_does_not_release_the_lock_of_its_lease(client: &EtcdClient, slow_node: &Node) {
    let (slow, lease) = (EtcdClient::new(slow_node.etcd()), 0xd);
    client.leases().lease_grant(pb::LeaseGrantRequest { id: lease, ttl: 600 }).await.unwrap();
    client.put("shared/ff", "").await.unwrap();
    let version = async || client.get("shared/d").await.unwrap().map(|kv| kv.version);
    let mut calls = Vec::new();
    for (count, caller) in [(1, client), (2, &slow)] {
        let mut locks = LockClient::new(caller.channel.clone());
        calls.push(tokio::spawn(async move { locks.lock(pb::LockRequest { name: bytes("shared"), lease }).await }));
        poll_until(async || (version().await == Some(count)).then_some(()).ok_or("the call is not queued".into()))
            .await;
    }
    slow_node.signal(Signal::SIGSTOP);
    slow_node.suspend_daemon("gatewayd").unwrap();
    calls[1].abort();
    LockClient::new(client.channel.clone()).unlock(pb::UnlockRequest { key: bytes("shared/ff") }).await.unwrap();
    calls.remove(0).await.unwrap().unwrap();
    slow_node.signal_daemon("gatewayd", Signal::SIGCONT).unwrap();
    slow_node.signal(Signal::SIGCONT);
    // The node starts its removal before it completes the first of these writes, so the second follows it in the log.
    for _ in 0..2 {
        poll_until(async || slow.put("other", "").await.map_err(|status| status.to_string())).await;
    }
    assert_eq!(version().await, Some(2));
}

async fn an_observer_sees_each_leader_and_value(client: &EtcdClient) {
    let (mut elections, name) =
        (ElectionClient::new(client.channel.clone()), pb::LeaderRequest { name: bytes("vote") });
    let campaign = |value| {
        let mut elections = ElectionClient::new(client.channel.clone());
        let request = pb::CampaignRequest { name: bytes("vote"), lease: 0, value: bytes(value) };
        tokio::spawn(async move { elections.campaign(request).await.unwrap().into_inner().leader })
    };
    let mut observer = elections.observe(name.clone()).await.unwrap().into_inner();
    let mut observed = async || timeout(TIMEOUT, observer.message()).await.unwrap().unwrap().unwrap().kv.unwrap().value;
    assert_eq!(elections.leader(name.clone()).await.unwrap_err().message(), "election: no leader");
    let leader = campaign("first").await.unwrap();
    assert_eq!(observed().await, "first");
    let successor = campaign("second");
    let proclamation = pb::ProclaimRequest { leader: leader.clone(), value: bytes("news") };
    elections.proclaim(proclamation.clone()).await.unwrap();
    assert_eq!(observed().await, "news");
    elections.resign(pb::ResignRequest { leader }).await.unwrap();
    assert_eq!(observed().await, "second");
    let current = elections.leader(name).await.unwrap().into_inner().kv.unwrap();
    assert_eq!(current.key, successor.await.unwrap().unwrap().key);
    assert_eq!(elections.proclaim(proclamation).await.unwrap_err().message(), "election: not leader");
}

/// ETCD-5. Only the stream whose own gateway is killed has to be opened again.
async fn no_event_is_lost_or_repeated_when_daemons_die(leader: &Node, follower: &EtcdClient) {
    let mut local = created(&EtcdClient::new(leader.etcd()), folder("kill")).await;
    let mut remote = created(follower, folder("kill")).await;
    for daemon in DAEMONS {
        let mut written = vec![follower.put("kill/a", daemon).await.unwrap()];
        let pid = leader.signal_daemon(daemon, Signal::SIGKILL).unwrap();
        for _ in 0..10 {
            written.push(follower.put("kill/a", daemon).await.unwrap());
        }
        leader.await_restart(daemon, pid, TIMEOUT).await.unwrap();
        if daemon == "gatewayd" {
            let resumed = pb::WatchCreateRequest { start_revision: written[0], ..folder("kill") };
            local = created(&EtcdClient::new(leader.etcd()), resumed).await;
        }
        for stream in [&mut local, &mut remote] {
            assert_eq!(revisions(&synchronize(stream).await.0), written, "{daemon}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watches_locks_and_elections_work_on_three_nodes() {
    let testbed = etcd_cluster(3, "[etcd]\nprogress_ms = 100\n").await;
    let mut nodes = Vec::new();
    for node in &testbed.cluster.nodes {
        let client = EtcdClient::new(node.etcd());
        let mut maintenance = pb::maintenance_client::MaintenanceClient::new(client.channel.clone());
        let status = maintenance.status(pb::StatusRequest {}).await.unwrap().into_inner();
        let position = if status.leader == status.header.unwrap().member_id { 0 } else { nodes.len() };
        nodes.insert(position, (node, client));
    }
    let ((leader_node, leader), (follower_node, follower)) = (&nodes[0], &nodes[1]);
    a_follower_reflects_every_acknowledged_write(leader, follower).await;
    a_large_revision_is_split_only_on_request(follower).await;
    a_lock_passes_to_the_next_waiter_that_is_still_there(follower).await;
    a_cancelled_call_does_not_release_the_lock_of_its_lease(leader, nodes[2].0).await;
    an_observer_sees_each_leader_and_value(follower).await;
    no_event_is_lost_or_repeated_when_daemons_die(leader_node, follower).await;
    poll_until(async || match metric(follower_node, "mareedb_watches").await {
        0 => Ok(()),
        count => Err(format!("{count} watches have outlived their streams")),
    })
    .await;
}
