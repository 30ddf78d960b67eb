//! Polls each group's chain, exchanges reports with the other replicas, and evaluates them.

use super::{Chain, TamperLock};
use crate::bft::GROUP;
use crate::host::cluster::Cluster;
use crate::host::events::{ChainEvent, Event};
use crate::host::groups::Engine;
use crate::host::io::Io;
use crate::messages::tamperlock::ChainReport;
use crate::rpc::frame::Frame;
use crate::tamperlock::compare::{Comparison, compare};
use crate::tamperlock::{Group, Tree};
use mareedb_ipc::wire::gateway::FromConsensus;
use mareedb_ipc::wire::tamperlock::{ChainStatus, Mismatch};
use mareedb_ipc::wire::{GroupId, NodeId};
use mareedb_ipc::world::wall_ms;

const POLL_MS: u64 = 1_000;
/// Maximum size of an accepted report.
const REPORT_BYTES_MAX: usize = 16 << 10;

/// A result of a chain's task that concerns other parts of the main loop.
pub(crate) enum ChainUpdate {
    /// storaged has reported the chain's status.
    Status { has_quarantine_changed: bool },
    /// The replica was stopped for a rebuild, and must be restarted.
    ReplicaStopped,
}

/// Acts on the chains of this node's replicas.
pub(crate) struct ChainHandler<'a> {
    pub io: &'a Io,
    pub cluster: &'a Cluster,
    pub tamperlock: &'a mut TamperLock,
    pub engine: Engine<'a>,
}

impl ChainHandler<'_> {
    pub(super) fn chain_group(&self, id: GroupId) -> Option<Group> {
        match &self.engine {
            Engine::Raft(groups, ..) => self.tamperlock.raft_group(self.cluster, groups, id),
            Engine::Bft(validator) => {
                self.tamperlock.bft_group(self.cluster, validator.as_deref().filter(|_| id == GROUP)?)
            }
        }
    }

    /// Polls storaged when due, and evaluates newly received reports.
    pub(crate) fn monitor_chains(&mut self, now: u64) {
        if self.cluster.formed().is_none() {
            // A removed node no longer has any information about the other replicas.
            if !std::mem::take(&mut self.tamperlock.sent).is_empty() {
                self.io.replies.send(&FromConsensus::ChainsRetained(Vec::new()));
            }
            return;
        }
        for id in self.engine.group_ids() {
            let Some(chain) = self.tamperlock.chains.get_mut(&id) else {
                continue;
            };
            if !chain.is_polling && chain.poll.fires(now, POLL_MS) {
                let sleeping = self.engine.replica(id).filter(|replica| replica.raft().is_asleep());
                if let (Some(replica), Engine::Raft(_, leaders, _)) = (sleeping, &self.engine) {
                    let members = replica.raft().members();
                    // TL-3: a former member's report must expire, or it would count for a new replica on that node.
                    let is_present = |node| {
                        members.all().any(|(_, location)| location.node == node)
                            && leaders.has_reported_within(node, now, crate::rpc::peers::OFFLINE_MS)
                    };
                    chain.monitor.keep_fresh(is_present, now);
                }
                if !chain.skips_poll(sleeping.is_some(), now) {
                    self.poll_chain(id);
                }
            } else if std::mem::take(&mut chain.has_new_report) {
                self.evaluate_chain(id, false);
            }
        }
    }

    fn poll_chain(&mut self, id: GroupId) {
        let Some(group) = self.chain_group(id) else {
            return;
        };
        self.tamperlock.chain_mut(id).is_polling = true;
        self.io.events.spawn(async move { Event::Chain(id, ChainEvent::Status(group.status().await.map(Box::new))) });
    }

    pub(crate) fn chain_event(&mut self, id: GroupId, event: ChainEvent) -> Option<ChainUpdate> {
        let now = self.io.now();
        // The replica may have been dropped.
        let chain = self.tamperlock.chains.get_mut(&id)?;
        match event {
            ChainEvent::Status(status) => {
                chain.is_polling = false;
                match status {
                    Ok(status) => {
                        let has_quarantine_changed = self.record_status(id, *status);
                        self.evaluate_chain(id, true);
                        self.start_comparison(id);
                        return Some(ChainUpdate::Status { has_quarantine_changed });
                    }
                    Err(reason) => tracing::debug!(group = %id, reason, "failed to read the chain status"),
                }
            }
            ChainEvent::Compared(tree, Comparison { equal, mismatch }) => {
                chain.is_comparing = false;
                if chain.monitor.status.as_ref().is_some_and(|it| it.tree == tree) {
                    chain.monitor.record_comparison(&equal, mismatch, now);
                    self.evaluate_chain(id, false);
                }
            }
            ChainEvent::Fetched(fetched) => self.snapshot_fetched(id, fetched),
            ChainEvent::Finished(result) => {
                self.rebuild_finished(id, result);
                return Some(ChainUpdate::ReplicaStopped);
            }
            ChainEvent::IntegrityChanged => chain.is_changing_integrity = false,
            ChainEvent::SealProposed { is_rejected } => {
                if is_rejected {
                    chain.seal_backoff.cancel(now);
                }
                chain.is_proposing_seal = false;
                chain.poll.expire();
            }
        }
        None
    }

    /// Records a chain's status, and returns whether the replica has entered or left quarantine.
    fn record_status(&mut self, id: GroupId, status: ChainStatus) -> bool {
        let now = self.io.now();
        let was_quarantined = self.tamperlock.quarantine(id).is_some();
        let (tree, own) = (status.tree, status.chain);
        let is_quarantined = status.integrity.quarantine.is_some();
        let Chain { monitor, seal_age, .. } = self.tamperlock.chain_mut(id);
        if let Some(own) = own {
            seal_age.observe(own.seal, now, wall_ms());
        }
        let before = monitor.status.replace(status);
        if is_quarantined || before.is_some_and(|before| before.tree != tree) {
            monitor.record_comparison(&[], None, now);
        }
        match is_quarantined {
            true => self.tamperlock.quarantined.insert(id),
            false => self.tamperlock.quarantined.remove(&id),
        };
        if is_quarantined != was_quarantined {
            // A replica that an operator released from quarantine must apply the entries that it skipped.
            if let Some(group) = self.engine.group(id) {
                group.apply_again();
            }
        }
        is_quarantined != was_quarantined
    }

    fn start_comparison(&mut self, id: GroupId) {
        let (Some(group), Some(&ChainStatus { tree, chain: Some(own), .. })) =
            (self.chain_group(id), self.tamperlock.chain_status(id))
        else {
            return;
        };
        let chain = self.tamperlock.chain_mut(id);
        chain.monitor.sample_progress(&group.members, group.byzantine_max, self.io.now());
        if chain.quarantine().is_some() || std::mem::replace(&mut chain.is_comparing, true) {
            return;
        }
        let heads = chain.monitor.heads_to_compare(&group, own.head.size);
        self.io.events.spawn(async move {
            let compared = compare(&group, &own, &heads).await;
            Event::Chain(id, ChainEvent::Compared(tree, compared))
        });
    }

    /// Handles a member's chain report.
    pub(crate) fn chain_reported(&mut self, (node, addr): (NodeId, &str), bytes: &[u8], now: u64) {
        let report = ChainReport::decode(&bytes[..bytes.len().min(REPORT_BYTES_MAX)]);
        let Ok(mut report) = report else {
            return tracing::warn!(%node, "dropping a malformed chain report");
        };
        let id = report.group;
        let Some(chain) = self.tamperlock.chains.get(&id) else {
            return;
        };
        if Some(node) == self.cluster.my_id() {
            return;
        }
        self.tamperlock.addrs.insert(node, addr.to_owned());
        // TL-2: a seal counts only if its signature is valid.
        let known = chain.monitor.last_report_of(node).map(|last| &last.seal);
        if known != Some(&report.seal) {
            let key = self.tamperlock.public_key_of(self.cluster, node).unwrap_or_default();
            let group = self.chain_group(id);
            let is_signed = |seal: &_| group.is_some_and(|it| it.is_signed(Tree::Seal, seal, &key));
            report.seal = report.seal.filter(is_signed);
        }
        let chain = self.tamperlock.chain_mut(id);
        chain.monitor.record_report(node, report, now);
        chain.has_new_report = true;
    }

    /// Acts on the local status and the peers' reports. If `is_due`, the local report is sent even if it is unchanged.
    fn evaluate_chain(&mut self, id: GroupId, is_due: bool) {
        let now = self.io.now();
        let status = self.tamperlock.chain_mut(id).monitor.status.clone();
        let (Some(mut group), Some(status)) = (self.chain_group(id), status) else {
            return;
        };
        let healing = self.heal(&group, &status.integrity, now);
        let monitor = &mut self.tamperlock.chain_mut(id).monitor;
        let Some(mut report) = monitor.own_report(&group, healing) else {
            return;
        };
        group.set_own_report(&report);
        report.mismatch = monitor.mismatch(&group.members);
        group.set_own_report(&report);
        let last = monitor.last_report_of(group.me);
        if let Some(found) = &report.mismatch
            && last.is_none_or(|last| last.mismatch != report.mismatch)
        {
            let Mismatch { nodes, has_majority, difference, .. } = found;
            tracing::error!(group = %id, ?nodes, has_majority, "CHAIN_MISMATCH: replicas differ {difference}");
        }
        let is_due = is_due || last != Some(&report);
        monitor.record_report(group.me, report.clone(), now);
        if is_due {
            let frame = Frame::Chain(report.encode());
            // A partition with a record is reported only to the nodes that host it.
            let have_records = matches!(&self.engine, Engine::Raft(groups, ..) if groups.have_records());
            let mut addrs =
                if have_records && !id.is_meta() { Default::default() } else { self.cluster.member_addrs() };
            addrs.extend(group.others().map(|member| member.addr.clone()));
            for addr in addrs.iter().filter(|addr| !addr.is_empty()) {
                self.io.rpc.send(addr, &frame);
            }
        }
        self.quarantine_if_forked(&group, &status);
        if report.is_serving() {
            self.update_own_integrity(&group, &status, report.mismatch.as_ref());
            self.discard_if_superseded(&group, &status, now);
            self.seal_if_due(&group, &status, now);
        }
        self.tamperlock.send_chain_view(&group, now);
    }
}
