//! Reports the groups and the replicas whose writes have stopped advancing (HEALTH-1).

use super::explain::{Explain, finding, level};
use crate::text::{sentence, some_of};
use crate::view::{has_stall, node_name, stalled_at};
use mareedb_api::v1;
use mareedb_ipc::wire::META_GROUP;
use mareedb_ipc::wire::stable::stage::Stage;
use mareedb_ipc::wire::view::{ClusterView, GroupView, MemberView};

pub(super) const GROUP_STALLED: &str = "GROUP_STALLED";
pub(super) const REPLICA_STALLED: &str = "REPLICA_STALLED";
const RUNBOOK: &str = "docs/runbooks/stalled.md";

/// Returns one finding for all groups that are stalled, and one for each member that is stalled on its own.
pub(super) fn findings(view: &ClusterView) -> Vec<v1::Reason> {
    let members = view.members.iter().filter_map(|member| stalled_member(view, member));
    if view.stalls.is_empty() { Vec::new() } else { stalled_groups(view).into_iter().chain(members).collect() }
}

fn stalled_groups(view: &ClusterView) -> Option<v1::Reason> {
    let stalled = Vec::from_iter(view.groups.iter().filter_map(|group| Some((group, stalled_at(view, group)?))));
    let (first, _) = stalled.first()?;
    let stages = [(Stage::Apply, "applied"), (Stage::Commit, "committed"), (Stage::Ticket, "given a revision")];
    let clauses = stages.into_iter().filter_map(|(stage, done)| {
        let groups = Vec::from_iter(stalled.iter().filter(|(_, at)| *at == stage).map(|(group, _)| group.id));
        (!groups.is_empty()).then(|| format!("no write to {} has been {done} for 3 s", some_of(groups)))
    });
    let message = Vec::from_iter(clauses).join("; ");
    let headline = format!("Writes to {} are blocked", some_of(stalled.iter().map(|(group, _)| group.id)));
    let explanation = format!("{} No acknowledged writes are lost.", sentence(&message));
    let node = first.leader.map_or_else(|| view.me.name.clone(), |leader| node_name(view, leader));
    Some(with_steps(finding(GROUP_STALLED, message).level(level::BAD).with_summary(headline, explanation), &node))
}

fn stalled_member(view: &ClusterView, member: &MemberView) -> Option<v1::Reason> {
    // A stalled disk has its own finding, and nothing depends on a replica that is still being copied.
    if member.disk_stalled || member.joining {
        return None;
    }
    let is_stuck = |group: &&GroupView| {
        has_stall(view, member.id, group.id, Stage::Apply)
            && stalled_at(view, group) != Some(Stage::Apply)
            && group.partition.as_ref().is_none_or(|partition| !partition.arriving.contains(&member.id))
    };
    let (name, groups) = (&member.name, Vec::from_iter(view.groups.iter().filter(is_stuck).map(|group| group.id)));
    let message = if !groups.is_empty() {
        format!("{name} has applied no committed write of {} for 3 s", some_of(groups))
    } else if has_stall(view, member.id, META_GROUP, Stage::Ticket) {
        format!("{name} has received no revision from the leader of the meta group for 3 s")
    } else {
        return None;
    };
    let explanation = format!("{message}. It does not count towards fault tolerance until it catches up.");
    let found = finding(REPLICA_STALLED, message).with_summary(format!("{name} makes no progress"), explanation);
    Some(with_steps(found.with_node(name), name))
}

fn with_steps(found: v1::Reason, node: &str) -> v1::Reason {
    found
        .with_command(format!("Check the daemons on {node}:"), "maree-db-cli node status")
        .with_command(format!("Check the disk on {node}:"), "dmesg | tail -30; iostat -x 1 3")
        .with_runbook(RUNBOOK)
}
