//! Fetches and verifies another replica's snapshot for a rebuild. Meanwhile the local replica keeps voting and storing
//! log entries.

use super::compare::ballots;
use super::vote::Ballot;
use super::{Group, majority, unexpected};
use crate::messages::tamperlock::{ChainRequest, ChainResponse};
use crate::replica::{AcceptPolicy, Replica, SnapshotSources};
use crate::rt;
use crate::storage::chunks::install_chunk;
use bytes::Bytes;
use futures::future::join;
use mareedb_ipc::wire::stable::log::{SnapshotChunk, SnapshotMeta};
use mareedb_ipc::wire::stable::tamperlock::{Difference, Head, Quarantine, QuarantineCause};
use mareedb_ipc::wire::storage::{StorageRequest, StorageResponse};
use mareedb_ipc::wire::{NodeId, RandomId};
use mareedb_planted::planted;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// Timeouts of the successive attempts to read one chunk. A response is lost if its connection closes.
const ATTEMPT_TIMEOUTS: [Duration; 3] = [Duration::from_secs(3), Duration::from_secs(10), Duration::from_secs(30)];
/// Delay after a failed attempt.
const ATTEMPT_PAUSE: Duration = Duration::from_millis(500);
/// Maximum time to wait for the local log to reach the snapshot. storaged discards an unused snapshot after twice this
/// time.
const LOG_WAIT: Duration = Duration::from_secs(300);
/// Maximum time to wait for a log that is not growing.
const LOG_STALL: Duration = Duration::from_secs(20);
/// Interval at which the log is polled.
const LOG_PAUSE: Duration = Duration::from_millis(20);

/// A snapshot fetch in progress.
pub struct SnapshotFetch {
    /// The source.
    pub from: NodeId,
    /// The quarantine that this fetch is meant to resolve.
    pub quarantine: Quarantine,
    /// Id of the transfer.
    pub install: RandomId,
    bytes: AtomicU64,
    awaits_log: AtomicBool,
    is_cancelled: AtomicBool,
}

impl SnapshotFetch {
    /// Creates a fetch that has not started yet.
    pub fn new(from: NodeId, quarantine: Quarantine) -> Arc<SnapshotFetch> {
        Arc::new(SnapshotFetch {
            from,
            quarantine,
            install: RandomId::generate(),
            bytes: AtomicU64::new(0),
            awaits_log: AtomicBool::new(false),
            is_cancelled: AtomicBool::new(false),
        })
    }

    /// Returns the number of bytes received so far.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Returns what the replica accepts from its leader during the fetch. `before` is what it accepted when the fetch
    /// started, and `has_space` is true unless its log is full.
    pub fn intake(&self, before: AcceptPolicy, has_space: bool) -> AcceptPolicy {
        AcceptPolicy {
            // A complete snapshot needs the log up to its last entry.
            entries: has_space || self.awaits_log.load(Ordering::Relaxed),
            // TL-5: after a cancellation, the quarantine for which snapshots were allowed has changed.
            snapshots: (self.check_not_cancelled()).map_or(SnapshotSources::None, |()| before.snapshots),
        }
    }

    /// Cancels the fetch after the current chunk.
    pub fn cancel(&self) {
        self.is_cancelled.store(true, Ordering::Relaxed);
    }

    /// Checks that the fetch is still needed.
    ///
    /// # Errors
    /// Returns an error if the fetch was cancelled.
    pub fn check_not_cancelled(&self) -> Result<(), String> {
        if self.is_cancelled.load(Ordering::Relaxed) {
            return Err("the snapshot transfer was cancelled".into());
        }
        Ok(())
    }

    /// Fetches the snapshot. Returns its metadata once storaged has all of it and it may replace the local state.
    ///
    /// # Errors
    /// Returns an error if the snapshot cannot be fetched or must not be used.
    pub async fn run(&self, group: &Group, replica: &Replica) -> Result<SnapshotMeta, String> {
        let opened = group.call_peer(self.from, ChainRequest::OpenSnapshot, ATTEMPT_TIMEOUTS[1]);
        let (snapshot, meta, size) = match opened.await? {
            ChainResponse::Opened { snapshot, meta, size } => (snapshot, meta, size),
            other => return Err(unexpected(&other)),
        };
        let receive = async {
            check_history(replica, &meta).await?;
            self.receive(group, snapshot).await
        };
        // Request the roots concurrently, because their leaves may be pruned by the end of a long transfer.
        let (received, ballots) = join(receive, ballots(group, size)).await;
        // Errors are ignored, because the source eventually closes the snapshot itself.
        let close = ChainRequest::CloseSnapshot { snapshot };
        let _ = group.call_peer(self.from, close, ATTEMPT_TIMEOUTS[0]).await;
        self.check(received?, &ballots, majority(&group.members))?;
        self.await_log(replica, &meta).await?;
        Ok(meta)
    }

    /// Receives the snapshot and returns the head of its chain, against which storaged has verified the key-value
    /// pairs.
    async fn receive(&self, group: &Group, snapshot: RandomId) -> Result<Head, String> {
        // The replica may have been dropped and a new one created.
        self.check_not_cancelled()?;
        let install = self.install;
        let begin = StorageRequest::BeginRebuild { group: group.id, install };
        group.storage(begin).await?;
        let mut cursor = Some(Bytes::new());
        for number in 0.. {
            let Some(next) = cursor else { break };
            let chunk = self.read_chunk(group, snapshot, next).await?;
            let pairs = chunk.entries.iter();
            let bytes: usize = pairs.map(|(key, value)| key.len() + value.len()).sum();
            cursor = chunk.next.clone();
            install_chunk(|request| group.link.request(request), install, number, chunk).await?;
            self.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        }
        match group.storage(StorageRequest::ReceivedHead { install }).await? {
            StorageResponse::Head(head) => Ok(head),
            other => Err(unexpected(&other)),
        }
    }

    async fn read_chunk(&self, group: &Group, snapshot: RandomId, cursor: Bytes) -> Result<SnapshotChunk, String> {
        let mut failure = String::new();
        for limit in ATTEMPT_TIMEOUTS {
            self.check_not_cancelled()?;
            let cursor = cursor.clone();
            let read = ChainRequest::ReadSnapshot { snapshot, cursor };
            match group.call_peer(self.from, read, limit).await {
                Ok(ChainResponse::Chunk(chunk)) => return Ok(chunk),
                Ok(other) => return Err(unexpected(&other)),
                Err(reason) => failure = reason,
            }
            rt::sleep(ATTEMPT_PAUSE).await;
        }
        Err(failure)
    }

    /// TL-5: checks that the snapshot extends past the divergence and that a majority of the voters has its root.
    fn check(&self, head: Head, ballots: &[Ballot], majority: usize) -> Result<(), String> {
        planted!(SnapshotUnconfirmed => return Ok(()));
        // A discarded replica has no state to protect, and catches up like any other that is behind.
        let is_discarded = self.quarantine.cause == QuarantineCause::Discarded;
        if is_discarded || self.quarantine.order.is_some_and(|it| it.from.is_some()) {
            return Ok(());
        }
        let needed = match self.quarantine.cause.difference() {
            Some(Difference::Chain { leaf, .. }) => leaf + 1,
            Some(Difference::Seal(seal)) => seal.size,
            None => 0,
        };
        if head.size < needed {
            return Err("the snapshot ends before the point where the replicas diverged".into());
        }
        let agree = ballots.iter().filter(|it| it.is_witness() && it.root == head.root);
        if agree.count() < majority {
            return Err("no majority has signed the snapshot's root".into());
        }
        Ok(())
    }

    /// Waits until the local log contains the snapshot's last entry, which the source may have applied before it
    /// arrived here.
    async fn await_log(&self, replica: &Replica, meta: &SnapshotMeta) -> Result<(), String> {
        self.awaits_log.store(true, Ordering::Relaxed);
        let started = rt::now();
        let (mut grown_at, mut before) = (started, None);
        while rt::now() < (grown_at + LOG_STALL).min(started + LOG_WAIT) {
            self.check_not_cancelled()?;
            let last = replica.log().last();
            if last >= meta.last_applied {
                return Ok(());
            }
            if last > before {
                (grown_at, before) = (rt::now(), last);
            }
            rt::sleep(LOG_PAUSE).await;
        }
        Err("this node's log has not caught up with the snapshot. If the leader has purged the missing entries, \
             transfer leadership to the source node"
            .into())
    }
}

/// Avoids fetching a snapshot that storaged would reject (TL-6). If the conflicting entries were never committed, the
/// leader's next append resolves the conflict.
async fn check_history(replica: &Replica, meta: &SnapshotMeta) -> Result<(), String> {
    if let Some(end) = meta.last_applied
        && (replica.log().bypasses(end).await).map_err(|error| error.to_string())?
    {
        return Err(format!(
            "this node's log contradicts the source's at entry {}. If this persists, the other nodes were rolled \
             back to an older state: keep this node's data directory and replace the node",
            end.index
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tamperlock::testing::{SEAL, ballots, signed};
    use mareedb_ipc::wire::stable::tamperlock::RebuildOrder;

    fn fetch(cause: QuarantineCause, order: Option<RebuildOrder>) -> Arc<SnapshotFetch> {
        let quarantine = Quarantine { cause, since_unix_ms: 0, order };
        SnapshotFetch::new(NodeId(2), quarantine)
    }

    /// TL-5
    #[test]
    fn snapshot_needs_a_majority_and_must_cover_the_divergence_unless_its_source_is_explicit() {
        let at_leaf = Difference::Chain { leaf: SEAL.size - 1, index: 0, revision: None };
        for difference in [at_leaf, Difference::Seal(SEAL)] {
            let is_accepted = |order, size, roots| {
                let fetch = fetch(QuarantineCause::Outvoted(difference), order);
                let head = signed(size, b'A').head;
                fetch.check(head, &ballots(roots, 3), 2).is_ok()
            };
            for order in [None, Some(RebuildOrder { from: None })] {
                assert!(is_accepted(order, SEAL.size, "AA"));
                assert!(!is_accepted(order, SEAL.size - 1, "AA"));
                for roots in ["A", "Aa", "ABB", "ABCA"] {
                    assert!(!is_accepted(order, SEAL.size, roots), "{roots}");
                }
            }
            let from = Some(NodeId(2));
            assert!(is_accepted(Some(RebuildOrder { from }), 1, "ABB"));
        }
    }

    #[test]
    fn full_log_accepts_entries_only_for_a_complete_snapshot() {
        let fetch = fetch(QuarantineCause::Ordered, None);
        let full = fetch.intake(AcceptPolicy::ALL, false);
        // If the leader has purged the missing entries, only its snapshot can help.
        assert_eq!((full.entries, &full.snapshots), (false, &SnapshotSources::All));
        assert_eq!(fetch.intake(full.clone(), true), AcceptPolicy::ALL);
        fetch.awaits_log.store(true, Ordering::Relaxed);
        assert_eq!(fetch.intake(full, false), AcceptPolicy::ALL);
        fetch.cancel();
        assert_eq!(fetch.intake(AcceptPolicy::ALL, true).snapshots, SnapshotSources::None);
    }
}
