//! Gets a snapshot for this node: when the others' logs have passed it, when it joins, and when its copy is in quarantine.
//!
//! BFT-6: it believes a root, a tip and a configuration only when more validators have offered them alike than can lie. The pairs come from one
//! of those, and storaged holds them to that root.

use super::snapshot_offers::AHEAD_MAX;
use crate::bft::io::{GROUP, Io};
use crate::bft_types::config::ClusterConfig;
use crate::bft_types::messages::{Offer, Offered};

use crate::messages::tamperlock::{ChainRequest, ChainResponse};
use crate::rpc::frame::{Request, Response, Route};
use crate::rt;
use bytes::Bytes;
use mareedb_ipc::wire::lasting::log::SnapshotChunk;
use mareedb_ipc::wire::storage::{StorageAnswer, StorageRequest};
use mareedb_ipc::wire::{NodeId, RandomId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The wish is sent again so often.
const RESEND_MS: u64 = 250;
/// Another height is named when too few validators have taken this one up within so long, or up to four times that.
const LIMIT_MS: u64 = 2_000;
/// While blocks are decided, the first wish is so many heights ahead. That doubles each time that it has come too late.
const AHEAD_MIN: u64 = 8;
/// Time limits of the attempts at one part: a response is lost with its connection.
const PART_LIMITS: [Duration; 2] = [Duration::from_secs(2), Duration::from_secs(6)];
/// A sender has so long, beside the time for its bytes.
const GRACE_MS: u64 = 8_000;
/// The rate that a sender has to keep up at first, and the lowest one, in bytes a millisecond.
const BYTES_PER_MS: (u64, u64) = (8_192, 64);
/// What an entry adds to a snapshot beside the sealed pairs, at most: its leaf, and the hashes above it.
const CHAIN_BYTES_PER_ENTRY: u64 = 64;

/// How long a sender that has failed so often may take for so many bytes. Each failure quarters its rate. The senders take turns, so that a liar
/// may be slow only when the honest ones are.
pub(crate) fn time_allowed(bytes: u64, failures: u64) -> Duration {
    let rate = (BYTES_PER_MS.0 >> (2 * failures.min(8))).max(BYTES_PER_MS.1);
    Duration::from_millis((1 + failures) * (GRACE_MS + bytes / rate))
}

/// A snapshot that is being received.
pub(crate) struct Receiving {
    pub(crate) from: NodeId,
    pub(crate) install: RandomId,
    pub(crate) offer: Offer,
    pub(crate) bytes: AtomicU64,
}

/// The wish for a snapshot.
#[derive(Default)]
pub(crate) struct Transfer {
    /// The height that is named, and since when.
    wish: Option<(u64, u64)>,
    /// The newest decided height at the last look.
    seen: u64,
    /// When that last grew.
    grown_at: u64,
    /// Wishes that too few have answered in time.
    attempts: u32,
    /// Wishes that came too late.
    refusals: u32,
    sent_at: u64,
    offers: BTreeMap<NodeId, (Offered, u64)>,
    /// Senders that have failed at this height.
    failed: BTreeSet<NodeId>,
    /// How often each one has at all.
    failures: BTreeMap<NodeId, u64>,
    pub(crate) receiving: Option<Arc<Receiving>>,
    /// Why the last transfer failed.
    pub(crate) failure: Option<String>,
}

impl Transfer {
    /// The height to send a wish for now. `height`: one that is decided, and as new as is known. `is_moving`: blocks are decided.
    pub(crate) fn wish(&mut self, height: u64, is_moving: bool, config: &ClusterConfig, now: u64) -> Option<u64> {
        self.offers.retain(|_, (_, at)| now < *at + LIMIT_MS);
        let seen = std::mem::replace(&mut self.seen, height);
        if seen < height {
            self.grown_at = now;
        }
        if let Some((wished, since)) = self.wish.filter(|_| self.receiving.is_none()) {
            let count = |which: fn(&Offered) -> bool| self.offers.values().filter(|(it, _)| which(it)).count();
            let is_refused = count(|it| *it == Offered::No) > config.validators().count() - config.tolerance() - 2;
            // Liars alone cannot keep it waiting.
            let is_under_way = count(|it| *it == Offered::Hashing) > config.tolerance() || seen < height.min(wished);
            if is_under_way {
                self.wish = self.wish.map(|(height, _)| (height, now));
            } else if is_refused {
                (self.wish, self.refusals) = (None, self.refusals + 1);
            } else if now > since + (LIMIT_MS << (self.attempts / 4).min(2)) {
                (self.wish, self.attempts) = (None, self.attempts + 1);
                // Liars need not say that it came too late.
                self.refusals += u32::from(height > wished);
            }
        }
        if self.wish.is_none() && height > 0 && now >= self.sent_at + RESEND_MS / 5 {
            // Votes are sent again while nothing is decided, perhaps for lack of this very node.
            let ahead = if is_moving && now < self.grown_at + LIMIT_MS {
                (AHEAD_MIN << self.refusals.min(8)).min(AHEAD_MAX / 2)
            } else {
                0
            };
            (self.wish, self.sent_at) = (Some((height + ahead, now)), 0);
            self.offers.clear();
            self.failed.clear();
        }
        let (height, _) = self.wish.filter(|_| self.sent_at == 0 || now >= self.sent_at + RESEND_MS)?;
        self.sent_at = now.max(1);
        Some(height)
    }

    /// Takes a validator's answer.
    pub(crate) fn offered(&mut self, from: NodeId, height: u64, offered: Offered, now: u64) {
        if self.wish.is_some_and(|(wished, _)| wished == height) {
            self.offers.insert(from, (offered, now));
        }
    }

    /// Begins to receive, if enough validators agree. Returns the task that does so.
    pub(crate) fn begin(
        &mut self,
        me: NodeId,
        config: &ClusterConfig,
        io: &Io,
    ) -> Option<impl Future<Output = Result<(), String>> + use<>> {
        let ready = self.offers.iter().filter_map(|(node, (offered, _))| match offered {
            Offered::Ready(handle, offer) => Some((*node, *handle, offer)),
            Offered::No | Offered::Hashing => None,
        });
        let is_believed = |offer| ready.clone().filter(|(.., other)| *other == offer).count() > config.tolerance();
        let senders = ready
            .clone()
            .filter(|(node, _, offer)| self.receiving.is_none() && !self.failed.contains(node) && is_believed(*offer));
        let failures = |node: &NodeId| self.failures.get(node).copied().unwrap_or(0);
        let (from, handle, offer) = senders.min_by_key(|(node, ..)| failures(node))?;
        let failures = failures(&from);
        let receiving =
            Arc::new(Receiving { from, install: RandomId::draw(), offer: (**offer).clone(), bytes: AtomicU64::new(0) });
        self.receiving = Some(receiving.clone());
        let (route, io) = (io.route(me, from), io.clone());
        Some(async move { receiving.receive(&io, route, handle, failures).await })
    }

    /// The sender has failed. The next one that has offered the same is tried.
    pub(crate) fn fail(&mut self, why: String, now: u64) {
        if let Some(receiving) = self.receiving.take() {
            self.failed.insert(receiving.from);
            *self.failures.entry(receiving.from).or_default() += 1;
        }
        self.wish = self.wish.map(|(height, _)| (height, now));
        self.failure = Some(why);
    }

    /// How many transfers have failed.
    pub(crate) fn failures(&self) -> u64 {
        self.failures.values().sum()
    }
}

impl Receiving {
    async fn receive(&self, io: &Io, route: Route, handle: RandomId, failures: u64) -> Result<(), String> {
        let store = async |request| match io.link.request(request).await {
            StorageAnswer::Failed { message } => Err(message),
            _ => Ok(()),
        };
        let (install, began) = (self.install, rt::now());
        store(StorageRequest::BeginSealed { group: GROUP, install, seal: self.offer.seal }).await?;
        let bytes_max = self.offer.bytes + CHAIN_BYTES_PER_ENTRY * (self.offer.tip.entries + 1);
        let (mut cursor, mut number) = (Some(Bytes::new()), 0);
        while let Some(next) = cursor {
            let chunk = self.read_part(io, route, handle, next).await?;
            let more: usize = chunk.entries.iter().map(|(key, value)| key.len() + value.len()).sum();
            let bytes = self.bytes.fetch_add(more as u64, Ordering::Relaxed) + more as u64;
            if bytes > bytes_max {
                return Err("it is larger than the validators have said".into());
            }
            if rt::now() > began + time_allowed(bytes, failures) {
                return Err("its sender is too slow".into());
            }
            cursor = chunk.next.clone();
            store(StorageRequest::InstallChunk { install, number, chunk }).await?;
            number += 1;
        }
        Ok(())
    }

    async fn read_part(&self, io: &Io, route: Route, copy: RandomId, cursor: Bytes) -> Result<SnapshotChunk, String> {
        let addr = io.rpc.addresses().get(self.from).unwrap_or_default();
        for limit in PART_LIMITS {
            let request = Request::Chain(ChainRequest::ReadCopy { copy, cursor: cursor.clone() });
            match rt::timeout(limit, io.rpc.call(io.rpc.bulk_way(&addr), &addr, route, request)).await {
                Ok(Ok(Response::Chain(ChainResponse::Part(chunk)))) => return Ok(chunk),
                Ok(Ok(_)) => return Err("its sender answers something else".into()),
                Ok(Err(error)) => return Err(error.to_string()),
                Err(_) => {}
            }
        }
        Err("its sender does not answer".into())
    }
}
