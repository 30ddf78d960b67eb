//! ETCD-14: a serializable read reflects every earlier response of its node.
//!
//! The leader responds to a forwarded request before this node's replica has applied it, and a restarted storaged
//! returns to an older state. Serializable reads therefore require a log index that covers the reported revisions.
//! The highest of them is also on gatewayd's status page, which outlives the process, and storaged saves it from there
//! for the next start of the node.
//!
//! No revision shows whether the replica has a compaction or the last responses of a previous process. Only the leader
//! can confirm that, so it is asked immediately: by the time of the next read, the quorum may be gone.

use super::{EtcdError, EtcdService};
use crate::router::ReadFrom;
use bytes::Bytes;
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::etcd::{PageQuery, Span};
use mareedb_ipc::{Gauge, StatusPageReader, StatusPageWriter};
use mareedb_planted::planted;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// The interval at which a read that waits for the leader checks that there still is one.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// What this node has told its clients.
pub(super) struct Reported {
    state: Mutex<State>,
    /// A revision that `state` and the status page have reached. Most responses report no higher one, and need no lock.
    recorded: AtomicU64,
    event_added: Notify,
    status_page: OnceLock<StatusPageWriter>,
    storage_page: OnceLock<StatusPageReader>,
}

#[derive(Clone, Copy, Default)]
struct State {
    /// The highest revision in a response.
    revision: Revision,
    /// The number of events that `revision` does not show: compactions, and those of the previous process.
    events: u64,
    /// The era of the log that `index` refers to.
    era: u64,
    /// A log index, and the revision and the number of events that it is known to cover.
    index: u64,
    covered_revision: Revision,
    covered_events: u64,
}

impl Reported {
    pub(super) fn new() -> Reported {
        let state = Mutex::new(State { events: 1, ..State::default() });
        Reported {
            state,
            recorded: AtomicU64::new(0),
            event_added: Notify::new(),
            status_page: OnceLock::new(),
            storage_page: OnceLock::new(),
        }
    }

    pub(super) fn revision(&self) -> Revision {
        self.state.lock().revision
    }

    pub(super) fn add(&self, revision: Revision) {
        // Pairs with the release below.
        if revision.0 <= self.recorded.load(Ordering::Acquire) {
            return;
        }
        let mut state = self.state.lock();
        if revision > state.revision {
            state.revision = revision;
            if let Some(status_page) = self.status_page.get() {
                status_page.set(Gauge::EtcdRevision, revision.0);
            }
            self.recorded.store(revision.0, Ordering::Release);
        }
    }

    pub(super) fn add_compaction(&self) {
        self.state.lock().events += 1;
        self.event_added.notify_one();
    }

    /// Forgets what was covered if the group has been recovered, because its log may now end before the index.
    pub(super) fn set_era(&self, era: u64) {
        let mut state = self.state.lock();
        if era > state.era {
            *state = State { era, revision: state.revision, events: state.events + 1, ..State::default() };
            self.event_added.notify_one();
        }
    }

    /// Returns the highest revision that the node reported before it started. It is valid once storaged has responded.
    fn saved(&self) -> Revision {
        Revision(self.storage_page.get().map_or(0, |page| page.get(Gauge::EtcdRevision)))
    }

    /// Records what an index covers, unless it was requested in an earlier era.
    fn cover(&self, era: u64, index: u64, revision: Revision, events: u64) -> ReadFrom {
        let mut state = self.state.lock();
        if era == state.era {
            state.index = state.index.max(index);
            state.covered_revision = state.covered_revision.max(revision);
            state.covered_events = state.covered_events.max(events);
        }
        ReadFrom::Index(index)
    }
}

impl EtcdService {
    /// Adopts the highest revision that previous processes have reported, and records later ones for the next process.
    pub(crate) fn share_revisions(&self, status_page: StatusPageWriter, storage_page: StatusPageReader) {
        self.reported.storage_page.get_or_init(|| storage_page);
        self.reported.add(Revision(status_page.reader().get(Gauge::EtcdRevision)));
        self.reported.status_page.get_or_init(|| status_page);
    }

    /// Covers each event as soon as the local replica has it. Runs until the process exits.
    pub(crate) async fn cover_events(self: Arc<Self>) {
        loop {
            let known = *self.reported.state.lock();
            let index = self.router.await_etcd_replica().await;
            self.reported.cover(known.era, index, Revision(0), known.events);
            self.reported.event_added.notified().await;
        }
    }

    /// Returns the state that a serializable read must reflect. It needs a leader only if the local replica lacks a
    /// revision that this node has reported.
    pub(super) async fn serializable_from(&self, deadline: Instant) -> Result<ReadFrom, EtcdError> {
        let known = *self.reported.state.lock();
        let span = Span::new(Bytes::new(), Bytes::new());
        let query = PageQuery { span, revision: None, limit: 0, keys_only: true, counts: false };
        // Boxed, so that it does not enlarge the future of every read.
        let probe = |from, until| Box::pin(self.router.read_etcd_page(&query, from, until));
        loop {
            if known.covered_events == known.events || !self.finds_leader().await {
                planted!(ResponsesForgotten => return Ok(ReadFrom::Index(known.index)));
                // Any index from a leader covers the responses from before the node started.
                let covers_saved = known.covered_events > 0;
                if covers_saved && known.covered_revision >= known.revision {
                    return Ok(ReadFrom::Index(known.index));
                }
                let page = probe(ReadFrom::Index(known.index), deadline).await??;
                if page.newest >= known.revision && (covers_saved || page.newest >= self.reported.saved()) {
                    return Ok(self.reported.cover(known.era, page.applied_index, page.newest, 0));
                }
            }
            let leaderless = async {
                tokio::time::sleep(CHECK_INTERVAL).await;
                while self.finds_leader().await {
                    tokio::time::sleep(CHECK_INTERVAL).await;
                }
            };
            tokio::select! {
                biased;
                page = probe(ReadFrom::Quorum, deadline) => {
                    let page = page??;
                    return Ok(self.reported.cover(known.era, page.applied_index, page.newest, known.events));
                }
                () = leaderless => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::daemons::tests::later;
    use crate::router::tests::{TestNode, view};
    use futures::FutureExt;
    use mareedb_config::Config;
    use mareedb_ipc::wire::ETCD_GROUP;
    use mareedb_ipc::wire::gateway::FromConsensus;
    use mareedb_ipc::wire::stable::etcd::{Page, ScanPage};
    use mareedb_ipc::wire::stable::forwarded::ReadError;
    use mareedb_ipc::wire::stable::local_query::{LocalQuery, LocalQueryKind, LocalQueryResponse};
    use mareedb_ipc::wire::view::GroupView;
    use mareedb_planted::{Fault, plant};
    use std::pin::pin;
    use tokio::time::timeout_at;

    fn etcd_leader() -> TestNode {
        let (mut node, mut view) = (TestNode::new(Config::default()), view(1, 1));
        view.groups.push(GroupView { id: ETCD_GROUP, ..view.groups[1].clone() });
        node.consensus_sends(&FromConsensus::View(Box::new(view)));
        node
    }

    /// Responds with revision 5 at index 0, and with revision 9 at index 1, which is the leader's read index.
    fn page(query: &LocalQuery) -> LocalQueryResponse {
        let (newest, applied_index) = (Revision(5 + 4 * query.min_index), query.min_index);
        let page = Page { items: Vec::new(), count: 0, next: None, newest, applied_index };
        match query.kind {
            LocalQueryKind::EtcdPage(_) => LocalQueryResponse::EtcdPage(page),
            _ => LocalQueryResponse::EtcdScan(ScanPage { page, value_bytes: Vec::new() }),
        }
    }

    /// Returns the index for a read after `prepare`.
    async fn index_after(is_restarted: bool, prepare: impl Fn(&EtcdService)) -> ReadFrom {
        let mut node = etcd_leader();
        let etcd = node.services.etcd.clone();
        etcd.reported.cover(0, 0, Revision(0), (!is_restarted).into());
        prepare(&etcd);
        node.serve_queries(etcd.serializable_from(later()), |_, query| Ok(page(query))).await.unwrap()
    }

    #[tokio::test]
    async fn etcd_14_a_serializable_read_asks_the_leader_only_if_its_replica_may_lack_a_response() {
        let (local, leader) = (ReadFrom::Index(0), ReadFrom::Index(1));
        assert_eq!(index_after(false, |etcd| _ = etcd.header(Revision(5))).await, local);
        assert_eq!(index_after(false, |etcd| _ = etcd.header(Revision(6))).await, leader);
        assert_eq!(index_after(false, |etcd| etcd.reported.add_compaction()).await, leader);
        assert_eq!(index_after(true, |_| {}).await, leader);
        plant(Some(Fault::ResponsesForgotten));
        assert_eq!(index_after(false, |etcd| _ = etcd.header(Revision(6))).await, local);
    }

    #[tokio::test]
    async fn a_read_does_not_wait_for_an_index_that_a_recovery_has_discarded() {
        let mut node = etcd_leader();
        let etcd = node.services.etcd.clone();
        etcd.reported.cover(0, 500, Revision(5), 1);
        let mut recovered = view(1, 1);
        recovered.groups.push(GroupView { id: ETCD_GROUP, term: 1 << 32, ..recovered.groups[1].clone() });
        node.consensus_sends(&FromConsensus::View(Box::new(recovered)));
        assert!(futures::poll!(pin!(etcd.clone().track_leader())).is_pending());
        // This response was requested before the recovery.
        etcd.reported.cover(0, 501, Revision(5), 2);
        for _ in 0..2 {
            let from = node.serve_queries(etcd.serializable_from(later()), |_, query| Ok(page(query))).await;
            assert_eq!(from.unwrap(), ReadFrom::Index(1));
        }
    }

    #[tokio::test]
    async fn a_start_and_a_compaction_are_covered_before_a_read_needs_the_leader() {
        let mut node = etcd_leader();
        let etcd = node.services.etcd.clone();
        let mut task = pin!(etcd.clone().cover_events());
        for events in [1, 2] {
            let covered = async {
                while etcd.reported.state.lock().covered_events < events {
                    assert!(futures::poll!(task.as_mut()).is_pending());
                    tokio::task::yield_now().await;
                }
            };
            // An index that the replica has not applied would block reads if the leader were lost.
            let mut queries = 0;
            let covered = node.serve_queries(timeout_at(later(), covered), |_, query| {
                queries += 1;
                match (queries, events) {
                    (1, _) => Err(ReadError::NotApplied.into()),
                    (_, 1) => Ok(page(query)),
                    // An interrupted import stays in this state.
                    _ => Err(ReadError::Restoring.into()),
                }
            });
            covered.await.expect("the event should be covered without a read");
            assert!(queries > 1);
            assert_eq!(etcd.serializable_from(later()).now_or_never().unwrap().unwrap(), ReadFrom::Index(1));
            etcd.reported.add_compaction();
        }
    }

    #[tokio::test]
    async fn etcd_14_a_restarted_gateway_knows_the_responses_of_its_predecessor() {
        let status_page = mareedb_ipc::testing::NodeInProcess::small("{}").memory().status_page();
        // As on a node without a leader, the restart itself is no reason to ask one.
        let start = |etcd: &EtcdService| etcd.share_revisions(status_page.clone(), status_page.reader());
        for (revision, expected) in [(5, 0), (6, 1)] {
            let predecessor = TestNode::new(Config::default());
            start(&predecessor.services.etcd);
            predecessor.services.etcd.header(Revision(revision));
            assert_eq!(index_after(false, &start).await, ReadFrom::Index(expected));
        }
    }
}
