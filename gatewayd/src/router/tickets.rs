//! Takes tickets for reads, and closes them in partitions (ADR 55).

use super::errors::consensus_error;
use super::outage::LeaderWait;
use super::{AttemptError, Leader, PartitionRef, Router};
use crate::auth::ReadConsistency;
use crate::peer::frame::{Call, Reply};
use bytes::Bytes;
use mareedb_api::{ApiError, ErrorCode};
use mareedb_ipc::wire::{GroupId, META_GROUP, Revision, era};
use mareedb_ipc::world::uptime_us;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// The time for which this node's replicas are searched for a revision.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(1);

/// What this node has learned from its requests.
#[derive(Default)]
pub(super) struct Tickets {
    /// The highest ticket that it has received, or a revision that came from a later one. Only revisions up to this one
    /// may be closed, because all future tickets exceed it.
    highest: AtomicU64,
    /// The time at which the latest ticket was requested. `highest` covers all writes that were acknowledged by then.
    requested_us: AtomicU64,
    /// The highest closed revision of each partition.
    closed: Mutex<HashMap<GroupId, KnownClosed>>,
    /// The partitions that are known to use tickets, and the time at which that was seen.
    raised: Mutex<HashMap<GroupId, u64>>,
}

/// States that a replica which has applied `index` has all of its partition's writes up to `revision` (PART-10).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Closed {
    pub(crate) revision: Revision,
    pub(crate) index: u64,
}

#[derive(Clone, Copy)]
struct KnownClosed {
    closed: Closed,
    /// The partition's era. A recovery reuses log indexes, so the entry is ignored once the era has changed.
    era: u64,
    /// The revision covers the writes to all partitions that were acknowledged by this time (LIN-4).
    requested_us: u64,
}

impl Router {
    pub(super) fn highest_ticket(&self) -> Revision {
        Revision(self.tickets.highest.load(Ordering::Relaxed))
    }

    /// PART-6: returns a revision above those of all acknowledged writes, and below those of all writes that start
    /// later. It only follows the previous ticket, and no clock (LIN-6).
    pub(crate) async fn take_ticket(&self, deadline: Instant) -> Result<Revision, ApiError> {
        let leader_wait = LeaderWait::new(self);
        let attempt = || async {
            let ticket = async {
                self.leader_of(META_GROUP)?;
                self.calls.ticket(self.highest_seen()).await.map_err(consensus_error)
            };
            ticket.await.map_err(|failure| leader_wait.limit(META_GROUP, failure))
        };
        let timed_out = ApiError::new(ErrorCode::NoQuorum, "the leader of the meta group did not respond in time");
        let requested_us = uptime_us();
        let ticket = self.retry(attempt, timed_out, deadline).await?;
        self.tickets.highest.fetch_max(ticket.0, Ordering::Relaxed);
        // Pairs with the acquire in `try_close`, which must not see this time together with an earlier ticket.
        self.tickets.requested_us.fetch_max(requested_us, Ordering::Release);
        self.observe_revision(ticket);
        Ok(ticket)
    }

    /// Takes a ticket for reading these ranges. It first waits for their partitions to be migrated, because an earlier
    /// ticket may be below a revision that one of them took from its clock.
    pub(super) async fn take_ticket_for(
        &self,
        ranges: &[(Bytes, Bytes)],
        deadline: Instant,
    ) -> Result<Revision, ApiError> {
        let observe = |partition: PartitionRef| async move {
            if !self.tickets.raised.lock().contains_key(&partition.group) {
                self.status_of(&partition, ReadConsistency::Local, deadline).await?;
                self.tickets.raised.lock().entry(partition.group).or_insert_with(uptime_us);
            }
            Ok(())
        };
        self.for_each_partition(ranges, deadline, observe).await?;
        self.take_ticket(deadline).await
    }

    /// Returns whether all future tickets are known to exceed `revision`. While the meta group is unavailable, this
    /// node's replicas may show that, because each partition stays below the next one (PART-6).
    async fn has_ticket_for(&self, revision: Revision, deadline: Instant) -> bool {
        if revision > self.highest_ticket() && self.is_down(META_GROUP) {
            let until = deadline.min(Instant::now() + SEARCH_TIMEOUT);
            for partition in self.partitions(b"", b"") {
                if self.has_local_replica(partition.group)
                    && !self.lacks_data_of(partition.group)
                    && let Ok(status) = self.status_of(&partition, ReadConsistency::Local, until).await
                {
                    self.tickets.highest.fetch_max(status.revision.0, Ordering::Relaxed);
                }
            }
        }
        revision <= self.highest_ticket()
    }

    /// Returns whether a client's revision has been issued. If so, it may be closed afterwards.
    pub(crate) async fn confirm_revision(&self, revision: Revision, deadline: Instant) -> Result<bool, ApiError> {
        if self.has_ticket_for(revision, deadline).await {
            return Ok(true);
        }
        // The ticket exceeds every revision that this node has seen.
        let ticket = self.take_ticket(deadline).await.map_err(|error| {
            let need = format!("this node needs the meta group to confirm that revision {revision} exists");
            ApiError::new(error.code, format!("{need}: {}", error.message))
        })?;
        Ok(revision <= ticket)
    }

    /// WATCH-7: closes a confirmed revision for a watch that starts there. Returns `false` if an outage prevents that.
    /// The watch can start nevertheless, because the writes after the outage take later tickets.
    pub(crate) async fn close_for_watch(
        &self,
        ranges: &[(Bytes, Bytes)],
        revision: Revision,
        deadline: Instant,
    ) -> Result<bool, ApiError> {
        let closed = self.unless_majority_lost(ranges, self.close_all(ranges, revision, deadline)).await;
        Ok(closed.transpose()?.is_some())
    }

    /// Takes a ticket unless this node has one that is at least `revision`, which a partition must have issued.
    pub(crate) async fn cover_with_ticket(&self, revision: Revision, deadline: Instant) -> Result<(), ApiError> {
        if !self.has_ticket_for(revision, deadline).await {
            self.observe_revision(revision);
            self.take_ticket(deadline).await?;
        }
        Ok(())
    }

    /// TXN-6: makes the partitions of these ranges apply all acknowledged transactions, for a query that ignores holds.
    /// Without the meta group it does nothing, so that the query is still served.
    pub(crate) async fn finish_transactions(
        &self,
        ranges: &[(Bytes, Bytes)],
        deadline: Instant,
    ) -> Result<(), ApiError> {
        if ranges.is_empty() || self.is_down(META_GROUP) {
            return Ok(());
        }
        let ticket = self.take_ticket(deadline).await?;
        self.for_each_partition(ranges, deadline, |partition| self.close(partition.group, ticket, deadline))
            .await
            .map(drop)
    }

    fn era_of(&self, group: GroupId) -> Option<u64> {
        Some(era(self.view()?.group(group)?.term))
    }

    fn known_closed(&self, group: GroupId) -> Option<KnownClosed> {
        let known = *self.tickets.closed.lock().get(&group)?;
        (self.era_of(group) == Some(known.era)).then_some(known)
    }

    /// Returns the highest revision that this node knows to be closed in a partition.
    pub(crate) fn last_closed(&self, group: GroupId) -> Option<Closed> {
        Some(self.known_closed(group)?.closed)
    }

    /// Returns a revision that covers all writes acknowledged more than `max_age` ago, and the time up to which it
    /// covers them. It is closed in each partition of these ranges in which this node has closed any such revision.
    pub(super) fn recently_closed(&self, ranges: &[(Bytes, Bytes)], max_age: Duration) -> Option<(Revision, u64)> {
        let groups: Vec<_> = self.partitions_of(ranges).iter().map(|partition| partition.group).collect();
        // LIN-4: an earlier ticket may be below a revision that a partition took from its clock.
        let raised = |group| self.tickets.raised.lock().get(group).copied();
        let raised_us = groups.iter().try_fold(1, |latest, group| Some(raised(group)?.max(latest)))?;
        let known = groups.iter().filter_map(|group| self.known_closed(*group));
        let is_recent = |it: &KnownClosed| {
            it.requested_us >= raised_us && self.age_since(it.requested_us).is_some_and(|age| age <= max_age)
        };
        known.filter(is_recent).map(|it| (it.closed.revision, it.requested_us)).min()
    }

    /// Closes at least `revision`, which must have been issued, in a partition.
    pub(crate) async fn close(
        &self,
        group: GroupId,
        revision: Revision,
        deadline: Instant,
    ) -> Result<Closed, ApiError> {
        self.cover_with_ticket(revision, deadline).await?;
        let leader_wait = LeaderWait::new(self);
        let attempt = || async {
            self.try_close(group, revision, deadline).await.map_err(|failure| leader_wait.limit(group, failure))
        };
        let timed_out = ApiError::new(ErrorCode::NoQuorum, format!("the leader of {group} did not respond in time"));
        self.retry(attempt, timed_out, deadline).await
    }

    /// Makes one attempt to close at least `revision`, which must not exceed [`Router::highest_ticket`].
    pub(super) async fn try_close(
        &self,
        group: GroupId,
        revision: Revision,
        deadline: Instant,
    ) -> Result<Closed, AttemptError> {
        if let Some(closed) = self.last_closed(group).filter(|closed| closed.revision >= revision) {
            return Ok(closed);
        }
        // Pairs with the release in `take_ticket`.
        let (requested_us, started_us) = (self.tickets.requested_us.load(Ordering::Acquire), uptime_us());
        let (era, leader, revision) = (self.era_of(group), self.leader_of(group)?, self.highest_ticket());
        let response = pin!(async {
            match &leader {
                Leader::Local => Ok(self.calls.close(group, revision).await),
                Leader::Remote(_, addr) => match self.forward(addr, deadline, Call::Close { group, revision }).await? {
                    Reply::Index(index) => Ok(index),
                    _ => Err(AttemptError::Uncertain),
                },
            }
        });
        let index = self.unless_leader_changes(group, &leader, response).await?.map_err(consensus_error)?;
        // It is also a read index, and so bounds the age of the local replica.
        self.read_indexes.known.add(group, started_us, index);
        let (closed, mut all) = (Closed { revision, index }, self.tickets.closed.lock());
        let era = era.unwrap_or_default();
        if all.get(&group).is_none_or(|known| known.era != era || known.closed.revision < revision) {
            all.insert(group, KnownClosed { closed, era, requested_us });
        }
        Ok(closed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::daemons::tests::later;
    use crate::router::tests::{TestNode, split_view, status_at};
    use mareedb_config::Config;
    use mareedb_ipc::wire::gateway::FromConsensus;
    use mareedb_ipc::wire::stable::local_query::{LocalQueryResponse, ReplicaStatus};
    use mareedb_ipc::wire::{NodeId, ReplicaId};

    #[tokio::test]
    async fn part_10_a_revision_stays_closed_after_an_election_but_not_after_a_recovery() {
        let (mut node, mut view, group) = (TestNode::new(Config::default()), split_view(), GroupId(2));
        node.consensus_sends(&FromConsensus::View(Box::new(view.clone())));
        let router = node.router.clone();
        let close = router.close(group, Revision(5), later());
        let closed = node.serve_queries(close, |_, _| Ok(LocalQueryResponse::Status(status_at(1)))).await.unwrap();
        for (term, expected) in [(2, Some(closed)), (1 << 32, None)] {
            view.groups[2].term = term;
            node.consensus_sends(&FromConsensus::View(Box::new(view.clone())));
            assert_eq!(router.last_closed(group), expected);
        }
    }

    #[tokio::test]
    async fn lin_4_a_closed_revision_is_as_old_as_the_request_for_its_ticket() {
        let mut node = TestNode::new(Config::default());
        node.consensus_sends(&FromConsensus::View(Box::new(split_view())));
        let (router, all, hour) = (node.router.clone(), [Default::default()], Duration::from_secs(3_600));
        let close_twice = async {
            let first = router.take_ticket(later()).await.unwrap();
            let received_us = uptime_us();
            router.close(GroupId(2), first, later()).await.unwrap();
            let second = router.take_ticket(later()).await.unwrap();
            router.close(GroupId(1), second, later()).await.unwrap();
            (first, received_us)
        };
        let (first, received_us) = node.serve_queries(close_twice, |_, query| panic!("{query:?}")).await;
        let known = router.known_closed(GroupId(2)).unwrap();
        assert!(known.requested_us <= received_us);
        let set_raised = |group, at_us| router.tickets.raised.lock().insert(GroupId(group), at_us);
        set_raised(2, 1);
        assert_eq!(router.recently_closed(&all, hour), None, "partition 1 may still use its clock");
        set_raised(1, uptime_us() + 1);
        assert_eq!(router.recently_closed(&all, hour), None, "partition 1 may have used it after the tickets");
        set_raised(1, 1);
        // On a busy machine, the node may consider itself paused.
        let found = router.recently_closed(&all, hour);
        assert!(found == Some((first, known.requested_us)) || router.age_since(known.requested_us).is_none());
        assert_eq!(router.recently_closed(&all, Duration::ZERO), None);
        router.pauses.on_missed_pause(hour);
        assert_eq!(router.recently_closed(&all, hour), None);
    }

    #[tokio::test]
    async fn part_6_a_range_takes_its_ticket_only_after_its_partitions_are_migrated() {
        let mut node = TestNode::new(Config::default());
        node.consensus_sends(&FromConsensus::View(Box::new(split_view())));
        let (router, second) = (node.router.clone(), [("m".into(), Bytes::new())]);
        let from_clock = Revision::from_unix_ms(9_000);
        let mut statuses = [status_at(from_clock.0), ReplicaStatus { level: 4, ..status_at(1) }].to_vec();
        let ticket = router.take_ticket_for(&second, later());
        let ticket = node.serve_queries(ticket, |_, _| Ok(LocalQueryResponse::Status(statuses.pop().unwrap())));
        assert!(ticket.await.unwrap() > from_clock, "PART-6");
    }

    #[tokio::test]
    async fn without_the_meta_group_only_a_replica_that_uses_tickets_confirms_a_revision() {
        let (mut node, mut view) = (TestNode::new(Config::default()), split_view());
        // The leader is still shown, but the only other voter is down.
        view.groups[0].replicas = vec![(ReplicaId(1), NodeId(1), true), (ReplicaId(2), NodeId(2), true)];
        view.members[1].online = false;
        node.consensus_sends(&FromConsensus::View(Box::new(view)));
        let router = node.router.clone();
        for (level, revision, expected) in [(4, 9, false), (5, 10, false), (5, 9, true)] {
            let status = LocalQueryResponse::Status(ReplicaStatus { level, ..status_at(9) });
            let has_ticket = router.has_ticket_for(Revision(revision), later());
            assert_eq!(node.serve_queries(has_ticket, |_, _| Ok(status.clone())).await, expected);
        }
        assert_eq!(router.confirm_revision(Revision(9), later()).await, Ok(true));
        assert_eq!(router.unless_majority_lost(&[], std::future::pending::<()>()).await, None);
        let error = router.confirm_revision(Revision(10), Instant::now()).await.unwrap_err();
        assert!(error.message.contains("needs the meta group to confirm that revision 10 exists"), "{error}");
    }
}
