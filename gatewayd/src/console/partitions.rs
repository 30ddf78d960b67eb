//! Builds the partition section of the overview: the key range, leader and replicas of each partition.

use crate::diagnostics::{DiagnosticInput, member_status};
use crate::text::{boundary, bytes};
use mareedb_api::v1;
use mareedb_api::values::MemberStatus;
use mareedb_ipc::wire::ETCD_GROUP;
use mareedb_ipc::wire::view::{ClusterView, GroupView};
use std::collections::BTreeMap;

pub(super) fn partitions(input: &DiagnosticInput<'_>, view: &ClusterView) -> v1::Partitions {
    let data = || view.partitions().iter();
    let etcd = view.group(ETCD_GROUP);
    let is_fully_online = |group: &GroupView| {
        let replicas = group.replicas.iter();
        replicas.filter_map(|(_, node, _)| view.member(*node)).all(|member| member.online && !member.joining)
    };
    let number = data().count();
    let leaderless = data().filter(|group| group.leader.is_none() && view.bft.is_none()).count();
    let fully_online = data().filter(|group| is_fully_online(group)).count();
    let keys = match number {
        0 => "This node has no partition information yet.".to_owned(),
        1 if etcd.is_some() => "All native keys are in one partition.".to_owned(),
        1 => "All keys are in one partition.".to_owned(),
        some => format!("There are {some} partitions."),
    };
    let replicas = || data().flat_map(|group| &group.replicas);
    let online = replicas().filter(|(_, node, _)| {
        let member = view.member(*node);
        member.is_some_and(|member| member.online && !member.joining)
    });
    let state = if number == 0 {
        String::new()
    } else if number == 1 && fully_online == 0 {
        let (online, all) = (online.count(), replicas().count());
        let leader = if leaderless > 0 { " It has no leader." } else { "" };
        format!("{leader} {online} of its {all} replicas {} online.", if online == 1 { "is" } else { "are" })
    } else if number == 1 && leaderless > 0 {
        " It has no leader.".to_owned()
    } else if leaderless > 0 {
        format!(" {} no leader.", count_with_verb(leaderless))
    } else if fully_online == number {
        let replicas = data().map(|group| group.replicas.len()).max().unwrap_or(0);
        match replicas {
            0 | 1 if number > 1 => " They are not replicated.".to_owned(),
            _ if number > 1 => " All replicas are online.".to_owned(),
            0 | 1 => " It is not replicated.".to_owned(),
            some => format!(" All {some} replicas are online."),
        }
    } else {
        format!(" {} offline replicas.", count_with_verb(number - fully_online))
    };
    let rates = writes_per_s(input);
    let item = |group: &GroupView| v1::Partition {
        writes_per_s: (number > 1 || group.id.is_etcd()).then(|| rates.get(&group.id.0.into()).copied().unwrap_or(0.0)),
        ..partition(input, view, group)
    };
    v1::Partitions { text: keys + &state, items: data().map(item).collect(), etcd: etcd.map(item) }
}

/// Returns each partition's write throughput, summed over the gateways that have reported recently.
fn writes_per_s(input: &DiagnosticInput<'_>) -> BTreeMap<u64, f64> {
    const REPORT_MAX_AGE_MS: u64 = 5_000;
    let report = input.reports.values().filter(|report| input.now_ms < report.at_ms + REPORT_MAX_AGE_MS);
    let mut sums = BTreeMap::new();
    for rate in report.flat_map(|report| &report.stats.partitions) {
        *sums.entry(rate.id).or_default() += rate.writes_per_s;
    }
    sums
}

fn count_with_verb(partitions: usize) -> String {
    match partitions {
        1 => "One has".to_owned(),
        some => format!("{some} have"),
    }
}

fn partition(input: &DiagnosticInput<'_>, view: &ClusterView, group: &GroupView) -> v1::Partition {
    let replicas = group.replicas.iter().filter_map(|(_, node, _)| {
        let member = view.member(*node)?;
        let stats = input.reports.get(&member.name).map(|report| &report.stats);
        let record = group.partition.as_ref();
        let size = record
            .map_or(stats.and_then(flushed_bytes), |record| record.bytes)
            .map_or_else(String::new, |size| format!(", {}", bytes(size)));
        let (state, label) = match member_status(member) {
            MemberStatus::Down => ("down", "down"),
            _ if is_quarantined(input, group, &member.name) => ("behind", "quarantined"),
            _ if record.is_some_and(|record| record.arriving.contains(node)) => ("joining", "syncing"),
            _ if record.is_some_and(|record| record.leaving.contains(node)) && group.leader != Some(*node) => {
                ("behind", "being removed")
            }
            MemberStatus::Syncing => ("joining", "syncing"),
            MemberStatus::Lagging => ("behind", "lagging"),
            _ if group.leader == Some(*node) => ("leads", "leader"),
            _ => ("follows", "replica"),
        };
        Some(v1::Copy { node: member.name.clone(), state: state.into(), text: format!("{label}{size}") })
    });
    let leader = group.leader.and_then(|leader| view.member(leader));
    let leader = leader.map(|member| member.name.clone());
    let report = leader.as_ref().and_then(|name| input.reports.get(name));
    let stats = report.map(|report| &report.stats);
    v1::Partition {
        id: group.id.0.into(),
        start: boundary(&group.range.start),
        end: boundary(&group.range.end),
        leader,
        // A partition without a metadata record holds all of its leader's native data.
        bytes: group.partition.as_ref().map_or(stats.and_then(flushed_bytes), |record| record.bytes),
        writes_per_s: None,
        copies: replicas.collect(),
    }
}

fn is_quarantined(input: &DiagnosticInput<'_>, group: &GroupView, node: &str) -> bool {
    let chains = input.chains.iter();
    let chains = chains.filter(|chain| chain.group == u64::from(group.id.0));
    let mut replicas = chains.flat_map(|chain| &chain.nodes);
    replicas.any(|replica| replica.node == node && replica.quarantine.is_some())
}

/// Returns the size of a node's native data, or `None` before the first memtable flush. Until then the data is only in
/// the log and in memory, so a size of 0 does not mean that there is no data.
fn flushed_bytes(stats: &v1::VitalsResponse) -> Option<u64> {
    let all = stats.status.as_ref()?.disk.as_ref()?.data_bytes;
    all.checked_sub(stats.etcd.map_or(0, |etcd| etcd.disk_bytes)).filter(|native| *native > 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_size_excludes_etcd_keys_and_is_unknown_before_the_first_flush() {
        let size = |data_bytes, etcd_bytes: Option<u64>| {
            let disk = Some(v1::Disk { data_bytes, ..Default::default() });
            flushed_bytes(&v1::VitalsResponse {
                status: Some(v1::NodeStatusResponse { disk, ..Default::default() }),
                etcd: etcd_bytes.map(|disk_bytes| v1::EtcdUsage { disk_bytes, ..Default::default() }),
                ..Default::default()
            })
        };
        assert_eq!([size(0, None), size(4_096, None), size(4_096, Some(96))], [None, Some(4_096), Some(4_000)]);
    }
}
