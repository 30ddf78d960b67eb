//! Lookups in the cluster state that consensusd reports.

use crate::text::sanitize;
use mareedb_ipc::wire::stable::stage::Stage;
use mareedb_ipc::wire::tamperlock::ChainView;
use mareedb_ipc::wire::view::{ClusterView, GroupView, MemberView, Stall};
use mareedb_ipc::wire::{GroupId, META_GROUP, NodeId};

/// Returns a node's name, falling back to its id if it has left the cluster.
pub(crate) fn node_name(view: &ClusterView, node: NodeId) -> String {
    match view.member(node) {
        Some(member) => sanitize(&member.name),
        None if view.me.id == Some(node) => view.me.name.clone(),
        None => node.to_string(),
    }
}

/// Returns the cluster's leader, which is that of the meta group. A partition may have another leader.
pub(crate) fn cluster_leader(view: &ClusterView) -> Option<NodeId> {
    view.group(META_GROUP)?.leader
}

/// Returns the URL of a member's etcd API, or `None` if it does not serve that API. A member announces `http` until its
/// own `tls.mode` is `required`, so the scheme is replaced for a client that `uses_tls`.
pub(crate) fn etcd_url(member: &MemberView, uses_tls: bool) -> Option<String> {
    match member.etcd_url.strip_prefix("http://") {
        Some(address) if uses_tls => Some(format!("https://{address}")),
        _ => (!member.etcd_url.is_empty()).then(|| member.etcd_url.clone()),
    }
}

/// Returns the size of a quorum: the validators' quorum in BFT mode, and otherwise a majority of `voters`.
pub(crate) fn quorum_size(view: &ClusterView, voters: usize) -> usize {
    view.bft.as_ref().map_or(voters / 2 + 1, |bft| bft.quorum)
}

/// Returns the number of a group's voters that satisfy `predicate`, and the size of its quorum.
pub(crate) fn count_voters(
    view: &ClusterView,
    group: &GroupView,
    predicate: impl Fn(&MemberView) -> bool,
) -> (usize, usize) {
    let voters = || group.replicas.iter().filter(|(.., votes)| *votes);
    let quorum = quorum_size(view, voters().count());
    (voters().filter(|(_, node, _)| view.member(*node).is_some_and(&predicate)).count(), quorum)
}

/// Returns whether a group has no leader, and too few online voters to elect one.
pub(crate) fn cannot_elect(view: &ClusterView, group: &GroupView) -> bool {
    group.leader.is_none() && lacks_majority(view, group)
}

/// Returns whether too few of a group's voters are online. Its last leader is still shown if that node is online.
pub(crate) fn lacks_majority(view: &ClusterView, group: &GroupView) -> bool {
    let (online, quorum) = count_voters(view, group, |member| member.online);
    online < quorum
}

/// Returns whether a group is a partition with a metadata record that [cannot elect](cannot_elect) a leader.
pub(crate) fn has_lost_majority(view: &ClusterView, group: &GroupView) -> bool {
    group.partition.is_some() && cannot_elect(view, group)
}

/// Returns whether a node's work for a group has stopped advancing at a stage.
pub(crate) fn has_stall(view: &ClusterView, node: NodeId, group: GroupId, stage: Stage) -> bool {
    view.stalls.contains(&Stall { node, group, stage })
}

/// HEALTH-1: returns the stage at which the writes to a group wait, whichever node receives them.
pub(crate) fn stalled_at(view: &ClusterView, group: &GroupView) -> Option<Stage> {
    let waits = |node: Option<NodeId>, group, stage| node.is_some_and(|node| has_stall(view, node, group, stage));
    let takes_tickets = view.partitions().len() > 1 && !group.id.is_meta() && !group.id.is_etcd();
    [Stage::Apply, Stage::Commit, Stage::Ticket].into_iter().find(|&stage| match (stage, view.bft.is_some()) {
        (Stage::Ticket, _) => takes_tickets && waits(group.leader, META_GROUP, stage),
        (_, false) => waits(group.leader, group.id, stage),
        // Each validator applies the writes of its own clients, and none believes another that blocks are not decided.
        (Stage::Apply, true) => view.members.iter().all(|it| !it.online || waits(Some(it.id), group.id, stage)),
        (Stage::Commit, true) => waits(view.me.id, group.id, stage),
    })
}

/// Returns a group whose committed writes are not applied, if that makes this node unfit for requests. PART-9: a
/// partition that is stuck on all nodes alike does not, as long as others are served.
pub(crate) fn unapplied_group(view: &ClusterView) -> Option<GroupId> {
    let me = view.me.id.filter(|_| !view.stalls.is_empty())?;
    let is_stuck = |group: &GroupView| stalled_at(view, group) == Some(Stage::Apply);
    let serves_others = view.partitions().len() > 1 && !view.partitions().iter().all(is_stuck);
    let matters = |group: &&GroupView| match is_stuck(group) {
        true => group.id.is_meta() || !serves_others,
        false => group.is_local() && has_stall(view, me, group.id, Stage::Apply),
    };
    view.groups.iter().find(matters).map(|group| group.id)
}

/// Returns whether a quarantine on this node affects a group. PART-9: after a split, that of another partition does
/// not, and the node as a whole, for which the meta group stands, is affected only if all partitions are.
pub(crate) fn is_affected_by_quarantine(view: &ClusterView, group: GroupId) -> bool {
    let is_affected = |group: &GroupView| group.partition.as_ref().is_none_or(|it| it.is_quarantined);
    view.quarantine.is_some()
        && match view.group(group).filter(|_| !group.is_meta()) {
            _ if view.partitions().len() < 2 => true,
            Some(group) => is_affected(group),
            None => view.partitions().iter().all(is_affected),
        }
}

/// Returns whether a node last reported its replica as quarantined.
pub(crate) fn is_quarantined(chain: &ChainView, node: NodeId) -> bool {
    let mut replicas = chain.replicas.iter();
    replicas.any(|replica| replica.node == node && replica.integrity.quarantine.is_some())
}
