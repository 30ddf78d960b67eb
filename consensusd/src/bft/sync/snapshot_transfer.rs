//! Fetches a snapshot when this node joins, when its replica is quarantined, or when its peers have purged the blocks
//! that it needs.
//!
//! BFT-6: the node trusts a root, tip and configuration only if f + 1 validators have offered the same ones. It
//! downloads the data from one of them, and storaged verifies the data against that root.

use super::snapshot_offers::AHEAD_MAX;
use crate::bft::io::{GROUP, Io};
use crate::bft_types::config::ClusterConfig;
use crate::bft_types::messages::{Offer, OfferStatus};

use crate::messages::tamperlock::{ChainRequest, ChainResponse};
use crate::rpc::frame::{Request, Response, Route};
use crate::rt;
use crate::storage::chunks::install_chunk;
use bytes::Bytes;
use mareedb_ipc::wire::stable::log::SnapshotChunk;
use mareedb_ipc::wire::storage::{StorageRequest, StorageResponse};
use mareedb_ipc::wire::{NodeId, RandomId};
use mareedb_planted::planted;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Interval at which the snapshot request is resent.
const RESEND_MS: u64 = 250;
/// Time after which another height is requested if too few validators have accepted the current one. It grows to four
/// times this value.
const TIMEOUT_MS: u64 = 2_000;
/// Initial distance of the requested height beyond the latest one, while blocks are being decided. It doubles each time
/// a request arrives too late.
const AHEAD_MIN: u64 = 8;
/// Timeouts of the attempts to read one chunk. A retry is needed because a response is lost if its connection closes.
const CHUNK_TIMEOUTS: [Duration; 2] = [Duration::from_secs(2), Duration::from_secs(6)];
/// Time that a sender gets in addition to the transfer time.
const GRACE_MS: u64 = 8_000;
/// The initial and the lowest rate that a sender must sustain, in bytes per millisecond.
const BYTES_PER_MS: (u64, u64) = (8_192, 64);
/// Upper bound on what each log entry adds to a snapshot besides the sealed data: its leaf and the hashes above it.
const CHAIN_BYTES_PER_ENTRY: u64 = 64;

/// Returns how long a sender may take to transfer `bytes`. Each of its failures divides the required rate by four.
/// Senders are tried in turn, so a Byzantine sender may be slow only if the honest ones are too.
pub(crate) fn time_allowed(bytes: u64, failures: u64) -> Duration {
    let rate = (BYTES_PER_MS.0 >> (2 * failures.min(8))).max(BYTES_PER_MS.1);
    Duration::from_millis((1 + failures) * (GRACE_MS + bytes / rate))
}

/// A snapshot that is being received.
pub(crate) struct Download {
    pub(crate) from: NodeId,
    pub(crate) install: RandomId,
    pub(crate) offer: Offer,
    pub(crate) bytes: AtomicU64,
}

/// The state of this node's attempt to fetch a snapshot.
#[derive(Default)]
pub(crate) struct Transfer {
    /// The requested height, and the time from which its timeout runs.
    requested: Option<(u64, u64)>,
    /// The highest decided height at the last poll.
    seen: u64,
    /// The time at which `seen` last increased.
    grown_at: u64,
    /// The number of requests that timed out with too few offers.
    attempts: u32,
    /// The number of requests that arrived after their height had passed.
    rejections: u32,
    /// The time for which more than f validators were computing the root at the requested height.
    hashing_ms: u64,
    /// The number of requests that timed out while the slower validators were still computing the root.
    unfinished: u32,
    sent_at: u64,
    offers: BTreeMap<NodeId, (OfferStatus, u64)>,
    /// Senders that have failed at this height.
    failed: BTreeSet<NodeId>,
    /// The total number of failures per sender.
    failures: BTreeMap<NodeId, u64>,
    /// The number of downloads per sender, including those of earlier transfers.
    downloads: BTreeMap<NodeId, u64>,
    pub(crate) download: Option<Arc<Download>>,
    /// The error of the last failed transfer.
    pub(crate) failure: Option<String>,
}

impl Transfer {
    /// Ends the transfer. BFT-24: the next one starts with other senders. Otherwise the same Byzantine ones could delay
    /// each transfer until the blocks after its snapshot are purged.
    pub(crate) fn end(&mut self) {
        *self = Transfer { downloads: std::mem::take(&mut self.downloads), ..Transfer::default() };
    }

    /// Returns how long to wait for offers once at most f validators are still computing the root.
    ///
    /// BFT-24: these may be Byzantine, but they may also be honest and needed for f + 1 offers. Their delay grows with
    /// the size of the data, so the timeout is a multiple of the time that the others took.
    fn timeout_ms(&self) -> u64 {
        let base_ms = TIMEOUT_MS << (self.attempts / 4).min(2);
        planted!(SlowRootAbandoned => return base_ms);
        base_ms.max(self.hashing_ms << (1 + 2 * self.unfinished.min(3)))
    }

    /// Returns the height to request now, if a request is due. `height` is the highest height known to be decided, and
    /// `is_progressing` is whether blocks are being decided.
    pub(crate) fn next_request(
        &mut self,
        height: u64,
        is_progressing: bool,
        config: &ClusterConfig,
        now: u64,
    ) -> Option<u64> {
        self.offers.retain(|_, (_, at)| now < *at + TIMEOUT_MS);
        let seen = std::mem::replace(&mut self.seen, height);
        if seen < height {
            self.grown_at = now;
        }
        if let Some((requested, since)) = self.requested.filter(|_| self.download.is_none()) {
            let count =
                |predicate: fn(&OfferStatus) -> bool| self.offers.values().filter(|(it, _)| predicate(it)).count();
            let is_rejected =
                count(|it| *it == OfferStatus::Unavailable) > config.validators().count() - config.tolerance() - 2;
            let hashing = count(|it| *it == OfferStatus::Hashing);
            // Require f + 1 responses, so that Byzantine nodes alone cannot keep this node waiting.
            if hashing > config.tolerance() {
                self.hashing_ms += now.saturating_sub(since);
            }
            if hashing > config.tolerance() || seen < height.min(requested) {
                self.requested = self.requested.map(|(height, _)| (height, now));
            } else if is_rejected {
                (self.requested, self.rejections) = (None, self.rejections + 1);
            } else if now > since + self.timeout_ms() {
                (self.requested, self.attempts) = (None, self.attempts + 1);
                self.unfinished += u32::from(hashing > 0 && self.hashing_ms > 0 && self.failed.is_empty());
                // Byzantine nodes may not report that the request was too late.
                self.rejections += u32::from(height > requested);
            }
        }
        if self.requested.is_none() && height > 0 && now >= self.sent_at + RESEND_MS / 5 {
            // Votes alone do not prove progress: they are also resent during a halt, which this node's absence may be
            // causing.
            let ahead = if is_progressing && now < self.grown_at + TIMEOUT_MS {
                (AHEAD_MIN << self.rejections.min(8)).min(AHEAD_MAX / 2)
            } else {
                0
            };
            (self.requested, self.sent_at, self.hashing_ms) = (Some((height + ahead, now)), 0, 0);
            self.offers.clear();
            self.failed.clear();
        }
        let (height, _) = self.requested.filter(|_| self.sent_at == 0 || now >= self.sent_at + RESEND_MS)?;
        self.sent_at = now.max(1);
        Some(height)
    }

    /// Records a validator's response to the snapshot request.
    pub(crate) fn on_offer(&mut self, from: NodeId, height: u64, status: OfferStatus, now: u64) {
        if self.requested.is_some_and(|(requested, _)| requested == height) {
            self.offers.insert(from, (status, now));
        }
    }

    /// Starts the download if f + 1 validators have made the same offer. Returns the download task.
    pub(crate) fn start(
        &mut self,
        me: NodeId,
        config: &ClusterConfig,
        io: &Io,
    ) -> Option<impl Future<Output = Result<(), String>> + use<>> {
        let ready = self.offers.iter().filter_map(|(node, (status, _))| match status {
            OfferStatus::Ready(handle, offer) => Some((*node, *handle, offer)),
            OfferStatus::Unavailable | OfferStatus::Hashing => None,
        });
        let is_trusted = |offer| ready.clone().filter(|(.., other)| *other == offer).count() > config.tolerance();
        let senders = ready
            .clone()
            .filter(|(node, _, offer)| self.download.is_none() && !self.failed.contains(node) && is_trusted(*offer));
        let failures = |node: &NodeId| self.failures.get(node).copied().unwrap_or(0);
        let (from, handle, offer) = senders.min_by_key(|(node, ..)| (failures(node), self.downloads.get(node)))?;
        let failures = failures(&from);
        *self.downloads.entry(from).or_default() += 1;
        let download = Arc::new(Download {
            from,
            install: RandomId::generate(),
            offer: (**offer).clone(),
            bytes: AtomicU64::new(0),
        });
        self.download = Some(download.clone());
        let (route, io) = (io.route(me, from), io.clone());
        Some(async move { download.receive(&io, route, handle, failures).await })
    }

    /// Records that the sender failed, so that the next validator with the same offer is tried.
    pub(crate) fn fail(&mut self, reason: String, now: u64) {
        if let Some(download) = self.download.take() {
            self.failed.insert(download.from);
            *self.failures.entry(download.from).or_default() += 1;
        }
        self.requested = self.requested.map(|(height, _)| (height, now));
        self.failure = Some(reason);
    }

    /// Returns the number of failed transfers.
    pub(crate) fn failures(&self) -> u64 {
        self.failures.values().sum()
    }
}

impl Download {
    async fn receive(&self, io: &Io, route: Route, handle: RandomId, failures: u64) -> Result<(), String> {
        let store = async |request| match io.link.request(request).await {
            StorageResponse::Failed { message } => Err(message),
            _ => Ok(()),
        };
        // Only the sender's time counts. A slow local disk would otherwise make every sender fail.
        let (install, mut waited) = (self.install, Duration::ZERO);
        store(StorageRequest::BeginSealed { group: GROUP, install, seal: self.offer.seal }).await?;
        let bytes_max = self.offer.bytes + CHAIN_BYTES_PER_ENTRY * (self.offer.tip.entries + 1);
        let (mut cursor, mut number) = (Some(Bytes::new()), 0);
        while let Some(next) = cursor {
            let started = rt::now();
            let chunk = self.read_chunk(io, route, handle, next).await?;
            waited += rt::now().saturating_duration_since(started);
            let chunk_bytes: usize = chunk.entries.iter().map(|(key, value)| key.len() + value.len()).sum();
            let bytes = self.bytes.fetch_add(chunk_bytes as u64, Ordering::Relaxed) + chunk_bytes as u64;
            if bytes > bytes_max {
                return Err("the snapshot is larger than the validators announced".into());
            }
            if waited > time_allowed(bytes, failures) {
                return Err("the sender is too slow".into());
            }
            cursor = chunk.next.clone();
            install_chunk(|request| io.link.request(request), install, number, chunk).await?;
            number += 1;
        }
        Ok(())
    }

    async fn read_chunk(
        &self,
        io: &Io,
        route: Route,
        snapshot: RandomId,
        cursor: Bytes,
    ) -> Result<SnapshotChunk, String> {
        let addr = io.rpc.addresses().get(self.from).unwrap_or_default();
        for timeout in CHUNK_TIMEOUTS {
            let request = Request::Chain(ChainRequest::ReadSnapshot { snapshot, cursor: cursor.clone() });
            match rt::timeout(timeout, io.rpc.call(io.rpc.bulk_channel(&addr), &addr, route, request)).await {
                Ok(Ok(Response::Chain(ChainResponse::Chunk(chunk)))) => return Ok(chunk),
                Ok(Ok(_)) => return Err("the sender returned an unexpected response".into()),
                Ok(Err(error)) => return Err(error.to_string()),
                Err(_) => {}
            }
        }
        Err("the sender did not respond".into())
    }
}
