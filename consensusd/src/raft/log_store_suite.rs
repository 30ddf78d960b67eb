//! Runs openraft's storage test suite against consensusd's log store, with real rings and a real storaged on disk.
//!
//! All tests share one storaged, and each gets its own group. An in-memory state machine is used, because the suite
//! applies entries that were never in a log, whereas the real state machine reads its entries from the log.

use super::convert::{log_id, position};
use super::log_store::LogStore;
use super::tail_cache::TailCache;
use super::{C, Reply};
use crate::storage::empty_replica;
use crate::storage::log_link::LogLink;
use futures::{Stream, TryStreamExt};
use mareedb_config::Config;
use mareedb_ipc::testing::NodeInProcess;
use mareedb_ipc::wire::stable::log::KeyRange;
use mareedb_ipc::wire::storage::{FromStorage, StorageRequest, StorageResponse, ToStorage};
use mareedb_ipc::wire::{GroupId, LogPosition, ReplicaId};
use mareedb_ipc::{Channel, Doorbell, ExitCode, Receiver, RingSizes, Role, Topology, Waiter};
use openraft::alias::{EntryOf, LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf, VoteOf};
use openraft::entry::RaftEntry;
use openraft::storage::{EntryResponder, IOFlushed, RaftLogStorage, RaftStateMachine};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::{EntryPayload, LogState, OptionalSend, RaftLogReader, RaftSnapshotBuilder, StorageError};
use std::fmt::Debug;
use std::io;
use std::ops::{Range, RangeBounds};
use std::os::unix::thread::JoinHandleExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Notify;

/// Adapts the log store to two things that the suite does but Raft never does.
///
/// - The suite purges unapplied entries, even past the end of the log. storaged rejects a purge beyond what its state
///   machine has persisted (STO-PURGE), so the log and the state machine are first filled up to the purge index.
/// - The suite starts a log at index 1, but the log store allows no holes (RAFT-2). The missing entries are added and
///   hidden from the suite.
#[derive(Clone)]
struct Log {
    store: LogStore,
    link: Arc<LogLink>,
    group: GroupId,
    /// Entries before this index are hidden.
    hidden: Arc<AtomicU64>,
}

impl Log {
    async fn fill(&mut self, term: u64, indexes: Range<u64>) -> Result<(), io::Error> {
        if indexes.is_empty() {
            return Ok(());
        }
        let blank = |index| EntryOf::<C>::new_blank(log_id(LogPosition { term, index }));
        let entries: Vec<_> = indexes.map(blank).collect();
        self.store.append(entries, IOFlushed::<C>::noop()).await
    }
}

impl RaftLogReader<C> for Log {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<EntryOf<C>>, io::Error> {
        let hidden = self.hidden.load(Ordering::Relaxed);
        let mut entries = self.store.try_get_log_entries(range).await?;
        entries.retain(|entry| entry.index() >= hidden);
        Ok(entries)
    }
    async fn read_vote(&mut self) -> Result<Option<VoteOf<C>>, io::Error> {
        self.store.read_vote().await
    }
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<EntryOf<C>>, io::Error> {
        self.store.limited_get_log_entries(start, end).await
    }
}

impl RaftLogStorage<C> for Log {
    type LogReader = Log;
    async fn get_log_state(&mut self) -> Result<LogState<C>, io::Error> {
        self.store.get_log_state().await
    }
    async fn get_log_reader(&mut self) -> Log {
        self.clone()
    }
    async fn save_vote(&mut self, vote: &VoteOf<C>) -> Result<(), io::Error> {
        self.store.save_vote(vote).await
    }
    async fn save_committed(&mut self, committed: Option<LogIdOf<C>>) -> Result<(), io::Error> {
        self.store.save_committed(committed).await
    }
    async fn read_committed(&mut self) -> Result<Option<LogIdOf<C>>, io::Error> {
        self.store.read_committed().await
    }
    async fn append<I>(&mut self, entries: I, callback: IOFlushed<C>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = EntryOf<C>> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut entries = entries.into_iter().peekable();
        let first = entries.peek().map(|entry| position(&entry.log_id()));
        if let Some(LogPosition { term, index }) = first
            && self.store.last().is_none()
        {
            self.hidden.store(index, Ordering::Relaxed);
            self.fill(term, 0..index).await?;
        }
        self.store.append(entries, callback).await
    }
    async fn truncate_after(&mut self, last: Option<LogIdOf<C>>) -> Result<(), io::Error> {
        self.store.truncate_after(last).await
    }
    async fn purge(&mut self, upto: LogIdOf<C>) -> Result<(), io::Error> {
        let group = self.group;
        let next = self.store.last().map_or(0, |last| last.index + 1);
        let LogPosition { term, .. } = position(&upto);
        self.fill(term, next..upto.index + 1).await?;
        for request in [
            StorageRequest::Apply { group, results_from: u64::MAX, upto: position(&upto) },
            StorageRequest::BuildSnapshot { group },
        ] {
            if let StorageResponse::Failed { message } = self.link.request(request).await {
                return Err(io::Error::other(message));
            }
        }
        self.store.purge(upto).await
    }
}

#[derive(Clone, Default)]
struct Machine {
    applied: Option<LogIdOf<C>>,
    membership: StoredMembershipOf<C>,
}

impl RaftSnapshotBuilder<C> for Machine {
    type SnapshotData = ();
    async fn build_snapshot(&mut self) -> Result<SnapshotOf<C, ()>, io::Error> {
        Ok(SnapshotOf::<C, ()> {
            meta: SnapshotMetaOf::<C> { last_log_id: self.applied, last_membership: self.membership.clone() },
            snapshot: (),
        })
    }
}

impl RaftStateMachine<C> for Machine {
    type SnapshotData = ();
    type SnapshotBuilder = Self;
    async fn applied_state(&mut self) -> Result<(Option<LogIdOf<C>>, StoredMembershipOf<C>), io::Error> {
        Ok((self.applied, self.membership.clone()))
    }
    async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<C>, io::Error>> + Unpin + OptionalSend,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            self.applied = Some(entry.log_id());
            if let EntryPayload::Membership(membership) = entry.payload {
                self.membership = StoredMembershipOf::<C>::new(self.applied, membership);
            }
            if let Some(responder) = responder {
                responder.send(Reply(bytes::Bytes::new()));
            }
        }
        Ok(())
    }
    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }
    async fn install_snapshot(&mut self, meta: &SnapshotMetaOf<C>, _snapshot: ()) -> Result<(), io::Error> {
        self.applied = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        Ok(())
    }
    async fn get_current_snapshot(&mut self) -> Result<Option<SnapshotOf<C, ()>>, io::Error> {
        Ok(match self.applied {
            Some(_) => Some(self.build_snapshot().await?),
            None => None,
        })
    }
}

struct Groups {
    link: Arc<LogLink>,
    /// The size of the tail cache. With a small cache, most reads go to storaged.
    cache_bytes: usize,
    next: Arc<AtomicU32>,
}

impl StoreBuilder<C, Log, Machine> for Groups {
    async fn build(&self) -> Result<((), Log, Machine), StorageError<C>> {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        let (group, replica) = (GroupId(number), ReplicaId(number.into()));
        let range = KeyRange::full();
        let create = ToStorage::CreateReplica { group, replica, range: range.clone() };
        self.link.send_durably(&create).await;
        let state = empty_replica(group, replica, range);
        let log = Log {
            store: LogStore::recovered(self.link.clone(), &state, TailCache::new(self.cache_bytes), usize::MAX),
            link: self.link.clone(),
            group,
            hidden: Arc::default(),
        };
        Ok(((), log, Machine::default()))
    }
}

/// Stops [`pump`] when dropped, including during a panic.
struct StopGuard<'a>(&'a AtomicBool);
impl Drop for StopGuard<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Runs the part of consensusd's main loop that drives the log channel.
fn pump(link: &LogLink, mut receiver: Receiver, doorbell: &Doorbell, stop: &AtomicBool) {
    while !stop.load(Ordering::Relaxed) {
        while let Some((message, upto)) = receiver.try_recv::<FromStorage>().unwrap() {
            receiver.release(upto);
            link.receive(message);
        }
        let idle = link.progress().unwrap() & receiver.arm().unwrap();
        if idle {
            doorbell.wait(Some(Duration::from_millis(50)));
            doorbell.drain();
        }
    }
}

#[test]
fn openrafts_log_suite_over_storaged() {
    let _ = tracing_subscriber::fmt().with_test_writer().try_init();
    let dir = tempfile::tempdir().unwrap();
    let mut config = Config::default();
    config.server.data_dir = dir.path().to_str().unwrap().into();
    config.storage.segment_bytes = 2 << 20;
    let json = serde_json::to_string(&config).unwrap();
    let topology = Topology { shards: 1, readers: 1, workers: 0, sizes: RingSizes::uniform(4 << 20) };
    let node = NodeInProcess::new(topology, &json);
    let mut consensus = node.attach(Role::Consensus);
    let storage = node.attach(Role::Storage);
    let storaged = std::thread::spawn(move || mareedb_storaged::run(storage, &config));

    let wake = Arc::new(Notify::new());
    let channel = Channel::Log(0);
    let link = LogLink::new(consensus.sender(Role::Storage, channel), wake.clone());
    let receiver = consensus.receiver(Role::Storage, channel);
    let doorbell = consensus.doorbell(Waiter::Consensus);
    let ringer = consensus.ringer(Waiter::Consensus);
    consensus.ring_all_doorbells();
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| pump(&link, receiver, &doorbell, &stop));
        let _stop_guard = StopGuard(&stop);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let suite = async {
            tokio::spawn(async move {
                loop {
                    wake.notified().await;
                    ringer.ring();
                }
            });
            let next = Arc::new(AtomicU32::new(1));
            for cache_bytes in [1 << 20, 1] {
                let link = link.clone();
                let groups = Groups { link, cache_bytes, next: next.clone() };
                Box::pin(Suite::test_all(groups)).await?;
            }
            Ok::<(), StorageError<C>>(())
        };
        // If storaged exited, the suite would wait forever.
        let exited = async {
            let mut interval = tokio::time::interval(Duration::from_millis(50));
            while !storaged.is_finished() {
                interval.tick().await;
            }
        };
        runtime.block_on(async {
            tokio::select! {
                tested = suite => tested.unwrap(),
                () = exited => panic!("storaged exited unexpectedly"),
            }
        });
    });
    // storaged blocks the signal and waits for it in its own thread, so no other thread receives it.
    // SAFETY: the thread has not been joined, so its id is valid.
    let result = unsafe { libc::pthread_kill(storaged.as_pthread_t(), libc::SIGTERM) };
    assert_eq!(result, 0);
    assert_eq!(storaged.join().unwrap(), ExitCode::Done);
}
