//! Merges the pages that several partitions return for one range.

use bytes::Bytes;
use mareedb_ipc::wire::stable::command::{Item, Order};
use mareedb_ipc::wire::stable::forwarded::{Query, ReadResponse, Sorted};
use std::cmp::Ordering;

/// Returns the bounds of a range query.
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

/// Merges another partition's page and keeps the first items that fit the limits. Items beyond the end of a truncated
/// page are dropped, because that page's missing items may sort before them.
pub(super) fn merge(scan: &Sorted, all: &mut ReadResponse, page: ReadResponse) {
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
