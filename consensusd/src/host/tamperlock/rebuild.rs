//! Rebuilds a quarantined local replica: fetches a snapshot, stops the group to write one manifest record, and restarts
//! it.

use super::handler::ChainHandler;
use crate::bft::Validator;
use crate::host::events::{ChainEvent, Event};
use crate::host::groups::Engine;
use crate::host::log_retention::is_log_full;
use crate::host::timer::Timer;
use crate::replica::{AcceptPolicy, Replica, SnapshotSources};
use crate::storage::chunks::SPACE_WAIT;
use crate::tamperlock::snapshot_fetch::SnapshotFetch;
use crate::tamperlock::{Group, healing};
use mareedb_ipc::wire::stable::log::SnapshotMeta;
use mareedb_ipc::wire::stable::tamperlock::{IntegrityStatus, Quarantine, QuarantineCause};
use mareedb_ipc::wire::storage::{StorageRequest, StorageResponse};
use mareedb_ipc::wire::tamperlock::Healing;
use mareedb_ipc::wire::{GroupId, ReplicaId};
use mareedb_ipc::world::wall_ms;
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of partitions that a node rebuilds concurrently. Each rebuild uses memory in storaged.
const FETCHES_MAX: usize = 4;
/// Initial and maximum delay of the exponential backoff after a failed fetch.
const PAUSE_MS: (u64, u64) = (1_000, 60_000);
/// Number of failed fetches after which an operator is alerted. Retries continue.
const FAILURES_MAX: u32 = 5;
/// How long a discarded replica waits for the leader's next chunk before it fetches a snapshot itself. Its disk has
/// room for only one transfer.
const LEADER_WAIT: Duration = SPACE_WAIT.saturating_add(Duration::from_secs(5));

#[derive(Default)]
pub(super) struct Rebuild {
    fetch: Option<Arc<SnapshotFetch>>,
    /// The quarantine that the last fetch was for, including the operator's order.
    quarantine: Option<Quarantine>,
    /// Number of failed fetches for this quarantine. Each retry uses a different source.
    failures: u32,
    /// The error of the last failed fetch.
    failure: String,
    retry: Timer,
    /// Whether the validator should fetch a snapshot. Used only in BFT mode.
    pub(super) needs_snapshot: bool,
}

impl Rebuild {
    pub(super) fn cancel(&self) {
        if let Some(fetch) = &self.fetch {
            fetch.cancel();
        }
    }

    fn fail(&mut self, reason: String, now: u64) {
        let (first, longest) = PAUSE_MS;
        let pause = (first << self.failures.min(16)).min(longest);
        self.retry.start(now, pause);
        self.failures += 1;
        self.failure = reason;
    }

    /// Resets the failure count and backoff if the quarantine or the operator's order has changed.
    fn reset_if_changed(&mut self, quarantine: &Quarantine) {
        if self.quarantine.as_ref() != Some(quarantine) {
            *self = Rebuild { quarantine: Some(quarantine.clone()), ..Rebuild::default() };
        }
    }

    /// Returns the status to report between two fetches.
    fn waiting_status(&self) -> Healing {
        let (count, reason) = (self.failures, &self.failure);
        match count {
            0 => Healing::Waiting("the rebuilt replica is starting".into()),
            1..FAILURES_MAX => Healing::Waiting(format!("the last snapshot transfer failed: {reason}")),
            _ => Healing::NeedsOperator(format!("{count} snapshot transfers failed; last error: {reason}")),
        }
    }
}

/// Returns the replicas whose snapshots must be rejected (TL-8). A list of allowed replicas could lack the leader,
/// because the local membership may be outdated.
fn suspect_replicas(group: &Group, replica: &Replica, quarantine: &Quarantine) -> Vec<ReplicaId> {
    let (suspects, members) = (healing::suspects(&group.members, quarantine), replica.raft().members());
    members.all().filter(|(_, location)| suspects.contains(&location.node)).map(|(id, _)| id).collect()
}

impl ChainHandler<'_> {
    /// Advances the rebuild of a replica with the given integrity status. Returns the rebuild status, or `None` if the
    /// replica is not in quarantine.
    pub(super) fn heal(&mut self, group: &Group, integrity: &IntegrityStatus, now: u64) -> Option<Healing> {
        if let Some(healing) = self.engine.validator().map(Validator::healing) {
            let check =
                |quarantine| healing::check_among_validators(&group.members, (integrity, quarantine), wall_ms());
            let may_heal = integrity.quarantine.as_ref().map(check);
            self.tamperlock.chain_mut(group.id).rebuild.needs_snapshot = may_heal == Some(Ok(()));
            return Some(may_heal?.err().unwrap_or(healing));
        }
        let replica = self.engine.replica(group.id).cloned();
        // The log is not purged during a quarantine, and must not fill the disk.
        let has_space = replica.as_ref().is_some_and(|it| !is_log_full(self.io, it));
        let is_fetching = |id: &&GroupId| self.tamperlock.chains.get(id).is_some_and(|it| it.rebuild.fetch.is_some());
        let may_start =
            group.id.is_meta() || self.tamperlock.quarantined.iter().filter(is_fetching).count() < FETCHES_MAX;
        let rebuild = &mut self.tamperlock.chain_mut(group.id).rebuild;
        if let Some(fetch) = &rebuild.fetch {
            // The quarantine was lifted, or an operator chose another source.
            if Some(&fetch.quarantine) != integrity.quarantine.as_ref() {
                fetch.cancel();
            }
            if let Some(replica) = replica {
                let suspects = suspect_replicas(group, &replica, &fetch.quarantine);
                replica.update_accept_policy(|intake| {
                    *intake = fetch.intake(intake.clone(), has_space);
                    // The leader may finish its seal during the fetch. A later seal must not interrupt its transfer.
                    if let SnapshotSources::AllExcept(rejected) = &mut intake.snapshots {
                        rejected.retain(|id| suspects.contains(id));
                    }
                });
            }
            let (from, bytes) = (fetch.from, fetch.bytes());
            let copying = Healing::Copying { from, bytes };
            return integrity.quarantine.is_some().then_some(copying);
        }
        let Some(quarantine) = &integrity.quarantine else {
            *rebuild = Rebuild::default();
            replica?.update_accept_policy(|intake| *intake = AcceptPolicy::ALL);
            return None;
        };
        let Some(replica) = replica else {
            return Some(Healing::Waiting("the replica's group is starting".into()));
        };
        let sources = healing::sources(&group.members, group.me, (integrity, quarantine), wall_ms());
        // TL-5: a snapshot from the leader also replaces the state. It stays allowed between fetches, because it is the
        // only option once the leader has purged entries that the local log is missing.
        let is_catching_up = quarantine.cause == QuarantineCause::Discarded && quarantine.order.is_none();
        let snapshots = match quarantine.order.and_then(|order| order.from) {
            _ if is_catching_up => SnapshotSources::All,
            _ if sources.is_err() => SnapshotSources::None,
            Some(source) => SnapshotSources::Only(group.route_to(source).to),
            None => SnapshotSources::AllExcept(suspect_replicas(group, &replica, quarantine)),
        };
        replica.update_accept_policy(|intake| (intake.entries, intake.snapshots) = (has_space, snapshots));
        rebuild.reset_if_changed(quarantine);
        let is_due = rebuild.retry.is_due(now);
        let attempt = rebuild.failures as usize;
        let sources = match sources {
            _ if is_catching_up && replica.chunk_silence() < LEADER_WAIT => {
                return Some(Healing::Waiting("the leader's snapshot has not arrived completely".into()));
            }
            Ok(_) if !is_due => return Some(rebuild.waiting_status()),
            Ok(_) if !may_start => {
                return Some(Healing::Waiting("other partitions are being rebuilt first".into()));
            }
            Ok(sources) => sources,
            Err(status) => return Some(status),
        };
        let from = sources[attempt % sources.len()];
        tracing::warn!(group = %group.id, %from, "rebuilding the local replica");
        let fetch = SnapshotFetch::new(from, quarantine.clone());
        self.tamperlock.chain_mut(group.id).rebuild.fetch = Some(fetch.clone());
        // The replica's ring orders these requests before its drop, so they cannot affect the group's next replica.
        let group = Group { link: replica.link().clone(), ..group.clone() };
        self.io.events.spawn_on(&replica.thread().clone(), async move {
            let fetched = fetch.run(&group, &replica).await;
            Event::Chain(group.id, ChainEvent::Fetched(fetched))
        });
        Some(Healing::Copying { from, bytes: 0 })
    }

    /// Installs a fetched snapshot. The state may move backwards, which Raft does not allow, so the group is stopped
    /// and restarted from storaged's new state.
    pub(super) fn snapshot_fetched(&mut self, group: GroupId, fetched: Result<SnapshotMeta, String>) {
        let fetch = self.tamperlock.chain_mut(group).rebuild.fetch.clone();
        let (Some(fetch), Engine::Raft(groups, ..)) = (fetch, &mut self.engine) else {
            return;
        };
        let result = fetch.check_not_cancelled().and(fetched).and_then(|fetched| {
            let replica = groups.remove(group);
            Ok((fetched, replica.ok_or("the replica's group is starting")?))
        });
        let (meta, replica) = match result {
            Ok(result) => result,
            Err(reason) => {
                // The snapshot occupies as much disk space as the data.
                let snapshot = fetch.install;
                self.io.link.request_later(StorageRequest::CloseSnapshot { snapshot });
                return self.rebuild_finished(group, Err(reason));
            }
        };
        let finish = StorageRequest::FinishRebuild { group, install: fetch.install, meta, from: fetch.from };
        let link = replica.link().clone();
        self.io.events.spawn_on(&replica.thread().clone(), async move {
            replica.shut_down().await;
            let finished = match link.request(finish).await {
                StorageResponse::Failed { message } => Err(message),
                _ => Ok(()),
            };
            Event::Chain(group, ChainEvent::Finished(finished))
        });
    }

    pub(super) fn rebuild_finished(&mut self, group: GroupId, result: Result<(), String>) {
        let now = self.io.now();
        let rebuild = &mut self.tamperlock.chain_mut(group).rebuild;
        let is_wanted = rebuild.fetch.take().is_some_and(|it| it.check_not_cancelled().is_ok());
        match result {
            Ok(()) => {
                tracing::warn!(%group, "the local replica is rebuilt and serving again");
                // Wait for storaged to report that the quarantine is over.
                rebuild.retry.start(now, PAUSE_MS.0);
            }
            Err(reason) if is_wanted => {
                tracing::warn!(%group, reason, "the snapshot transfer for a rebuild failed; will retry");
                rebuild.fail(reason, now);
            }
            Err(_) => {}
        }
        self.tamperlock.poll_now();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mareedb_ipc::wire::stable::tamperlock::RebuildOrder;

    #[test]
    fn repeated_failures_alert_an_operator_and_a_new_order_resets_them() {
        let mut quarantine = Quarantine { cause: QuarantineCause::Ordered, since_unix_ms: 0, order: None };
        let mut rebuild = Rebuild::default();
        for _ in 0..FAILURES_MAX {
            rebuild.reset_if_changed(&quarantine);
            assert!(matches!(rebuild.waiting_status(), Healing::Waiting(_)));
            rebuild.fail("no space".into(), 0);
        }
        let reason = "5 snapshot transfers failed; last error: no space";
        assert_eq!(rebuild.waiting_status(), Healing::NeedsOperator(reason.into()));
        assert!(!rebuild.retry.is_due(0));
        quarantine.order = Some(RebuildOrder { from: None });
        rebuild.reset_if_changed(&quarantine);
        assert!(rebuild.failures == 0 && rebuild.retry.is_due(0));
    }
}
