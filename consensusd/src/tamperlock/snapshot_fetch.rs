//! Gets a copy of another replica's state for a rebuild, and checks it. The group runs on meanwhile: it votes, and stores the log.

use super::compare::ballots;
use super::vote::Ballot;
use super::{Group, majority, unexpected};
use crate::messages::tamperlock::{ChainRequest, ChainResponse};
use crate::replica::{Intake, Replica, Snapshots};
use crate::rt;
use bytes::Bytes;
use futures::future::join;
use mareedb_ipc::wire::lasting::log::{SnapshotChunk, SnapshotMeta};
use mareedb_ipc::wire::lasting::tamperlock::{Difference, Head, Quarantine};
use mareedb_ipc::wire::storage::{StorageAnswer, StorageRequest};
use mareedb_ipc::wire::{NodeId, RandomId};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// Time limits of the attempts at one part: a response is lost with its connection.
const ATTEMPT_LIMITS: [Duration; 3] = [Duration::from_secs(3), Duration::from_secs(10), Duration::from_secs(30)];
/// Pause after an attempt that has failed.
const ATTEMPT_PAUSE: Duration = Duration::from_millis(500);
/// So long a copy waits for this replica's log: storaged drops one that is not used for twice as long.
const LOG_WAIT: Duration = Duration::from_secs(300);
/// So long it waits for a log that does not grow.
const LOG_STALL: Duration = Duration::from_secs(20);
/// Pause between two looks at the log.
const LOG_PAUSE: Duration = Duration::from_millis(20);

/// A copy that is under way.
pub struct Pull {
    /// The source.
    pub from: NodeId,
    /// The quarantine that it is to end.
    pub quarantine: Quarantine,
    /// Id of the transfer.
    pub install: RandomId,
    bytes: AtomicU64,
    awaits_log: AtomicBool,
    is_cancelled: AtomicBool,
}

impl Pull {
    /// Nothing is received yet.
    pub fn new(from: NodeId, quarantine: Quarantine) -> Arc<Pull> {
        Arc::new(Pull {
            from,
            quarantine,
            install: RandomId::draw(),
            bytes: AtomicU64::new(0),
            awaits_log: AtomicBool::new(false),
            is_cancelled: AtomicBool::new(false),
        })
    }

    /// Received so far.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// What the replica takes from its leader meanwhile, if it took `before` when the copy began. `has_room`: its log is not full.
    pub fn intake(&self, before: Intake, has_room: bool) -> Intake {
        Intake {
            // A copy that is whole needs the log up to its end.
            entries: has_room || self.awaits_log.load(Ordering::Relaxed),
            // TL-5: they were allowed for a quarantine that has changed.
            snapshots: (self.check_wanted()).map_or(Snapshots::None, |()| before.snapshots),
        }
    }

    /// Ends it after the part that is under way.
    pub fn cancel(&self) {
        self.is_cancelled.store(true, Ordering::Relaxed);
    }

    /// # Errors
    /// It was cancelled.
    pub fn check_wanted(&self) -> Result<(), String> {
        if self.is_cancelled.load(Ordering::Relaxed) {
            return Err("it is not needed any more".into());
        }
        Ok(())
    }

    /// Gets the copy. Returns what it holds, once storaged has it whole and it may replace the state.
    ///
    /// # Errors
    /// Why there is none that may be used.
    pub async fn run(&self, group: &Group, replica: &Replica) -> Result<SnapshotMeta, String> {
        let opened = group.ask(self.from, ChainRequest::OpenCopy, ATTEMPT_LIMITS[1]);
        let (copy, meta, size) = match opened.await? {
            ChainResponse::Opened { copy, meta, size } => (copy, meta, size),
            other => return Err(unexpected(&other)),
        };
        let receive = async {
            check_history(replica, &meta).await?;
            self.receive(group, copy).await
        };
        // The roots are asked for at once: after a long copy their leaves may be pruned.
        let (received, ballots) = join(receive, ballots(group, size)).await;
        // The source closes it by itself after a while.
        let close = ChainRequest::CloseCopy { copy };
        let _ = group.ask(self.from, close, ATTEMPT_LIMITS[0]).await;
        self.check(received?, &ballots, majority(&group.members))?;
        self.await_log(replica, &meta).await?;
        Ok(meta)
    }

    /// Returns the head of the copy's chain, to which storaged has held its pairs.
    async fn receive(&self, group: &Group, copy: RandomId) -> Result<Head, String> {
        // Its replica may have been dropped, and another one made.
        self.check_wanted()?;
        let install = self.install;
        let begin = StorageRequest::BeginRebuild { group: group.id, install };
        group.storage(begin).await?;
        let mut cursor = Some(Bytes::new());
        for number in 0.. {
            let Some(next) = cursor else { break };
            let chunk = self.read_part(group, copy, next).await?;
            let pairs = chunk.entries.iter();
            let bytes: usize = pairs.map(|(key, value)| key.len() + value.len()).sum();
            cursor = chunk.next.clone();
            let part = StorageRequest::InstallChunk { install, number, chunk };
            group.storage(part).await?;
            self.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        }
        match group.storage(StorageRequest::ReceivedHead { install }).await? {
            StorageAnswer::Head(head) => Ok(head),
            other => Err(unexpected(&other)),
        }
    }

    async fn read_part(&self, group: &Group, copy: RandomId, cursor: Bytes) -> Result<SnapshotChunk, String> {
        let mut failure = String::new();
        for limit in ATTEMPT_LIMITS {
            self.check_wanted()?;
            let cursor = cursor.clone();
            let read = ChainRequest::ReadCopy { copy, cursor };
            match group.ask(self.from, read, limit).await {
                Ok(ChainResponse::Part(chunk)) => return Ok(chunk),
                Ok(other) => return Err(unexpected(&other)),
                Err(why) => failure = why,
            }
            rt::sleep(ATTEMPT_PAUSE).await;
        }
        Err(failure)
    }

    /// TL-5: the copy reaches beyond the difference, and a majority of the voters has its root.
    fn check(&self, head: Head, ballots: &[Ballot], majority: usize) -> Result<(), String> {
        if self.quarantine.order.is_some_and(|it| it.from.is_some()) {
            return Ok(());
        }
        let needed = match self.quarantine.cause.difference() {
            Some(Difference::Chain { leaf, .. }) => leaf + 1,
            Some(Difference::Seal(seal)) => seal.size,
            None => 0,
        };
        if head.size < needed {
            return Err("it ends before the difference".into());
        }
        let agree = ballots.iter().filter(|it| it.is_witness() && it.root == head.root);
        if agree.count() < majority {
            return Err("no majority has signed its root".into());
        }
        Ok(())
    }

    /// Waits until this replica's log has the copy's last entry: the source may have applied it before it came here.
    async fn await_log(&self, replica: &Replica, meta: &SnapshotMeta) -> Result<(), String> {
        self.awaits_log.store(true, Ordering::Relaxed);
        let began = rt::now();
        let (mut grown_at, mut before) = (began, None);
        while rt::now() < (grown_at + LOG_STALL).min(began + LOG_WAIT) {
            self.check_wanted()?;
            let last = replica.log().last();
            if last >= meta.last_applied {
                return Ok(());
            }
            if last > before {
                (grown_at, before) = (rt::now(), last);
            }
            rt::sleep(LOG_PAUSE).await;
        }
        Err("this node's log does not reach it. If the leader has purged what it lacks, transfer leadership to the source".into())
    }
}

/// Spares a copy that storaged would refuse in the end (TL-6). It passes with the leader's next append if those entries were never committed.
async fn check_history(replica: &Replica, meta: &SnapshotMeta) -> Result<(), String> {
    if let Some(end) = meta.last_applied
        && (replica.log().bypasses(end).await).map_err(|error| error.to_string())?
    {
        return Err(format!(
            "this node's log contradicts the source's at entry {}. If that lasts, the others were put back to an older state: \
             keep this node's directory, and replace the node",
            end.index
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tamperlock::testing::{SEAL, ballots, signed};
    use mareedb_ipc::wire::lasting::tamperlock::{QuarantineCause, RebuildOrder};

    fn pull(cause: QuarantineCause, order: Option<RebuildOrder>) -> Arc<Pull> {
        let quarantine = Quarantine { cause, since_unix_ms: 0, order };
        Pull::new(NodeId(2), quarantine)
    }

    /// TL-5
    #[test]
    fn a_copy_needs_a_majority_and_must_reach_the_difference_unless_its_source_was_named() {
        let at_leaf = Difference::Chain { leaf: SEAL.size - 1, index: 0, revision: None };
        for difference in [at_leaf, Difference::Seal(SEAL)] {
            let is_taken = |order, size, roots| {
                let pull = pull(QuarantineCause::Outvoted(difference), order);
                let head = signed(size, b'A').head;
                pull.check(head, &ballots(roots, 3), 2).is_ok()
            };
            for order in [None, Some(RebuildOrder { from: None })] {
                assert!(is_taken(order, SEAL.size, "AA"));
                assert!(!is_taken(order, SEAL.size - 1, "AA"));
                for roots in ["A", "Aa", "ABB", "ABCA"] {
                    assert!(!is_taken(order, SEAL.size, roots), "{roots}");
                }
            }
            let from = Some(NodeId(2));
            assert!(is_taken(Some(RebuildOrder { from }), 1, "ABB"));
        }
    }

    #[test]
    fn a_full_log_takes_entries_only_for_a_copy_that_is_whole() {
        let pull = pull(QuarantineCause::Ordered, None);
        let full = pull.intake(Intake::ALL, false);
        // Where the leader has purged what the log lacks, only its snapshot helps.
        assert_eq!((full.entries, full.snapshots), (false, Snapshots::All));
        assert_eq!(pull.intake(full, true), Intake::ALL);
        pull.awaits_log.store(true, Ordering::Relaxed);
        assert_eq!(pull.intake(full, false), Intake::ALL);
        pull.cancel();
        assert_eq!(pull.intake(Intake::ALL, true).snapshots, Snapshots::None);
    }
}
