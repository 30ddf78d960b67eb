//! The differences between the key spaces that can be watched.

use crate::limits::admission::Kind;
use crate::router::{Authorized, Freshness, PartitionRef, ReadFrom, Router};
use bytes::Bytes;
use mareedb_api::ApiError;
use mareedb_ipc::wire::stable::command::Item;
use mareedb_ipc::wire::stable::etcd::{PageQuery, Rejection, Span};
use mareedb_ipc::wire::stable::forwarded::Query;
use mareedb_ipc::wire::{ETCD_GROUP, Revision};
use tokio::time::Instant;

/// Maximum distance between the cursors of native watches that share a read.
const SHARE_MS: u64 = 20_000;
/// Maximum distance between the cursors of etcd watches that share a read.
const SHARE_REVISIONS: u64 = 2_000;

/// A set of keys with its own sequence of revisions. Revisions of different key spaces are not comparable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KeySpace {
    /// The partitions, whose revisions follow the time.
    Native,
    /// The group of the etcd API, whose revisions count changes.
    Etcd,
}

impl KeySpace {
    /// Returns the groups that store these sorted ranges.
    pub(super) fn partitions_of(self, router: &Router, ranges: &[(Bytes, Bytes)]) -> Vec<PartitionRef> {
        match self {
            KeySpace::Native => router.partitions_of(ranges),
            KeySpace::Etcd => vec![PartitionRef::etcd()],
        }
    }

    /// Checks that every leader is known that a read of these ranges depends on.
    pub(super) fn check_leaders(self, router: &Router, ranges: &[(Bytes, Bytes)]) -> Result<(), ApiError> {
        match self {
            KeySpace::Native => router.check_leaders(ranges),
            KeySpace::Etcd => router.node_for(ETCD_GROUP).map(drop).ok_or_else(|| router.not_ready()),
        }
    }

    /// Returns whether a page that starts at `earlier` is likely to reach `later`.
    pub(super) fn are_close(self, earlier: Revision, later: Revision) -> bool {
        match self {
            KeySpace::Native => later.unix_ms() - earlier.unix_ms() <= SHARE_MS,
            KeySpace::Etcd => later.0 - earlier.0 <= SHARE_REVISIONS,
        }
    }

    /// Reads a watched key at a past revision. The read is authorized because the key matched the watch's filter.
    pub(super) async fn item_at(
        self,
        router: &Router,
        key: &Bytes,
        revision: Revision,
        deadline: Instant,
    ) -> Result<Option<Item>, ApiError> {
        let revision = Some(revision);
        match self {
            KeySpace::Native => {
                let query = Authorized::internal(Query::Get { key: key.clone(), revision });
                Ok(router.read_partition(Kind::Other, key, &query, Freshness::Stale, deadline).await?.items.pop())
            }
            KeySpace::Etcd => {
                let span = Span::new(key.clone(), Bytes::new());
                let query = PageQuery { span, revision, limit: 1, keys_only: false, counts: false };
                match router.read_etcd_page(&query, ReadFrom::Index(0), deadline).await? {
                    Ok(mut page) => Ok(page.items.pop()),
                    // etcd omits a previous value that has been compacted, and still sends the event.
                    Err(Rejection::Compacted) => Ok(None),
                    Err(_) => Err(router.not_ready()),
                }
            }
        }
    }
}
