//! Tracks the replicas that this node's watches have read from, and detects when one turns out to be faulty (WATCH-6).
//!
//! A node without a replica of a partition reads from the partition's leader. That replica may be found faulty after it
//! has lost leadership, so it is checked for as long as this node has watches.

use super::feed::Feeds;
use bytes::Bytes;
use futures::future::join_all;
use mareedb_ipc::wire::stable::forwarded::ReadError;
use mareedb_ipc::wire::stable::local_query::{
    ChangesQuery, Detail, Filter, LocalQuery, LocalQueryError, LocalQueryKind, LocalQueryResponse, Position,
};
use mareedb_ipc::wire::stable::log::KeyRange;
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
    /// The partition's keys when it was first read, which include those that splits have moved since.
    range: KeyRange,
    queried_at: Instant,
}

#[derive(Default)]
pub(super) struct Sources {
    known: HashMap<Source, SourceState>,
    faulty_count: u64,
    /// The number of the latest fault that affected each key range.
    faults: HashMap<(Bytes, Bytes), u64>,
}

impl Sources {
    /// Returns the number of replicas that were quarantined or rebuilt after being read.
    pub(super) fn faulty_count(&self) -> u64 {
        self.faulty_count
    }

    /// Returns the number of the latest such replica that had keys of this filter, or 0. The watches of those keys are
    /// closed when it increases.
    pub(super) fn last_fault(&self, filter: &Filter) -> u64 {
        let overlaps = |(start, end): &(Bytes, Bytes)| {
            filter.within(&KeyRange { start: start.clone(), end: end.clone(), epoch: 0 }).is_some()
        };
        self.faults.iter().filter(|(range, _)| overlaps(range)).map(|(_, number)| *number).max().unwrap_or(0)
    }

    /// Records a replica's response to a request for the changes of a partition with this `range`.
    pub(super) fn record(
        &mut self,
        source: Source,
        range: &KeyRange,
        response: &Result<LocalQueryResponse, LocalQueryError>,
    ) {
        let faulty = match response {
            Ok(LocalQueryResponse::Changes(page)) => {
                let (rebuild, queried_at) = (page.rebuild, Instant::now());
                let new = || SourceState { rebuild, range: range.clone(), queried_at };
                let known = self.known.entry(source).or_insert_with(new);
                known.queried_at = queried_at;
                // A missing rebuild id is not a fault: a new replica on the same node has never been rebuilt.
                let was_rebuilt = std::mem::replace(&mut known.rebuild, rebuild) != rebuild && rebuild.is_some();
                was_rebuilt.then(|| known.range.clone())
            }
            Err(LocalQueryError::Quarantined(_)) => self.known.remove(&source).map(|known| known.range),
            Err(LocalQueryError::Read(ReadError::NoReplica(_))) => {
                self.known.remove(&source);
                None
            }
            _ => None,
        };
        if let Some(range) = faulty {
            self.faulty_count += 1;
            self.faults.insert((range.start, range.end), self.faulty_count);
        }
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
        let due = {
            let mut sources = feeds.sources.lock();
            // WATCH-6: read these under the lock, or a replica that another thread has just recorded could be lost.
            let (has_watches, view) = (feeds.watches() > 0, feeds.router.view());
            let is_member =
                |node| view.as_ref().is_none_or(|view| view.members.is_empty() || view.member(node).is_some());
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
    feeds.sources.lock().record((group, node), &KeyRange::full(), &response);
}

#[cfg(test)]
mod tests {
    use super::*;
    use mareedb_ipc::wire::stable::local_query::ChangesPage;

    /// WATCH-6, PART-9
    #[test]
    fn a_fault_affects_the_keys_that_were_read_from_the_replica_and_no_others() {
        let (mut sources, source) = (Sources::default(), (GroupId(2), NodeId(1)));
        let range = |end: &'static str| KeyRange { start: "m".into(), end: end.into(), epoch: 2 };
        let page = ChangesPage {
            changes: Vec::new(),
            upto: Position::after(Revision(1)),
            previous_omitted: false,
            applied_index: 1,
            newest: Revision(1),
            rebuild: None,
        };
        sources.record(source, &range("y"), &Ok(LocalQueryResponse::Changes(page)));
        // The partition is split before its replica is found to be damaged.
        sources.record(source, &range("t"), &Err(LocalQueryError::Quarantined("damaged".into())));
        let fault = |(start, end): (&'static str, &'static str)| {
            sources.last_fault(&Filter::new(vec![(start.into(), end.into())], None))
        };
        assert_eq!([("a", "m"), ("n", "o"), ("u", "v"), ("y", "")].map(fault), [0, 1, 1, 0]);
    }
}
