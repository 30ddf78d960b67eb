//! Range operations: bounds, pagination, counting and deletion.

use super::convert::{self, to_item};
use super::{BOUND_BYTES_MAX, KvService, TXN_BOUND_BYTES_MAX, check_bounds, freshness};
use crate::auth::Caller;
use crate::router::{RangePage, as_latest_read_error, unexpected_response};
use bytes::Bytes;
use mareedb_api::keys::{after_prefix, next_key};
use mareedb_api::{ApiError, ErrorCode, v1};
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::command::{Item, Op, OpResult, Order};
use mareedb_ipc::wire::stable::forwarded::{Query, Sorted};
use std::fmt::Arguments;
use tokio::time::Instant;

/// Maximum length of a range deletion's idempotency key. It leaves space for each batch to append its number.
const DELETION_KEY_BYTES_MAX: usize = 240;

/// A page of a range.
pub struct Page {
    /// The items, in the requested order.
    pub items: Vec<v1::Item>,
    /// The revision that was read.
    pub revision: u64,
    /// The revision at which the next page is read, or 0 if the range has no common revision.
    pub next_revision: u64,
    /// The start of the next page, if any. In key order this is its first key. In other orders it is the revision and
    /// key of the preceding item.
    pub next: Option<Bytes>,
    /// An upper bound on the staleness of a non-linearizable page, if known.
    pub age_ms: Option<u64>,
    /// Whether the page ends because of its size, rather than at its item limit or the end of the range.
    pub(super) is_full: bool,
}

impl Page {
    /// Returns whether the page is not a snapshot, so that its items may be newer than its revision.
    pub(crate) fn is_mixed(&self) -> bool {
        self.next_revision != self.revision
    }
}

/// Returns the start and end of a range. An empty end means the end of the key space.
pub(super) fn bounds(
    at: Arguments<'_>,
    start: &Bytes,
    end: &Bytes,
    prefix: Option<&Bytes>,
) -> Result<(Bytes, Bytes), ApiError> {
    match prefix {
        None => Ok((start.clone(), end.clone())),
        Some(_) if !start.is_empty() || !end.is_empty() => {
            Err(ApiError::bad_request(format!("{at} cannot combine a prefix with a start or an end")))
        }
        Some(prefix) => Ok((prefix.clone(), after_prefix(prefix))),
    }
}

/// Returns the [`bounds`] of a `KeyRange` and checks that they fit in a log entry.
pub(crate) fn key_range(at: Arguments<'_>, range: &v1::KeyRange) -> Result<(Bytes, Bytes), ApiError> {
    if range.key.as_ref().is_some_and(Bytes::is_empty) {
        return Err(ApiError::bad_request(format!("the key of {at} is empty")));
    }
    let both = || {
        ApiError::bad_request(format!("{at} is ambiguous: specify only one of a key, a prefix, or a start and an end"))
    };
    let (start, end) = range.bounds().ok_or_else(both)?;
    check_bounds(at, &start, &end, TXN_BOUND_BYTES_MAX)?;
    Ok((start, end))
}

/// Updates a request to read the page that starts at `next`. It keeps the same bounds and revision, so all pages form
/// one snapshot.
pub(crate) fn continue_at(request: &mut v1::RangeRequest, revision: u64, mut next: Bytes) {
    (request.revision, request.at_unix_ms) = (revision, 0);
    if request.order() == v1::Order::Key {
        if let Some(prefix) = request.prefix.take() {
            (request.end, request.start) = (after_prefix(&prefix), prefix);
        }
        // ACCESS-5: a page token comes from the client, and may only narrow the range.
        (request.start, request.after) = (next.max(request.start.clone()), None);
        return;
    }
    let sorted_by = next.first_chunk().map_or(0, |bytes| u64::from_be_bytes(*bytes));
    request.after = Some(v1::Item {
        key: next.split_off(next.len().min(8)),
        create_revision: sorted_by,
        mod_revision: sorted_by,
        ..v1::Item::default()
    });
}

/// Returns whether a request leaves the choice of the revision to the node.
pub(super) fn is_latest(request: &v1::RangeRequest) -> bool {
    request.revision == 0 && request.at_unix_ms == 0
}

/// See [`Page::next`].
fn next_after(last: &Item, order: Order) -> Bytes {
    let sorted_by = match order {
        Order::Key => return next_key(&last.key),
        Order::Oldest => last.create_revision,
        Order::KeyDescending | Order::Newest => last.mod_revision,
    };
    [&sorted_by.0.to_be_bytes(), &last.key[..]].concat().into()
}

impl KvService {
    /// Reads one page of a range, with at most `limit` items, for a caller that does not send it to a client.
    ///
    /// # Errors
    /// See docs/errors.md.
    pub async fn page(&self, caller: &Caller, request: &v1::RangeRequest, limit: u32) -> Result<Page, ApiError> {
        self.page_in_turn(caller, request, limit, &mut self.router.pending_response(request.timeout_ms)?).await
    }

    /// Reads one page of a range, with at most `limit` items. It reserves no memory, unlike [`Self::page_in_turn`].
    pub(crate) async fn page_with_deadline(
        &self,
        caller: &Caller,
        request: &v1::RangeRequest,
        limit: u32,
        deadline: Instant,
    ) -> Result<Page, ApiError> {
        self.read_page(caller, request, (limit, self.page_bytes_max()), deadline).await
    }

    pub(super) fn page_bytes_max(&self) -> u32 {
        u32::try_from(self.router.config.limits.page_bytes_max).unwrap_or(u32::MAX)
    }

    /// Reads a page with at most `limit` items, which together have at most `max_bytes` unless there is only one.
    pub(super) async fn read_page(
        &self,
        caller: &Caller,
        request: &v1::RangeRequest,
        (limit, max_bytes): (u32, u32),
        deadline: Instant,
    ) -> Result<Page, ApiError> {
        let at = format_args!("the range");
        let (mut start, end) = bounds(at, &request.start, &request.end, request.prefix.as_ref())?;
        let (order, keys_only) = (convert::order(request.order)?, request.keys_only);
        if let (Order::Key, Some(after)) = (order, &request.after) {
            start = start.max(next_key(&after.key));
        }
        check_bounds(at, &start, &end, BOUND_BYTES_MAX)?;
        let freshness = freshness(request.consistency, request.max_staleness_ms)?;
        let revision = self.revision_for(caller, request.revision, request.at_unix_ms, deadline).await?;
        let query = if order == Order::Key {
            Query::Range { start: start.clone(), end, limit, max_bytes, revision, keys_only }
        } else {
            let sorted_by = |item: &v1::Item| {
                Revision(if order == Order::Oldest { item.create_revision } else { item.mod_revision })
            };
            let after = request.after.as_ref().map(|item| (sorted_by(item), item.key.clone()));
            Query::Sorted(Box::new(Sorted {
                start: start.clone(),
                end,
                limit,
                max_bytes,
                revision,
                keys_only,
                order,
                after,
            }))
        };
        let RangePage { mut response, is_mixed, age } =
            self.router.read_range(caller, &start, query, freshness, deadline).await?;
        if request.correct_expiry {
            self.correct_expiry(&mut response.items, deadline).await?;
        }
        let last = response.items.last().filter(|_| response.more);
        Ok(Page {
            is_full: response.more && response.items.len() < limit as usize,
            next_revision: if is_mixed && revision.is_none() { 0 } else { response.revision.0 },
            next: last.map(|last| next_after(last, order)),
            items: response.items.into_iter().map(to_item).collect(),
            revision: response.revision.0,
            age_ms: freshness.age_ms(age),
        })
    }

    /// Counts the keys in a range. It reads page by page at one revision, so that no reader thread is blocked for long.
    ///
    /// # Errors
    /// See docs/errors.md.
    pub async fn count(&self, caller: &Caller, mut request: v1::RangeRequest) -> Result<v1::CountResponse, ApiError> {
        let mut pending = self.router.pending_response(request.timeout_ms)?;
        let deadline = pending.deadline();
        (request.keys_only, request.order, request.after) = (true, v1::Order::Key.into(), None);
        let (mut count, mut mixed_revisions, mut first) = (0, false, None);
        let is_latest = is_latest(&request);
        loop {
            let page = self
                .stored_page_in_turn(caller, &request, self.router.page_items(0), &mut pending)
                .await
                .map_err(|error| match count {
                    _ if is_latest && error.code == ErrorCode::RevisionCompacted => as_latest_read_error(error),
                    1.. if Instant::now() >= deadline => ApiError::new(
                        error.code,
                        format!("the count timed out after {count} keys, before the end of the range"),
                    )
                    .with_remedy("Increase timeout_ms, or count a smaller range."),
                    _ => error,
                })?;
            pending.release();
            count += page.items.len() as u64;
            mixed_revisions |= page.is_mixed();
            let (revision, age_ms) = *first.get_or_insert((page.revision, page.age_ms));
            // Without a common revision, a later page may come from an older replica.
            let age_ms = if page.is_mixed() { age_ms.zip(page.age_ms).map(|(a, b)| a.max(b)) } else { age_ms };
            first = Some((revision, age_ms));
            match page.next {
                Some(next) => continue_at(&mut request, page.next_revision, next),
                None => {
                    return Ok(v1::CountResponse { count, revision, age_ms, mixed_revisions });
                }
            }
        }
    }

    /// Deletes a range, using as many log entries as necessary.
    ///
    /// # Errors
    /// See docs/errors.md. A partial deletion also returns OUTCOME_UNKNOWN.
    pub async fn delete_range(
        &self,
        caller: &Caller,
        request: v1::DeleteRangeRequest,
    ) -> Result<v1::DeleteRangeResponse, ApiError> {
        let deadline = self.router.deadline(request.timeout_ms)?;
        let (mut start, end) = key_range(format_args!("the range"), &request.range.unwrap_or_default())?;
        if start.is_empty() && end.is_empty() && !request.all {
            return Err(ApiError::bad_request("the range covers all keys; nothing was deleted").with_remedy(
                "Specify a non-empty prefix, or confirm the deletion of all keys with all=true (--all).",
            ));
        }
        let key = request.idempotency_key;
        if key.len() > DELETION_KEY_BYTES_MAX {
            return Err(ApiError::bad_request(format!(
                "the idempotency key has {} bytes, but the limit is {DELETION_KEY_BYTES_MAX}",
                key.len()
            )));
        }
        let (mut total, mut batch) = (0, 0_u32);
        loop {
            let key = if batch == 0 || key.is_empty() { key.clone() } else { format!("{key}\0{batch}") };
            let op = Op::DeleteRange { start, end: end.clone(), in_parts: true };
            let result = self.write_one(caller, "delete", op, &key, deadline).await.map_err(|error| match batch {
                0 => error,
                _ => ApiError {
                    retryable: true,
                    ..ApiError::new(
                        ErrorCode::OutcomeUnknown,
                        format!(
                            "the range was only partly deleted: {total} keys were deleted, and the next batch \
                             failed ({})",
                            error.message
                        ),
                    )
                    .with_remedy(match crate::router::is_low_disk(&error) {
                        true => {
                            "Retry after storage.history_ms, when the space of the \
                             deleted keys has been reclaimed."
                        }
                        false => "Retry the request to delete the remaining keys.",
                    })
                },
            })?;
            let (revision, Some(OpResult::DeleteRange { deleted, next })) = result else {
                return Err(unexpected_response());
            };
            (total, batch) = (total + deleted, batch + 1);
            match next {
                Some(next) => start = next,
                None => {
                    return Ok(v1::DeleteRangeResponse { deleted: total, revision });
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_page_keeps_the_bounds_and_the_revision() {
        let mut request =
            v1::RangeRequest { prefix: Some(Bytes::from_static(b"a\xff")), ..v1::RangeRequest::default() };
        continue_at(&mut request, 7, next_key(b"a\xff1"));
        let (start, end) = bounds(format_args!("it"), &request.start, &request.end, request.prefix.as_ref()).unwrap();
        assert_eq!((&start[..], &end[..]), (&b"a\xff1\0"[..], &b"b"[..]));
        assert_eq!(request.revision, 7);
        continue_at(&mut request, 7, Bytes::new());
        assert_eq!(request.start, start, "a token before the range does not widen it");
    }
}
