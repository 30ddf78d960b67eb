//! Tests membership changes under faults. Each test runs once with its safety rule and once without it.

use crate::cluster::{Cluster, DEFAULT, PATIENCE, SPARE, leads};
use mareedb_consensusd::members::Rows;
use mareedb_consensusd::messages::raft::Membership;
use mareedb_consensusd::rpc::frame::{Frame, Request};
use mareedb_ipc::wire::gateway::{FromConsensus, ToConsensus};
use mareedb_ipc::wire::lasting::log::{EntryBody, LogEntry};
use mareedb_ipc::wire::lasting::members::{MembersAction, MembersReply, MembersRequest, RefusalKind};
use mareedb_ipc::wire::{FIRST_DATA_GROUP, META_GROUP, decode};
use mareedb_ipc::world::Failpoint;
use std::collections::BTreeMap;
use std::time::Instant;

/// Forms a cluster and waits until its format level allows membership changes.
fn form(planted: Option<Failpoint>) -> Cluster {
    let cluster = Cluster::form(&DEFAULT, planted);
    for node in 0..3 {
        cluster.disk(node).wait("the format level to be raised", |content| {
            let rows = Rows::read(content.groups.get(&META_GROUP)?.state.map.iter());
            let rows = rows.expect("the metadata should be valid")?;
            (rows.cluster.level > 0).then_some(())
        });
    }
    cluster
}

fn ask(cluster: &Cluster, node: usize, action: MembersAction) -> MembersReply {
    let request = MembersRequest { by: String::new(), wait_ms: 2_000, action };
    let replies = cluster.network().call(node, |call| ToConsensus::Members { call, request });
    match replies.recv_timeout(PATIENCE).expect("the request timed out") {
        FromConsensus::Members { reply, .. } => reply,
        other => panic!("{other:?}"),
    }
}

/// Starts a membership change, retrying until the leader is ready.
fn begin(cluster: &Cluster, leader: usize, action: &MembersAction) {
    let deadline = Instant::now() + PATIENCE;
    while let Err(why) = ask(cluster, leader, action.clone()) {
        let is_late = Instant::now() > deadline;
        assert!(why.kind == RefusalKind::NotReady && !is_late, "{why:?}");
    }
}

fn remove(cluster: &Cluster, leader: usize, node: usize) {
    let name = format!("node{}", node + 1);
    begin(cluster, leader, &MembersAction::Remove { name, force: false });
}

/// Adds the spare node.
fn add_spare(cluster: &mut Cluster, leader: usize) {
    let add = MembersAction::Add { addr: cluster.start_spare(), replaces: String::new(), reads_only: false };
    begin(cluster, leader, &add);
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
    disk.look(|content| members_in(&content.groups[&FIRST_DATA_GROUP].log))
}

/// MEM-5: a voter is removed while another voter is lagging. Without the rule, the remaining voters cannot commit.
#[test]
fn writes_go_on_while_a_removal_waits_for_a_voter_that_lacks_data() {
    for planted in [None, Some(Failpoint::VotersUnready)] {
        let mut cluster = form(planted);
        let leader = cluster.leader_of_all();
        let (behind, leaves) = ((leader + 1) % 3, (leader + 2) % 3);
        let name = format!("node{}", behind + 1);
        cluster.pause_storage(behind, true);
        cluster.write(&[leader], "before", "1");
        cluster.network().wait("the lag to be reported", |views| {
            let mut members = views.get(&leader)?.members.iter();
            let member = members.find(|member| member.name == name)?;
            member.lag_ms.filter(|lag| *lag > 1_000).map(drop)
        });
        remove(&cluster, leader, leaves);
        let deadline = Instant::now() + PATIENCE;
        let has_begun = || {
            let jobs = ask(&cluster, leader, MembersAction::Jobs).expect("the leader should be the coordinator");
            jobs.iter().any(|job| job.waits_for.contains(&name)) || last_members(&cluster, leader).voters[0].len() < 3
        };
        while !has_begun() {
            assert!(Instant::now() < deadline, "the removal did not start");
        }
        let written = cluster.try_write(leader, "after", "2");
        assert_eq!(written.is_ok(), planted.is_none(), "{written:?}");
    }
}

/// MEM-8: a node becomes leader before it has applied the addition of a member. Without the rule, it removes that
/// member.
#[test]
fn a_leader_with_old_rows_changes_no_members() {
    for planted in [None, Some(Failpoint::RowsOutdated)] {
        let mut cluster = form(planted);
        let old = cluster.leader_of_all();
        let new = (old + 1) % 3;
        cluster.apply_late(new, true);
        add_spare(&mut cluster, old);
        let deadline = Instant::now() + PATIENCE;
        while last_members(&cluster, new).places.len() < 4 {
            assert!(Instant::now() < deadline, "the addition did not start");
            std::thread::yield_now();
        }
        while let Err(why) = cluster.transfer(old, new) {
            assert!(Instant::now() < deadline, "{why:?}");
        }
        cluster.network().wait("the new leader to lead all groups", |views| {
            let view = views.get(&new)?;
            let mut groups = view.groups.iter();
            groups.all(|group| group.leader == view.me.id).then_some(())
        });
        let coordinates = ask(&cluster, new, MembersAction::Jobs);
        assert_eq!(coordinates.is_ok(), planted.is_some(), "{coordinates:?}");
        if planted.is_some() {
            cluster.disk(new).wait("the new node to be removed", |content| {
                let log = &content.groups[&FIRST_DATA_GROUP].log;
                (members_in(log).places.len() == 3).then_some(())
            });
            continue;
        }
        cluster.apply_late(new, false);
        while let Err(why) = ask(&cluster, new, MembersAction::Jobs) {
            assert!(Instant::now() < deadline, "{why:?}");
        }
        assert_eq!(last_members(&cluster, new).places.len(), 4);
    }
}

fn is_of_meta(frame: &Frame) -> bool {
    let (Frame::Request { route, .. } | Frame::Response { route, .. }) = frame else {
        return false;
    };
    route.group == META_GROUP
}

fn is_campaign(frame: &Frame) -> bool {
    let Frame::Request { request, .. } = frame else {
        return false;
    };
    matches!(request, Request::Vote(_) | Request::PreVote(_) | Request::FastVote(_))
}

/// MEM-8: the data group's leader does not know that another node has taken over the meta group and added a member.
/// Without the rule, it removes that member.
#[test]
fn a_leader_that_is_cut_off_from_the_rows_changes_no_members() {
    for planted in [None, Some(Failpoint::RowsOutdated)] {
        let mut cluster = form(planted);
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
        let deadline = Instant::now() + PATIENCE;
        while last_members(&cluster, new).places.len() < 4 {
            assert!(Instant::now() < deadline, "the addition did not start");
            std::thread::yield_now();
        }
        // Reconnect the old leader except for meta group traffic, and prevent the other nodes from being elected.
        let there = format!("127.0.0.{}:7001", old + 1);
        cluster.network().slow(old, |_, frame| is_of_meta(frame));
        for other in others.into_iter().chain([SPARE]) {
            let there = there.clone();
            let holds = move |to: &str, frame: &Frame| to == there && is_of_meta(frame) || is_campaign(frame);
            cluster.network().slow(other, holds);
        }
        cluster.network().end_cuts();
        cluster.disk(old).wait("the new member", |content| {
            let log = &content.groups[&FIRST_DATA_GROUP].log;
            (members_in(log).places.len() == 4).then_some(())
        });
        cluster.kill_consensus(new);
        cluster.network().wait("the old leader to lead the data group", |views| leads(views.get(&old)?).then_some(()));
        if planted.is_some() {
            cluster.disk(old).wait("the new node to be removed", |content| {
                let log = &content.groups[&FIRST_DATA_GROUP].log;
                (members_in(log).places.len() == 3).then_some(())
            });
            continue;
        }
        // The old leader believes that it leads all groups. The second response arrives only after the coordinator pass
        // that produced the first one has finished.
        for _ in 0..2 {
            while let Err(why) = ask(&cluster, old, MembersAction::Jobs) {
                assert!(Instant::now() < deadline, "{why:?}");
            }
        }
        assert_eq!(last_members(&cluster, old).places.len(), 4);
    }
}
