//! Rebuilds a quarantined local replica: fetches a snapshot, stops the group to write one manifest record, and restarts
//! it.

use super::super::Host;
use super::super::events::Event;
use super::super::timer::Timer;
use super::ChainEvent;
use crate::bft::Validator;
use crate::replica::{Intake, Snapshots};
use crate::tamperlock::snapshot_fetch::Pull;
use crate::tamperlock::{Group, healing};
use mareedb_ipc::wire::GroupId;
use mareedb_ipc::wire::lasting::log::SnapshotMeta;
use mareedb_ipc::wire::lasting::tamperlock::{Quarantine, Standing};
use mareedb_ipc::wire::storage::{StorageAnswer, StorageRequest};
use mareedb_ipc::wire::tamperlock::Healing;
use mareedb_ipc::world::wall_ms;
use std::sync::Arc;

/// Maximum number of partitions that a node rebuilds concurrently. Each rebuild uses memory in storaged.
const PULLS_MAX: usize = 4;
/// Initial and maximum delay of the exponential backoff after a failed fetch.
const PAUSE_MS: (u64, u64) = (1_000, 60_000);
/// Number of failed fetches after which an operator is alerted. Retries continue.
const FAILURES_MAX: u32 = 5;

#[derive(Default)]
pub(super) struct Rebuild {
    pull: Option<Arc<Pull>>,
    /// The quarantine that the last fetch was for, including the operator's order.
    quarantine: Option<Quarantine>,
    /// Number of failed fetches for this quarantine. Each retry uses a different source.
    failures: u32,
    /// The error of the last failed fetch.
    failure: String,
    retry: Timer,
    /// Whether the validator should fetch a snapshot. Used only in BFT mode.
    pub(super) wants_copy: bool,
}

impl Rebuild {
    pub(super) fn cancel(&self) {
        if let Some(pull) = &self.pull {
            pull.cancel();
        }
    }

    fn fail(&mut self, why: String, now: u64) {
        let (first, longest) = PAUSE_MS;
        let pause = (first << self.failures.min(16)).min(longest);
        self.retry.start(now, pause);
        self.failures += 1;
        self.failure = why;
    }

    /// Resets the failure count and backoff if the quarantine or the operator's order has changed.
    fn follow(&mut self, quarantine: &Quarantine) {
        if self.quarantine.as_ref() != Some(quarantine) {
            *self = Rebuild { quarantine: Some(quarantine.clone()), ..Rebuild::default() };
        }
    }

    /// Returns the status to report between two fetches.
    fn pause(&self) -> Healing {
        let (count, why) = (self.failures, &self.failure);
        match count {
            0 => Healing::Waiting("the rebuilt replica is starting".into()),
            1..FAILURES_MAX => Healing::Waiting(format!("the last snapshot transfer failed: {why}")),
            _ => Healing::NeedsOperator(format!("{count} snapshot transfers failed; last error: {why}")),
        }
    }
}

impl Host {
    /// Advances the rebuild of a replica with the given integrity status. Returns the rebuild status, or `None` if the
    /// replica is not in quarantine.
    pub(super) fn heal(&mut self, group: &Group, standing: &Standing, now: u64) -> Option<Healing> {
        if let Some(healing) = self.validator().map(Validator::healing) {
            let check = |quarantine| healing::check_among_validators(&group.members, (standing, quarantine), wall_ms());
            let may_heal = standing.quarantine.as_ref().map(check);
            self.tamperlock.chain(group.id).rebuild.wants_copy = may_heal == Some(Ok(()));
            return Some(may_heal?.err().unwrap_or(healing));
        }
        let replica = self.groups.get(group.id).cloned();
        // The log is not purged during a quarantine, and must not fill the disk.
        let has_room = replica.as_ref().is_some_and(|it| !self.is_log_full(it));
        let is_pulled = |id: &&GroupId| self.tamperlock.chains.get(id).is_some_and(|it| it.rebuild.pull.is_some());
        let may_begin = group.id.is_meta() || self.tamperlock.quarantined.iter().filter(is_pulled).count() < PULLS_MAX;
        let rebuild = &mut self.tamperlock.chain(group.id).rebuild;
        if let Some(pull) = &rebuild.pull {
            // The quarantine was lifted, or an operator chose another source.
            if Some(&pull.quarantine) != standing.quarantine.as_ref() {
                pull.cancel();
            }
            if let Some(replica) = replica {
                replica.change_intake(|intake| *intake = pull.intake(*intake, has_room));
            }
            let (from, bytes) = (pull.from, pull.bytes());
            let copying = Healing::Copying { from, bytes };
            return standing.quarantine.is_some().then_some(copying);
        }
        let Some(quarantine) = &standing.quarantine else {
            *rebuild = Rebuild::default();
            replica?.change_intake(|intake| *intake = Intake::ALL);
            return None;
        };
        let Some(replica) = replica else {
            return Some(Healing::Waiting("the replica's group is starting".into()));
        };
        let sources = healing::sources(&group.members, group.me, (standing, quarantine), wall_ms());
        // TL-5: a snapshot from the leader also replaces the state. It stays allowed between fetches, because it is the
        // only option once the leader has purged entries that the local log is missing.
        let snapshots = match quarantine.order.and_then(|order| order.from) {
            _ if sources.is_err() => Snapshots::None,
            Some(source) => Snapshots::Of(group.route_to(source).to),
            None => Snapshots::All,
        };
        replica.change_intake(|intake| (intake.entries, intake.snapshots) = (has_room, snapshots));
        rebuild.follow(quarantine);
        let is_due = rebuild.retry.is_due(now);
        let attempt = rebuild.failures as usize;
        let sources = match sources {
            Ok(_) if !is_due => return Some(rebuild.pause()),
            Ok(_) if !may_begin => {
                return Some(Healing::Waiting("other partitions are being rebuilt first".into()));
            }
            Ok(sources) => sources,
            Err(waits) => return Some(waits),
        };
        let from = sources[attempt % sources.len()];
        tracing::warn!(group = %group.id, %from, "rebuilding the local replica");
        let pull = Pull::new(from, quarantine.clone());
        self.tamperlock.chain(group.id).rebuild.pull = Some(pull.clone());
        let group = group.clone();
        self.events.spawn(async move {
            let pulled = pull.run(&group, &replica).await;
            Event::Chain(group.id, ChainEvent::Pulled(pulled))
        });
        Some(Healing::Copying { from, bytes: 0 })
    }

    /// Installs a fetched snapshot. The state may move backwards, which Raft does not allow, so the group is stopped
    /// and restarted from storaged's new state.
    pub(super) fn pulled(&mut self, group: GroupId, pulled: Result<SnapshotMeta, String>) {
        let Some(pull) = self.tamperlock.chain(group).rebuild.pull.clone() else {
            return;
        };
        let ended = pull.check_wanted().and(pulled).and_then(|pulled| {
            let replica = self.groups.remove(group);
            Ok((pulled, replica.ok_or("the replica's group is starting")?))
        });
        let (meta, replica) = match ended {
            Ok(ended) => ended,
            Err(why) => {
                // The snapshot occupies as much disk space as the data.
                let snapshot = pull.install;
                self.link.request_later(StorageRequest::CloseSnapshot { snapshot });
                return self.rebuild_ended(group, Err(why));
            }
        };
        let finish = StorageRequest::FinishRebuild { group, install: pull.install, meta, from: pull.from };
        let link = self.link.clone();
        self.events.spawn(async move {
            replica.shut_down().await;
            let finished = match link.request(finish).await {
                StorageAnswer::Failed { message } => Err(message),
                _ => Ok(()),
            };
            Event::Chain(group, ChainEvent::Finished(finished))
        });
    }

    pub(super) fn rebuild_ended(&mut self, group: GroupId, result: Result<(), String>) {
        let now = self.now();
        let rebuild = &mut self.tamperlock.chain(group).rebuild;
        let is_wanted = rebuild.pull.take().is_some_and(|it| it.check_wanted().is_ok());
        match result {
            Ok(()) => {
                tracing::warn!(%group, "the local replica is rebuilt and serving again");
                // Wait for storaged to report that the quarantine is over.
                rebuild.retry.start(now, PAUSE_MS.0);
            }
            Err(why) if is_wanted => {
                tracing::warn!(%group, why, "the snapshot transfer for a rebuild failed; will retry");
                rebuild.fail(why, now);
            }
            Err(_) => {}
        }
        self.tamperlock.poll_at_once();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mareedb_ipc::wire::lasting::tamperlock::{QuarantineCause, RebuildOrder};

    #[test]
    fn copies_that_go_on_failing_call_an_operator_whose_order_begins_anew() {
        let mut quarantine = Quarantine { cause: QuarantineCause::Ordered, since_unix_ms: 0, order: None };
        let mut rebuild = Rebuild::default();
        for _ in 0..FAILURES_MAX {
            rebuild.follow(&quarantine);
            assert!(matches!(rebuild.pause(), Healing::Waiting(_)));
            rebuild.fail("no space".into(), 0);
        }
        let why = "5 snapshot transfers failed; last error: no space";
        assert_eq!(rebuild.pause(), Healing::NeedsOperator(why.into()));
        assert!(!rebuild.retry.is_due(0));
        quarantine.order = Some(RebuildOrder { from: None });
        rebuild.follow(&quarantine);
        assert!(rebuild.failures == 0 && rebuild.retry.is_due(0));
    }
}
