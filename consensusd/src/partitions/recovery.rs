//! Recovers one group that has permanently lost its majority, while the rest of the cluster keeps running (ADR 56).
//!
//! The coordinator records the best survivor in the metadata. That replica makes itself the only member, in a new era
//! of terms. Once it leads, the partition record is reduced to it, and the planner adds new replicas.

use super::Reports;
use crate::members::requests::precondition_failed;
use crate::members::{Metadata, PartitionRecord, Role};
use crate::messages::partition_report::Survivor;
use crate::messages::raft::next_era;
use mareedb_ipc::wire::stable::members::{MembersError, MembersErrorKind};
use mareedb_ipc::wire::stable::two_phase::TxnId;
use mareedb_ipc::wire::{GroupId, NodeId, ReplicaId};
use mareedb_planted::planted;
use std::collections::{BTreeMap, BTreeSet};

/// The nodes that are online, each with the survivors that it reports.
pub type Online<'a> = BTreeMap<NodeId, &'a [Survivor]>;

/// The approximate limit for a list in an error message, which gRPC sends in a header.
const LIST_BYTES_MAX: usize = 2_000;
const NOTHING_TO_DO: &str = "Nothing was changed. If it does not serve, maree-db-cli cluster status shows the cause.";

/// Returns the usable replica that would win an election.
fn best<'a>(metadata: &Metadata, online: &Online<'a>, group: GroupId) -> Option<(NodeId, &'a Survivor)> {
    let all = online.iter().flat_map(|(node, survivors)| survivors.iter().map(|it| (*node, it)));
    // The other replicas of the meta group keep their logs, so even a quarantined one must not be ahead.
    let is_usable = |it: &Survivor| group.is_meta() || (it.is_intact && !metadata.has_dropped(group, it.replica));
    all.filter(|(_, it)| it.group == group && it.last.is_some() && is_usable(it))
        .max_by_key(|(node, it)| (it.last, it.is_intact, *node))
        .filter(|(_, it)| it.is_intact)
}

/// Describes the transactions across partitions that a recovery may leave applied in only some of them (ADR 70).
fn transactions_at_risk(online: &Online<'_>, survivor: &Survivor) -> String {
    let mut text = String::new();
    let mut list = |heading: &str, mut items: Vec<String>, has_more: bool| {
        let shown = items.first().map_or(0, |item| LIST_BYTES_MAX / item.len());
        if has_more || items.len() > shown {
            items.truncate(shown);
            items.push("and more".to_owned());
        }
        if !items.is_empty() {
            text += &format!(". {heading}: {}", items.join(", "));
        }
    };
    if survivor.group.is_meta() {
        // No node needs to have all partitions.
        let reports = || online.values().flat_map(|survivors| survivors.iter()).filter(|it| it.group.is_meta());
        let mut holders: BTreeMap<TxnId, BTreeSet<GroupId>> = BTreeMap::new();
        for part in reports().flat_map(|it| &it.parts) {
            holders.entry(part.id).or_default().insert(part.partition);
        }
        let describe = |(id, groups): (TxnId, BTreeSet<GroupId>)| {
            format!("{id} (held in {})", Vec::from_iter(groups.iter().map(GroupId::to_string)).join(" and "))
        };
        let heading = "These transactions across partitions may lose their decisions, and then keep only the parts that \
                       were already applied";
        list(heading, holders.into_iter().map(describe).collect(), reports().any(|it| it.has_more_parts));
    } else if let Some(clock) = survivor.clock {
        let heading = "The committed transactions with these revisions wait for it, and may lose their parts in it";
        list(heading, survivor.parts.iter().map(|part| part.revision.0.to_string()).collect(), survivor.has_more_parts);
        text += &format!(". Any transaction across partitions after revision {} may be left incomplete", clock.0);
    }
    text
}

/// Chooses the replica from which a group continues, given the names of the nodes that the operator declares `lost`.
/// The replicas on the `abstaining` nodes are unverified copies, which do not count towards a majority (MEM-13).
///
/// # Errors
/// REC-5: returns an error if the group can still have a majority. Also describes the recovery in an error, unless
/// `lost` has all offline nodes of the group.
pub fn choose<'a>(
    metadata: &Metadata,
    (online, abstaining): (&Online<'a>, &[NodeId]),
    group: GroupId,
    lost: &[String],
) -> Result<(NodeId, &'a Survivor), MembersError> {
    let hosts =
        |node: NodeId| group.is_meta() || metadata.partitions.get(&group).is_some_and(|it| it.on(node).is_some());
    let nodes = metadata.current_nodes().map(|(id, record)| (*id, record.info.name.as_str()));
    let offline = nodes.clone().filter(|(id, _)| hosts(*id) && !online.contains_key(id));
    let offline: Vec<&str> = offline.map(|(_, name)| name).collect();
    if group.is_meta() && offline.is_empty() {
        return Err(precondition_failed("all members are online, so the meta group needs no recovery", NOTHING_TO_DO));
    }
    for (id, name) in nodes.filter(|(id, _)| hosts(*id) && online.contains_key(id)) {
        if lost.iter().any(|it| it == name) {
            return Err(precondition_failed(format!("{name} is online"), "Repeat the command without --lost."));
        }
        if online[&id].iter().all(|it| it.group != group) {
            let message = format!("{name} has not reported that its replica of {group} is without a majority");
            return Err(MembersError::new(MembersErrorKind::NotReady, message, NOTHING_TO_DO));
        }
    }
    let (node, survivor) = best(metadata, online, group).ok_or_else(|| {
        precondition_failed(
            format!("no online node has an intact and recent replica of {group}"),
            "Start a node that has one, or restore a backup into a new cluster. To save the other partitions, run: \
         maree-db-cli backup --partial FILE",
        )
    })?;
    let votes = |node: &&NodeId| online.contains_key(node) && !abstaining.contains(node);
    let has_majority = |voters: &Vec<NodeId>| voters.iter().filter(votes).count() > voters.len() / 2;
    let is_available = survivor.voters.iter().all(has_majority);
    planted!(MajorityRecovered => let is_available = false);
    if is_available {
        return Err(precondition_failed(format!("a majority of the voters of {group} is online"), NOTHING_TO_DO));
    }
    let info = &metadata.nodes[&node].info;
    if lost.is_empty() || !offline.iter().all(|name| lost.iter().any(|it| it == name)) {
        let (index, term) = survivor.last.map_or((0, 0), |last| (last.index, last.term));
        let command = match group.is_meta() {
            true => format!("--endpoint {} partition recover meta", info.addr),
            false => format!("partition recover {}", group.label()),
        };
        // A recovery of the meta group has removed the lost nodes, which no longer have names.
        let names = if offline.is_empty() { "removed".to_owned() } else { offline.join(",") };
        return Err(precondition_failed(
            format!(
                "nothing was changed yet: {group} would continue from {}, whose log ends at entry {index} of term \
                 {term}. Any later writes that its offline nodes acknowledged would be lost{}",
                info.name,
                transactions_at_risk(online, survivor)
            ),
            format!(
                "If those nodes can return, start them instead. Otherwise keep them off for good, and run: \
                 maree-db-cli {command} --lost {names}"
            ),
        ));
    }
    Ok((node, survivor))
}

/// Returns the metadata that starts the recovery of a partition.
///
/// # Errors
/// Returns an error if the partition has a leader, or if [`choose`] does.
pub fn start(
    metadata: &Metadata,
    reports: &Reports<'_>,
    (online, abstaining): (&Online<'_>, &[NodeId]),
    group: GroupId,
    lost: &[String],
) -> Result<Metadata, MembersError> {
    let mut next = metadata.clone();
    super::requests::record(&mut next, group)?;
    if reports.contains_key(&group) {
        return Err(precondition_failed(format!("{group} has a leader, so it needs no recovery"), NOTHING_TO_DO));
    }
    let (node, survivor) = choose(metadata, (online, abstaining), group, lost)?;
    // The era must also exceed that of an earlier attempt, whose survivor may have started it before it was lost too.
    let earlier = metadata.recoveries.get(&group).map_or(0, |(_, term)| *term);
    let term = next_era(survivor.last.map_or(0, |last| last.term).max(earlier));
    next.recoveries.insert(group, (survivor.replica, term));
    // An unfinished split has the same nodes, and blocks its parent until it has a leader.
    if let Some((child, record)) = metadata.pending_child(group) {
        let replica = best(metadata, online, child).map(|(_, it)| it.replica).or(record.on(node).map(|it| it.id));
        next.recoveries.extend(replica.map(|replica| (child, (replica, term))));
    }
    Ok(next)
}

fn keep_only(record: &mut PartitionRecord, survivor: ReplicaId) {
    record.replicas.retain(|it| it.id == survivor);
    record.replicas.iter_mut().for_each(|it| it.role = Role::Voter);
    record.are_replicas_pinned = false;
}

/// Ends the recoveries whose survivor leads alone. The other replicas are dropped, because their logs may differ.
pub fn finish(metadata: &mut Metadata, reports: &Reports<'_>) {
    let Metadata { recoveries, partitions, .. } = metadata;
    recoveries.retain(|group, (survivor, term)| {
        let Some(record) = partitions.get_mut(group).filter(|it| it.replicas.iter().any(|it| it.id == *survivor))
        else {
            return false;
        };
        let is_done = reports.get(group).is_some_and(|(_, it)| it.term >= *term && it.voters == [[*survivor]]);
        // A split that has not begun yet must not give the child the lost nodes.
        let awaits_split = record.is_pending && record.parent.is_some_and(|parent| reports.contains_key(&parent));
        if is_done || awaits_split {
            keep_only(record, *survivor);
        }
        !is_done
    });
}
