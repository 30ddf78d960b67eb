//! Rebuilds this node's replica while it is in quarantine: pulls a copy, ends the group for one manifest record, and starts it again.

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

/// Partitions that a node rebuilds at once: each takes memory in storaged.
const PULLS_MAX: usize = 4;
/// The pause after a copy that has failed: it doubles from the first to the second.
const PAUSE_MS: (u64, u64) = (1_000, 60_000);
/// After so many copies that have failed an operator is called. The attempts go on.
const FAILURES_MAX: u32 = 5;

#[derive(Default)]
pub(super) struct Rebuild {
    pull: Option<Arc<Pull>>,
    /// The quarantine of the last copy, with the operator's order in it.
    quarantine: Option<Quarantine>,
    /// Copies that have failed for it. Each next one comes from another node.
    failures: u32,
    /// Why the last one did.
    failure: String,
    retry: Timer,
    /// In BFT mode, where the validator gets the copy: whether it is to.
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

    /// A new order begins without the failures and the pause of the one before.
    fn follow(&mut self, quarantine: &Quarantine) {
        if self.quarantine.as_ref() != Some(quarantine) {
            *self = Rebuild { quarantine: Some(quarantine.clone()), ..Rebuild::default() };
        }
    }

    /// What it says between two copies.
    fn pause(&self) -> Healing {
        let (count, why) = (self.failures, &self.failure);
        match count {
            0 => Healing::Waiting("its new copy starts".into()),
            1..FAILURES_MAX => Healing::Waiting(format!("the last copy failed: {why}")),
            _ => Healing::NeedsOperator(format!("{count} copies have failed, the last one: {why}")),
        }
    }
}

impl Host {
    /// Takes the next step for a replica with this standing. Returns what it does about its quarantine; `None`: it is in none.
    pub(super) fn heal(&mut self, group: &Group, standing: &Standing, now: u64) -> Option<Healing> {
        if let Some(healing) = self.validator().map(Validator::healing) {
            let check = |quarantine| healing::check_among_validators(&group.members, (standing, quarantine), wall_ms());
            let may_heal = standing.quarantine.as_ref().map(check);
            self.tamperlock.chain(group.id).rebuild.wants_copy = may_heal == Some(Ok(()));
            return Some(may_heal?.err().unwrap_or(healing));
        }
        let replica = self.groups.get(group.id).cloned();
        // A log that nothing purges must not fill the disk.
        let has_room = replica.as_ref().is_some_and(|it| !self.is_log_full(it));
        let is_pulled = |id: &&GroupId| self.tamperlock.chains.get(id).is_some_and(|it| it.rebuild.pull.is_some());
        let may_begin = group.id.is_meta() || self.tamperlock.quarantined.iter().filter(is_pulled).count() < PULLS_MAX;
        let rebuild = &mut self.tamperlock.chain(group.id).rebuild;
        if let Some(pull) = &rebuild.pull {
            // The quarantine has ended, or an operator has named another source.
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
            return Some(Healing::Waiting("its group starts".into()));
        };
        let sources = healing::sources(&group.members, group.me, (standing, quarantine), wall_ms());
        // TL-5: a leader's snapshot is a copy, too. It goes on between two pulls: where the leader has purged what the log lacks, nothing else helps.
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
                return Some(Healing::Waiting("other partitions are rebuilt first".into()));
            }
            Ok(sources) => sources,
            Err(waits) => return Some(waits),
        };
        let from = sources[attempt % sources.len()];
        tracing::warn!(group = %group.id, %from, "a rebuild of this node's copy begins");
        let pull = Pull::new(from, quarantine.clone());
        self.tamperlock.chain(group.id).rebuild.pull = Some(pull.clone());
        let group = group.clone();
        self.events.spawn(async move {
            let pulled = pull.run(&group, &replica).await;
            Event::Chain(group.id, ChainEvent::Pulled(pulled))
        });
        Some(Healing::Copying { from, bytes: 0 })
    }

    /// The state may go back, which raft does not allow: so the group ends, and starts again from what storaged has then.
    pub(super) fn pulled(&mut self, group: GroupId, pulled: Result<SnapshotMeta, String>) {
        let Some(pull) = self.tamperlock.chain(group).rebuild.pull.clone() else {
            return;
        };
        let ended = pull.check_wanted().and(pulled).and_then(|pulled| {
            let replica = self.groups.remove(group);
            Ok((pulled, replica.ok_or("its group is starting")?))
        });
        let (meta, replica) = match ended {
            Ok(ended) => ended,
            Err(why) => {
                // It takes as much room as the data.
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
                tracing::warn!(%group, "this node's copy is rebuilt, and serves again");
                // Until storaged has reported that the quarantine is over.
                rebuild.retry.start(now, PAUSE_MS.0);
            }
            Err(why) if is_wanted => {
                tracing::warn!(%group, why, "a copy for the rebuild has failed; another one follows");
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
            rebuild.fail("no room".into(), 0);
        }
        let why = "5 copies have failed, the last one: no room";
        assert_eq!(rebuild.pause(), Healing::NeedsOperator(why.into()));
        assert!(!rebuild.retry.is_due(0));
        quarantine.order = Some(RebuildOrder { from: None });
        rebuild.follow(&quarantine);
        assert!(rebuild.failures == 0 && rebuild.retry.is_due(0));
    }
}
