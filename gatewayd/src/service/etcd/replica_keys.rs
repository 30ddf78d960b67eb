//! Reads all keys at one revision from this node's own replica, for snapshots and hashes.
//!
//! Unlike a range, these reads never switch to the leader because the replica is slow. A hash would then describe
//! another member, and the leader does not hold the revision against compaction.

use super::read::Snapshot;
use super::{EtcdError, EtcdService};
use crate::auth::ReadConsistency;
use crate::limits::memory::Reservation;
use crate::router::{ReadFrom, Router};
use bytes::Bytes;
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::etcd::{PageQuery, ScanPage, ScanQuery, Span};
use mareedb_planted::planted;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The time allowed for each query, which includes a restart of storaged. The whole call has no limit.
const QUERY_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) fn query_deadline() -> Instant {
    Instant::now() + QUERY_TIMEOUT
}

impl EtcdService {
    /// Returns the consistency of a call that describes this member. As in etcd, it also works without a quorum.
    pub(super) async fn best_consistency(&self) -> ReadConsistency {
        if self.finds_leader().await { ReadConsistency::Linearizable } else { ReadConsistency::Local }
    }
}

/// The keys at a revision, which stays readable until this is dropped.
pub(super) struct ReplicaKeys {
    router: Arc<Router>,
    pub(super) revision: Revision,
    _hold: Snapshot,
}

impl ReplicaKeys {
    pub(super) fn at(service: &EtcdService, revision: Revision) -> ReplicaKeys {
        let mut hold = Snapshot::new(service, ReadFrom::Index(0), query_deadline());
        hold.hold(Some(revision));
        ReplicaKeys { router: service.router.clone(), revision, _hold: hold }
    }

    /// Waits for the memory of a page, and reads up to `limit` keys from `start`. Fails with
    /// [`EtcdError::Compacted`] if the replica has lost the revision.
    pub(super) async fn page(
        &self,
        start: Bytes,
        limit: u64,
        keys_only: bool,
    ) -> Result<(ScanPage, Reservation), EtcdError> {
        let charge = self.router.memory.page().await;
        let revision = Some(self.revision);
        planted!(SnapshotReadsLatest => let revision = None);
        let page = PageQuery { span: Span { start, end: Bytes::new() }, revision, limit, keys_only, counts: false };
        let query = ScanQuery { page, keys: Vec::new(), bytes_max: u32::MAX, is_continued: true };
        Ok((self.router.scan_own_etcd(&query, query_deadline()).await?, charge))
    }
}
