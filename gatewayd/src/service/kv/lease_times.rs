//! Adds the expiry time to leased keys outside the first partition, which alone knows it.
//!
//! PART-9: a read never fails for lack of that time, and waits only briefly for it. Any earlier time of the lease is
//! still one before which the key cannot expire.

use super::KvService;
use crate::auth::ReadConsistency;
use crate::router::Freshness;
use mareedb_api::v1;
use mareedb_ipc::wire::FIRST_DATA_GROUP;
use mareedb_ipc::wire::stable::local_query::LeaseStatus;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// The time that another node gets to respond. It may have failed without this node knowing yet.
const REMOTE_TIMEOUT: Duration = Duration::from_millis(250);
/// The time that this node's own replica gets.
const LOCAL_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of leases that a page reads for each item that the previous one has served. Reading them costs less than
/// a further query.
const LEASES_PER_ITEM: u64 = 64;

fn lacks_time(item: &v1::Item) -> bool {
    item.lease != 0 && item.expires_unix_ms == 0
}

/// Returns the items in the results of a transaction.
pub(super) fn items_of(results: &mut [v1::OpResult]) -> Vec<&mut v1::Item> {
    let mut items = Vec::new();
    for result in results {
        match &mut result.result {
            Some(v1::op_result::Result::Get(get)) => items.extend(&mut get.item),
            Some(v1::op_result::Result::Range(range)) => items.extend(&mut range.items),
            Some(v1::op_result::Result::Take(take)) => items.extend(&mut take.item),
            _ => {}
        }
    }
    items
}

impl KvService {
    /// Fills in the expiry times of the items whose leases are live.
    pub(crate) async fn fill_lease_times(
        &self,
        mut items: Vec<&mut v1::Item>,
        freshness: Freshness,
        deadline: Instant,
    ) {
        items.retain(|item| lacks_time(item));
        if items.is_empty() {
            return;
        }
        let first = self.router.partition_of(b"").range;
        items.retain(|item| !first.contains(&item.key));
        items.sort_by_key(|item| item.lease);
        let mut fresh = match freshness {
            Freshness::Linearizable => ReadConsistency::Linearizable,
            Freshness::AtMost(_) | Freshness::Stale => ReadConsistency::Local,
        };
        let (mut done, mut limit, now) = (0, 1, Instant::now());
        // Half of the remaining time is left for the response, however many pages are needed.
        let deadline = now + deadline.saturating_duration_since(now) / 2;
        while done < items.len() {
            // Boxed, because most reads do not get here.
            let page = Box::pin(self.read_leases(items[done].lease, limit, fresh, deadline)).await;
            let Some(page) = page else {
                if std::mem::replace(&mut fresh, ReadConsistency::Local) == ReadConsistency::Local {
                    return;
                }
                continue;
            };
            let Some(last) = page.last() else { return };
            let end = done + items[done..].partition_point(|item| item.lease <= last.id).max(1);
            for item in &mut items[done..end] {
                if let Ok(at) = page.binary_search_by_key(&item.lease, |lease| lease.id) {
                    item.expires_unix_ms = page[at].unix_ms;
                }
            }
            // The pages grow only while the wanted leases lie close together.
            limit = self.router.page_items(LEASES_PER_ITEM * (end - done) as u64);
            done = end;
            // The replica that has responded has just caught up.
            fresh = ReadConsistency::Local;
        }
    }

    /// Returns a page of the live leases, or `None` if the first partition does not respond promptly.
    async fn read_leases(
        &self,
        from: u64,
        limit: u32,
        fresh: ReadConsistency,
        deadline: Instant,
    ) -> Option<Vec<LeaseStatus>> {
        let is_local = fresh == ReadConsistency::Local
            && self.router.has_local_replica(FIRST_DATA_GROUP)
            && !self.router.lacks_data_of(FIRST_DATA_GROUP);
        if !is_local && self.router.is_down(FIRST_DATA_GROUP) {
            return None;
        }
        // Half of the remaining time is left for the local replica.
        let (now, timeout) = (Instant::now(), if is_local { LOCAL_TIMEOUT } else { REMOTE_TIMEOUT });
        let until = now + timeout.min(deadline.saturating_duration_since(now) / 2);
        timeout_at(until, self.router.leases_from(from, limit, fresh, until)).await.ok()?.ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::daemons::tests::later;
    use crate::router::tests::{TestNode, split_view};
    use mareedb_ipc::wire::gateway::FromConsensus;
    use mareedb_ipc::wire::stable::local_query::{LocalQueryKind, LocalQueryResponse};
    use mareedb_ipc::wire::{NodeId, ReplicaId};

    #[tokio::test]
    async fn part_9_the_time_of_a_lease_is_read_locally_while_the_first_partition_has_no_leader() {
        for has_leader in [true, false] {
            let (mut node, mut view) = (TestNode::new(Default::default()), split_view());
            view.groups.iter_mut().for_each(|group| group.replicas = vec![(ReplicaId(1), NodeId(1), true)]);
            if !has_leader {
                view.groups.iter_mut().filter(|it| it.id == FIRST_DATA_GROUP).for_each(|it| it.leader = None);
            }
            node.consensus_sends(&FromConsensus::View(Box::new(view)));
            let leased = |(key, lease): (&'static str, u64)| v1::Item { key: key.into(), lease, ..Default::default() };
            let mut items = [("a", 2), ("n", 9), ("o", 2), ("p", 3), ("q", 2), ("r", 11), ("s", 0)].map(leased);
            let (services, mut indexes) = (node.services.clone(), Vec::new());
            let filling = services.kv.fill_lease_times(items.iter_mut().collect(), Freshness::Linearizable, later());
            let served = node.serve_queries(filling, |_, query| {
                let LocalQueryKind::Leases { from, limit } = query.kind else { panic!("{query:?}") };
                indexes.push(query.min_index);
                let status = |id| LeaseStatus { id, ttl_ms: 1, unix_ms: 100 * id, by: String::new() };
                let live = [1, 2, 4, 5, 6, 7, 8, 9].into_iter().filter(|id| *id >= from);
                Ok(LocalQueryResponse::Leases(live.take(limit as usize).map(status).collect()))
            });
            served.await;
            assert_eq!(items.map(|item| item.expires_unix_ms), [0, 900, 200, 0, 200, 0, 0]);
            assert_eq!(indexes[0], u64::from(has_leader), "only a leader gives a read index");
        }
    }

    #[tokio::test]
    async fn the_times_of_scattered_leases_take_few_queries() {
        let (mut node, mut view) = (TestNode::new(Default::default()), split_view());
        view.groups.iter_mut().for_each(|group| group.replicas = vec![(ReplicaId(1), NodeId(1), true)]);
        node.consensus_sends(&FromConsensus::View(Box::new(view)));
        let leased = |number: u64| v1::Item { key: "x".into(), lease: 10 * number, ..Default::default() };
        let (services, mut items, mut queries) = (node.services.clone(), Vec::from_iter((1..=100).map(leased)), 0);
        let filling = services.kv.fill_lease_times(items.iter_mut().collect(), Freshness::Stale, later());
        let served = node.serve_queries(filling, |_, query| {
            let LocalQueryKind::Leases { from, limit } = query.kind else { panic!("{query:?}") };
            queries += 1;
            let status = |id| LeaseStatus { id, ttl_ms: 1, unix_ms: id, by: String::new() };
            Ok(LocalQueryResponse::Leases((from..=1_000).take(limit as usize).map(status).collect()))
        });
        served.await;
        assert!(items.iter().all(|item| item.expires_unix_ms == item.lease));
        assert!(queries <= 4, "{queries}");
    }
}
