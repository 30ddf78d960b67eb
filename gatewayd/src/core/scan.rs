//! Reads a page of a range that has keys of several partitions. All are read as of one revision, so that the page and those after it show one moment.

use super::parts::{Part, is_outdated};
use super::{Core, Freshness, RETRY_DELAY};
use crate::admission::Kind;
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

fn as_sorted(query: &Query) -> Option<Sorted> {
    match query.clone() {
        Query::Range { start, end, limit, max_bytes, revision, keys_only } => {
            Some(Sorted { start, end, limit, max_bytes, revision, keys_only, order: Order::Key, after: None })
        }
        Query::Sorted(sorted) => Some(*sorted),
        Query::Get { .. } | Query::Elections => None,
    }
}

/// The query for one partition; `None`: it has nothing of the range.
fn for_part(scan: &Sorted, part: &Part, limit: u32) -> Option<Query> {
    let (start, end) = part.range.clip(&scan.start, &scan.end)?;
    let Sorted { max_bytes, revision, keys_only, .. } = *scan;
    Some(match scan.order {
        Order::Key => Query::Range { start, end, limit, max_bytes, revision, keys_only },
        _ => Query::Sorted(Box::new(Sorted { start, end, limit, ..scan.clone() })),
    })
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

impl Core {
    /// Reads a range over borders. One moment of several partitions takes their leaders: so it is linearizable, whatever was allowed.
    pub(super) async fn scan(&self, kind: Kind, query: &Query, deadline: Instant) -> Result<ReadResponse, ApiError> {
        let mut scan = as_sorted(query).ok_or_else(super::outdated)?;
        let revision = match scan.revision {
            Some(revision) => revision,
            None => self.common_revision(&[(scan.start.clone(), scan.end.clone())], deadline).await?,
        };
        scan.revision = Some(revision);
        loop {
            match self.scan_at(kind, &scan, revision, deadline).await {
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
        scan: &Sorted,
        revision: Revision,
        deadline: Instant,
    ) -> Result<ReadResponse, ApiError> {
        let mut parts = self.parts(&scan.start, &scan.end);
        if scan.order == Order::KeyDescending {
            parts.retain(|part| scan.after.as_ref().is_none_or(|(_, key)| part.range.start < *key));
            parts.reverse();
        }
        let is_by_key = matches!(scan.order, Order::Key | Order::KeyDescending);
        let mut all =
            ReadResponse { items: Vec::new(), elections: Vec::new(), more: false, revision, applied_index: 0 };
        for part in parts {
            // One item beyond a full page says whether there are more.
            let taken = if is_by_key { u32::try_from(all.items.len()).unwrap_or(u32::MAX) } else { 0 };
            let Some(query) = for_part(scan, &part, scan.limit.saturating_sub(taken).max(1)) else {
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
