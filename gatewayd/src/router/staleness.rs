//! Reads whose answer may be old, but only so old (`max_staleness_ms`): this node serves them by a read index that it knows already.
//!
//! A replica that has applied a read index shows every write that was acknowledged before the question for it began. So the time of that
//! question says how old the replica is at most, by the clock of this node alone (LIN-4). While such reads come, the node asks anew before
//! the last answer is too old for them.

use super::Router;
use super::trace::Trace;
use mareedb_api::{ApiError, ErrorCode};
use mareedb_ipc::wire::lasting::forwarded::{ReadRequest, ReadResponse};
use mareedb_ipc::wire::{FIRST_DATA_GROUP, GroupId};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

/// Time that this node has to apply an index that it knows. Most are applied long ago, and a reader with much to do may be late.
const KNOWN_WAIT: Duration = Duration::from_millis(10);

/// Time between two questions by which a node knows how old its copy is.
const AGE_INTERVAL: Duration = Duration::from_secs(1);

/// What a read has to show.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freshness {
    /// Every write that was acknowledged before it began.
    Linearizable,
    /// Every write that was acknowledged so long before it began.
    AtMost(Duration),
    /// What this node has applied.
    Stale,
}

impl Freshness {
    pub(super) fn max_age(self) -> Option<Duration> {
        match self {
            Freshness::AtMost(max_age) => Some(max_age),
            Freshness::Linearizable | Freshness::Stale => None,
        }
    }

    /// The error of a read that nobody could serve until its end.
    pub(super) fn final_error(self, error: ApiError) -> ApiError {
        if self.max_age().is_none() || error.code != ErrorCode::NoQuorum {
            return error;
        }
        let why = format!(
            "what this node has may be older than max_staleness_ms allows, and no leader can be asked: {}",
            error.message
        );
        ApiError::new(ErrorCode::NotReady, why).with_remedy(
            "Ask another node, or allow more: a larger max_staleness_ms, or consistency=stale for what the node has.",
        )
    }
}

impl Router {
    /// Reads on this node, within `limit`, if what it has is known to be at most so old. `None`: somebody has to be asked.
    pub(super) async fn read_if_new_enough(
        &self,
        trace: &Trace<'_>,
        read: &ReadRequest,
        max_age: Duration,
        limit: Duration,
    ) -> Option<ReadResponse> {
        if self.lacks_data() {
            return None;
        }
        let min_index = match read.query.revision() {
            // What was there at a revision never changes: it is enough that this node has come so far.
            Some(_) => 0,
            None => self.known_index(read.group, max_age)?,
        };
        let response = self.read_applied(trace, read, min_index, KNOWN_WAIT, limit);
        response.await.ok()
    }

    /// Asks for a read index once a second, for ever: when no leader answers any more, it is too late to find out how old the copy is.
    pub(crate) async fn measure_age(self: Arc<Self>) {
        loop {
            self.refresh_index(FIRST_DATA_GROUP);
            tokio::time::sleep(AGE_INTERVAL).await;
        }
    }

    fn refresh_index(&self, group: GroupId) {
        if let Ok(leader) = self.leader_of(group)
            && self.can_ask(&leader)
        {
            self.read_indexes.refresh(group, leader);
        }
    }

    /// How old a copy is at most that has applied this index (LIN-4). `None`: that is not known.
    pub(crate) fn age(&self, group: GroupId, applied_index: u64) -> Option<Duration> {
        let now_us = self.pauses.check();
        // The other partitions are asked only while somebody wants to know: they may sleep.
        let lately_us = now_us.saturating_sub(AGE_INTERVAL.as_secs() * 1_000_000);
        if group != FIRST_DATA_GROUP && self.read_indexes.known.since(group, lately_us).is_none() {
            self.refresh_index(group);
        }
        let began_us = self.read_indexes.known.last_upto(group, applied_index)?;
        (began_us >= self.pauses.last_end_us()).then(|| Duration::from_micros(now_us.saturating_sub(began_us)))
    }

    /// A read index that was asked for at most so long ago.
    fn known_index(&self, group: GroupId, max_age: Duration) -> Option<u64> {
        let now_us = self.pauses.check();
        let before = |age: Duration| now_us.saturating_sub(u64::try_from(age.as_micros()).unwrap_or(u64::MAX));
        // LIN-4. After a pause that only other nodes' clocks have shown, this one's says nothing of what was before.
        let since_us = before(max_age).max(self.pauses.last_end_us());
        let known = self.read_indexes.known.since(group, since_us)?;
        if known.last_us < before(max_age / 2) {
            self.refresh_index(group);
        }
        Some(known.index)
    }
}

/// The read indexes that leaders have given, by group.
#[derive(Default)]
pub(super) struct KnownIndexes(Mutex<HashMap<GroupId, Vec<KnownIndex>>>);

/// An index, and when the question for it began.
#[derive(Clone, Copy, Debug)]
struct KnownIndex {
    began_us: u64,
    index: u64,
}

/// What is known for a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Known {
    /// The index that has to be applied.
    index: u64,
    /// When the last question began.
    last_us: u64,
}

impl KnownIndexes {
    /// Adds the answer to a question that began then.
    pub(super) fn add(&self, group: GroupId, began_us: u64, index: u64) {
        let mut groups = self.0.lock();
        let known = groups.entry(group).or_default();
        // Two leaders may be asked at once.
        if known.last().is_some_and(|last| last.began_us >= began_us) {
            return;
        }
        known.push(KnownIndex { began_us, index });
        // Of those that are old a few are enough: one for each doubling of the age.
        let age = |known: &[KnownIndex], at: usize| began_us - known[at].began_us;
        let mut at = 1;
        while at + 1 < known.len() {
            if age(known, at - 1) <= 2 * age(known, at + 1) {
                known.remove(at);
            } else {
                at += 1;
            }
        }
    }

    /// When the last question began whose answer is no later than this index.
    fn last_upto(&self, group: GroupId, index: u64) -> Option<u64> {
        let groups = self.0.lock();
        let last = groups.get(&group)?.iter().rfind(|known| known.index <= index)?;
        Some(last.began_us)
    }

    /// The index of the first question that began at this time or later. Those of later ones would do as well, and may not be applied yet.
    pub(super) fn since(&self, group: GroupId, since_us: u64) -> Option<Known> {
        let groups = self.0.lock();
        let known = groups.get(&group)?;
        let first = known.iter().find(|known| known.began_us >= since_us)?;
        Some(Known { index: first.index, last_us: known.last()?.began_us })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::router::tests::TestNode;
    use mareedb_config::Config;
    use mareedb_ipc::wire::FIRST_DATA_GROUP as GROUP;
    use mareedb_ipc::wire::gateway::ToConsensus;
    use mareedb_ipc::world::up_us;
    use std::future::pending;
    use std::pin::pin;

    #[test]
    fn lin_4_no_index_counts_whose_question_began_earlier() {
        let known = KnownIndexes::default();
        assert_eq!(known.since(GROUP, 0), None);
        known.add(GROUP, 100, 5);
        known.add(GROUP, 200, 7);
        let index = |since_us| known.since(GROUP, since_us).map(|known| known.index);
        assert_eq!((index(0), index(100)), (Some(5), Some(5)));
        assert_eq!((index(101), index(200)), (Some(7), Some(7)));
        assert_eq!(index(201), None);
        known.add(GROUP, 150, 6);
        assert_eq!(index(101), Some(7), "a late answer changes nothing");
    }

    #[tokio::test]
    async fn the_next_index_is_asked_for_before_the_last_one_is_too_old() {
        let mut node = TestNode::new(Config::default());
        node.set_leaders(1, 1);
        let router = node.router.clone();
        let asked_us = up_us() - 10_000_000;
        router.read_indexes.known.add(GROUP, asked_us, 5);
        let index = |max_age_s| router.known_index(GROUP, Duration::from_secs(max_age_s));
        assert_eq!((index(5), index(60)), (None, Some(5)));
        tokio::task::yield_now().await;
        assert!(node.has_no_call(), "it is new enough for a while");
        assert_eq!(index(15), Some(5));
        let asked = node.next_call(pin!(pending::<()>())).await;
        assert!(matches!(asked, ToConsensus::ReadIndex { .. }), "{asked:?}");
    }

    #[test]
    fn few_indexes_are_kept_and_one_for_each_age() {
        let known = KnownIndexes::default();
        for at in 1..=100_000 {
            known.add(GROUP, at * 1_000, at);
        }
        let now = 100_000_000;
        for age in [1_000, 5_000, 70_000, 1_000_000, 60_000_000] {
            let index = known.since(GROUP, now - age).unwrap().index;
            let shown = now - index * 1_000;
            assert!((age / 2..=age).contains(&shown), "{age}: {shown}");
        }
        assert!(known.0.lock()[&GROUP].len() < 40);
    }
}
