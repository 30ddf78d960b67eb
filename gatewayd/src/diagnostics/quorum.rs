//! Says which keys a lost quorum affects, and which nodes restore them.

use super::findings::{Voters, is_voter};
use crate::text::{data_group, list, some_of};
use crate::view::count_voters;
use mareedb_ipc::wire::view::{ClusterView, GroupView, MemberView};

/// A group that needs `missing` of its `offline` voters for a quorum.
struct Shortfall<'a> {
    missing: usize,
    offline: Vec<&'a str>,
}

impl Shortfall<'_> {
    /// Returns how many voters are still missing once `nodes` are online.
    fn missing_with(&self, nodes: &[&str]) -> usize {
        self.missing.saturating_sub(self.offline.iter().filter(|node| nodes.contains(node)).count())
    }
}

/// Returns the shortfall of the cluster as a whole, which may be 0, and those of the partitions that have one.
fn shortfalls(view: &ClusterView) -> (Shortfall<'_>, Vec<Shortfall<'_>>) {
    let offline = |votes: &dyn Fn(&MemberView) -> bool| {
        view.members.iter().filter(|member| !member.online && votes(member)).map(|member| &*member.name).collect()
    };
    let partitions = view.data_groups().iter().filter(|group| group.partition.is_some()).filter_map(|group| {
        let (online, quorum) = count_voters(view, group, |member| member.online);
        let votes = |member: &MemberView| group.replicas.iter().any(|(_, node, votes)| *votes && *node == member.id);
        (online < quorum).then(|| Shortfall { missing: quorum - online, offline: offline(&votes) })
    });
    let voters = Voters::of(view);
    let missing = voters.quorum().saturating_sub(voters.online);
    (Shortfall { missing, offline: offline(&|member| is_voter(view, member)) }, partitions.collect())
}

/// Returns whether every quorum of the cluster includes a quorum of each partition.
pub(super) fn restores_all_keys(view: &ClusterView) -> bool {
    let (cluster, partitions) = shortfalls(view);
    partitions.iter().all(|partition| {
        let unhelpful = cluster.offline.iter().filter(|node| !partition.offline.contains(node)).count();
        cluster.missing >= unhelpful + partition.missing
    })
}

/// Returns a sentence that names the nodes to start so that all keys are available again.
pub(super) fn advice(view: &ClusterView) -> String {
    let (cluster, partitions) = shortfalls(view);
    if restores_all_keys(view) {
        return match (cluster.offline.as_slice(), cluster.missing) {
            ([first @ .., last], 1) if !first.is_empty() => {
                format!("Start {} or {last}: one of them is enough.", first.join(", "))
            }
            ([first @ .., last], some) if some <= first.len() => {
                format!("Start {} or {last}: {some} of them are enough.", first.join(", "))
            }
            (all, _) => format!("Start {}.", list(all)),
        };
    }
    // Begin with all offline nodes, and leave out each that no group needs.
    let mut needed: Vec<&str> = view.members.iter().filter(|it| !it.online).map(|it| &*it.name).collect();
    for at in (0..needed.len()).rev() {
        let mut fewer = needed.clone();
        fewer.remove(at);
        if partitions.iter().chain([&cluster]).all(|group| group.missing_with(&fewer) == group.missing_with(&needed)) {
            needed = fewer;
        }
    }
    match needed.as_slice() {
        [] => "No offline member can restore them.".to_owned(),
        some => format!("Start {} to restore all keys.", list(some)),
    }
}

/// Describes the keys of the groups that are affected. ACCESS-15: anyone may read a finding, so it names no boundary.
pub(super) fn keys(view: &ClusterView, is_affected: impl Fn(&GroupView) -> bool) -> String {
    let groups = view.data_groups().iter().filter(|group| is_affected(group));
    format!("the keys of {}", some_of(groups.map(|group| data_group(group.id.0.into()))))
}
