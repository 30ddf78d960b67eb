//! Checks that the owner of a lease may still write its keys, without reading them at each renewal (ACCESS-8).
//!
//! Keys that an owner attaches are checked as writes, so one check holds until the policy changes. It runs in the
//! background, because a lease may have more keys than can be read in the time of a renewal.

use super::LeaseService;
use crate::auth::{Caller, Grant, ReadConsistency};
use crate::router::leases::{LeaseUse, is_forbidden, writes_all};
use mareedb_api::ApiError;
use mareedb_planted::planted;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// Maximum time that a renewal waits for a check. The wait is also capped at a quarter of its remaining time.
const CHECK_WAIT_MAX: Duration = Duration::from_secs(1);
/// The timeout for reading one page of keys, after which the check is abandoned.
const PAGE_TIMEOUT: Duration = Duration::from_secs(2);

impl LeaseService {
    /// Checks that the caller may renew a lease.
    ///
    /// The owner may renew while the first check has no result, because one unavailable partition must not cause the
    /// leases of all others to expire.
    pub(super) async fn allow_renewal(
        self: &Arc<Self>,
        caller: &Caller,
        lease: u64,
        deadline: Instant,
    ) -> Result<(), ApiError> {
        let policy_version = self.router.access.version();
        let grant = self.router.allow_lease(caller, lease, LeaseUse::Renew, deadline).await?;
        if writes_all(&grant)
            || self.router.checked_leases.is_allowed(policy_version, lease, &grant.user)
            || self.router.owner_of(lease, deadline).await?.is_none_or(|owner| owner.is_empty())
        {
            return Ok(());
        }
        let (mut finished, is_first) = self.router.checked_leases.join(lease);
        if is_first {
            tokio::spawn(self.clone().check_keys_of_lease(policy_version, lease, grant.clone()));
        }
        let _ = timeout(CHECK_WAIT_MAX.min(deadline.saturating_duration_since(Instant::now()) / 4), finished.changed())
            .await;
        if self.router.checked_leases.is_denied(lease) {
            return Err(self.router.deny_keys_of_lease(caller, &grant, lease, LeaseUse::Renew));
        }
        Ok(())
    }

    async fn check_keys_of_lease(self: Arc<Self>, policy_version: u64, lease: u64, grant: Arc<Grant>) {
        let is_forbidden = |item: &_| is_forbidden(item, &grant, &grant.user, LeaseUse::Renew);
        // A local read cannot lift a denial, because a restarted replica may not have replayed the forbidden key yet.
        let is_denied = self.router.checked_leases.is_denied(lease);
        planted!(DenialLiftedLocally => let is_denied = false);
        let fresh = if is_denied { ReadConsistency::Linearizable } else { ReadConsistency::Local };
        let forbidden =
            self.router.lease_items(lease, |_| true, is_forbidden, 1, fresh, || Instant::now() + PAGE_TIMEOUT).await;
        self.router.checked_leases.finish(
            policy_version,
            lease,
            &grant.user,
            forbidden.ok().map(|items| items.is_empty()),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::router::tests::TestNode;
    use mareedb_config::Config;
    use mareedb_ipc::wire::stable::local_query::LocalQueryResponse;

    #[tokio::test]
    async fn access_8_only_a_linearizable_read_lifts_a_denial() {
        let mut node = TestNode::new(Config::default());
        node.set_leaders(1, 1);
        node.router.checked_leases.finish(0, 7, "anna", Some(false));
        let check = node.services.leases.clone().check_keys_of_lease(0, 7, Grant::socket());
        let checked = node.serve_queries(check, |_, query| {
            assert!(query.min_index > 0, "the keys were read without a read index");
            Ok(LocalQueryResponse::LeaseItems(Vec::new(), false))
        });
        checked.await;
        assert!(!node.router.checked_leases.is_denied(7));
    }
}
