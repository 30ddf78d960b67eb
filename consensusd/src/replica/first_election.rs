//! The first election of a new partition, whose keys are unavailable until it has a leader.
//!
//! Vote requests are sent only once, and a node rejects them until it has created its replica. A campaign that starts
//! too early therefore leaves the partition without a leader for more than an election timeout.

use super::read_index::are_voters_new;
use super::{Candidacy, Replica};

impl Replica {
    /// Campaigns in a new group as soon as a majority of its voters has started, unless an election has begun by then.
    pub async fn campaign_first(self) {
        let raft = self.raft();
        // Otherwise the list of voters may still be empty, and no response would be needed for a majority.
        if !raft.wait_until_voter().await {
            return;
        }
        let is_due = || {
            let status = raft.status();
            status.term == 0 && status.stopped.is_none() && self.candidacy() != Candidacy::No
        };
        while is_due() {
            let Some(are_new) = are_voters_new(raft.clone(), self.route(), self.rpc().clone()).await else {
                continue;
            };
            if are_new
                && is_due()
                && let Err(error) = raft.campaign().await
            {
                tracing::warn!(%error, "failed to start an election");
            }
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::messages::raft::VoteResponse;
    use crate::replica::start::Start;
    use crate::rpc::frame::{Request, Response};
    use crate::rt;
    use crate::testing::{self, Follower};
    use futures::future::join;
    use mareedb_ipc::wire::{FIRST_DATA_GROUP, LogPosition, Vote};
    use std::time::Duration;

    const LEASE_MS: u64 = 60;
    const LIMIT: Duration = Duration::from_secs(30);

    /// Starts a replica as a split creates it. It has no timers, and its Raft core has not run yet.
    async fn start_child() -> Follower {
        let mut state = testing::state(FIRST_DATA_GROUP);
        let split = LogPosition { term: 0, index: 5 };
        state.applied.last_applied = Some(split);
        state.applied.membership.as_mut().unwrap().0 = split;
        state.persisted = state.applied.clone();
        (state.vote, state.purged, state.last, state.committed) = (None, Some(split), Some(split), Some(split));
        let quick = |start: &mut Start| {
            let times = &mut start.config.cluster;
            (times.heartbeat_ms, times.election_timeout_min_ms, times.election_timeout_max_ms) = (10, 30, LEASE_MS);
        };
        let child = Follower::start_with(state, quick).await;
        child.replica.raft().stop_timers();
        assert!(child.replica.raft().members().voters().is_empty());
        child
    }

    /// Answers the pending requests with `response`. Returns whether the replica has campaigned.
    async fn respond(child: &mut Follower, response: impl Fn() -> Response) -> bool {
        let mut has_campaigned = false;
        for (route, call, request) in child.sent_calls().await {
            has_campaigned |= matches!(request, Request::Vote(_));
            child.replica.rpc().response_received(route.reversed(), call, response());
        }
        has_campaigned
    }

    #[tokio::test]
    async fn the_first_campaign_waits_for_a_majority_however_late_it_starts() {
        let mut child = start_child().await;
        let campaign = child.replica.clone().campaign_first();
        let others = async {
            let started = rt::now();
            while rt::now() - started < Duration::from_millis(3 * LEASE_MS) {
                let not_ready = || Response::Rejected("the group is not ready".into());
                assert!(!respond(&mut child, not_ready).await, "the replica campaigned before a majority existed");
            }
            let vote = Vote { term: 0, voted_for: Some(child.replica.id()), committed: false };
            while !respond(&mut child, || Response::Vote(VoteResponse { vote, granted: false, last: None })).await {}
        };
        assert!(rt::timeout(LIMIT, join(campaign, others)).await.is_ok(), "the replica did not campaign");
    }

    #[tokio::test]
    async fn the_first_campaign_is_abandoned_when_the_replica_stops() {
        let mut child = start_child().await;
        let campaign = child.replica.clone().campaign_first();
        let stop = async {
            while child.sent_requests().await.is_empty() {}
            child.replica.shut_down().await;
        };
        assert!(rt::timeout(LIMIT, join(campaign, stop)).await.is_ok());
    }
}
