//! Reads ranges, and merges the pages that several partitions return for one.

use super::stale_snapshot::Agreement;
use super::{Authorized, Freshness, RETRY_DELAY, Router, as_latest_read_error, is_outdated, outdated};
use crate::auth::Caller;
use crate::limits::admission::Kind;
use bytes::Bytes;
use mareedb_api::{ApiError, ErrorCode};
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::command::{Item, Order};
use mareedb_ipc::wire::stable::forwarded::{Query, ReadResponse, Sorted};
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// Time allowed for a new snapshot before a read with bounded staleness settles for an earlier one.
const SNAPSHOT_WAIT: Duration = Duration::from_millis(200);

/// A page of a range.
#[derive(Debug)]
pub(crate) struct RangePage {
    pub(crate) response: ReadResponse,
    /// Whether each replica returned its own state instead of a common snapshot. The revision is then the oldest of
    /// theirs, so a watch from it misses nothing.
    pub(crate) is_mixed: bool,
    /// An upper bound on the staleness of the page, if known.
    pub(crate) age: Option<Duration>,
}

impl Router {
    /// Reads a page of the range that begins at `start`. See [`Router::read`].
    pub(crate) async fn read_range(
        &self,
        caller: &Caller,
        start: &[u8],
        query: Query,
        freshness: Freshness,
        deadline: Instant,
    ) -> Result<RangePage, ApiError> {
        let authorized = self.authorize(caller, "range", query, freshness.of_policy(), deadline).await;
        let (query, permit) = authorized.map_err(|error| freshness.final_error(error))?;
        // PART-6: even within one partition, the revision must cover the writes to all others.
        let needs_ticket =
            || freshness == Freshness::Linearizable && query.revision().is_none() && self.is_partitioned();
        let found = match needs_ticket() {
            true => Err(outdated()),
            false => match self.read_partition(Kind::Other, start, &query, freshness, deadline).await {
                // The read may have been routed by a later view, which shows the first split.
                Ok(_) if needs_ticket() => Err(outdated()),
                found => found,
            },
        };
        let found = match found {
            Err(error) if is_outdated(&error) => {
                let page = Box::pin(self.scan(&query, freshness, deadline)).await;
                // A page at a given revision is as old as that revision, however fresh the replicas are.
                page.map(|page| RangePage { age: page.age.filter(|_| query.revision().is_none()), ..page })
            }
            found => found.map(|response| {
                let age = self.age_of_read(freshness, start, &response);
                RangePage { response, is_mixed: false, age }
            }),
        };
        let found = found.map_err(|error| if query.revision().is_none() { as_latest_read_error(error) } else { error });
        permit.finish_read(&query, found, |page| page.response.revision.0, deadline).await
    }

    /// Reads a range in a split cluster. All partitions are read at one revision, so this page and the following ones
    /// form a consistent snapshot. A new snapshot requires leaders. Without them, a read that may be stale uses an
    /// earlier snapshot. If there is none, a stale read returns the latest state of each replica.
    async fn scan(
        &self,
        query: &Authorized<Query>,
        freshness: Freshness,
        deadline: Instant,
    ) -> Result<RangePage, ApiError> {
        let scan = &query.as_sorted().ok_or_else(outdated)?;
        // The state at a revision is the same on all replicas, so only one that has not reached it needs its leader.
        if freshness != Freshness::Linearizable
            && scan.revision.is_some()
            && self.is_partitioned()
            && !self.lacks_data()
        {
            return self.scan_at(query, scan, (scan.revision, freshness), deadline).await;
        }
        let ranges = &[(scan.start.clone(), scan.end.clone())];
        let snapshot = || async move {
            let started_us = self.pauses.check();
            let revision = match scan.revision {
                Some(revision) => revision,
                None => self.scan_revision(ranges, deadline).await?,
            };
            let page = self.scan_at(query, scan, (Some(revision), Freshness::Linearizable), deadline).await?;
            Ok::<_, ApiError>(RangePage { age: self.age_since(started_us), ..page })
        };
        if freshness == Freshness::Stale {
            if let Some(result) = self.unless_majority_lost(ranges, snapshot()).await {
                return result;
            }
            return self.scan_during_outage(query, scan, deadline).await;
        }
        // PART-6: replicas that are each fresh enough could still show a write without an earlier one.
        let max_age = freshness.max_age().filter(|_| scan.revision.is_none());
        if let Some((revision, requested_us)) = max_age.and_then(|max_age| self.recently_closed(ranges, max_age)) {
            let wait = SNAPSHOT_WAIT.min(deadline.saturating_duration_since(Instant::now()) / 2);
            if let Ok(Some(Ok(page))) = timeout(wait, self.unless_majority_lost(ranges, snapshot())).await {
                return Ok(page);
            }
            match self.scan_at(query, scan, (Some(revision), freshness), deadline).await {
                Err(error) if error.code == ErrorCode::RevisionCompacted => {}
                result => return result.map(|page| RangePage { age: self.age_since(requested_us), ..page }),
            }
        }
        snapshot().await.map_err(|error| freshness.final_error(error))
    }

    /// Reads a stale range without the groups that have lost their majority, as a snapshot if possible.
    async fn scan_during_outage(
        &self,
        query: &Authorized<Query>,
        scan: &Sorted,
        deadline: Instant,
    ) -> Result<RangePage, ApiError> {
        let lowest = match self.agreement(&[(scan.start.clone(), scan.end.clone())], deadline).await? {
            Agreement::At(revision, age) if scan.revision.is_none() => {
                match self.scan_at(query, scan, (Some(revision), Freshness::Stale), deadline).await {
                    Err(error) if error.code == ErrorCode::RevisionCompacted => revision,
                    result => return result.map(|page| RangePage { age, ..page }),
                }
            }
            Agreement::At(revision, _) | Agreement::Mixed(revision) => revision,
        };
        let mut page = self.scan_at(query, scan, (scan.revision, Freshness::Stale), deadline).await?;
        page.response.revision = scan.revision.unwrap_or(lowest);
        Ok(RangePage { is_mixed: true, ..page })
    }

    /// Returns a revision that covers all acknowledged writes. A ticket is closed only in the partitions that a page
    /// reaches.
    async fn scan_revision(&self, ranges: &[(Bytes, Bytes)], deadline: Instant) -> Result<Revision, ApiError> {
        // While this file exists, the oldest clock is used. This verifies that tests detect the resulting anomalies.
        #[cfg(feature = "faults")]
        if std::path::Path::new(&self.config.server.data_dir).join("scans-unsynchronized").exists() {
            let clocks = self.clocks(ranges, crate::auth::ReadConsistency::Linearizable, deadline).await?;
            return Ok(clocks.into_iter().min().unwrap_or_default());
        }
        match self.is_partitioned() {
            true => self.take_ticket_for(ranges, deadline).await,
            false => self.common_revision(ranges, deadline).await,
        }
    }

    async fn scan_at(
        &self,
        query: &Authorized<Query>,
        scan: &Sorted,
        at: (Option<Revision>, Freshness),
        deadline: Instant,
    ) -> Result<RangePage, ApiError> {
        loop {
            match self.try_scan(query, scan, at, deadline).await {
                Err(error) if is_outdated(&error) && Instant::now() < deadline => {
                    self.wait_to_retry(RETRY_DELAY, deadline).await
                }
                result => return result,
            }
        }
    }

    async fn try_scan(
        &self,
        query: &Authorized<Query>,
        scan: &Sorted,
        (at, freshness): (Option<Revision>, Freshness),
        deadline: Instant,
    ) -> Result<RangePage, ApiError> {
        let mut partitions = self.partitions(&scan.start, &scan.end);
        if scan.order == Order::KeyDescending {
            partitions.reverse();
        }
        let is_by_key = matches!(scan.order, Order::Key | Order::KeyDescending);
        let revision = at.unwrap_or_default();
        let mut all =
            ReadResponse { items: Vec::new(), elections: Vec::new(), more: false, revision, applied_index: 0 };
        let mut age = Some(Duration::ZERO);
        // A read that asks for less than a full page has reserved no memory, and only tries whether the range is small.
        let is_trial = u64::from(scan.max_bytes) < self.config.limits.page_bytes_max;
        for partition in partitions {
            // Reading one item beyond a full page reveals whether there are more.
            let taken = if is_by_key { u32::try_from(all.items.len()).unwrap_or(u32::MAX) } else { 0 };
            let Some(query) = query.within(&partition.range, at, scan.limit.saturating_sub(taken).max(1)) else {
                continue;
            };
            let start = partition.range.start.clone().max(scan.start.clone());
            // The items of earlier partitions would stay in memory for as long as this one takes.
            if is_trial && all.items.first().is_some_and(|item| item.bytes() > scan.max_bytes as usize) {
                (all.items, all.more) = (Vec::new(), true);
                break;
            }
            let page = self.read_partition(Kind::Other, &start, &query, freshness, deadline).await?;
            age = age.zip(self.age_of_read(freshness, &start, &page)).map(|(a, b)| a.max(b));
            merge(scan, &mut all, page);
            if is_by_key && all.more {
                break;
            }
        }
        Ok(RangePage { response: all, is_mixed: false, age })
    }
}

/// Returns the bounds of a range query.
pub(super) fn bounds(query: &Query) -> Option<(&Bytes, &Bytes)> {
    match query {
        Query::Range { start, end, .. } => Some((start, end)),
        Query::Sorted(sorted) => Some((&sorted.start, &sorted.end)),
        Query::Get { .. } | Query::Elections => None,
    }
}

/// Merges another partition's page and keeps the first items that fit the limits. Items beyond the end of a truncated
/// page are dropped, because that page's missing items may sort before them.
fn merge(scan: &Sorted, all: &mut ReadResponse, page: ReadResponse) {
    let ends = [&*all, &page].map(|page| page.items.last().filter(|_| page.more).cloned());
    all.items.extend(page.items);
    all.items.sort_by(|a, b| scan.order.compare(a, b));
    let mut bytes = 0;
    let is_kept = |(at, item): &(usize, &Item)| {
        bytes += item.bytes();
        let is_known = ends.iter().flatten().all(|end| scan.order.compare(item, end).is_le());
        is_known && *at < scan.limit as usize && (*at == 0 || bytes <= scan.max_bytes as usize)
    };
    let kept = all.items.iter().enumerate().take_while(is_kept).count();
    all.more |= page.more || kept < all.items.len();
    all.items.truncate(kept);
}
