//! Scenarios that a cluster must survive: lost nodes, slow disks, failed transfers, strangers. Those that only a safety rule prevents from harm are in
//! `safety_rules`.

use crate::cluster::{Cluster, DEFAULT, PATIENCE, Timing, data};
use mareedb_consensusd::bootstrap::ACCEPTED;
use mareedb_consensusd::members::Rows;
use mareedb_consensusd::rpc::frame::{Frame, Request, Response};
use mareedb_ipc::wire::gateway::FromConsensus;
use mareedb_ipc::wire::lasting::forwarded::ConsensusError;
use mareedb_ipc::wire::lasting::hello::NodeIdentity;
use mareedb_ipc::wire::view::ClusterView;
use mareedb_ipc::wire::{FIRST_DATA_GROUP, META_GROUP};
use std::collections::BTreeMap;
use std::time::Instant;

/// FORM-3: the node that proposed the cluster is lost while it forms; the others serve, and it comes back.
#[test]
fn a_cluster_serves_without_the_node_that_proposed_it() {
    let mut cluster = Cluster::begin(&DEFAULT, None, |_| {}, [1 << 20; 3]);
    cluster.disk(1).wait("it has accepted", |content| content.records.get(ACCEPTED).map(drop));
    // The one with the smallest name proposes.
    cluster.kill_consensus(0);
    cluster.kill_storage(0);
    cluster.write(&[1, 2], "without it", "1");
    cluster.start_storage(0);
    cluster.start_consensus(0);
    cluster.disk(0).wait("it is a member", |content| content.groups.get(&FIRST_DATA_GROUP).map(drop));
    cluster.write(&[0, 1, 2], "with it", "2");
    assert_eq!(cluster.settle(&[0, 1, 2]).len(), 2);
    assert_eq!(cluster.violations(), Vec::<String>::new());
}

/// A follower that was away until its next entry was purged gets a snapshot, over the bulk lane, in parts.
#[test]
fn a_follower_that_was_away_gets_a_snapshot() {
    let mut cluster = Cluster::form_with(&DEFAULT, None, |config| {
        config.storage.log_retain_bytes = 1 << 20;
    });
    let leader = cluster.leader();
    let away = (leader + 1) % 3;
    cluster.kill_consensus(away);
    cluster.kill_storage(away);
    let seen = cluster.disk(away).look(|content| {
        let log = &content.groups[&FIRST_DATA_GROUP].log;
        log.last_key_value().map_or(0, |(index, _)| *index)
    });
    let value = "v".repeat(100 << 10);
    for round in 0..40 {
        cluster.write(&[leader], &format!("key {}", round % 7), &value);
    }
    cluster.disk(leader).wait("the log is bounded", |content| {
        let purged = content.groups[&FIRST_DATA_GROUP].purged;
        purged.filter(|at| at.index > seen + 1)
    });
    cluster.start_storage(away);
    cluster.start_consensus(away);
    let map = cluster.settle(&[0, 1, 2]);
    assert_eq!(map.len(), 7);
    assert!(cluster.disk(away).look(|content| content.installed) > 0);
    // It goes on from there.
    cluster.write(&[leader], "last", "1");
    cluster.settle(&[0, 1, 2]);
    assert_eq!(cluster.violations(), Vec::<String>::new());
}

/// LIVE-4: entries that are written while a follower gets a snapshot stay in the log for it, however little of the log is to be kept.
#[test]
fn a_follower_catches_up_by_a_snapshot_while_others_write() {
    let mut cluster = Cluster::form_with(&DEFAULT, None, |config| {
        config.storage.log_retain_bytes = 1 << 20;
    });
    let leader = cluster.leader();
    let away = (leader + 1) % 3;
    cluster.kill_consensus(away);
    cluster.kill_storage(away);
    let applied = |cluster: &Cluster, node: usize| {
        cluster.disk(node).look(|content| {
            let applied = content.groups[&FIRST_DATA_GROUP].state.meta.last_applied;
            applied.map_or(0, |at| at.index)
        })
    };
    let seen = applied(&cluster, away);
    let value = "v".repeat(10 << 10);
    let mut keys = (0..100).cycle();
    let mut write = |cluster: &mut Cluster, count: usize| {
        for key in keys.by_ref().take(count) {
            cluster.write(&[leader], &format!("key {key}"), &value);
        }
    };
    write(&mut cluster, 150);
    cluster.disk(leader).wait("the log is bounded", |content| {
        let purged = content.groups[&FIRST_DATA_GROUP].purged;
        purged.filter(|at| at.index > seen + 1)
    });
    // Between two of its 50 parts more is written than a part has, and in all several times as much as the log is to keep.
    cluster.network().slow(leader, |_, frame| {
        let Frame::Request { request, .. } = frame else {
            return false;
        };
        matches!(request, Request::Snapshot { .. })
    });
    cluster.start_storage(away);
    cluster.start_consensus(away);
    let began = Instant::now();
    loop {
        write(&mut cluster, 8);
        cluster.network().let_one_pass(leader);
        if applied(&cluster, away) + 10 >= applied(&cluster, leader) {
            break;
        }
        assert!(began.elapsed() < PATIENCE, "it does not catch up");
    }
    let installed = cluster.disk(away).look(|content| content.installed);
    assert!((1..=2).contains(&installed), "{installed} snapshots");
    cluster.network().heal();
    assert_eq!(cluster.settle(&[0, 1, 2]).len(), 100);
    assert_eq!(cluster.violations(), Vec::<String>::new());
}

/// The log waits up to a bound for a follower that acknowledges more slowly than others write. Then it is purged, and the follower may get a snapshot.
#[test]
fn a_slow_follower_does_not_keep_the_log_from_being_purged() {
    let mut cluster = Cluster::form_with(&DEFAULT, None, |config| {
        // The log waits for members up to 2 MiB.
        config.storage.log_retain_bytes = 64 << 10;
    });
    let leader = cluster.leader();
    let slow = (leader + 1) % 3;
    let value = "v".repeat(10 << 10);
    let end = |cluster: &Cluster| {
        cluster.disk(leader).look(|content| {
            let log = &content.groups[&FIRST_DATA_GROUP].log;
            log.last_key_value().map_or(0, |(index, _)| *index)
        })
    };
    let purged = |cluster: &Cluster| {
        let purged = cluster.disk(leader).look(|content| content.groups[&FIRST_DATA_GROUP].purged);
        purged.map_or(0, |at| at.index)
    };
    let began_at = end(&cluster);
    cluster.network().slow(slow, |_, frame| {
        let Frame::Response { route, response, .. } = frame else {
            return false;
        };
        route.group == FIRST_DATA_GROUP && matches!(response, Response::Numbered { .. })
    });
    let began = Instant::now();
    // Each response lets one more request be sent, with the entries since the one before it. So the follower stays behind by as many requests as may
    // be unanswered.
    while purged(&cluster) <= began_at {
        for key in 0..8 {
            cluster.write(&[leader], &format!("key {key}"), &value);
        }
        cluster.network().let_one_pass(slow);
        assert!(began.elapsed() < PATIENCE, "the log waits for it");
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

/// Each of many proposals of one wake-up gets its own outcome, although storaged returns few at a time.
#[test]
fn many_proposals_get_one_outcome_each() {
    let mut cluster = Cluster::form(&DEFAULT, None);
    let leader = cluster.leader();
    let open: Vec<_> = (0..200).map(|number| cluster.propose(leader, &format!("{number}"), "v")).collect();
    let mut revisions = std::collections::BTreeSet::new();
    for answers in open {
        match answers.recv_timeout(PATIENCE).unwrap() {
            FromConsensus::Proposed { result: Ok(outcome), .. } => {
                assert!(revisions.insert(outcome), "two writes of one revision");
            }
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(cluster.settle(&[0, 1, 2]).len(), 200);
}

/// Proposals wait while the disk stalls, and all of them are there when it writes again.
#[test]
fn proposals_wait_while_the_disk_stalls() {
    let mut cluster = Cluster::form(&DEFAULT, None);
    let leader = cluster.leader();
    for node in 0..3 {
        cluster.pause_storage(node, true);
    }
    let value = "v".repeat(50 << 10);
    let open: Vec<_> = (0..60).map(|number| cluster.propose(leader, &format!("{number}"), &value)).collect();
    // Calls are looked at in order, and one that fits into no entry is refused at once. So the answer to it comes after all refusals.
    let too_large = "v".repeat(255 << 10);
    let answer = cluster.propose(leader, "last", &too_large);
    let answer = answer.recv_timeout(PATIENCE).unwrap();
    assert!(matches!(answer, FromConsensus::Proposed { result: Err(_), .. }), "{answer:?}");
    let mut refused = 0;
    let mut waiting = Vec::new();
    for answers in open {
        match answers.try_recv() {
            Ok(FromConsensus::Proposed { result, .. }) => {
                assert!(matches!(result, Err(ConsensusError::Overloaded)), "{result:?}");
                refused += 1;
            }
            Ok(other) => panic!("{other:?}"),
            Err(_) => waiting.push(answers),
        }
    }
    assert!(!waiting.is_empty(), "none waits for the disk");
    assert!(refused > 0, "nothing was refused: 3 MB went into a log ring of 1 MB");
    for node in 0..3 {
        cluster.pause_storage(node, false);
    }
    for answers in waiting {
        let answer = answers.recv_timeout(PATIENCE).unwrap();
        assert!(matches!(answer, FromConsensus::Proposed { .. }), "{answer:?}");
    }
    let now = [leader, (leader + 1) % 3, (leader + 2) % 3];
    cluster.write(&now, "after", "1");
    cluster.settle(&[0, 1, 2]);
    assert_eq!(cluster.violations(), Vec::<String>::new());
}

/// FORM-2 and RAFT-5: frames of another cluster, for another replica, or from another node never reach raft. Bytes that are no frame are ignored.
#[test]
fn frames_of_strangers_do_not_reach_raft() {
    use mareedb_consensusd::messages::raft::{AppendRequest, VoteRequest};
    use mareedb_consensusd::rpc::frame::Route;
    use mareedb_ipc::wire::{RandomId, ReplicaId, Vote};

    let mut cluster = Cluster::form(&DEFAULT, None);
    let leader = cluster.leader();
    let term = cluster.term(leader);
    let (own, other, id, member) = cluster.network().wait("views", |views| {
        let view = views.get(&leader)?;
        let group = data(view)?;
        let other = group.replicas.iter().find(|(_, node, _)| Some(*node) != view.me.id)?;
        let member = views.values().find(|view| view.me.id == Some(other.1))?;
        let own = group.local.clone()?.replica;
        Some((own, other.0, view.me.cluster?, member.me.clone()))
    });
    let ask = |cluster: RandomId, from: ReplicaId, to: ReplicaId| Frame::Request {
        route: Route { cluster, group: FIRST_DATA_GROUP, from, to },
        call: 1,
        // A vote of a far later term would depose the leader.
        request: Request::Vote(VoteRequest::campaign(term + 100, from, None)),
    };
    let honest = |frame: &Frame| mareedb_ipc::wire::encode(frame);
    for frame in [
        honest(&ask(RandomId(7), other, own)),
        honest(&ask(id, other, ReplicaId(own.0 + 999))),
        honest(&ask(id, own, own)),
        honest(&Frame::Response {
            route: Route { cluster: id, group: FIRST_DATA_GROUP, from: other, to: own },
            call: 1,
            response: Response::Taken,
        }),
        vec![0xff; 40],
        Vec::new(),
    ] {
        cluster.network().inject(leader, (leader + 1) % 3, frame);
    }
    // A node at a member's address that is not that member any more, since its data directory was wiped.
    let wiped = NodeIdentity { id: None, cluster: None, ..member };
    let deposes = Frame::Request {
        route: Route { cluster: id, group: FIRST_DATA_GROUP, from: other, to: own },
        call: 1,
        request: Request::Append(AppendRequest {
            vote: Vote { term: term + 100, voted_for: Some(other), committed: true },
            previous: None,
            entries: Vec::new(),
            committed: None,
        }),
    };
    cluster.network().inject_of(leader, wiped, honest(&deposes));
    cluster.write(&[leader], "still", "1");
    assert_eq!(cluster.term(leader), term, "a stranger has changed the term");
}

/// Frames of another node at a dead member's address do not make the member look alive.
#[test]
fn a_stranger_at_a_members_address_is_not_the_member() {
    let mut cluster = Cluster::form(&DEFAULT, None);
    let leader = cluster.leader();
    let dead = (leader + 1) % 3;
    let who = cluster.network().wait("views", |views| Some(views.get(&dead)?.me.clone()));
    let (id, run) = (who.id, 7);
    cluster.kill_consensus(dead);
    let strangers = [
        // Its data directory was wiped.
        NodeIdentity { id: None, cluster: None, ..who.clone() },
        // Another member with a copied configuration.
        NodeIdentity { id: id.map(|id| mareedb_ipc::wire::NodeId(id.0 % 3 + 1)), ..who.clone() },
    ];
    let began = std::time::Instant::now();
    let seen = loop {
        for stranger in &strangers {
            let ping = Frame::Ping { run, report: None };
            let ping = mareedb_ipc::wire::encode(&ping);
            cluster.network().inject_of(leader, stranger.clone(), ping);
        }
        std::thread::sleep(std::time::Duration::from_millis(50));
        let online = cluster.network().wait("views", |views| {
            let view = views.get(&leader)?;
            let member = view.members.iter().find(|member| Some(member.id) == id)?;
            Some(member.online)
        });
        if !online || began.elapsed() > PATIENCE {
            break online;
        }
    };
    assert!(!seen, "a dead voter is shown online");
}

/// Whatever nodes die meanwhile: the next leader of the meta group finds none, and writes them.
#[test]
fn a_new_cluster_gets_its_rows() {
    let mut cluster = Cluster::form(&DEFAULT, None);
    let leader = cluster.leader_of_all();
    cluster.kill_consensus(leader);
    cluster.start_consensus(leader);
    for node in 0..3 {
        let rows = cluster.disk(node).wait("rows", |content| {
            let state = &content.groups.get(&META_GROUP)?.state;
            Rows::read(state.map.iter()).expect("whole rows")
        });
        let members = rows.members().into_iter();
        let names: Vec<String> = members.map(|member| member.facts.name).collect();
        assert_eq!(names, ["node1", "node2", "node3"]);
    }
}

/// A node whose storage does not serve could not write its vote, and the group would be without a leader meanwhile.
#[test]
fn leadership_is_not_handed_to_a_node_without_storage() {
    let mut cluster = Cluster::form(&DEFAULT, None);
    let leader = cluster.leader();
    let away = (leader + 1) % 3;
    // The others learn it from the next ping, within 300 ms. No view shows that, and a transfer before it would take place.
    let pause = std::time::Duration::from_millis(500);
    cluster.storage_ready(away, true);
    std::thread::sleep(pause);
    cluster.storage_ready(away, false);
    std::thread::sleep(pause);
    let refused = cluster.transfer(leader, away);
    assert!(refused.is_err(), "{refused:?}");
    cluster.write(&[leader], "still", "1");
    cluster.storage_ready(away, true);
    let began = std::time::Instant::now();
    while let Err(why) = cluster.transfer(leader, away) {
        assert!(began.elapsed() < PATIENCE, "{why:?}");
        std::thread::sleep(std::time::Duration::from_millis(20));
    }
    cluster.write(&[away], "moved", "2");
}

/// LIVE-7: a leader that has begun a transfer does nothing more, and here no other node has the whole log.
#[test]
fn a_leader_whose_transfer_fails_campaigns_again() {
    let mut cluster = Cluster::form(&DEFAULT, None);
    let leader = cluster.leader_of_all();
    let (heir, third) = ((leader + 1) % 3, (leader + 2) % 3);
    // There and back, so that a transfer of an earlier term is still watched when the one that fails begins.
    while cluster.transfer(leader, heir).is_err() {}
    while cluster.leader_of_all() != heir {}
    while cluster.transfer(heir, leader).is_err() {}
    while cluster.leader_of_all() != leader {}
    let began = Instant::now();
    loop {
        cluster.kill_consensus(heir);
        cluster.write(&[leader], "without it", "1");
        // The leader does not know yet that it is gone, unless the machine is busy.
        let Err(why) = cluster.transfer(leader, heir) else {
            break;
        };
        assert!(began.elapsed() < PATIENCE, "{why:?}");
        cluster.start_consensus(heir);
        cluster.settle(&[0, 1, 2]);
        assert_eq!(cluster.leader_of_all(), leader);
    }
    cluster.kill_consensus(third);
    cluster.network().wait("it has no quorum", |views| {
        let groups = &views.get(&leader)?.groups;
        groups.iter().all(|group| !group.quorum_ok).then_some(())
    });
    cluster.start_consensus(heir);
    cluster.write(&[leader, heir], "again", "2");
}

/// A transfer succeeds only with the whole log, and meanwhile the group is without a leader.
#[test]
fn leadership_is_not_handed_to_a_node_that_lacks_many_entries() {
    let mut cluster = Cluster::form(&DEFAULT, None);
    let leader = cluster.leader_of_all();
    let away = (leader + 1) % 3;
    let to = cluster.network().wait("an id", |views| views.get(&away).map(|view| view.me.id));
    let term = cluster.term(leader);
    cluster.pause_storage(away, true);
    for number in 0..1_200 {
        cluster.write(&[leader], &format!("{}", number % 10), "v");
    }
    // The missing entries count only once they are old.
    cluster.network().wait("the lag is known", |views| {
        let members = &views.get(&leader)?.members;
        let member = members.iter().find(|member| Some(member.id) == to)?;
        member.lag_ms.filter(|lag| *lag > 400).map(drop)
    });
    let refused = cluster.transfer(leader, away);
    assert!(matches!(refused, Err(ConsensusError::Refused(_))), "{refused:?}");
    cluster.write(&[leader], "still", "1");
    assert_eq!(cluster.term(leader), term);
    cluster.pause_storage(away, false);
    cluster.settle(&[0, 1, 2]);
    let began = Instant::now();
    while let Err(why) = cluster.transfer(leader, away) {
        assert!(began.elapsed() < PATIENCE, "{why:?}");
        std::thread::sleep(std::time::Duration::from_millis(20));
    }
    cluster.write(&[away], "moved", "2");
    assert_eq!(cluster.violations(), Vec::<String>::new());
}

/// Only a node that leads all groups can change the members. Here the meta group's leader never gets the data, so that it cannot lead all.
#[test]
fn the_meta_group_follows_the_data_if_its_leader_lacks_that() {
    const QUICK: Timing = Timing { heartbeat_ms: 50, min_ms: 200, max_ms: 400 };
    let mut cluster = Cluster::form(&QUICK, None);
    let first = cluster.leader_of_all();
    let (meta, other) = ((first + 1) % 3, (first + 2) % 3);
    // It gets no data, and at first the others cannot stand for election in the meta group.
    let hold = |cluster: &Cluster, holds_votes: bool| {
        for from in [first, other] {
            let to_meta = format!("127.0.0.{}:7001", meta + 1);
            cluster.network().slow(from, move |addr, frame| {
                let Frame::Request { route, request, .. } = frame else {
                    return false;
                };
                let campaigns = matches!(request, Request::Vote(_) | Request::PreVote(_) | Request::FastVote(_));
                route.group == FIRST_DATA_GROUP && addr == to_meta
                    || route.group == META_GROUP && campaigns && holds_votes
            });
        }
    };
    hold(&cluster, true);
    cluster.write(&[first], "behind", "1");
    cluster.kill_consensus(first);
    cluster.network().wait("the meta group is led", |views| {
        let view = views.get(&meta)?;
        let group = view.group(META_GROUP)?;
        (group.leader.is_some() && group.leader == view.me.id).then_some(())
    });
    hold(&cluster, false);
    cluster.start_consensus(first);
    cluster.write(&[first, other], "served", "2");
    let data = cluster.leader();
    assert_ne!(data, meta);
    assert_eq!(cluster.leader_of_all(), data);
    assert_eq!(cluster.violations(), Vec::<String>::new());
}

/// A node with a stalled disk cannot follow its successor yet, but shows it by the leader hint, as long as a majority can follow it.
#[test]
fn a_leader_that_only_the_hint_names_is_shown_while_a_majority_can_follow_it() {
    let mut cluster = Cluster::form(&DEFAULT, None);
    let stalled = cluster.leader_of_all();
    cluster.write(&[stalled], "before", "1");
    cluster.pause_storage(stalled, true);
    cluster.disk_stalls(stalled, true);
    let shown = |views: &BTreeMap<usize, ClusterView>| data(views.get(&stalled)?)?.leader;
    let successor = cluster.network().wait("the successor is shown", |views| {
        let leader = shown(views)?;
        (0..3).find(|node| *node != stalled && views[node].me.id == Some(leader))
    });
    // The successor still sends appends, which no other node acknowledges.
    let third = 3 - stalled - successor;
    cluster.kill_consensus(third);
    cluster.kill_storage(third);
    cluster.network().wait("nobody can follow it", |views| shown(views).is_none().then_some(()));
}

/// A command that one member's rings do not carry is refused with that member's name, and stops nothing. Smaller ones reach it in requests that its
/// rings carry.
#[test]
fn a_command_that_one_member_cannot_receive_is_refused() {
    let small = 0;
    let rings = [1 << 18, 1 << 20, 1 << 20];
    let mut cluster = Cluster::form_over(&DEFAULT, None, |_| {}, rings);
    let mut leader = cluster.leader();
    if leader == small {
        cluster.transfer(leader, 1).unwrap();
        cluster.write(&[1], "moved", "1");
        leader = cluster.leader();
    }
    let large = "v".repeat(100 << 10);
    let refused = cluster.try_write(leader, "large", &large).unwrap_err();
    assert!(refused.contains("TooLarge") && refused.contains("'node1' takes at most"), "{refused}");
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
