//! Catches up with peers and lets them catch up, using blocks with commit certificates or, failing that, a snapshot.

use super::{Event, Validator};
use crate::bft::io::{GROUP, To};
use crate::bft_types::block::{Block, block_capacity};
use crate::bft_types::messages::Message;
use crate::bft_types::tip::blocks_of;
use crate::bft_types::vote::{Certificate, SignedVote};
use crate::group::Group;
use mareedb_ipc::wire::stable::log::{LogEntry, SnapshotMeta};
use mareedb_ipc::wire::stable::tamperlock::Healing;
use mareedb_ipc::wire::storage::{StorageRequest, StorageResponse};
use mareedb_ipc::wire::{NodeId, encode};
use std::sync::atomic::Ordering;

/// Maximum size of the blocks in one response, unless the first block alone is larger.
const RESPONSE_BYTES: usize = 512 << 10;
/// Maximum number of blocks in one response. Their signatures are verified in one iteration of the main loop.
const RESPONSE_BLOCKS: usize = 64;
/// Consensus is considered to be progressing if a quorum has voted within this time.
const PROGRESS_WINDOW_MS: u64 = 200;
/// Number of failed transfers after which an operator is alerted. Retries continue.
const FAILURES_MAX: u64 = 10;

impl Validator {
    /// Reads the blocks starting at log index `from` for a member. BFT-14: each member is served one request at a time.
    pub(super) fn serve_blocks(&mut self, node: NodeId, from: u64) {
        if from < self.retention.first || self.tip.height == 0 {
            return self.send(To::One(node), Message::Blocks(from, None));
        }
        if from >= self.tip.entries || !self.serving.insert(node) {
            return;
        }
        let (end, largest) =
            (self.tip.entries, usize::try_from(self.config.settings.block_bytes).unwrap_or(usize::MAX));
        let (read, link) = (self.storage.read(from, end, RESPONSE_BYTES.min(largest / 2)), self.io.link.clone());
        self.tasks.spawn(async move {
            let mut entries = read.await;
            if crate::bft_types::tip::block_end(&entries).is_none() {
                entries = crate::bft::storage::read_log(&link, GROUP, from..end, largest).await;
            }
            Event::Read(node, from, entries)
        });
    }

    pub(super) fn blocks_read(&mut self, node: NodeId, from: u64, entries: &[LogEntry]) {
        self.serving.remove(&node);
        let mut left = block_capacity(&self.config).min(RESPONSE_BYTES);
        let mut blocks = Vec::new();
        for block in blocks_of(entries).into_iter().take(RESPONSE_BLOCKS) {
            let bytes = encode(&(&block.0.header, &block.1)).len()
                + block.0.bodies.iter().map(|body| body.0.len() + 8).sum::<usize>();
            if bytes > left && !blocks.is_empty() {
                break;
            }
            left = left.saturating_sub(bytes);
            blocks.push(block);
        }
        let blocks = (from >= self.retention.first).then_some(blocks);
        self.send(To::One(node), Message::Blocks(from, blocks));
    }

    /// Handles the response to a request for the blocks starting at log index `from`. Some of them may have been
    /// decided locally in the meantime.
    pub(super) fn blocks_fetched(&mut self, node: NodeId, from: u64, blocks: Option<Vec<(Block, Certificate)>>) {
        // The response is for the previous run, whose last blocks did not reach the disk.
        if from > self.tip.entries {
            return;
        }
        let Some(blocks) = blocks.filter(|blocks| !blocks.is_empty()) else {
            if self.config.is_validator(node) {
                self.fetch.purged.insert(node);
            }
            return self.fetch.failed(node, self.now);
        };
        let before = self.tip.height;
        for (block, certificate) in blocks.into_iter().take(RESPONSE_BLOCKS) {
            if block.header.height <= self.tip.height || !self.accepts_blocks() || self.is_removed {
                continue;
            }
            if let Err(violation) = self.check_fetched(&block, &certificate) {
                self.mark_faulty(node, violation);
                return self.fetch.failed(node, self.now);
            }
            if !self.fits_rings(&block) {
                break;
            }
            self.commit(block, certificate);
        }
        if self.tip.height > before || from < self.tip.entries {
            self.fetch.served(node);
            self.catch_up();
        }
    }

    /// BFT-7: checks that a fetched block extends this node's tip and was precommitted by a quorum of that height's
    /// validators. The honest ones among them have validated its contents.
    fn check_fetched(&mut self, block: &Block, certificate: &Certificate) -> Result<(), &'static str> {
        let header = &block.header;
        if header.height != self.tip.height + 1 || header.parent != self.tip.hash() {
            return Err("a block that does not follow the last one");
        }
        // This node's own vote may predate a rollback of its disk.
        let is_signed = |signed: &SignedVote| match signed.slot().validator == self.me {
            true => signed.is_signed(&self.keys),
            false => self.history.verify(signed, &self.keys),
        };
        if !certificate.proves((header.height, header.id()), &self.config, is_signed) {
            return Err("a block with a forged commit certificate");
        }
        let is_complete = block.is_complete(|signed, body| self.pool.contains(signed, body));
        is_complete.then_some(()).ok_or("a block whose commands do not match its header")
    }

    /// Requests blocks or a snapshot if this node needs them. BFT-16: a quarantined replica is also replaced by a
    /// snapshot.
    pub(super) fn catch_up(&mut self) {
        self.offers.expire(self.now);
        while let Some((node, hash)) = self.offers.hash(self.now) {
            self.tasks.spawn(async move { Event::Prepared(node, hash.await) });
        }
        let is_far = self.is_far_behind() || self.abstention().is_some();
        if self.accepts_blocks()
            && let Some(node) = self.fetch.next(self.tip.height, &self.peers, is_far, self.now)
        {
            self.send(To::One(node), Message::Fetch(self.tip.entries));
        }
        let confirmed = self.peers.confirmed_height(&self.config, self.now);
        // Without fresh statuses the height is 0, which must not cancel a request whose root is being computed.
        if (1..=self.tip.height).contains(&confirmed) {
            self.fetch.purged.clear();
        }
        let needs_snapshot = self.tip.height == 0 || self.fetch.purged.len() > self.config.tolerance();
        if !needs_snapshot && !self.host_state.needs_rebuild && self.transfer.download.is_none() {
            return self.transfer.end();
        }
        let height = confirmed.max(self.tip.height);
        let has_voted = |node| {
            self.peers.get(node).and_then(|peer| peer.voted_at).is_some_and(|at| self.now < at + PROGRESS_WINDOW_MS)
        };
        // Require a quorum, because without one the same votes are resent indefinitely.
        let is_progressing = self.config.validators().filter(|node| has_voted(*node)).count()
            + usize::from(!needs_snapshot)
            >= self.config.quorum();
        if let Some(height) = self.transfer.next_request(height, is_progressing, &self.config, self.now) {
            self.send(To::All, Message::SnapshotRequest(height));
        }
        if let Some(receive) = self.transfer.start(self.me, &self.config, &self.io) {
            self.tasks.spawn(async move { Event::Received(receive.await) });
        }
    }

    pub(super) fn on_snapshot_request(&mut self, node: NodeId, height: u64) {
        if let Some(status) = self.offers.on_request(node, height, &self.tip, self.now) {
            self.send(To::One(node), Message::Snapshot(height, status));
        }
        self.pin_snapshots();
    }

    /// Pins the state for the members that wait for this tip.
    pub(super) fn pin_snapshots(&mut self) {
        while !self.is_installing
            && let Some((node, pin)) = self.offers.pin((&self.tip, &self.config), &self.storage, self.now)
        {
            self.tasks.spawn(async move { Event::Prepared(node, pin.await) });
        }
    }

    /// Handles the end of a download. On success, storaged holds a complete snapshot with the expected root. A snapshot
    /// that is not ahead of the log is installed only to replace a quarantined replica (TL-6).
    pub(super) fn snapshot_received(&mut self, result: Result<(), String>) {
        let Some(download) = self.transfer.download.clone() else {
            return;
        };
        let (install, offer) = (download.install, &download.offer);
        let is_ahead = offer.tip.height > self.tip.height;
        if result.is_err() || !is_ahead && !self.host_state.needs_rebuild {
            self.io.link.request_later(StorageRequest::CloseSnapshot { snapshot: install });
            return match result {
                Ok(()) => self.transfer.end(),
                failed => self.snapshot_installed(failed, false),
            };
        }
        let meta = SnapshotMeta { last_applied: offer.tip.last(), membership: None };
        self.is_installing = is_ahead;
        // Both requests purge the log up to the end of the snapshot. That may remove the last block, from which
        // recovery reads the tip.
        self.save_recovery_record(None);
        let request = if is_ahead {
            StorageRequest::FinishInstall { group: GROUP, install, meta }
        } else {
            StorageRequest::FinishRebuild { group: GROUP, install, meta, from: download.from }
        };
        let finished = self.storage.between_blocks(request);
        self.tasks.spawn(async move {
            let result = match finished.await {
                Some(StorageResponse::Snapshot(_)) => Ok(()),
                Some(StorageResponse::Failed { message }) => Err(message),
                _ => Err("storaged did not install the snapshot".into()),
            };
            Event::Installed(result, is_ahead)
        });
    }

    pub(super) fn snapshot_installed(&mut self, result: Result<(), String>, is_ahead: bool) {
        self.is_installing = false;
        let Some(download) = self.transfer.download.clone() else {
            return;
        };
        let (from, offer) = (self.config.name(download.from), &download.offer);
        match result {
            Ok(()) => {
                self.transfer.end();
                self.retention.first = self.retention.first.max(offer.tip.entries);
                // Avoid another transfer before the main loop notices that the quarantine is over.
                self.host_state.needs_rebuild = false;
                if is_ahead {
                    tracing::info!(from, height = offer.tip.height, "installed a snapshot");
                    self.journal.end_height(&mut self.storage);
                    self.author.abandon_pending();
                    self.fetch.purged.clear();
                    let config = Some(offer.config.clone()).filter(|config| *config != self.config);
                    self.advance_to(offer.tip.clone(), config);
                }
            }
            Err(reason) => {
                tracing::warn!(from, reason, "snapshot transfer failed; retrying");
                self.transfer.fail(format!("{reason} ({from})"), self.now);
            }
        }
        self.apply_again();
    }

    /// Returns the progress of rebuilding this node's replica.
    pub fn healing(&self) -> Healing {
        match (&self.transfer.download, &self.transfer.failure) {
            (Some(download), _) => {
                Healing::Copying { from: download.from, bytes: download.bytes.load(Ordering::Relaxed) }
            }
            (None, Some(reason)) if self.transfer.failures() >= FAILURES_MAX => Healing::NeedsOperator(format!(
                "{} snapshot transfers have failed; last error: {reason}",
                self.transfer.failures()
            )),
            (None, Some(reason)) => Healing::Waiting(format!("the last snapshot transfer failed: {reason}")),
            (None, None) => Healing::Waiting(format!(
                "{} validators must offer a snapshot with the same root",
                self.config.tolerance() + 1
            )),
        }
    }
}
