//! Tests failures that only a safety rule prevents, such as divergence after a lost log tail, and stale lease reads.
//! Unless the Raft library enforces the rule, its scenario also runs with a fault that disables it, to show that the
//! test detects the failure.

use crate::cluster::{Cluster, DEFAULT, TIMEOUT, Timing, data_group};
use mareedb_consensusd::messages::raft::VoteRequest;
use mareedb_consensusd::rpc::frame::{Frame, Request, Response, Route};
use mareedb_ipc::wire::gateway::{Deadline, FromConsensus, ToConsensus};
use mareedb_ipc::wire::{FIRST_DATA_GROUP, LogPosition, Revision, encode};
use mareedb_planted::Fault;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

/// Returns the index of the data group's last entry on a node's disk.
fn last_index(cluster: &Cluster, node: usize) -> u64 {
    cluster.disk(node).inspect(|content| {
        let log = &content.groups[&FIRST_DATA_GROUP].log;
        log.last_key_value().map_or(0, |(index, _)| *index)
    })
}

/// Kills and restarts the leader after it has replicated an entry that is not on its own disk. Returns the leader and
/// its term.
fn lose_an_entry(cluster: &mut Cluster, replace_link: bool) -> (usize, u64) {
    let leader = cluster.leader();
    cluster.write(&[leader], "before", "1");
    let term = cluster.term(leader);
    cluster.pause_storage(leader, true);
    let before = last_index(cluster, leader);
    cluster.start_write(leader, "unflushed", "x");
    for follower in (0..3).filter(|node| *node != leader) {
        cluster.disk(follower).wait("the entry to be replicated", |content| {
            let log = &content.groups[&FIRST_DATA_GROUP].log;
            log.last_key_value().filter(|(index, _)| **index > before).map(drop)
        });
    }
    cluster.kill_consensus(leader);
    cluster.kill_storage(leader);
    assert_eq!(last_index(cluster, leader), before, "the entry should not be on the leader's disk");
    if replace_link {
        cluster.renew_links(leader);
    }
    cluster.start_storage(leader);
    cluster.start_consensus(leader);
    (leader, term)
}

/// RAFT-2, RAFT-3: a leader whose ring was replaced does not resume leadership, and no entry is lost.
#[test]
fn leader_with_a_lost_log_tail_needs_an_election() {
    let mut cluster = Cluster::form(&DEFAULT, None);
    let (leader, term) = lose_an_entry(&mut cluster, true);
    cluster.write(&[leader, (leader + 1) % 3, (leader + 2) % 3], "after", "2");
    let map = cluster.settle(&[0, 1, 2]);
    assert_eq!(map.get("unflushed".as_bytes()).map(|v| &v[..]), Some(&b"x"[..]));
    assert!(cluster.term(leader) > term, "the leader resumed without an election");
    assert_eq!(cluster.violations(), Vec::<String>::new());
}

/// RAFT-3, RAFT-6: a surviving ring holds all replicated entries that are missing from the disk, so the leader wins the
/// next term before any follower times out.
#[test]
fn leader_whose_ring_survives_returns_in_the_next_term() {
    // No follower may time out while the leader restarts.
    let mut cluster = Cluster::form(&LONG_TIMEOUTS, None);
    let (leader, term) = lose_an_entry(&mut cluster, false);
    assert_eq!(cluster.write(&[leader], "after", "2"), leader);
    assert_eq!(cluster.term(leader), term + 1);
    assert_eq!(cluster.read(leader, "unflushed").unwrap().as_deref(), Some("x"));
    // Restart only consensusd, and then only storaged.
    cluster.kill_consensus(leader);
    cluster.start_consensus(leader);
    assert_eq!(cluster.write(&[leader], "again", "3"), leader);
    cluster.kill_storage(leader);
    cluster.start_write(leader, "meanwhile", "4");
    cluster.start_storage(leader);
    assert_eq!(cluster.write(&[leader], "at last", "5"), leader);
    assert_eq!(cluster.term(leader), term + 2);
    let map = cluster.settle(&[0, 1, 2]);
    for key in ["before", "unflushed", "after", "again", "meanwhile", "at last"] {
        assert!(map.contains_key(key.as_bytes()), "{key} is lost");
    }
    assert_eq!(cluster.violations(), Vec::<String>::new());
}

/// RAFT-3, LIVE-1: a response is lost if the follower's gatewayd has not reconnected yet.
#[test]
fn a_restarted_leader_repeats_the_vote_requests_whose_responses_were_lost() {
    let mut cluster = Cluster::form(&LONG_TIMEOUTS, None);
    let leader = cluster.leader_of_all();
    let term = cluster.term(leader);
    for follower in [(leader + 1) % 3, (leader + 2) % 3] {
        let responses = AtomicUsize::new(0);
        cluster.network().delay(follower, move |_, frame| match frame {
            Frame::Response { route, response: Response::Vote(_), .. } if route.group == FIRST_DATA_GROUP => {
                responses.fetch_add(1, Ordering::Relaxed) == 0
            }
            _ => false,
        });
    }
    cluster.kill_consensus(leader);
    cluster.start_consensus(leader);
    assert_eq!(cluster.write(&[0, 1, 2], "key", "value"), leader);
    assert_eq!(cluster.term(leader), term + 1);
}

/// Leases much longer than election timeouts, so that another leader can be elected during the old one's lease.
const LONG_LEASE: Timing = Timing { heartbeat_ms: 50, min_ms: 200, max_ms: 1500 };

/// Makes a voter grant its vote despite the leader's lease, as it does if the leader's node refuses connections.
fn break_lease(cluster: &Cluster, voter: usize, candidate: usize) {
    let (cluster_id, from, to, term) = cluster.network().wait("the replicas", |views| {
        let replica = |node| Some(data_group(views.get(&node)?)?.local.as_ref()?.replica);
        let view = views.get(&voter)?;
        Some((view.me.cluster?, replica(candidate)?, replica(voter)?, data_group(view)?.term))
    });
    let last = LogPosition { term, index: last_index(cluster, voter) };
    let request =
        Request::Vote(VoteRequest { ignore_lease: true, ..VoteRequest::campaign(term + 1, from, Some(last)) });
    let route = Route { cluster: cluster_id, group: FIRST_DATA_GROUP, from, to };
    cluster.network().inject(voter, candidate, encode(&Frame::Request { route, call: u64::MAX, request }));
}

/// Isolates the leader, and has a voter break its lease and help to elect a new leader. Returns the old leader's
/// response to a read that starts after the new leader has acknowledged a write.
fn read_at_a_deposed_leader(cluster: &mut Cluster, round: u32) -> Result<Option<String>, String> {
    let old = cluster.leader();
    let (voter, rival) = ((old + 1) % 3, (old + 2) % 3);
    cluster.write(&[old], "key", &format!("old {round}"));
    cluster.settle(&[0, 1, 2]);
    // The rival campaigns unsuccessfully, because the other voter honours the leader's lease. Its reports still arrive,
    // or the leader would hand over to the voter, which reaches both (LIVE-24).
    for (from, to) in [(old, rival), (rival, old)] {
        let addr = format!("127.0.0.{}:7001", to + 1);
        cluster.network().delay(from, move |to, frame| to == addr && !matches!(frame, Frame::Report(_)));
    }
    // No event shows that the rival's own view of the lease has expired.
    std::thread::sleep(Duration::from_millis(2 * LONG_LEASE.max_ms));
    assert_eq!(cluster.read(old, "key"), Ok(Some(format!("old {round}"))), "the leader has changed too early");
    cluster.network().cut(old, rival);
    cluster.network().cut(old, voter);
    break_lease(cluster, voter, rival);
    cluster.write(&[rival, voter], "key", &format!("new {round}"));
    let response = cluster.read(old, "key");
    cluster.network().heal();
    response
}

/// LIN-1, RAFT-4: reads never rely on the leader lease.
#[test]
fn deposed_leader_serves_no_reads() {
    let mut cluster = Cluster::form(&LONG_LEASE, None);
    let response = read_at_a_deposed_leader(&mut cluster, 0);
    assert!(response.is_err(), "the deposed leader served a read: {response:?}");
    assert_eq!(cluster.violations(), Vec::<String>::new());
}

/// If reads rely on the leader lease, the test detects a stale read.
#[test]
fn with_lease_reads_a_deposed_leader_serves_stale_reads() {
    let planted = Some(Fault::LeaseReads);
    let mut cluster = Cluster::form(&LONG_LEASE, planted);
    let mut responses = Vec::new();
    for round in 0..6 {
        let response = read_at_a_deposed_leader(&mut cluster, round);
        let stale = response == Ok(Some(format!("old {round}")));
        responses.push(response);
        if stale {
            return;
        }
    }
    panic!("no lease read was stale: {responses:?}");
}

/// Returns the last index that a follower acknowledges in `frame`, if it is a response on the data group's append
/// stream.
fn acknowledged_index(frame: &Frame) -> Option<u64> {
    match frame {
        Frame::Response { route, response: Response::Numbered { result, .. }, .. }
            if route.group == FIRST_DATA_GROUP =>
        {
            result.as_ref().ok()?.as_ref().map(|at| at.index)
        }
        _ => None,
    }
}

/// An election takes up to twice the maximum timeout, and a leader closes a silent stream after four times the minimum.
/// These settings leave a margin of one second.
const LONG_TIMEOUTS: Timing = Timing { heartbeat_ms: 100, min_ms: 1000, max_ms: 1500 };

/// Deposes the leader while both followers' responses to an append are in flight. The responses arrive after a read has
/// started on the old leader. Returns the result of that read.
fn read_while_old_responses_arrive() -> Result<Option<String>, String> {
    let attempt = |_| try_old_responses(&mut Cluster::form(&LONG_TIMEOUTS, None));
    (0..8).find_map(attempt).expect("no election finished in time")
}

/// Makes one attempt at the scenario. Returns `None` if a split vote delayed the election so much that the old leader
/// may have closed its streams and discarded the responses.
fn try_old_responses(cluster: &mut Cluster) -> Option<Result<Option<String>, String>> {
    let time_limit = Duration::from_millis(4 * LONG_TIMEOUTS.min_ms - 4 * LONG_TIMEOUTS.heartbeat_ms);
    let old = cluster.leader_of_all();
    let others = [(old + 1) % 3, (old + 2) % 3];
    cluster.write(&[old], "key", "old");
    cluster.settle(&[0, 1, 2]);
    let old_addr = format!("127.0.0.{}:7001", old + 1);
    let before = last_index(cluster, old);
    let (responded, responses) = std::sync::mpsc::channel();
    for other in others {
        let (old_addr, responded) = (old_addr.clone(), responded.clone());
        cluster.network().delay(other, move |to, frame| {
            let is_delayed = to == old_addr && acknowledged_index(frame).is_some_and(|index| index > before);
            // The receiver is dropped after the first responses.
            let _ = is_delayed.then(|| responded.send(()));
            is_delayed
        });
    }
    let started = Instant::now();
    cluster.start_write(old, "other", "1");
    for _ in others {
        responses.recv_timeout(TIMEOUT).expect("the follower did not respond");
    }
    // Delay all other traffic between the old leader and the other nodes.
    for other in others {
        let old_addr = old_addr.clone();
        cluster.network().delay(other, move |to, _| to == old_addr);
    }
    cluster.network().delay(old, |_, _| true);
    cluster.write(&others, "key", "new");
    if started.elapsed() > time_limit {
        return None;
    }
    let read = cluster.start_read(old);
    // The first response commits the entry. The second could be mistaken for a response to the append with which
    // Raft announces the commit.
    cluster.network().release_one(others[0]);
    cluster.disk(old).wait("the entry to be committed", |content| {
        let state = &content.groups[&FIRST_DATA_GROUP].state;
        state.map.contains_key("other".as_bytes()).then_some(())
    });
    cluster.network().release_one(others[1]);
    Some(cluster.finish_read(old, "key", &read))
}

/// LIN-1, RAFT-4: responses to appends that predate a read do not confirm leadership for that read.
#[test]
fn old_responses_confirm_no_read() {
    let response = read_while_old_responses_arrive();
    assert!(response.is_err(), "the deposed leader served a read: {response:?}");
}

/// Delays all frames to the leader while it has a write to replicate. Returns the new leader, if one is elected within
/// `timeout`.
fn cut_off_responses(cluster: &mut Cluster, timeout: Duration) -> Option<usize> {
    let old = cluster.leader_of_all();
    let others = [(old + 1) % 3, (old + 2) % 3];
    let old_addr = format!("127.0.0.{}:7001", old + 1);
    for other in others {
        let old_addr = old_addr.clone();
        cluster.network().delay(other, move |to, _| to == old_addr);
    }
    cluster.start_write(old, "waits", "1");
    let deadline = Instant::now() + timeout;
    while Instant::now() < deadline {
        for other in others {
            if cluster.try_write(other, "key", "value").is_ok() {
                return Some(other);
            }
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    None
}

/// LIVE-5
#[test]
fn leader_without_responses_from_a_majority_is_replaced() {
    let mut cluster = Cluster::form(&DEFAULT, None);
    let new = cut_off_responses(&mut cluster, TIMEOUT);
    assert!(new.is_some(), "no new leader was elected");
    cluster.network().heal();
    cluster.settle(&[0, 1, 2]);
    assert_eq!(cluster.violations(), Vec::<String>::new());
}

/// If a leader keeps sending heartbeats without responses from a majority, its followers never elect a new leader.
#[test]
fn a_leader_that_renews_its_lease_without_a_majority_stays() {
    let mut cluster = Cluster::form(&DEFAULT, Some(Fault::LeadsUnheard));
    let long = Duration::from_millis(5 * DEFAULT.max_ms);
    assert_eq!(cut_off_responses(&mut cluster, long), None);
}

/// ONCE-2: a command is not proposed after its deadline. Without the rule it overwrites a newer value.
#[test]
fn a_late_command_is_not_proposed() {
    for planted in [None, Some(Fault::LateProposed)] {
        let mut cluster = Cluster::form(&DEFAULT, planted);
        let leader = cluster.write(&[0, 1, 2], "key", "new");
        let late = cluster.write_until(leader, "key", "old", Deadline(0));
        assert_eq!(late.is_err(), planted.is_none(), "{late:?}");
        let expected = if planted.is_none() { "new" } else { "old" };
        assert_eq!(cluster.settle(&[0, 1, 2])[&b"key"[..]], expected);
    }
}

/// PART-6: a voter's request for a ticket confirms the leader without a round, unless the voter has a later term.
#[test]
fn a_request_for_a_ticket_confirms_the_leader_only_up_to_its_term() {
    let cluster = Cluster::form(&LONG_TIMEOUTS, None);
    let (network, leader) = (cluster.network(), cluster.leader_of_all());
    let follower = (leader + 1) % 3;
    let ((requested, requests), (issued, tickets)) = (std::sync::mpsc::channel(), std::sync::mpsc::channel());
    network.delay(follower, move |_, frame| {
        if let Frame::Request { route, request: Request::Ticket { term: Some(term), .. }, .. } = frame {
            let _ = requested.send((*route, *term));
        }
        false
    });
    // The leader can complete no round.
    network.delay(leader, move |_, frame| {
        if let Frame::Response { call, response: Response::Ticket(_), .. } = frame {
            let _ = issued.send(*call);
        }
        matches!(frame, Frame::Request { request: Request::PreVote(_), .. })
    });
    let reply = network.call(follower, |call| ToConsensus::Ticket { call, above: Revision(0) });
    let reply = reply.recv_timeout(TIMEOUT).expect("the follower did not respond");
    assert!(matches!(reply, FromConsensus::Ticket { result: Ok(_), .. }), "{reply:?}");

    let (route, term) = requests.recv_timeout(TIMEOUT).expect("the request had no term");
    let (later, current) = (u64::MAX - 1, u64::MAX);
    for (call, term) in [(later, term + 1), (current, term)] {
        let request = Request::Ticket { request: Default::default(), term: Some(term) };
        network.inject(leader, follower, encode(&Frame::Request { route, call, request }));
    }
    let first = std::iter::from_fn(|| tickets.recv_timeout(TIMEOUT).ok()).find(|call| *call >= later);
    assert_eq!(first, Some(current));
}

/// Withholds the first `count` responses that a node sends and that match `is_wanted`.
fn lose_responses(cluster: &Cluster, node: usize, count: usize, is_wanted: fn(&Response) -> bool) {
    let seen = AtomicUsize::new(0);
    cluster.network().delay(node, move |_, frame| {
        matches!(frame, Frame::Response { response, .. } if is_wanted(response))
            && seen.fetch_add(1, Ordering::Relaxed) < count
    });
}

/// LIVE-1: without a repeated request, the ticket would fail after an election timeout.
#[test]
fn live_1_a_ticket_survives_a_lost_response() {
    let cluster = Cluster::form(&LONG_TIMEOUTS, None);
    let leader = cluster.leader_of_all();
    lose_responses(&cluster, leader, 1, |response| matches!(response, Response::Ticket(_)));
    let request = |call| ToConsensus::Ticket { call, above: Revision(0) };
    let reply = cluster.network().call((leader + 1) % 3, request).recv_timeout(TIMEOUT).unwrap();
    assert!(matches!(reply, FromConsensus::Ticket { result: Ok(_), .. }), "{reply:?}");
}

/// LIVE-1: a round has time for only two attempts, so it would fail if an attempt were a single request.
#[test]
fn live_1_a_read_survives_lost_responses() {
    let mut cluster = Cluster::form(&LONG_TIMEOUTS, None);
    cluster.write(&[0, 1, 2], "key", "value");
    let leader = cluster.leader_of_all();
    for follower in (0..3).filter(|node| *node != leader) {
        lose_responses(&cluster, follower, 2, |response| matches!(response, Response::Vote(_)));
    }
    assert_eq!(cluster.read(leader, "key"), Ok(Some("value".into())));
}

#[test]
fn mig_3_a_group_below_the_minimum_level_accepts_no_write() {
    let mut cluster = Cluster::form(&LONG_TIMEOUTS, None);
    let leader = cluster.write(&[0, 1, 2], "first", "1");
    cluster.disk(leader).has_old_level.store(true, Ordering::SeqCst);
    // The leader learns the level from the outcome of this write.
    let _ = cluster.try_write(leader, "second", "2");
    let error = cluster.try_write(leader, "third", "3").expect_err("MIG-3");
    assert!(error.contains("NotReady"), "{error}");
    assert!(!cluster.settle(&[0, 1, 2]).contains_key("third".as_bytes()));
}
