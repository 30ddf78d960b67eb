//! Key history: resolves times to revisions, and lists the versions of a key.

use super::KvService;
use super::convert::to_change;
use crate::auth::{Caller, ReadConsistency, Requirement};
use crate::limits::admission::Kind;
use crate::router::{Authorized, Freshness, PartitionRef, ReadKey, unexpected_response};
use bytes::Bytes;
use mareedb_api::{ApiError, time, v1};
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::command::{Op, Txn};
use mareedb_ipc::wire::stable::forwarded::Query;
use mareedb_ipc::wire::stable::local_query::{LocalQueryKind, LocalQueryResponse};
use mareedb_ipc::world::wall_ms;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The timeout for reading the local replica's revision, after which the request goes to the leader.
const LOCAL_TIMEOUT: Duration = Duration::from_millis(100);

impl KvService {
    /// Resolves the revision that a request specifies by number or by time. Returns `None` for the latest revision.
    pub(crate) async fn revision_for(
        &self,
        caller: &Caller,
        revision: u64,
        at_unix_ms: u64,
        deadline: Instant,
    ) -> Result<Option<Revision>, ApiError> {
        match (revision, at_unix_ms) {
            (0, 0) => Ok(None),
            (_, 0) => Ok(Some(Revision(revision))),
            // Boxed because this case is rare and would dominate the size of a read's future.
            (0, _) => Box::pin(self.revision_at(caller, at_unix_ms, deadline)).await.map(Some),
            _ => Err(ApiError::bad_request("specify either a revision or a time, not both")),
        }
    }

    /// Returns the last revision of a millisecond once the group's clock has passed it, so that no write can change a
    /// read at that revision (LIN-3). An empty transaction advances the clock of an idle group.
    async fn revision_at(&self, caller: &Caller, unix_ms: u64, deadline: Instant) -> Result<Revision, ApiError> {
        let future = || {
            ApiError::bad_request(format!(
                "{} is in the future; the time on this node is {}",
                time::show(unix_ms),
                time::show(wall_ms())
            ))
        };
        if unix_ms > wall_ms() + self.router.config.cluster.max_clock_offset_ms {
            return Err(future());
        }
        let target = Revision(Revision::from_unix_ms(unix_ms + 1).0 - 1);
        // PART-9: any partition can show that the revision has been issued, and a read closes it in the others.
        let mut partitions = self.router.partitions(b"", b"");
        let led = partitions.iter().position(|it| !self.router.is_down(it.group));
        let partition = partitions.swap_remove(led.unwrap_or(0));
        let local = self
            .router
            .status_of(&partition, ReadConsistency::Local, deadline.min(Instant::now() + LOCAL_TIMEOUT))
            .await;
        let is_issued_elsewhere = self.router.is_partitioned() && self.router.highest_seen() >= target;
        if is_issued_elsewhere || local.is_ok_and(|status| status.revision >= target) {
            return Ok(target);
        }
        loop {
            let reached = self.tick(caller, &partition, deadline).await.map_err(crate::router::as_read_error)?;
            if reached >= target {
                return Ok(target);
            }
            let behind = Duration::from_millis(unix_ms + 1 - reached.unix_ms());
            if Instant::now() + behind >= deadline {
                return Err(future());
            }
            sleep(behind).await;
        }
    }

    /// Has a partition issue a revision at its leader's time (LIN-6), with a transaction that writes nothing.
    async fn tick(&self, caller: &Caller, partition: &PartitionRef, deadline: Instant) -> Result<Revision, ApiError> {
        if self.router.is_partitioned() {
            self.router.allow_keys(caller, "txn", Requirement::AnyKey, ReadConsistency::Linearizable, deadline).await?;
            // An empty range selects the partition even after a split, and conflicts with no hold.
            let key = if partition.is_first() { Bytes::from_static(&[0]) } else { partition.range.start.clone() };
            let nothing = Txn::from(Op::Count { start: key.clone(), end: key });
            return Ok(self.execute(Caller::internal(), "txn", nothing, None, None, deadline).await?.revision);
        }
        Ok(self.execute(caller, "txn", Txn::default(), None, None, deadline).await?.revision)
    }

    /// Reads the retained changes of one key.
    ///
    /// # Errors
    /// See docs/errors.md.
    pub async fn versions(
        &self,
        caller: &Caller,
        request: v1::VersionsRequest,
    ) -> Result<v1::VersionsResponse, ApiError> {
        self.router.check_key(format_args!("the key"), &request.key)?;
        let deadline = self.router.deadline(request.timeout_ms)?;
        let (read, permit) = self
            .router
            .authorize(caller, "history", ReadKey(request.key), ReadConsistency::Linearizable, deadline)
            .await?;
        let ReadKey(key) = &*read;
        let range = [(key.clone(), mareedb_api::keys::next_key(key))];
        if self.router.is_partitioned() {
            // TXN-6: unlike the query, a read first completes an acknowledged transaction that still holds the key.
            let (start, end) = range[0].clone();
            let list = Query::Range { start, end, limit: 1, max_bytes: 1, revision: None, keys_only: true };
            let list = Authorized::internal(list);
            Box::pin(self.router.read_partition(Kind::Other, key, &list, Freshness::Linearizable, deadline)).await?;
        }
        let _slot = self.router.admit(Kind::Other)?;
        let query = LocalQueryKind::Versions {
            key: key.clone(),
            before: Revision(if request.before_revision == 0 { u64::MAX } else { request.before_revision }),
            limit: self.router.page_items(request.limit),
        };
        let query = &query;
        let response = self
            .router
            .for_each_partition(&range, deadline, |part| async move {
                self.router.query_partition(&part, query.clone(), ReadConsistency::Linearizable, deadline).await
            })
            .await;
        match permit.finish_read(&read, response, |_| 0, deadline).await?.pop() {
            Some(LocalQueryResponse::Versions(changes, more)) => {
                Ok(v1::VersionsResponse { changes: changes.into_iter().map(to_change).collect(), more })
            }
            _ => Err(unexpected_response()),
        }
    }
}
