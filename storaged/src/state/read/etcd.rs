//! Reads one page of the etcd key space. The gateway joins the pages of a range.

use super::counts::{BUCKET_KEYS, KeyCounts};
use super::query::View;
use super::range::{self, ReadPoint, Versions};
use crate::state::error::StoreError;
use crate::state::keys::KEY_BYTES_MAX;
use bytes::Bytes;
use mareedb_ipc::wire::selector::item_bytes;
use mareedb_ipc::wire::stable::etcd::{Page, ScanPage, ScanQuery};
use mareedb_ipc::wire::stable::forwarded::ReadError;
use parking_lot::Mutex;

/// The amount of data after which a page ends even if it returns none of it. The scan occupies a reader thread.
const SCAN_BYTES_MAX: usize = 4 << 20;

/// Reads a page, which exceeds `bytes_max` only if it holds a single item. The inner error is a rejection of the query.
pub(crate) fn page(
    view: &View,
    scan: &ScanQuery,
    bytes_max: usize,
    counts: &Mutex<KeyCounts>,
) -> Result<Result<ScanPage, ReadError>, StoreError> {
    let (request, span, newest) = (&scan.page, &scan.page.span, view.state.clock);
    let past = request.revision.filter(|revision| *revision != newest);
    let at = match past.map_or(Ok(None), |revision| view.at(&span.start, &span.end, revision)) {
        Ok(at) => at,
        Err(rejection) => return Ok(Err(rejection)),
    };
    let keys = span.single_key().filter(|_| scan.keys.is_empty()).map_or(&scan.keys[..], std::slice::from_ref);
    let versions: Versions<'_> = match keys {
        [] => range::versions(&view.pin, &span.start, &span.end, at),
        _ => Box::new(keys.iter().filter_map(|key| range::find(&view.pin, key, at).transpose())),
    };
    let mut page = Page { items: Vec::new(), count: 0, next: None, newest, applied_index: view.state.applied_index };
    let (mut scanned, mut bytes, mut value_bytes) = (0, 0, Vec::new());
    for stored in versions {
        let stored = stored?;
        if page.count < request.limit {
            let (item, length) = stored.load(&view.pin, request.keys_only)?;
            (scanned, bytes) = (scanned + stored.loaded_bytes(), bytes + item_bytes(&item));
            if bytes > scan.bytes_max as usize || page.count > 0 && (bytes > bytes_max || scanned > SCAN_BYTES_MAX) {
                page.next = Some(next_start(stored.key, &page, &span.start));
                break;
            }
            page.items.push(item);
            value_bytes.extend(request.keys_only.then(|| u32::try_from(length).unwrap_or(u32::MAX)));
        } else if !request.counts {
            page.next = Some(next_start(stored.key, &page, &span.start));
            break;
        } else if keys.is_empty() {
            let (rest, next) = count(view, stored.key, &span.end, at, counts)?;
            (page.count, page.next) = (page.count + rest.cast_unsigned(), next);
            break;
        }
        page.count += 1;
    }
    Ok(Ok(ScanPage { page, value_bytes }))
}

/// Returns where the page after `page` starts, given its first key. The gateway holds that while it waits, so a long
/// key is cut after the byte that distinguishes it from what precedes it.
fn next_start(key: Bytes, page: &Page, start: &Bytes) -> Bytes {
    if key.len() <= KEY_BYTES_MAX {
        return key;
    }
    let before = page.items.last().map_or(start, |item| &item.key);
    let shared = key.iter().zip(before.iter()).take_while(|(own, other)| own == other).count();
    Bytes::copy_from_slice(&key[..key.len().min(shared + 1)])
}

/// Counts the keys of `[start, end)`. If that takes too long, also returns the first key that was not counted.
fn count(
    view: &View,
    mut start: Bytes,
    end: &Bytes,
    at: Option<ReadPoint>,
    counts: &Mutex<KeyCounts>,
) -> Result<(i64, Option<Bytes>), StoreError> {
    let revision = at.map_or(view.state.clock, |at| at.revision);
    let (mut total, mut scanned) = (0, 0);
    loop {
        let known = counts.lock().known(revision, &start, end);
        (total, start) = (total + known.count, known.end);
        let mut in_bucket = 0;
        for stored in range::versions(&view.pin, &start, known.next_bucket.as_ref().unwrap_or(end), at) {
            let stored = stored?;
            scanned += stored.scanned_bytes();
            if in_bucket == BUCKET_KEYS {
                counts.lock().remember(revision, &start, &stored.key, std::mem::take(&mut in_bucket));
                start = stored.key;
                if scanned > SCAN_BYTES_MAX {
                    return Ok((total, Some(start)));
                }
            }
            (total, in_bucket) = (total + 1, in_bucket + 1);
        }
        let Some(next) = known.next_bucket else { return Ok((total, None)) };
        counts.lock().remember(revision, &start, &next, in_bucket);
        start = next;
    }
}
