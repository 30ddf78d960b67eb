//! Scenarios that a cluster must survive: lost nodes, slow disks, failed leadership transfers and frames from
//! non-members. Scenarios that depend on a single safety rule are in `safety_rules`.

use crate::cluster::{Cluster, DEFAULT, TIMEOUT, Timing, data_group};
use mareedb_consensusd::bootstrap::ACCEPTED;
use mareedb_consensusd::members::Metadata;
use mareedb_consensusd::rpc::frame::{Frame, Request, Response};
use mareedb_ipc::wire::gateway::FromConsensus;
use mareedb_ipc::wire::stable::forwarded::ConsensusError;
use mareedb_ipc::wire::stable::hello::NodeIdentity;
use mareedb_ipc::wire::view::ClusterView;
use mareedb_ipc::wire::{FIRST_DATA_GROUP, META_GROUP};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc;
use std::time::Instant;

/// Forms a cluster that retains little log and kills a follower. Also returns the leader and that follower.
fn cluster_with_offline_follower() -> (Cluster, usize, usize) {
    let mut cluster = Cluster::form_with(&DEFAULT, None, |config| {
        config.storage.log_retain_bytes = 1 << 20;
    });
    let leader = cluster.leader();
    let follower = (leader + 1) % 3;
    cluster.kill_consensus(follower);
    cluster.kill_storage(follower);
    (cluster, leader, follower)
}

/// Waits until the leader has purged the entry after `follower_index`.
fn await_purge(cluster: &Cluster, leader: usize, follower_index: u64) {
    cluster.disk(leader).wait("the log to be purged", |content| {
        let purged = content.groups[&FIRST_DATA_GROUP].purged;
        purged.filter(|at| at.index > follower_index + 1)
    });
}

fn last_index(cluster: &Cluster, node: usize) -> u64 {
    cluster.disk(node).inspect(|content| content.groups[&FIRST_DATA_GROUP].log.keys().next_back().copied().unwrap_or(0))
}

/// FORM-3: the proposer fails while the cluster is forming. The other nodes serve requests, and the proposer rejoins
/// later.
#[test]
fn a_cluster_serves_without_the_node_that_proposed_it() {
    let mut cluster = Cluster::start(&DEFAULT, None, |_| {}, [1 << 20; 3]);
    cluster.disk(1).wait("node2 to accept the proposal", |content| content.records.get(ACCEPTED).map(drop));
    // The proposer is the node with the smallest name.
    cluster.kill_consensus(0);
    cluster.kill_storage(0);
    cluster.write(&[1, 2], "without it", "1");
    cluster.start_storage(0);
    cluster.start_consensus(0);
    cluster.disk(0).wait("the proposer to rejoin", |content| content.groups.get(&FIRST_DATA_GROUP).map(drop));
    cluster.write(&[0, 1, 2], "with it", "2");
    assert_eq!(cluster.settle(&[0, 1, 2]).len(), 2);
    assert_eq!(cluster.violations(), Vec::<String>::new());
}

/// A follower whose next entry was purged while it was offline receives a snapshot in chunks on the bulk channel.
#[test]
fn follower_receives_a_snapshot_after_an_outage() {
    let (mut cluster, leader, follower) = cluster_with_offline_follower();
    let follower_index = last_index(&cluster, follower);
    let value = "v".repeat(100 << 10);
    for round in 0..40 {
        cluster.write(&[leader], &format!("key {}", round % 7), &value);
    }
    await_purge(&cluster, leader, follower_index);
    cluster.start_storage(follower);
    cluster.start_consensus(follower);
    let map = cluster.settle(&[0, 1, 2]);
    assert_eq!(map.len(), 7);
    assert!(cluster.disk(follower).inspect(|content| content.installed) > 0);
    // Replication continues after the snapshot.
    cluster.write(&[leader], "last", "1");
    cluster.settle(&[0, 1, 2]);
    assert_eq!(cluster.violations(), Vec::<String>::new());
}

/// LIVE-4: entries written while a follower receives a snapshot stay in the log, however low the configured retention
/// is.
#[test]
fn follower_catches_up_from_a_snapshot_during_writes() {
    let (mut cluster, leader, follower) = cluster_with_offline_follower();
    let applied = |cluster: &Cluster, node: usize| {
        cluster.disk(node).inspect(|content| {
            let applied = content.groups[&FIRST_DATA_GROUP].state.meta.last_applied;
            applied.map_or(0, |at| at.index)
        })
    };
    let follower_index = applied(&cluster, follower);
    let value = "v".repeat(10 << 10);
    let mut keys = (0..100).cycle();
    let mut write = |cluster: &mut Cluster, count: usize| {
        for key in keys.by_ref().take(count) {
            cluster.write(&[leader], &format!("key {key}"), &value);
        }
    };
    write(&mut cluster, 150);
    await_purge(&cluster, leader, follower_index);
    // The snapshot has 50 chunks. The writes between two chunks exceed the chunk size, and their total is several times
    // the log retention.
    cluster.network().delay(leader, |_, frame| {
        let Frame::Request { request, .. } = frame else {
            return false;
        };
        matches!(request, Request::Snapshot { .. })
    });
    cluster.start_storage(follower);
    cluster.start_consensus(follower);
    let started = Instant::now();
    loop {
        write(&mut cluster, 8);
        cluster.network().release_one(leader);
        if applied(&cluster, follower) + 10 >= applied(&cluster, leader) {
            break;
        }
        assert!(started.elapsed() < TIMEOUT, "the follower did not catch up");
    }
    let installed = cluster.disk(follower).inspect(|content| content.installed);
    assert!((1..=2).contains(&installed), "{installed} snapshots");
    cluster.network().heal();
    assert_eq!(cluster.settle(&[0, 1, 2]).len(), 100);
    assert_eq!(cluster.violations(), Vec::<String>::new());
}

/// LIVE-15: a restarted consensusd rejects chunks until it has started its replicas. storaged keeps the earlier chunks.
#[test]
fn live_15_a_snapshot_transfer_survives_a_restart_of_the_receiving_consensusd() {
    let (mut cluster, leader, follower) = cluster_with_offline_follower();
    let follower_index = last_index(&cluster, follower);
    let value = "v".repeat(100 << 10);
    for round in 0..40 {
        cluster.write(&[leader], &format!("key {}", round % 7), &value);
    }
    await_purge(&cluster, leader, follower_index);
    // Reports the transfer and call of each chunk after the first.
    let (report_chunk, chunks) = mpsc::channel();
    let observe_chunks = |cluster: &Cluster, is_delayed: bool| {
        let report_chunk = report_chunk.clone();
        cluster.network().delay(leader, move |_, frame| match frame {
            Frame::Request { call, request: Request::Snapshot { install, number: 1.., .. }, .. } => {
                report_chunk.send((*install, *call)).is_ok() && is_delayed
            }
            _ => false,
        });
    };
    observe_chunks(&cluster, true);
    cluster.start_storage(follower);
    cluster.start_consensus(follower);
    let (first, _) = chunks.recv_timeout(TIMEOUT).expect("the transfer should start");

    cluster.kill_consensus(follower);
    cluster.pause_storage(follower, true);
    let (report_rejection, rejections) = mpsc::channel();
    cluster.network().delay(follower, move |_, frame| {
        if let Frame::Response { call, response: Response::Rejected(_), .. } = frame {
            let _ = report_rejection.send(*call);
        }
        false
    });
    cluster.start_consensus(follower);
    observe_chunks(&cluster, false);
    // The leader may give up one call before its rejection arrives, because it learns of the restart.
    let (mut sent, mut rejected, started) = (Vec::new(), 0, Instant::now());
    while rejected < 2 {
        let call = rejections.recv_timeout(TIMEOUT).expect("the starting node should reject requests");
        sent.extend(chunks.try_iter());
        rejected += usize::from(sent.iter().any(|(_, chunk)| *chunk == call));
        assert!(started.elapsed() < TIMEOUT / 2, "the transfer started again, or no chunk was resent");
    }
    cluster.pause_storage(follower, false);
    assert_eq!(cluster.settle(&[0, 1, 2]).len(), 7);
    let transfers: BTreeSet<_> = sent.into_iter().chain(chunks.try_iter()).map(|(install, _)| install).collect();
    assert_eq!(transfers, BTreeSet::from([first]), "the transfer started again");
    assert_eq!(cluster.violations(), Vec::<String>::new());
}

/// The log is retained up to a limit for a follower that cannot keep up with the writes. Beyond that limit it is
/// purged, and the follower may need a snapshot.
#[test]
fn a_slow_follower_does_not_keep_the_log_from_being_purged() {
    let mut cluster = Cluster::form_with(&DEFAULT, None, |config| {
        // With this setting, up to 2 MiB of log is retained for lagging members.
        config.storage.log_retain_bytes = 64 << 10;
    });
    let leader = cluster.leader();
    let slow = (leader + 1) % 3;
    let value = "v".repeat(10 << 10);
    let purged = |cluster: &Cluster| {
        let purged = cluster.disk(leader).inspect(|content| content.groups[&FIRST_DATA_GROUP].purged);
        purged.map_or(0, |at| at.index)
    };
    let start_index = last_index(&cluster, leader);
    cluster.network().delay(slow, |_, frame| {
        let Frame::Response { route, response, .. } = frame else {
            return false;
        };
        route.group == FIRST_DATA_GROUP && matches!(response, Response::Numbered { .. })
    });
    let started = Instant::now();
    // Each response allows one more request, which carries the entries written since the previous one. The follower
    // therefore lags by the maximum number of in-flight requests.
    while purged(&cluster) <= start_index {
        for key in 0..8 {
            cluster.write(&[leader], &format!("key {key}"), &value);
        }
        cluster.network().release_one(slow);
        assert!(started.elapsed() < TIMEOUT, "the slow follower prevents the purge");
    }
    cluster.network().heal();
    assert_eq!(cluster.settle(&[0, 1, 2]).len(), 8);
    assert_eq!(cluster.violations(), Vec::<String>::new());
}

#[test]
fn leadership_moves_on_request() {
    let mut cluster = Cluster::form(&DEFAULT, None);
    let old = cluster.leader();
    let new = (old + 1) % 3;
    cluster.write(&[old], "before", "1");
    assert_eq!(cluster.transfer(old, new), Ok(format!("node{}", new + 1)));
    cluster.write(&[new], "after", "2");
    assert_eq!(cluster.leader(), new);
    assert_eq!(cluster.settle(&[0, 1, 2]).len(), 2);
}

/// Every proposal in a large batch gets its own outcome, although storaged returns only a few outcomes at a time.
#[test]
fn many_proposals_get_one_outcome_each() {
    let mut cluster = Cluster::form(&DEFAULT, None);
    let leader = cluster.leader();
    let pending: Vec<_> = (0..200).map(|number| cluster.propose(leader, &format!("{number}"), "v")).collect();
    let mut revisions = std::collections::BTreeSet::new();
    for responses in pending {
        match responses.recv_timeout(TIMEOUT).unwrap() {
            FromConsensus::Proposed { result: Ok(outcome), .. } => {
                assert!(revisions.insert(outcome), "two writes have the same revision");
            }
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(cluster.settle(&[0, 1, 2]).len(), 200);
}

/// Proposals wait while the disk is stalled, and all of them complete when it recovers.
#[test]
fn proposals_wait_while_the_disk_stalls() {
    let mut cluster = Cluster::form(&DEFAULT, None);
    let leader = cluster.leader();
    for node in 0..3 {
        cluster.pause_storage(node, true);
    }
    let value = "v".repeat(50 << 10);
    let pending: Vec<_> = (0..60).map(|number| cluster.propose(leader, &format!("{number}"), &value)).collect();
    // Calls are processed in order, and an oversized command is rejected immediately. Its response therefore follows
    // all other rejections.
    let too_large = "v".repeat(255 << 10);
    let response = cluster.propose(leader, "last", &too_large);
    let response = response.recv_timeout(TIMEOUT).unwrap();
    assert!(matches!(response, FromConsensus::Proposed { result: Err(_), .. }), "{response:?}");
    let mut rejected = 0;
    let mut waiting = Vec::new();
    for responses in pending {
        match responses.try_recv() {
            Ok(FromConsensus::Proposed { result, .. }) => {
                assert!(matches!(result, Err(ConsensusError::Overloaded)), "{result:?}");
                rejected += 1;
            }
            Ok(other) => panic!("{other:?}"),
            Err(_) => waiting.push(responses),
        }
    }
    assert!(!waiting.is_empty(), "no proposal is waiting for the disk");
    assert!(rejected > 0, "no proposal was rejected, although 3 MB cannot fit in a 1 MB log ring");
    for node in 0..3 {
        cluster.pause_storage(node, false);
    }
    for responses in waiting {
        let response = responses.recv_timeout(TIMEOUT).unwrap();
        assert!(matches!(response, FromConsensus::Proposed { .. }), "{response:?}");
    }
    let nodes = [leader, (leader + 1) % 3, (leader + 2) % 3];
    cluster.write(&nodes, "after", "1");
    cluster.settle(&[0, 1, 2]);
    assert_eq!(cluster.violations(), Vec::<String>::new());
}

/// FORM-2, RAFT-5: frames with the wrong cluster, replica or sender never reach Raft. Malformed frames are ignored.
#[test]
fn foreign_frames_do_not_reach_raft() {
    use mareedb_consensusd::messages::raft::AppendRequest;
    use mareedb_consensusd::rpc::frame::Route;
    use mareedb_ipc::wire::{RandomId, ReplicaId, Vote};

    let mut cluster = Cluster::form(&DEFAULT, None);
    let leader = cluster.leader();
    let term = cluster.term(leader);
    let (own, other, id, member) = cluster.network().wait("views", |views| {
        let view = views.get(&leader)?;
        let group = data_group(view)?;
        let other = group.replicas.iter().find(|(_, node, _)| Some(*node) != view.me.id)?;
        let member = views.values().find(|view| view.me.id == Some(other.1))?;
        let own = group.local.clone()?.replica;
        Some((own, other.0, view.me.cluster?, member.me.clone()))
    });
    let append = |cluster: RandomId, from: ReplicaId, to: ReplicaId| Frame::Request {
        route: Route { cluster, group: FIRST_DATA_GROUP, from, to },
        call: 1,
        // An append with a higher term would depose the leader. A vote request would not, because of its lease.
        request: Request::Append(AppendRequest {
            vote: Vote { term: term + 100, voted_for: Some(from), committed: true },
            previous: None,
            entries: Vec::new(),
            committed: None,
        }),
    };
    let encode_frame = |frame: &Frame| mareedb_ipc::wire::encode(frame);
    for frame in [
        encode_frame(&append(RandomId(7), other, own)),
        encode_frame(&append(id, other, ReplicaId(own.0 + 999))),
        encode_frame(&append(id, own, own)),
        encode_frame(&Frame::Response {
            route: Route { cluster: id, group: FIRST_DATA_GROUP, from: other, to: own },
            call: 1,
            response: Response::Accepted,
        }),
        vec![0xff; 40],
        Vec::new(),
    ] {
        // Only one of the followers holds the replica `other`.
        for follower in [(leader + 1) % 3, (leader + 2) % 3] {
            cluster.network().inject(leader, follower, frame.clone());
        }
    }
    // This node has a member's address, but is no longer that member because its data directory was wiped.
    let wiped = NodeIdentity { id: None, cluster: None, ..member };
    cluster.network().inject_as(leader, wiped, encode_frame(&append(id, other, own)));
    cluster.write(&[leader], "still", "1");
    assert_eq!(cluster.term(leader), term, "an invalid frame changed the term");
}

/// Frames from another node at a dead member's address do not make the member appear online.
#[test]
fn other_node_at_a_members_address_is_not_the_member() {
    let mut cluster = Cluster::form(&DEFAULT, None);
    let leader = cluster.leader();
    let dead = (leader + 1) % 3;
    let identity = cluster.network().wait("views", |views| Some(views.get(&dead)?.me.clone()));
    let (id, run) = (identity.id, 7);
    cluster.kill_consensus(dead);
    let impostors = [
        // The same node with a wiped data directory.
        NodeIdentity { id: None, cluster: None, ..identity.clone() },
        // Another member with a copied configuration.
        NodeIdentity { id: id.map(|id| mareedb_ipc::wire::NodeId(id.0 % 3 + 1)), ..identity.clone() },
    ];
    let started = std::time::Instant::now();
    let is_online = loop {
        for impostor in &impostors {
            let ping = Frame::Ping { run, report: None };
            let ping = mareedb_ipc::wire::encode(&ping);
            cluster.network().inject_as(leader, impostor.clone(), ping);
        }
        std::thread::sleep(std::time::Duration::from_millis(50));
        let online = cluster.network().wait("views", |views| {
            let view = views.get(&leader)?;
            let member = view.members.iter().find(|member| Some(member.id) == id)?;
            Some(member.online)
        });
        if !online || started.elapsed() > TIMEOUT {
            break online;
        }
    };
    assert!(!is_online, "a dead voter is reported as online");
}

/// If the leader fails before it writes the initial metadata, the next leader of the meta group writes it.
#[test]
fn new_cluster_writes_its_initial_metadata() {
    let mut cluster = Cluster::form(&DEFAULT, None);
    let leader = cluster.leader_of_all();
    cluster.kill_consensus(leader);
    cluster.start_consensus(leader);
    for node in 0..3 {
        let metadata = cluster.disk(node).wait("the metadata", |content| {
            let state = &content.groups.get(&META_GROUP)?.state;
            Metadata::read(state.map.iter()).expect("the metadata should be valid")
        });
        let members = metadata.members().into_iter();
        let names: Vec<String> = members.map(|member| member.info.name).collect();
        assert_eq!(names, ["node1", "node2", "node3"]);
    }
}

/// A node whose storage is unavailable cannot persist its vote, so a transfer to it would leave the group without a
/// leader.
#[test]
fn leadership_is_not_transferred_to_a_node_without_storage() {
    let mut cluster = Cluster::form(&DEFAULT, None);
    let leader = cluster.leader();
    let follower = (leader + 1) % 3;
    // The other nodes learn the storage state from the next ping, within 300 ms. An earlier transfer would be accepted,
    // and no view exposes this state, so the test must sleep.
    let pause = std::time::Duration::from_millis(500);
    cluster.set_storage_ready(follower, true);
    std::thread::sleep(pause);
    cluster.set_storage_ready(follower, false);
    std::thread::sleep(pause);
    let rejected = cluster.transfer(leader, follower);
    assert!(rejected.is_err(), "{rejected:?}");
    cluster.write(&[leader], "still", "1");
    cluster.set_storage_ready(follower, true);
    let started = std::time::Instant::now();
    while let Err(error) = cluster.transfer(leader, follower) {
        assert!(started.elapsed() < TIMEOUT, "{error:?}");
        std::thread::sleep(std::time::Duration::from_millis(20));
    }
    cluster.write(&[follower], "moved", "2");
}

/// LIVE-7: a leader stops serving once it starts a transfer. Here no other node has the complete log, so the leader
/// must campaign again.
#[test]
fn a_leader_whose_transfer_fails_campaigns_again() {
    let mut cluster = Cluster::form(&DEFAULT, None);
    let leader = cluster.leader_of_all();
    let (target, third) = ((leader + 1) % 3, (leader + 2) % 3);
    // Transfer leadership and back, so that a transfer from an earlier term is still being monitored when the failing
    // one starts.
    while cluster.transfer(leader, target).is_err() {}
    while cluster.leader_of_all() != target {}
    while cluster.transfer(target, leader).is_err() {}
    while cluster.leader_of_all() != leader {}
    let started = Instant::now();
    loop {
        cluster.kill_consensus(target);
        cluster.write(&[leader], "without it", "1");
        // Unless the machine is busy, the leader does not know yet that the target is down.
        let Err(error) = cluster.transfer(leader, target) else {
            break;
        };
        assert!(started.elapsed() < TIMEOUT, "{error:?}");
        cluster.start_consensus(target);
        cluster.settle(&[0, 1, 2]);
        assert_eq!(cluster.leader_of_all(), leader);
    }
    cluster.kill_consensus(third);
    cluster.network().wait("the leader to lose its quorum", |views| {
        let groups = &views.get(&leader)?.groups;
        groups.iter().all(|group| !group.quorum_ok).then_some(())
    });
    cluster.start_consensus(target);
    cluster.write(&[leader, target], "again", "2");
}

/// A transfer completes only when the target has the whole log, and the group has no leader until then.
#[test]
fn leadership_is_not_transferred_to_a_lagging_node() {
    let mut cluster = Cluster::form(&DEFAULT, None);
    let leader = cluster.leader_of_all();
    let follower = (leader + 1) % 3;
    let to = cluster.network().wait("the target's node id", |views| views.get(&follower).map(|view| view.me.id));
    let term = cluster.term(leader);
    cluster.pause_storage(follower, true);
    for number in 0..1_200 {
        cluster.write(&[leader], &format!("{}", number % 10), "v");
    }
    // Missing entries prevent a transfer only once they are old enough.
    cluster.network().wait("the lag to be reported", |views| {
        let members = &views.get(&leader)?.members;
        let member = members.iter().find(|member| Some(member.id) == to)?;
        member.lag_ms.filter(|lag| *lag > 400).map(drop)
    });
    let rejected = cluster.transfer(leader, follower);
    assert!(matches!(rejected, Err(ConsensusError::Rejected(_))), "{rejected:?}");
    cluster.write(&[leader], "still", "1");
    assert_eq!(cluster.term(leader), term);
    cluster.pause_storage(follower, false);
    cluster.settle(&[0, 1, 2]);
    let started = Instant::now();
    while let Err(error) = cluster.transfer(leader, follower) {
        assert!(started.elapsed() < TIMEOUT, "{error:?}");
        std::thread::sleep(std::time::Duration::from_millis(20));
    }
    cluster.write(&[follower], "moved", "2");
    assert_eq!(cluster.violations(), Vec::<String>::new());
}

/// LIVE-16: only a node that leads all groups can change the membership. Here the meta leader never receives the data
/// group's entries, so it cannot lead both, and does not know which node has won that group's last election.
#[test]
fn live_16_a_meta_leader_yields_although_it_does_not_know_the_data_leader() {
    const QUICK: Timing = Timing { heartbeat_ms: 50, min_ms: 200, max_ms: 400 };
    let mut cluster = Cluster::form(&QUICK, None);
    let first = cluster.leader_of_all();
    let (meta, other) = ((first + 1) % 3, (first + 2) % 3);
    // The node `meta` receives only requests for votes in the data group. Initially, the other nodes also cannot
    // campaign in the meta group.
    let hold = |cluster: &Cluster, holds_votes: bool| {
        for from in [first, other] {
            let to_meta = format!("127.0.0.{}:7001", meta + 1);
            cluster.network().delay(from, move |addr, frame| {
                let Frame::Request { route, request, .. } = frame else {
                    return false;
                };
                let campaigns = matches!(request, Request::Vote(_) | Request::PreVote(_) | Request::FastVote(_));
                route.group == FIRST_DATA_GROUP && addr == to_meta && !campaigns
                    || route.group == META_GROUP && campaigns && holds_votes
            });
        }
    };
    hold(&cluster, true);
    cluster.write(&[first, other], "behind", "1");
    let old_term = cluster.term(first);
    cluster.kill_consensus(first);
    cluster.network().wait("the lagging node to lead the meta group, and to vote in the data group", |views| {
        let view = views.get(&meta)?;
        let group = view.group(META_GROUP)?;
        (group.leader.is_some() && group.leader == view.me.id && data_group(view)?.term > old_term).then_some(())
    });
    hold(&cluster, false);
    cluster.start_consensus(first);
    cluster.write(&[first, other], "served", "2");
    assert_ne!(cluster.leader_of_all(), meta);
    assert_eq!(cluster.violations(), Vec::<String>::new());
}

/// A former leader with a stalled disk cannot follow its successor yet. It reports the successor from the leader hint,
/// as long as a majority can follow that successor.
#[test]
fn hinted_leader_is_reported_while_a_majority_can_follow_it() {
    let mut cluster = Cluster::form(&DEFAULT, None);
    let stalled = cluster.leader_of_all();
    cluster.write(&[stalled], "before", "1");
    cluster.pause_storage(stalled, true);
    cluster.set_disk_stalled(stalled, true);
    let shown = |views: &BTreeMap<usize, ClusterView>| data_group(views.get(&stalled)?)?.leader;
    let successor = cluster.network().wait("the successor to be reported", |views| {
        let leader = shown(views)?;
        (0..3).find(|node| *node != stalled && views[node].me.id == Some(leader))
    });
    // The successor still sends appends, which no other node acknowledges.
    let third = 3 - stalled - successor;
    cluster.kill_consensus(third);
    cluster.kill_storage(third);
    cluster.network().wait("the successor to no longer be reported", |views| shown(views).is_none().then_some(()));
}

/// A command that is too large for one member's rings is rejected with that member's name and does not block later
/// writes. Smaller commands reach the member in requests that fit its rings.
#[test]
fn command_too_large_for_one_member_is_rejected() {
    let small = 0;
    let rings = [1 << 18, 1 << 20, 1 << 20];
    let mut cluster = Cluster::form_with_rings(&DEFAULT, None, |_| {}, rings);
    let mut leader = cluster.leader();
    if leader == small {
        cluster.transfer(leader, 1).unwrap();
        cluster.write(&[1], "moved", "1");
        leader = cluster.leader();
    }
    let large = "v".repeat(100 << 10);
    let rejected = cluster.try_write(leader, "large", &large).unwrap_err();
    assert!(rejected.contains("TooLarge") && rejected.contains("'node1' accepts at most"), "{rejected}");
    cluster.write(&[leader], "after", "2");
    cluster.kill_consensus(small);
    let value = "v".repeat(40 << 10);
    for key in 0..10 {
        cluster.write(&[leader], &format!("{key}"), &value);
    }
    cluster.start_consensus(small);
    cluster.settle(&[0, 1, 2]);
    assert_eq!(cluster.violations(), Vec::<String>::new());
}
