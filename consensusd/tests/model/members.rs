//! Tests membership changes under faults. Each test runs once with its safety rule and once without it.

use crate::cluster::{Cluster, DEFAULT, SPARE, TIMEOUT, Timing, leads_data_group};
use mareedb_consensusd::members::Metadata;
use mareedb_consensusd::messages::raft::Membership;
use mareedb_consensusd::rpc::frame::{Frame, Request};
use mareedb_ipc::wire::gateway::{AdminRequest, FromConsensus, ToConsensus};
use mareedb_ipc::wire::stable::command::LEVEL;
use mareedb_ipc::wire::stable::log::{EntryBody, LogEntry};
use mareedb_ipc::wire::stable::members::{MembersAction, MembersErrorKind, MembersReply, MembersRequest};
use mareedb_ipc::wire::{FIRST_DATA_GROUP, META_GROUP, decode};
use mareedb_planted::Fault;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Instant;

/// Forms a cluster and waits until the coordinator has nothing more to write.
fn form(planted: Option<Fault>) -> Cluster {
    form_with(&DEFAULT, planted)
}

fn form_with(timing: &Timing, planted: Option<Fault>) -> Cluster {
    let cluster = Cluster::form(timing, planted);
    for node in 0..3 {
        cluster.disk(node).wait("the keys of all nodes to be recorded", |content| {
            let metadata = Metadata::read(content.groups.get(&META_GROUP)?.state.map.iter());
            let metadata = metadata.expect("the metadata should be valid")?;
            metadata.nodes.values().all(|record| !record.public_key.is_empty()).then_some(())
        });
    }
    cluster
}

fn members_request(cluster: &Cluster, node: usize, action: MembersAction) -> MembersReply {
    let request = MembersRequest { by: String::new(), wait_ms: 2_000, action };
    let replies = cluster.network().call(node, |call| ToConsensus::Members { call, request });
    match replies.recv_timeout(TIMEOUT).expect("the request timed out") {
        FromConsensus::Members { reply, .. } => reply,
        other => panic!("{other:?}"),
    }
}

/// Starts a membership change, retrying until the leader is ready.
fn start_change(cluster: &Cluster, leader: usize, action: &MembersAction) {
    let deadline = Instant::now() + TIMEOUT;
    while let Err(error) = members_request(cluster, leader, action.clone()) {
        let timed_out = Instant::now() > deadline;
        assert!(error.kind == MembersErrorKind::NotReady && !timed_out, "{error:?}");
    }
}

fn remove(cluster: &Cluster, leader: usize, node: usize) {
    let name = format!("node{}", node + 1);
    start_change(cluster, leader, &MembersAction::Remove { name, force: false });
}

/// Adds the spare node.
fn add_spare(cluster: &mut Cluster, leader: usize) {
    let add = MembersAction::Add { addr: cluster.start_spare(), replaces: String::new(), reads_only: false };
    start_change(cluster, leader, &add);
}

/// Returns the last membership in a log.
fn members_in(log: &BTreeMap<u64, LogEntry>) -> Membership {
    let mut newest_first = log.values().rev();
    let found = newest_first.find_map(|entry| match &entry.body {
        EntryBody::Membership(bytes) => Some(decode(bytes).expect("the membership should decode")),
        _ => None,
    });
    found.expect("the log should start with a membership")
}

/// Returns the data group's latest membership according to a node's log.
fn last_members(cluster: &Cluster, node: usize) -> Membership {
    let disk = cluster.disk(node);
    disk.inspect(|content| members_in(&content.groups[&FIRST_DATA_GROUP].log))
}

/// MEM-5: a voter is removed while another voter is lagging. Without the rule, the remaining voters cannot commit.
#[test]
fn writes_continue_while_a_removal_waits_for_a_lagging_voter() {
    for planted in [None, Some(Fault::VotersUnready)] {
        let mut cluster = form(planted);
        let leader = cluster.leader_of_all();
        let (lagging, leaving) = ((leader + 1) % 3, (leader + 2) % 3);
        let name = format!("node{}", lagging + 1);
        cluster.pause_storage(lagging, true);
        cluster.write(&[leader], "before", "1");
        cluster.network().wait("the lag to be reported", |views| {
            let mut members = views.get(&leader)?.members.iter();
            let member = members.find(|member| member.name == name)?;
            member.lag_ms.filter(|lag| *lag > 1_000).map(drop)
        });
        remove(&cluster, leader, leaving);
        let deadline = Instant::now() + TIMEOUT;
        let has_started = || {
            let jobs =
                members_request(&cluster, leader, MembersAction::Jobs).expect("the leader should be the coordinator");
            jobs.iter().any(|job| job.waits_for.contains(&name)) || last_members(&cluster, leader).voters[0].len() < 3
        };
        while !has_started() {
            assert!(Instant::now() < deadline, "the removal did not start");
        }
        let written = cluster.try_write(leader, "after", "2");
        assert_eq!(written.is_ok(), planted.is_none(), "{written:?}");
    }
}

/// MEM-8: a node becomes leader before it has applied the addition of a member. Without the rule, it removes that
/// member.
#[test]
fn leader_with_stale_metadata_does_not_change_membership() {
    for planted in [None, Some(Fault::RowsOutdated)] {
        // A node that does not apply can lead for as long as its election timeouts (LIVE-23).
        let mut cluster = form_with(&Timing { max_ms: 15_000, ..DEFAULT }, planted);
        let old = cluster.leader_of_all();
        let new = (old + 1) % 3;
        cluster.pause_apply(new, true);
        add_spare(&mut cluster, old);
        let deadline = Instant::now() + TIMEOUT;
        while last_members(&cluster, new).locations.len() < 4 {
            assert!(Instant::now() < deadline, "the addition did not start");
            std::thread::yield_now();
        }
        while let Err(error) = cluster.transfer(old, new) {
            assert!(Instant::now() < deadline, "{error:?}");
        }
        cluster.network().wait("the new leader to lead all groups", |views| {
            let view = views.get(&new)?;
            let mut groups = view.groups.iter();
            groups.all(|group| group.leader == view.me.id).then_some(())
        });
        let jobs = members_request(&cluster, new, MembersAction::Jobs);
        assert_eq!(jobs.is_ok(), planted.is_some(), "{jobs:?}");
        if planted.is_some() {
            cluster.disk(new).wait("the new node to be removed", |content| {
                let log = &content.groups[&FIRST_DATA_GROUP].log;
                (members_in(log).locations.len() == 3).then_some(())
            });
            continue;
        }
        cluster.pause_apply(new, false);
        while let Err(error) = members_request(&cluster, new, MembersAction::Jobs) {
            assert!(Instant::now() < deadline, "{error:?}");
        }
        assert_eq!(last_members(&cluster, new).locations.len(), 4);
    }
}

fn is_meta_frame(frame: &Frame) -> bool {
    let (Frame::Request { route, .. } | Frame::Response { route, .. }) = frame else {
        return false;
    };
    route.group == META_GROUP
}

/// No drained node accepts an ordinary transfer, but only the leader of all groups can change the membership.
#[test]
fn drained_nodes_agree_on_one_leader_for_all_groups() {
    let cluster = form(None);
    let old = cluster.leader_of_all();
    let others = [(old + 1) % 3, (old + 2) % 3];
    let drain = |node| {
        let request = AdminRequest::Drain { drains: true };
        let replies = cluster.network().call(node, |call| ToConsensus::Admin { call, request });
        replies.recv_timeout(TIMEOUT).expect("the request timed out");
    };
    others.into_iter().for_each(drain);
    cluster.network().delay(old, |_, frame| is_meta_frame(frame));
    cluster.network().wait("another node to lead the meta group", |views| {
        views[&old].group(META_GROUP)?.leader.filter(|leader| Some(*leader) != views[&old].me.id)
    });
    drain(old);
    cluster.network().heal();
    start_change(&cluster, cluster.leader_of_all(), &MembersAction::Jobs);
}

fn is_campaign(frame: &Frame) -> bool {
    let Frame::Request { request, .. } = frame else {
        return false;
    };
    matches!(request, Request::Vote(_) | Request::PreVote(_) | Request::FastVote(_))
}

/// MEM-8: the data group's leader does not know that another node has taken over the meta group and added a member.
/// Without the rule, it removes that member.
///
/// `LeadsUnheard` leaves the rule in place, but makes the old leader believe that a majority still responds. Otherwise
/// the coordinator would pause before it reached the rule's check.
#[test]
fn leader_isolated_from_the_meta_group_does_not_change_membership() {
    for planted in [Fault::LeadsUnheard, Fault::RowsOutdated] {
        let mut cluster = form(Some(planted));
        let old = cluster.leader_of_all();
        let others = [(old + 1) % 3, (old + 2) % 3];
        for other in others {
            cluster.network().cut(old, other);
        }
        cluster.network().cut(old, SPARE);
        let new = cluster.network().wait("another node to lead all groups", |views| {
            let leads_all = |node: &&usize| {
                views.get(*node).is_some_and(|view| {
                    let mut groups = view.groups.iter();
                    groups.all(|group| group.leader == view.me.id)
                })
            };
            others.iter().find(leads_all).copied()
        });
        add_spare(&mut cluster, new);
        let deadline = Instant::now() + TIMEOUT;
        while last_members(&cluster, new).locations.len() < 4 {
            assert!(Instant::now() < deadline, "the addition did not start");
            std::thread::yield_now();
        }
        // Reconnect the old leader except for meta group traffic, and prevent the other nodes from being elected.
        let old_addr = format!("127.0.0.{}:7001", old + 1);
        cluster.network().delay(old, |_, frame| is_meta_frame(frame));
        for other in others.into_iter().chain([SPARE]) {
            let old_addr = old_addr.clone();
            let is_delayed =
                move |to: &str, frame: &Frame| to == old_addr && is_meta_frame(frame) || is_campaign(frame);
            cluster.network().delay(other, is_delayed);
        }
        cluster.network().restore_connections();
        cluster.disk(old).wait("the new member", |content| {
            let log = &content.groups[&FIRST_DATA_GROUP].log;
            (members_in(log).locations.len() == 4).then_some(())
        });
        cluster.kill_consensus(new);
        cluster
            .network()
            .wait("the old leader to lead the data group", |views| leads_data_group(views.get(&old)?).then_some(()));
        if planted == Fault::RowsOutdated {
            cluster.disk(old).wait("the new node to be removed", |content| {
                let log = &content.groups[&FIRST_DATA_GROUP].log;
                (members_in(log).locations.len() == 3).then_some(())
            });
            continue;
        }
        // The coordinator changes a membership only once it knows that the previous one is committed.
        cluster.write(&[old], "key", "value");
        // The old leader believes that it leads all groups. The second response arrives only after the coordinator pass
        // that produced the first one has finished.
        for _ in 0..2 {
            while let Err(error) = members_request(&cluster, old, MembersAction::Jobs) {
                assert!(Instant::now() < deadline, "{error:?}");
            }
        }
        assert_eq!(last_members(&cluster, old).locations.len(), 4);
    }
}

/// MEM-10: a member falls silent while its connection appears to be up, as when its machine is reinstalled. Its last
/// hello must not be taken as proof that the node at its address is still that member.
#[test]
fn mem_10_silent_node_is_not_assumed_to_be_the_member() {
    let cluster = form(None);
    let leader = cluster.leader_of_all();
    let silent = (leader + 1) % 3;
    let name = format!("node{}", silent + 1);
    let wait_until_online_is = |online: bool| {
        cluster.network().wait("the member's state to change", |views| {
            views
                .get(&leader)?
                .members
                .iter()
                .any(|member| member.name == name && member.online == online)
                .then_some(())
        });
    };
    let addr = format!("127.0.0.{}:7001", silent + 1);
    let replace = MembersAction::Add { addr, replaces: name.clone(), reads_only: false };
    let rejection = || members_request(&cluster, leader, replace.clone()).expect_err("the node is a member").kind;
    cluster.network().delay(silent, |_, _| true);
    wait_until_online_is(false);
    assert_eq!(rejection(), MembersErrorKind::NotReady, "the last hello was trusted");

    cluster.network().heal();
    wait_until_online_is(true);
    let deadline = Instant::now() + TIMEOUT;
    while rejection() != MembersErrorKind::IsMember {
        assert!(Instant::now() < deadline, "the member was not recognised");
    }
}

/// MEM-10: a report that arrives within a ping interval of the request may be from a directory that has been emptied.
#[test]
fn mem_10_new_node_is_not_added_based_on_an_early_report() {
    let mut cluster = form(None);
    let leader = cluster.leader_of_all();
    cluster.network().delay(SPARE, |_, frame| matches!(frame, Frame::Report(_)));
    let add = MembersAction::Add { addr: cluster.start_spare(), replaces: String::new(), reads_only: false };
    members_request(&cluster, leader, add.clone()).expect_err("the node has not reported");

    let (sent, request) = (Instant::now(), MembersRequest { by: String::new(), wait_ms: 10_000, action: add });
    let replies = cluster.network().call(leader, |call| ToConsensus::Members { call, request });
    // Requests are handled in order, so the old reports arrive after the addition.
    members_request(&cluster, leader, MembersAction::Jobs).expect("the leader should list its jobs");
    cluster.network().heal();
    let reply = replies.recv_timeout(TIMEOUT).expect("the request timed out");
    assert!(matches!(reply, FromConsensus::Members { reply: Ok(_), .. }), "{reply:?}");
    assert!(sent.elapsed().as_millis() >= 290, "the report was trusted");
}

/// MEM-12: a node can be ready before it has read the metadata, so its view must show what it does not know.
#[test]
fn a_restarted_node_reports_that_it_lacks_the_metadata() {
    let mut cluster = form(None);
    let node = (cluster.leader_of_all() + 1) % 3;
    let ready_at_level = |cluster: &Cluster, level: u32| {
        cluster.network().wait("a ready view at the level", |views| {
            let view = views.get(&node).filter(|view| view.ready && view.level == level)?;
            Some(view.has_metadata)
        })
    };
    assert!(ready_at_level(&cluster, LEVEL));

    cluster.kill_consensus(node);
    cluster.disk(node).rejects_reads.store(true, Ordering::SeqCst);
    cluster.start_consensus(node);
    assert!(!ready_at_level(&cluster, 0));

    cluster.disk(node).rejects_reads.store(false, Ordering::SeqCst);
    assert!(ready_at_level(&cluster, LEVEL));
}
