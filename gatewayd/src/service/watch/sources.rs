//! Tracks the replicas that this node's watches have read from, and detects when one turns out to be faulty (WATCH-6).
//!
//! A node without a replica of a partition reads from the partition's leader. That replica may be found faulty after it
//! has lost leadership, so it is checked for as long as this node has watches.

use super::feed::Feeds;
use futures::future::join_all;
use mareedb_ipc::wire::stable::forwarded::ReadError;
use mareedb_ipc::wire::stable::local_query::{
    ChangesQuery, Detail, Filter, LocalQuery, LocalQueryError, LocalQueryKind, LocalQueryResponse, Position,
};
use mareedb_ipc::wire::{GroupId, NodeId, Revision};
use std::collections::HashMap;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The interval between rounds of checks, and the timeout of each check.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of replicas checked per round.
const CHECKS_PER_ROUND: usize = 64;

/// A group's replica on a node.
type Source = (GroupId, NodeId);

struct SourceState {
    /// Identifies the replica's last rebuild.
    rebuild: Option<u64>,
    queried_at: Instant,
}

#[derive(Default)]
pub(super) struct Sources {
    known: HashMap<Source, SourceState>,
    faulty_count: u64,
}

impl Sources {
    /// Returns the number of replicas that were quarantined or rebuilt after being read. Watches are closed when it
    /// changes.
    pub(super) fn faulty_count(&self) -> u64 {
        self.faulty_count
    }

    /// Records a replica's response to a request for changes.
    pub(super) fn record(&mut self, source: Source, response: &Result<LocalQueryResponse, LocalQueryError>) {
        let is_faulty = match response {
            Ok(LocalQueryResponse::Changes(page)) => {
                let before =
                    self.known.insert(source, SourceState { rebuild: page.rebuild, queried_at: Instant::now() });
                // A missing rebuild id is not a fault: a new replica on the same node has never been rebuilt.
                page.rebuild.is_some() && before.is_some_and(|before| before.rebuild != page.rebuild)
            }
            Err(LocalQueryError::Quarantined(_)) => self.known.remove(&source).is_some(),
            Err(LocalQueryError::Read(ReadError::NoReplica(_))) => {
                self.known.remove(&source);
                false
            }
            _ => false,
        };
        self.faulty_count += u64::from(is_faulty);
    }

    /// Returns the least recently queried replicas that are due for a check, and marks them as queried.
    fn take_due(&mut self) -> Vec<Source> {
        let mut due: Vec<_> =
            self.known.iter_mut().filter(|(_, it)| it.queried_at.elapsed() > CHECK_INTERVAL).collect();
        due.sort_unstable_by_key(|(_, known)| known.queried_at);
        due.truncate(CHECKS_PER_ROUND);
        due.iter_mut().for_each(|(_, known)| known.queried_at = Instant::now());
        due.into_iter().map(|(source, _)| *source).collect()
    }
}

/// Keeps checking the replicas that watches no longer read from.
pub(super) async fn check_former(feeds: &Feeds) {
    loop {
        sleep(CHECK_INTERVAL).await;
        let (has_watches, view) = (feeds.watches() > 0, feeds.router.view());
        let is_member = |node| view.as_ref().is_none_or(|view| view.members.is_empty() || view.member(node).is_some());
        let due = {
            let mut sources = feeds.sources.lock();
            sources.known.retain(|(_, node), _| has_watches && is_member(*node));
            sources.take_due()
        };
        join_all(due.into_iter().map(|source| check(feeds, source))).await;
    }
}

/// Requests an empty page, which still names the replica's last rebuild.
async fn check(feeds: &Feeds, (group, node): Source) {
    let query = LocalQueryKind::Changes(ChangesQuery {
        after: Position::after(Revision(0)),
        until: Revision(0),
        filter: Filter::new(Vec::new(), None),
        detail: Detail::Index,
        target_bytes: 0,
    });
    let local_query = LocalQuery { group, epoch: 0, min_index: 0, kind: query };
    let response = feeds.router.query_node(node, local_query, false, Instant::now() + CHECK_INTERVAL).await;
    feeds.sources.lock().record((group, node), &response);
}
