//! Writes the journal: notes when a node, a leader or a disk is lost, and when it returns.

use super::SamplesByNode;
use super::journal::{FINAL_AFTER_MS, Journal};
use crate::diagnostics::{NodeReport, SLOW_FACTOR, SLOW_WRITE_US};
use crate::telemetry::metrics::DISK;
use crate::view::{cluster_leader, lacks_majority, node_name};
use mareedb_api::v1::{self, Period, PeriodKind};
use mareedb_api::values::DaemonState;
use mareedb_ipc::Role;
use mareedb_ipc::wire::peer::DownReason;
use mareedb_ipc::wire::view::{ClusterView, MemberView};
use mareedb_ipc::wire::{GroupId, NodeId};
use std::collections::BTreeMap;

/// A longer time between two views means that this node was paused. consensusd sends one at least every 200 ms.
const PAUSE_MS: u64 = 1_000;
/// The time that a node needs to notice that it has lost or regained its peers. Until then, its view is misleading.
const SETTLE_MS: u64 = 2_000;
const _: () = assert!(SETTLE_MS < FINAL_AFTER_MS);
/// Ongoing periods continue across an interruption of at most this length, such as a daemon's restart.
const BRIDGED_MS: u64 = 5_000;
/// The time that includes a node's last two ten-second samples, even if it is polled only every ten seconds.
pub(super) const DISK_SAMPLES_MS: u64 = 35_000;
/// Minimum number of log writes for a sample's latency to be meaningful.
const DISK_WRITES_MIN: u64 = 20;

fn period(kind: PeriodKind, node: &str, from_unix_ms: u64) -> Period {
    Period { kind: kind.into(), node: node.into(), from_unix_ms, ..Period::default() }
}

/// What the previous views and reports showed.
#[derive(Default)]
pub(super) struct Observer {
    last_view_ms: u64,
    /// The time of the last interruption, until this node has settled after it.
    interrupted_ms: Option<u64>,
    /// Since when this node has followed the cluster's leader.
    following_since_ms: Option<u64>,
    leaders: BTreeMap<GroupId, NodeId>,
    /// The name of the cluster's leader.
    leader: String,
    /// Since when each slow disk has been slow, by node.
    slow_disks: BTreeMap<String, u64>,
    /// The time of the last recorded exit, by node and daemon.
    exits: BTreeMap<(String, &'static str), u64>,
}

impl Observer {
    /// Notes that this node has not been following the cluster until now.
    pub(super) fn interrupt(&mut self, now_ms: u64) {
        (self.interrupted_ms, self.following_since_ms) = (Some(now_ms), None);
        self.leaders.clear();
    }

    /// Records how a view differs from the previous one. `unreachable` has the reason for each unreachable address.
    pub(super) fn observe_view(
        &mut self,
        journal: &mut Journal,
        view: &ClusterView,
        unreachable: &BTreeMap<String, DownReason>,
        now_ms: u64,
    ) {
        if !self.has_settled(journal, view, now_ms) {
            return;
        }
        journal.advance(now_ms);
        let mut current = vec![period(PeriodKind::Observed, "", now_ms)];
        for member in &view.members {
            if member.online {
                current.extend(member.disk_stalled.then(|| period(PeriodKind::StalledDisk, &member.name, now_ms)));
                let slow_since = self.slow_disks.get(&member.name);
                current.extend(slow_since.map(|since| period(PeriodKind::SlowDisk, &member.name, *since)));
            } else if !member.joining {
                current.push(Period {
                    other_node: view.me.name.clone(),
                    is_stopped: unreachable.get(&member.addr) == Some(&DownReason::Refused),
                    ..period(PeriodKind::Offline, &member.name, last_contact(member, now_ms))
                });
            }
        }
        current.extend(moves(view, now_ms));
        match &view.bft {
            Some(bft) => current.extend((!bft.has_quorum).then(|| period(PeriodKind::Halted, "", now_ms))),
            None => current.extend(self.observe_leaders(journal, view, now_ms)),
        }
        journal.set_ongoing(current, now_ms);
    }

    /// Returns whether the view can be believed. After an interruption, a node briefly sees all others as offline.
    fn has_settled(&mut self, journal: &mut Journal, view: &ClusterView, now_ms: u64) -> bool {
        let was_paused = now_ms.abs_diff(std::mem::replace(&mut self.last_view_ms, now_ms)) > PAUSE_MS;
        if was_paused || !view.has_metadata || view.forming.is_some() || view.is_excluded() {
            self.interrupt(now_ms);
        }
        if self.interrupted_ms.take_if(|at| now_ms >= *at + SETTLE_MS).is_some() {
            let until_ms = journal.until_ms();
            end_reliable(journal, until_ms);
            if now_ms.abs_diff(until_ms) > BRIDGED_MS {
                journal.set_ongoing(Vec::new(), until_ms);
            }
        }
        self.interrupted_ms.is_none()
    }

    /// Records the leaders that were lost or replaced, and returns the ongoing periods that concern leaders.
    fn observe_leaders(&mut self, journal: &mut Journal, view: &ClusterView, now_ms: u64) -> Vec<Period> {
        let (before, mut current) = (std::mem::take(&mut self.leaders), Vec::new());
        // Since when the groups that all keys depend on have been without a leader.
        let mut blocked_since = Vec::new();
        for group in &view.groups {
            let leader = group.leader.filter(|_| group.replicas.is_empty() || !lacks_majority(view, group));
            let lost = before.get(&group.id).filter(|before| Some(**before) != leader);
            let mut pause = Period { group: group.id.0.into(), ..period(PeriodKind::Leaderless, "", now_ms) };
            if lost.is_some() || leader.is_none() {
                // Writes stopped when the leader fell silent, not when that was detected.
                pause.from_unix_ms = lost.and_then(|it| view.member(*it)).map_or(now_ms, |it| last_contact(it, now_ms));
                blocked_since.extend(group.partition.is_none().then_some(pause.from_unix_ms));
                journal.add(pause.clone());
            }
            match leader {
                Some(leader) => {
                    self.leaders.insert(group.id, leader);
                    journal.end(&Period { term: group.term, ..pause }, now_ms);
                }
                None => current.push(pause),
            }
        }
        let blocked_since = blocked_since.into_iter().min();
        if let Some(since) = blocked_since {
            if !self.leader.is_empty() {
                journal.end(&period(PeriodKind::Leader, &self.leader, since), since);
            }
            journal.add(period(PeriodKind::Leader, "", since));
        }
        let is_serving = view.groups.iter().all(|it| it.partition.is_some() || self.leaders.contains_key(&it.id));
        self.leader = cluster_leader(view).filter(|_| is_serving).map_or_else(String::new, |id| node_name(view, id));
        current.push(period(PeriodKind::Leader, &self.leader, now_ms));
        if blocked_since.is_some() || !view.ready {
            self.following_since_ms = None;
            end_reliable(journal, now_ms);
        } else if now_ms >= *self.following_since_ms.get_or_insert(now_ms) + SETTLE_MS {
            current.push(period(PeriodKind::Reliable, "", now_ms));
        }
        current
    }

    /// Records the restarts in the nodes' reports, and judges their disks by their latest ten-second samples.
    pub(super) fn observe_reports(
        &mut self,
        journal: &mut Journal,
        reports: &BTreeMap<String, NodeReport>,
        samples: &SamplesByNode,
    ) {
        self.exits.retain(|(node, _), _| reports.contains_key(node));
        for (node, report) in reports {
            for daemon in Role::DAEMONS.map(Role::name) {
                let mut all = report.stats.status.iter().flat_map(|status| &status.daemons);
                let running = all.find(|it| it.name == daemon && it.state == DaemonState::Running.as_str());
                if let Some(at) = running.and_then(|it| it.last_exit.as_ref()).map(|exit| exit.at_unix_ms)
                    && self.exits.insert((node.clone(), daemon), at) != Some(at)
                {
                    let restart = period(PeriodKind::Restart, node, at);
                    journal.add(Period { daemon: daemon.into(), until_unix_ms: Some(at), ..restart });
                }
            }
        }
        // Use the fastest node as the baseline, so that a disk that has always been slow is detected too.
        let usual_us = reports.values().filter_map(|report| report.stats.usual_us.get(DISK).filter(|us| **us > 0));
        let limit_us = SLOW_WRITE_US.max(usual_us.min().map_or(0, |us| us.saturating_mul(SLOW_FACTOR)));
        let is_slow = |sample: &v1::Sample| {
            sample.disk_writes >= DISK_WRITES_MIN && sample.step_us.get(DISK).is_some_and(|us| *us > limit_us)
        };
        let start = |sample: &v1::Sample| sample.at_unix_ms.saturating_sub(sample.span_ms.into());
        self.slow_disks.clear();
        for (node, samples) in samples {
            let Some(last_two) = samples.last_chunk::<2>() else { continue };
            // A single slow sample may be a transient spike.
            if let Some(fast) = last_two.iter().find(|sample| !is_slow(sample)) {
                journal.end(&period(PeriodKind::SlowDisk, node, 0), start(fast));
            } else {
                self.slow_disks.insert(node.clone(), start(&last_two[0]));
            }
        }
    }
}

/// Ends the reliable period early enough to exclude what this node saw while it was losing its peers.
fn end_reliable(journal: &mut Journal, noticed_ms: u64) {
    journal.end(&period(PeriodKind::Reliable, "", 0), noticed_ms.saturating_sub(SETTLE_MS));
}

fn last_contact(member: &MemberView, now_ms: u64) -> u64 {
    now_ms.saturating_sub(member.last_contact_ms.unwrap_or(0))
}

/// Returns a period for each replica that is leaving its node.
fn moves(view: &ClusterView, now_ms: u64) -> impl Iterator<Item = Period> {
    let partitions = view.groups.iter().filter_map(|group| Some((group.id, group.partition.as_ref()?)));
    partitions.flat_map(move |(id, partition)| {
        partition.leaving.iter().map(move |from| Period {
            group: id.0.into(),
            other_node: partition.arriving.first().map_or_else(String::new, |to| node_name(view, *to)),
            ..period(PeriodKind::Move, &node_name(view, *from), now_ms)
        })
    })
}

#[cfg(test)]
mod tests;
