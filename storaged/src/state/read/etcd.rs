//! Reads one page of the etcd key space. The gateway joins the pages of a range.

use super::query::{self, View};
use crate::state::error::StoreError;
use bytes::Bytes;
use mareedb_ipc::wire::selector::item_bytes;
use mareedb_ipc::wire::stable::etcd::{Page, ScanPage, ScanQuery};
use mareedb_ipc::wire::stable::forwarded::ReadError;

/// The amount of data after which a page ends even if it returns none of it. The scan blocks other reads.
const SCAN_BYTES_MAX: usize = 4 << 20;

/// Reads a page, which exceeds `bytes_max` only if it holds a single item. The inner error is a rejection of the query.
pub(crate) fn page(view: &View, scan: &ScanQuery, bytes_max: usize) -> Result<Result<ScanPage, ReadError>, StoreError> {
    let (request, mut value_bytes) = (&scan.page, Vec::new());
    let (span, newest) = (&request.span, view.state.clock);
    let past = request.revision.filter(|revision| *revision != newest);
    let at = match past.map(|revision| view.at(&span.start, &span.end, revision)).transpose() {
        Ok(at) => at,
        Err(rejection) => return Ok(Err(rejection)),
    };
    let items: Box<dyn Iterator<Item = _>> = match span.single_key() {
        _ if !scan.keys.is_empty() => {
            Box::new(scan.keys.iter().filter_map(|key| query::get(&view.pin, key, at).transpose()))
        }
        Some(key) => Box::new(query::get(&view.pin, key, at).transpose().into_iter()),
        None => query::items(&view.pin, &span.start, &span.end, at),
    };
    let mut page = Page { items: Vec::new(), count: 0, next: None, newest, applied_index: view.state.applied_index };
    let (mut scanned, mut bytes) = (0, 0);
    for item in items {
        let mut item = item?;
        scanned += item_bytes(&item);
        let length = u32::try_from(item.value.len()).unwrap_or(u32::MAX);
        if request.keys_only {
            item.value = Bytes::new();
        }
        let is_wanted = page.count < request.limit;
        bytes += if is_wanted { item_bytes(&item) } else { 0 };
        let is_full = page.count > 0 && (bytes > bytes_max || scanned > SCAN_BYTES_MAX);
        if is_full || bytes > scan.bytes_max as usize || !(is_wanted || request.counts) {
            page.next = Some(item.key);
            break;
        }
        page.count += 1;
        value_bytes.extend((is_wanted && request.keys_only).then_some(length));
        page.items.extend(is_wanted.then_some(item));
    }
    Ok(Ok(ScanPage { page, value_bytes }))
}
