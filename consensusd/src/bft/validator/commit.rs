//! Commits decided blocks to the log, and purges the log.

use super::{Event, Validator};
use crate::bft::io::{GROUP, To};
use crate::bft::storage::recovery::RecoveryRecord;
use crate::bft_types::block::Block;
use crate::bft_types::config::ClusterConfig;
use crate::bft_types::keys::Keys;
use crate::bft_types::link_keys::LinkKeys;
use crate::bft_types::messages::Message;
use crate::bft_types::tip::{LoggedBlock, Tip};
use crate::bft_types::vote::Certificate;
use crate::group::{ENTRIES_MAX, ENTRIES_RETAINED};
use crate::rt;
use mareedb_ipc::wire::LogPosition;
use mareedb_ipc::wire::storage::{StorageRequest, StorageResponse, ToStorage};
use std::ops::Range;

/// Interval between checks of whether to purge the log.
const PURGE_MS: u64 = 500;

/// The state of log purging.
pub(super) struct Retention {
    /// The first index of the log.
    pub(super) first: u64,
    /// A lower bound on the first index of the last block. That block is never purged: no other node may have decided
    /// it yet, and a snapshot needs offers from several. Recovery also reads the tip from it.
    last_block: u64,
    is_purging: bool,
    next_check_at: u64,
}

impl Retention {
    pub(super) fn new(first: u64) -> Retention {
        Retention { first, last_block: first, is_purging: false, next_check_at: 0 }
    }
}

/// Returns the oldest of the indexes that members need which a log with the entries `log` can retain.
///
/// BFT-24: a full log gives up only its older half. A Byzantine node can fill the log by claiming to lag, and would
/// otherwise have the blocks purged that an honest member needs after its snapshot.
pub(super) fn oldest_retained(needed: impl Iterator<Item = u64>, log: Range<u64>, is_full: bool) -> Option<u64> {
    let oldest = if is_full { log.start.midpoint(log.end) } else { log.start };
    needed.filter(|index| *index >= oldest).min()
}

impl Validator {
    /// Queues a decided block to be appended and applied, and advances the tip.
    pub(super) fn commit(&mut self, block: Block, certificate: Certificate) {
        let (header, round) = (block.header.clone(), certificate.round);
        let LoggedBlock { tip, config, entries } = self.tip.log(&self.config, block, certificate);
        self.journal.end_height(&mut self.storage);
        if let Some(config) = &config {
            self.save_recovery_record(Some((&tip, config)));
        }
        self.storage.write(ToStorage::Append { group: GROUP, entries });
        self.retention.last_block = self.tip.entries;
        let last = tip.last().expect("a block has at least one entry");
        let mut calls = self.author.on_decided(&header, self.tip.entries, &tip);
        if header.seals {
            self.is_seal_requested = false;
            // A seal's outcome goes to one call. The others wait for the next seal.
            calls.extend(self.seal_calls.pop().map(|call| (last.index, call)));
        }
        self.storage.apply(last, calls);
        self.journal.purge(tip.height, &mut self.storage);
        let elapsed = self.height.as_ref().map(|height| rt::now().saturating_duration_since(height.started));
        self.stats.record_decision((tip.height, round), header.commands(), elapsed, self.config.validators());
        let dissent = self.history.dissent((tip.height, round), tip.block, self.me, &self.keys);
        if !dissent.is_empty() {
            self.send(To::All, Message::Dissent(dissent));
        }
        if let Some(slot) = header.evidence.as_ref().map(|evidence| evidence.slot()) {
            if !self.tip.offences.contains_key(&slot.validator) {
                let node = self.config.name(slot.validator);
                tracing::error!(
                    node,
                    slot.height,
                    slot.round,
                    "VALIDATOR_LIED: a validator signed two conflicting votes for the same step: see \
                     docs/runbooks/validator.md"
                );
            }
            // This process never equivocates, so a clone must have signed one of the votes.
            if slot.validator == self.me && self.first_voted.is_some_and(|first| first <= slot.height) {
                self.stop_as_clone();
            }
        }
        self.advance_to(tip, config);
    }

    pub(super) fn is_byzantine(&self) -> bool {
        #[cfg(any(feature = "faults", feature = "simulation"))]
        return self.byzantine.is_some();
        #[cfg(not(any(feature = "faults", feature = "simulation")))]
        false
    }

    /// Advances to a later tip. `config` is the configuration at that tip, if it has changed.
    pub(super) fn advance_to(&mut self, tip: Tip, config: Option<ClusterConfig>) {
        (self.tip, self.tip_at, self.height) = (tip, self.now, None);
        self.restored.clear();
        if let Some(config) = config {
            self.set_config(config);
        }
        self.monotonic.decided(&self.tip, &self.config, rt::now());
        self.history.advance(&self.tip, |node| self.config.is_validator(node));
        self.pool.advance(&self.tip, self.now);
        self.fetch.advanced();
        self.stats.record_height(self.tip.height, self.now);
        self.pin_snapshots();
    }

    fn set_config(&mut self, config: ClusterConfig) {
        tracing::info!(
            number = config.number,
            format_level = config.level(),
            validators = config.validators().count(),
            "the configuration has changed"
        );
        self.keys = Keys::new(&config, self.keys.secret().clone());
        self.io.rpc.set_link_keys(LinkKeys::new(self.me, &self.keys));

        self.config = config;
        self.approvals.reset();
        self.removed_by.clear();
        self.last_vote_check.check_quorum(&self.config);
        let mut pool = std::mem::take(&mut self.pool);
        pool.retain(|bundle| self.validation_context().check_bundle(&bundle.signed, &bundle.body).is_ok());
        self.pool = pool;
    }

    /// Queues the recovery record, with both the current tip and the one that is about to replace it.
    pub(super) fn save_recovery_record(&mut self, next: Option<(&Tip, &ClusterConfig)>) {
        let installing = self.transfer.download.as_ref().filter(|_| self.is_installing);
        let next = next.or(installing.map(|it| (&it.offer.tip, &it.offer.config)));
        let both = [(&self.tip, &self.config)].into_iter().chain(next);
        let (tips, configs) = both.map(|(tip, config)| (tip.clone(), config.clone())).unzip();
        let recovery_record = RecoveryRecord { configs, tips, abstains_until: self.last_vote_check.abstains_until };
        self.storage.write(recovery_record.save());
    }

    /// Returns the number of entries in the log.
    pub fn log_entries(&self) -> u64 {
        self.tip.entries - self.retention.first
    }

    /// Purges the log if it is too large. Entries that members need to catch up are retained, within limits (ADR 21).
    pub(super) fn purge_log(&mut self) {
        // TL-6: a quarantined replica applies nothing, and its rebuilt state will need the log.
        if self.now < self.retention.next_check_at || self.retention.is_purging || self.host_state.is_quarantined {
            return;
        }
        self.retention.next_check_at = self.now + PURGE_MS;
        let entries = self.log_entries();
        let kept = if entries > ENTRIES_MAX { ENTRIES_RETAINED } else { entries };
        let kept = kept.min(entries * self.host_state.log_share / 1000);
        let reported = self.peers.active(self.now).map(|(.., status)| status.entries);
        let needed = reported.chain(self.offers.needed_indexes());
        let needed = oldest_retained(needed, self.retention.first..self.tip.entries, self.host_state.is_log_full);
        let applied = self.storage.applied().map_or(0, |at| at.index + 1);
        let first = self
            .tip
            .entries
            .saturating_sub(kept)
            .min(self.retention.last_block)
            .min(needed.unwrap_or(u64::MAX))
            .min(applied);
        if first <= self.retention.first {
            return;
        }
        self.retention.is_purging = true;
        let (last, link) = (self.storage.read(first - 1, first, 1), self.io.link.clone());
        self.tasks.spawn(async move {
            let last = last.await.first().map(|entry| entry.position);
            let persisted = async |request| match link.request(request).await {
                StorageResponse::Snapshot(meta) | StorageResponse::MaybeSnapshot(Some(meta)) => meta.last_applied,
                _ => None,
            };
            // STO-PURGE
            let is_persisted = persisted(StorageRequest::CurrentSnapshot { group: GROUP }).await >= last
                || persisted(StorageRequest::BuildSnapshot { group: GROUP }).await >= last;
            Event::Purgeable(last.filter(|_| is_persisted))
        });
    }

    pub(super) fn purge_upto(&mut self, upto: Option<LogPosition>) {
        self.retention.is_purging = false;
        // A rebuild may roll the state back.
        let can_purge = !self.host_state.is_quarantined && self.transfer.download.is_none();
        if let Some(upto) = upto.filter(|upto| can_purge && upto.index >= self.retention.first) {
            self.retention.first = upto.index + 1;
            self.storage.write(ToStorage::Purge { group: GROUP, upto });
            if self.host_state.is_log_full {
                // The log counts as full until storaged has deleted the files.
                self.retention.next_check_at = self.now + PURGE_MS;
            }
        }
    }
}
