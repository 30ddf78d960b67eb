//! Measures for how long the work at each stage of each group has waited without any of it completing.

use crate::group::Backlog;
use crate::messages::node_report;
use mareedb_ipc::wire::GroupId;
use mareedb_ipc::wire::stable::stage::Stage;
use std::collections::BTreeMap;

/// Shorter waits are not reported, so the report of a node without problems lists none.
const REPORTED_MS_MIN: u64 = 200;
/// The most that is remembered of a wait that has ended. The longest entry takes this long to apply.
const REMEMBERED_MS_MAX: u64 = 10_000;
/// While nothing waits, a longer memory fades quickly, so that a node can soon take over after its own stall.
const LINGERING_MS: u64 = 3_000;

#[derive(Default)]
struct Wait {
    /// [`Backlog::done`] at the last update, if there was a backlog.
    done: Option<u64>,
    ms: u64,
    /// The longest recent wait, which fades with time. Without it, a replica that is just as slow as the others would
    /// seem fast between two long entries.
    recent_ms: u64,
}

#[derive(Default)]
pub(super) struct Waits(BTreeMap<(GroupId, Stage), Wait>);

impl Waits {
    /// Adds `step_ms` to the waits whose backlogs have not advanced, and ends the others.
    pub(super) fn update(&mut self, step_ms: u64, backlogs: &[Backlog]) {
        let current: BTreeMap<_, _> = backlogs.iter().map(|it| ((it.group, it.stage), it.done)).collect();
        for key in current.keys() {
            self.0.entry(*key).or_default();
        }
        self.0.retain(|key, wait| {
            let done = current.get(key).copied();
            let is_unchanged = std::mem::replace(&mut wait.done, done) == done && done.is_some();
            wait.ms = if is_unchanged { wait.ms + step_ms } else { 0 };
            let faded_ms = if wait.ms == 0 && wait.recent_ms > LINGERING_MS { 4 * step_ms } else { step_ms / 2 };
            wait.recent_ms = wait.recent_ms.min(REMEMBERED_MS_MAX).saturating_sub(faded_ms).max(wait.ms);
            done.is_some() || wait.recent_ms > 0
        });
    }

    /// Returns the waits that have lasted for `ms` or longer, with their durations.
    pub(super) fn longer_than(&self, ms: u64) -> impl Iterator<Item = (GroupId, Stage, u64)> {
        self.0.iter().filter(move |(_, wait)| wait.ms >= ms).map(|((group, stage), wait)| (*group, *stage, wait.ms))
    }

    pub(super) fn recent_ms(&self, group: GroupId, stage: Stage) -> u64 {
        self.0.get(&(group, stage)).map_or(0, |wait| wait.recent_ms)
    }

    pub(super) fn report(&self) -> Vec<node_report::Wait> {
        let reported = self.0.iter().filter(|(_, wait)| wait.recent_ms >= REPORTED_MS_MIN);
        reported
            .map(|(&(group, stage), &Wait { ms, recent_ms, .. })| node_report::Wait { group, stage, ms, recent_ms })
            .collect()
    }
}
