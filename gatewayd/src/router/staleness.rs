//! Bounded-staleness reads (`max_staleness_ms`), which this node serves using a cached read index.
//!
//! A replica that has applied a read index reflects every write acknowledged before that index was requested. The time
//! of the request therefore bounds the replica's staleness using only the local clock (LIN-4). While such reads keep
//! arriving, the node refreshes the index before it becomes too old for them.

use crate::auth::ReadConsistency;
use mareedb_api::{ApiError, ErrorCode};
use mareedb_ipc::wire::GroupId;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::time::Duration;

/// The writes that a read must reflect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freshness {
    /// Every write acknowledged before the read started.
    Linearizable,
    /// Every write acknowledged at least this long before the read started.
    AtMost(Duration),
    /// Only the writes that this node has applied.
    Stale,
}

impl Freshness {
    /// Returns how current the permissions must be that authorize the read.
    pub(super) fn of_policy(self) -> ReadConsistency {
        match self {
            Freshness::Linearizable => ReadConsistency::Linearizable,
            Freshness::AtMost(max_age) => ReadConsistency::Bounded(max_age),
            Freshness::Stale => ReadConsistency::Local,
        }
    }

    pub(super) fn max_age(self) -> Option<Duration> {
        match self {
            Freshness::AtMost(max_age) => Some(max_age),
            Freshness::Linearizable | Freshness::Stale => None,
        }
    }

    /// Returns the age that a response reports, given the known `age` of its data. A linearizable read reports none.
    pub(crate) fn age_ms(self, age: Option<Duration>) -> Option<u64> {
        let age = match self {
            Freshness::Linearizable => return None,
            Freshness::AtMost(limit) => age.map_or(limit, |age| age.min(limit)),
            Freshness::Stale => age?,
        };
        u64::try_from(age.as_micros().div_ceil(1000)).ok()
    }

    /// Returns the error for a read that no node could serve before its deadline.
    pub(super) fn final_error(self, error: ApiError) -> ApiError {
        if self.max_age().is_none() || error.code != ErrorCode::NoQuorum {
            return error;
        }
        let reason = format!(
            "this node's data may be older than max_staleness_ms allows, and no leader is reachable: {}",
            error.message
        );
        ApiError::new(ErrorCode::NotReady, reason).with_remedy(
            "Use another node, increase max_staleness_ms, or set consistency=stale to read whatever this node has.",
        )
    }
}

/// The read indexes received from leaders, by group.
#[derive(Default)]
pub(super) struct KnownIndexes(Mutex<HashMap<GroupId, Vec<KnownIndex>>>);

/// A read index and the time at which it was requested.
#[derive(Clone, Copy, Debug)]
struct KnownIndex {
    started_us: u64,
    index: u64,
}

/// The cached index selected for a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Known {
    /// The index that has to be applied.
    pub(super) index: u64,
    /// The time at which the newest cached index was requested.
    pub(super) last_us: u64,
}

impl KnownIndexes {
    /// Adds an index whose request started at `started_us`.
    pub(super) fn add(&self, group: GroupId, started_us: u64, index: u64) {
        let mut groups = self.0.lock();
        let known = groups.entry(group).or_default();
        // Requests to two leaders may overlap and complete out of order.
        if known.last().is_some_and(|last| last.started_us >= started_us) {
            return;
        }
        known.push(KnownIndex { started_us, index });
        // Thin out old entries, keeping one for each doubling of the age.
        let age = |known: &[KnownIndex], at: usize| started_us - known[at].started_us;
        let mut at = 1;
        while at + 1 < known.len() {
            if age(known, at - 1) <= 2 * age(known, at + 1) {
                known.remove(at);
            } else {
                at += 1;
            }
        }
    }

    /// Returns the start time of the latest request whose index is at most `index`.
    pub(super) fn last_upto(&self, group: GroupId, index: u64) -> Option<u64> {
        let groups = self.0.lock();
        let last = groups.get(&group)?.iter().rfind(|known| known.index <= index)?;
        Some(last.started_us)
    }

    /// Returns the index of the first request that started at or after `since_us`. Later indexes would also be correct,
    /// but may not be applied yet.
    pub(super) fn since(&self, group: GroupId, since_us: u64) -> Option<Known> {
        let groups = self.0.lock();
        let known = groups.get(&group)?;
        let first = known.iter().find(|known| known.started_us >= since_us)?;
        Some(Known { index: first.index, last_us: known.last()?.started_us })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::router::tests::TestNode;
    use mareedb_config::Config;
    use mareedb_ipc::wire::FIRST_DATA_GROUP as GROUP;
    use mareedb_ipc::wire::gateway::ToConsensus;
    use mareedb_ipc::world::uptime_us;
    use std::future::pending;
    use std::pin::pin;

    #[test]
    fn lin_4_an_index_requested_too_early_is_not_used() {
        let known = KnownIndexes::default();
        assert_eq!(known.since(GROUP, 0), None);
        known.add(GROUP, 100, 5);
        known.add(GROUP, 200, 7);
        let index = |since_us| known.since(GROUP, since_us).map(|known| known.index);
        assert_eq!((index(0), index(100)), (Some(5), Some(5)));
        assert_eq!((index(101), index(200)), (Some(7), Some(7)));
        assert_eq!(index(201), None);
        known.add(GROUP, 150, 6);
        assert_eq!(index(101), Some(7), "a late response is ignored");
    }

    #[tokio::test]
    async fn the_index_is_refreshed_before_it_becomes_too_old() {
        let mut node = TestNode::new(Config::default());
        node.set_leaders(1, 1);
        let router = node.router.clone();
        let requested_us = uptime_us() - 10_000_000;
        router.read_indexes.known.add(GROUP, requested_us, 5);
        let index = |max_age_s| router.known_index(GROUP, Duration::from_secs(max_age_s));
        assert_eq!((index(5), index(60)), (None, Some(5)));
        tokio::task::yield_now().await;
        assert!(node.has_no_call(), "the index does not need a refresh yet");
        assert_eq!(index(15), Some(5));
        let call = node.next_call(pin!(pending::<()>())).await;
        assert!(matches!(call, ToConsensus::ReadIndex { .. }), "{call:?}");
    }

    #[test]
    fn few_indexes_are_cached_but_every_age_is_covered() {
        let known = KnownIndexes::default();
        for at in 1..=100_000 {
            known.add(GROUP, at * 1_000, at);
        }
        let now = 100_000_000;
        for age in [1_000, 5_000, 70_000, 1_000_000, 60_000_000] {
            let index = known.since(GROUP, now - age).unwrap().index;
            let index_age = now - index * 1_000;
            assert!((age / 2..=age).contains(&index_age), "{age}: {index_age}");
        }
        assert!(known.0.lock()[&GROUP].len() < 40);
    }
}
