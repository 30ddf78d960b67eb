//! Reads a page of a range that has keys of several partitions. All are read as of one revision, so that the page and those after it show one moment.

use super::partitions::is_outdated;
use super::{Authorized, Freshness, RETRY_DELAY, Router};
use crate::limits::admission::Kind;
use bytes::Bytes;
use mareedb_api::ApiError;
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::lasting::command::{Item, Order};
use mareedb_ipc::wire::lasting::forwarded::{Query, ReadResponse, Sorted};
use std::cmp::Ordering;
use tokio::time::Instant;

/// The bounds of a query about a range.
pub(super) fn bounds(query: &Query) -> Option<(&Bytes, &Bytes)> {
    match query {
        Query::Range { start, end, .. } => Some((start, end)),
        Query::Sorted(sorted) => Some((&sorted.start, &sorted.end)),
        Query::Get { .. } | Query::Elections => None,
    }
}

fn compare(order: Order, a: &Item, b: &Item) -> Ordering {
    match order {
        Order::Key => a.key.cmp(&b.key),
        Order::KeyDescending => b.key.cmp(&a.key),
        Order::Newest => b.mod_revision.cmp(&a.mod_revision).then_with(|| a.key.cmp(&b.key)),
        Order::Oldest => a.create_revision.cmp(&b.create_revision).then_with(|| a.key.cmp(&b.key)),
    }
}

/// Adds the page of another partition, and keeps the first items within the limits. What a page lacks may come before all that follows its last item.
fn merge(scan: &Sorted, all: &mut ReadResponse, page: ReadResponse) {
    let ends = [&*all, &page].map(|page| page.items.last().filter(|_| page.more).cloned());
    all.items.extend(page.items);
    all.items.sort_by(|a, b| compare(scan.order, a, b));
    let mut bytes = 0;
    let is_kept = |(at, item): &(usize, &Item)| {
        bytes += item.bytes();
        let is_known = ends.iter().flatten().all(|end| compare(scan.order, item, end).is_le());
        is_known && *at < scan.limit as usize && (*at == 0 || bytes <= scan.max_bytes as usize)
    };
    let kept = all.items.iter().enumerate().take_while(is_kept).count();
    all.more |= page.more || kept < all.items.len();
    all.items.truncate(kept);
}

impl Router {
    /// Reads a range over borders. One moment of several partitions takes their leaders: so it is linearizable, whatever was allowed.
    pub(super) async fn scan(
        &self,
        kind: Kind,
        query: &Authorized<Query>,
        deadline: Instant,
    ) -> Result<ReadResponse, ApiError> {
        let scan = query.as_sorted().ok_or_else(super::outdated)?;
        let revision = match scan.revision {
            Some(revision) => revision,
            None => self.common_revision(&[(scan.start.clone(), scan.end.clone())], deadline).await?,
        };
        loop {
            match self.scan_at(kind, query, &scan, revision, deadline).await {
                Err(error) if is_outdated(&error) && Instant::now() < deadline => {
                    self.wait_to_retry(RETRY_DELAY, deadline).await
                }
                done => return done,
            }
        }
    }

    async fn scan_at(
        &self,
        kind: Kind,
        query: &Authorized<Query>,
        scan: &Sorted,
        revision: Revision,
        deadline: Instant,
    ) -> Result<ReadResponse, ApiError> {
        let mut parts = self.parts(&scan.start, &scan.end);
        if scan.order == Order::KeyDescending {
            parts.reverse();
        }
        let is_by_key = matches!(scan.order, Order::Key | Order::KeyDescending);
        let mut all =
            ReadResponse { items: Vec::new(), elections: Vec::new(), more: false, revision, applied_index: 0 };
        for part in parts {
            // One item beyond a full page says whether there are more.
            let taken = if is_by_key { u32::try_from(all.items.len()).unwrap_or(u32::MAX) } else { 0 };
            let Some(query) = query.within(&part.range, revision, scan.limit.saturating_sub(taken).max(1)) else {
                continue;
            };
            let start = part.range.start.clone().max(scan.start.clone());
            merge(scan, &mut all, self.read_in_one(kind, &start, &query, Freshness::Linearizable, deadline).await?);
            if is_by_key && all.more {
                break;
            }
        }
        Ok(all)
    }
}
