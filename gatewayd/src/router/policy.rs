//! Keeps this node's access policy up to date, from the local metadata records in the view and from the meta group's
//! leader.

use super::errors::{consensus_error, read_error};
use super::{AttemptError, BUSY_RETRY_DELAY, Leader, RETRY_DELAY, Router};
use crate::auth::{Policy, ReadConsistency};
use crate::peer::frame::{Call, Reply};
use crate::tls::{Order, own_names};
use bytes::Bytes;
use mareedb_api::{ApiError, ErrorCode};
use mareedb_ipc::wire::stable::forwarded::{Query, ReadRequest, ReadResponse};
use mareedb_ipc::wire::stable::members::{CLUSTER_RECORD_KEY, POLICY_RECORD_KEY};
use mareedb_ipc::wire::{FIRST_DATA_GROUP, META_GROUP, decode_first};
use mareedb_planted::planted;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};

/// Interval for polling the leader. The local metadata records are not enough, because a stalled disk freezes them.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

impl Router {
    async fn try_read_metadata(&self, query: Query, deadline: Instant) -> Result<ReadResponse, AttemptError> {
        let (leader, read) =
            (self.leader_of(META_GROUP)?, ReadRequest { group: META_GROUP, epoch: 0, min_index: 0, query });
        let response = pin!(async {
            match &leader {
                Leader::Local => Ok(self.read_as_leader(read, deadline).await),
                Leader::Remote(_, addr) => match self.forward(addr, deadline, Call::Read(read)).await? {
                    Reply::Read(result) => Ok(result),
                    _ => Err(AttemptError::Uncertain),
                },
            }
        });
        let response = self.unless_leader_changes(META_GROUP, &leader, response).await?;
        response.map_err(consensus_error)?.map_err(|error| read_error(error, false))
    }

    /// Reads metadata records linearizably.
    pub(crate) async fn read_metadata(&self, query: Query, deadline: Instant) -> Result<ReadResponse, ApiError> {
        let timed_out = ApiError::new(ErrorCode::NoQuorum, "the leader did not respond in time");
        self.retry(|| self.try_read_metadata(query.clone(), deadline), timed_out, deadline).await
    }

    /// Returns the encoded policy, including every previously acknowledged change.
    pub(crate) async fn newest_policy(&self, deadline: Instant) -> Result<Bytes, ApiError> {
        if self.is_bft() {
            return Ok(self.await_policy(ReadConsistency::Local, deadline).await?.encoded.clone());
        }
        let (start, end) = (POLICY_RECORD_KEY.into(), mareedb_api::keys::next_key(CLUSTER_RECORD_KEY.as_bytes()));
        let query = Query::Range { start, end, limit: 1, max_bytes: 1 << 20, revision: None, keys_only: false };
        let (requested_at, record) = loop {
            let requested_at = Instant::now();
            // ACCESS-13: a cluster has no policy only if it has its other records.
            match self.read_metadata(query.clone(), deadline).await?.items.pop() {
                Some(first) => break (requested_at, Some(first).filter(|it| it.key == POLICY_RECORD_KEY)),
                None if requested_at >= deadline => return Err(self.not_ready()),
                None => self.wait_to_retry(RETRY_DELAY, deadline).await,
            }
        };
        // A malformed record is passed on as is, and yields an invalid policy.
        let policy = record.map(|record| {
            decode_first::<(u8, Bytes)>(&record.value).map_or(record.value.clone(), |((_, policy), _)| policy)
        });
        let policy = policy.unwrap_or_default();
        self.offer_policy(&policy);
        self.access.confirm(requested_at);
        Ok(policy)
    }

    /// Waits until the policy is known, so that clients do not notice a gatewayd restart.
    pub(crate) async fn await_policy(
        &self,
        fresh: ReadConsistency,
        deadline: Instant,
    ) -> Result<Arc<Policy>, ApiError> {
        loop {
            if let Some(policy) = self.access.policy(fresh) {
                return Ok(policy);
            }
            // Report the error that the request itself would have received.
            let failure =
                match (fresh, self.leader_of(if self.is_partitioned() { META_GROUP } else { FIRST_DATA_GROUP })) {
                    (ReadConsistency::Local, _) if self.lacks_data() || self.is_rejected() => {
                        return Err(self.not_ready());
                    }
                    (ReadConsistency::Local, _) => self.not_ready(),
                    (_, Err(AttemptError::Final(error))) => return Err(error),
                    (_, Err(failure)) => failure.into_api_error(),
                    (_, Ok(_)) => ApiError::new(ErrorCode::NoQuorum, "the leader did not respond in time"),
                };
            if Instant::now() >= deadline {
                return Err(failure);
            }
            tokio::select! {
                () = self.access.wait_for_policy(fresh) => {}
                () = self.wait_to_retry(BUSY_RETRY_DELAY, deadline) => {}
            }
        }
    }

    pub(super) async fn follow_views(&self) {
        let mut views = self.calls.watch_view();
        loop {
            let view = views.borrow_and_update().clone();
            if let Some(view) = view {
                match &view.access {
                    Some(policy) => self.offer_policy(policy),
                    None if view.forming.is_some() => {
                        planted!(UnknownPolicyOpen => self.offer_policy(&Bytes::new()));
                        self.access.set_forming();
                    }
                    None => {}
                }
                // In BFT mode, each node has its own users.
                self.access.set_may_change_elsewhere(!view.is_alone() && !self.is_bft());
                if self.is_bft() && view.access.is_some() && self.access.policy(ReadConsistency::Linearizable).is_none()
                {
                    self.access.confirm(Instant::now());
                }
            }
            if views.changed().await.is_err() {
                return;
            }
        }
    }

    /// Polls the meta group's leader for the latest policy (ACCESS-2).
    async fn follow_leader(&self) {
        while !self.is_bft() {
            let is_due =
                || self.access.policy(ReadConsistency::Linearizable).is_none() || self.access.may_change_elsewhere();
            if is_due() {
                self.wait_for_new_leader(META_GROUP, None).await;
            }
            let next_at = Instant::now() + POLL_INTERVAL;
            if is_due() && self.newest_policy(next_at + POLL_INTERVAL).await.is_err() {
                sleep(RETRY_DELAY).await;
            } else {
                sleep_until(next_at).await;
            }
        }
    }

    /// Keeps the policy up to date for the lifetime of the process.
    pub(crate) async fn follow_policy(self: Arc<Self>) {
        tokio::join!(biased; self.follow_views(), self.follow_leader());
    }

    /// Issues this node's certificate from the CA in `policy`, if that is due.
    pub(crate) fn renew_certificate(&self, policy: Option<&Policy>, is_settled: bool) {
        let authority = policy.and_then(|policy| policy.private.authority());
        self.peers().tls.renew(Order { authority, names: own_names(&self.config) }, is_settled);
    }

    /// Installs an encoded policy if it is newer than the current one.
    pub fn offer_policy(&self, encoded: &bytes::Bytes) {
        let current = || self.access.policy(ReadConsistency::Local);
        if current().is_some_and(|current| current.encoded == *encoded) {
            return;
        }
        let policy = Policy::decode(encoded.clone());
        // Without the lock, a slower thread could replace a newer policy or its TLS rules with older ones.
        let _installing = self.access.installing.lock();
        if current().is_some_and(|current| current.document.number >= policy.document.number) {
            return;
        }
        // A policy with a CA is from after the upgrade, even if this node has yet to learn of that.
        let has_users = policy.is_used() && !policy.trusts_machine() && policy.private.authority().is_none();
        self.peers().tls.set_rules(has_users, &policy.document.refused_certificates);
        self.renew_certificate(Some(&policy), true);
        self.access.set_policy(policy);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::router::tests::TestNode;
    use prost::Message;

    #[test]
    fn access_2_concurrent_offers_never_bring_back_an_older_policy() {
        const POLICIES: u64 = 2_000;
        let router = TestNode::new(mareedb_config::Config::default()).router;
        let first_version = router.access.version();
        let offer_all = || {
            for number in 1..=POLICIES {
                let policy = mareedb_api::v1::Policy { number, ..Default::default() };
                router.offer_policy(&policy.encode_to_vec().into());
                let installed = router.access.policy(ReadConsistency::Local).unwrap().document.number;
                assert!(installed >= number, "policy {installed} has replaced policy {number}");
                assert!(router.access.version() >= first_version + installed, "the version lags behind the policy");
            }
        };
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(offer_all);
            }
        });
        assert_eq!(router.access.version(), first_version + POLICIES);
    }
}
