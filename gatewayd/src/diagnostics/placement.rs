//! Reports whether the replicas are as many, and as far apart, as the configuration asks.

use super::explain::{Explain, finding, level};
use crate::text::{count, list, sentence, some_of};
use crate::view::count_voters;
use mareedb_api::v1;
use mareedb_ipc::wire::view::{ClusterView, GroupView, MemberView};
use std::collections::{BTreeMap, BTreeSet};

const PAGE: &str = "docs/partitions.md";

pub(super) fn notices(view: &ClusterView) -> impl Iterator<Item = v1::Reason> {
    missing_replicas(view).into_iter().chain(zones(view))
}

fn missing_replicas(view: &ClusterView) -> Option<v1::Reason> {
    let factor = view.partition_settings.spread? as usize;
    let short = view.data_groups().iter().filter(|group| (1..factor).contains(&group.replicas.len()));
    let fewest = count(short.clone().map(|group| group.replicas.len()).min()?, "replica");
    let which = some_of(short.map(|group| group.id));
    let message = format!("cluster.replication_factor is {factor}, but the cluster has only {fewest} of {which}");
    let found = finding("REPLICAS_MISSING", &message)
        .with_summary("The replication factor is not met", sentence(&message))
        .with_runbook(PAGE);
    Some(match view.members.len() < factor {
        true => {
            found.with_command("Lower the setting on all nodes, or add a node:", "maree-db-cli cluster add-node ADDR")
        }
        false => found.with_command("Check whether replicas are being added:", "maree-db-cli partition list"),
    })
}

fn zone_of(member: &MemberView) -> String {
    member.zone.as_ref().map_or_else(|| member.name.clone(), |zone| format!("zone {zone}"))
}

/// Reports whether every group would keep a majority of online voters without any one zone.
fn zones(view: &ClusterView) -> Option<v1::Reason> {
    view.members.iter().find(|member| member.zone.is_some())?;
    let mut zones: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for member in &view.members {
        zones.entry(zone_of(member)).or_default().push(&member.name);
    }
    let is_pinned = |group: &GroupView| group.partition.as_ref().is_some_and(|it| it.are_replicas_pinned);
    let (mut needed, mut stopped, mut pinned) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
    for (zone, names) in &zones {
        let is_outside = |member: &MemberView| !names.contains(&&*member.name);
        for group in &view.groups {
            let (left, quorum) = count_voters(view, group, |member| member.online && is_outside(member));
            if left < quorum {
                needed.insert(zone.as_str());
                stopped.insert(group.id);
                pinned
                    .extend((is_pinned(group) && count_voters(view, group, is_outside).0 < quorum).then_some(group.id));
            }
        }
    }
    let layout = Vec::from_iter(zones.iter().map(|(zone, names)| format!("{zone}: {}", list(names)))).join("; ");
    if needed.is_empty() {
        let message = format!("the loss of any one zone is tolerated ({layout})");
        let found = finding("ZONE_LOSS_TOLERATED", message).level(level::INFO);
        return Some(found.with_summary("The loss of any one zone is tolerated", sentence(&layout)));
    }
    let (needed, stopped) = (Vec::from_iter(needed).join(" or "), some_of(stopped));
    let message = format!("the loss of {needed} would stop {stopped} ({layout})");
    let explanation =
        format!("{} Each needs a majority of its voters online outside any one zone.", sentence(&message));
    let found = finding("ZONE_LOSS_NOT_TOLERATED", message)
        .with_summary("The loss of a zone is not tolerated", explanation)
        .with_runbook(PAGE);
    Some(match pinned.first() {
        Some(first) => found.with_command(
            format!("Pins keep the voters of {} together. Remove them:", some_of(&pinned)),
            format!("maree-db-cli partition move {} --unpin", first.label()),
        ),
        None => found,
    })
}
