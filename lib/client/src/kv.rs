//! Reads and writes of keys.

use crate::{Client, Connection, Error, Lease, Repeat, bytes, call, millis, v1};
use futures::future::BoxFuture;
use mareedb_api::ApiError;
use std::time::Duration;

/// Maximum number of items requested per page.
const PAGE_ITEMS: u64 = 10_000;

/// The items of a range at one revision. Only a stale read may mix revisions, which [`RangeRead`] reports.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct List {
    /// The items, in the requested order.
    pub items: Vec<v1::Item>,
    /// The revision that was read. A watch can start from it.
    pub revision: u64,
}

/// The items of a range, and how current they are.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct RangeRead {
    /// The items and their revision.
    pub list: List,
    /// Whether the items are not a snapshot, so that a write may appear without an earlier one. This happens only to
    /// stale reads during an outage. A watch from the list's revision still misses nothing.
    pub mixed_revisions: bool,
    /// An upper bound on the staleness of the items, if the read was not linearizable and the node knows one.
    pub age: Option<Duration>,
}

/// A builder for a put. Awaiting it sends the request and returns the revision of the write.
///
/// The put fails with `PRECONDITION_FAILED` if a condition does not hold.
#[must_use = "the request is not sent unless it is awaited"]
pub struct Put<'a> {
    client: &'a Client,
    request: v1::PutRequest,
}

impl Put<'_> {
    /// Writes the key only if it does not exist.
    pub fn if_absent(mut self) -> Self {
        self.request.if_absent = true;
        self
    }

    /// Writes the key only if it was last modified at `revision`.
    pub fn if_revision(mut self, revision: u64) -> Self {
        self.request.if_mod_revision = Some(revision);
        self
    }

    /// Makes the key expire `ttl` after the write.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        // A TTL of 0 would mean that the key never expires.
        self.request.ttl_ms = millis(ttl).max(1);
        self
    }

    /// Attaches the key to `lease`, so that it expires with the lease.
    pub fn lease(mut self, lease: &Lease) -> Self {
        self.request.lease = lease.id();
        self
    }

    /// Writes `value` to `key` when the key of this put expires. If `value` is `None`, the expiring key's value is
    /// used.
    pub fn on_expiry(mut self, key: impl AsRef<[u8]>, value: Option<&[u8]>) -> Self {
        self.request.on_expiry = Some(v1::OnExpiry { key: bytes(key), value: value.map(bytes), put_back: false });
        self
    }

    /// Uses this idempotency key instead of a generated one, so that a later run of the program can retry the write.
    pub fn idempotency_key(mut self, key: impl Into<String>) -> Self {
        self.request.idempotency_key = key.into();
        self
    }
}

impl<'a> IntoFuture for Put<'a> {
    type Output = Result<u64, Error>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let Put { client, mut request } = self;
        Box::pin(async move {
            let claim = client.connection.slots().claim(&mut request.idempotency_key)?;
            let result = call!(client.connection, Repeat::Keyed(&request.idempotency_key), kv.put(request)).await;
            Ok(claim.finish(result)?.revision)
        })
    }
}

/// Builds a request for all items in `range`.
pub(crate) fn range_request(range: &v1::KeyRange) -> Result<v1::RangeRequest, Error> {
    let (start, end) = range.bounds().ok_or_else(|| {
        ApiError::bad_request("the range is ambiguous: specify only one of key, prefix, or start and end")
    })?;
    Ok(v1::RangeRequest { start, end, ..v1::RangeRequest::default() })
}

impl Client {
    /// Returns a builder that writes a key when it is awaited.
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Put<'_> {
        Put {
            client: self,
            request: v1::PutRequest { key: bytes(key), value: bytes(value), ..v1::PutRequest::default() },
        }
    }

    /// Reads a key linearizably. Returns `None` if the key does not exist.
    ///
    /// # Errors
    /// Returns an [`Error`] if the request fails.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<v1::Item>, Error> {
        Ok(self.get_by(v1::GetRequest { key: bytes(key), ..v1::GetRequest::default() }).await?.item)
    }

    /// Reads a key with custom options, such as a stale read or a past revision.
    ///
    /// # Errors
    /// Returns an [`Error`] if the request fails.
    pub async fn get_by(&self, request: v1::GetRequest) -> Result<v1::GetResponse, Error> {
        call!(self.connection, Repeat::Read, kv.get(request)).await
    }

    /// Deletes a key and returns whether it existed.
    ///
    /// # Errors
    /// Returns an [`Error`] if the request fails.
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<bool, Error> {
        let mut request = v1::DeleteRequest { key: bytes(key), ..v1::DeleteRequest::default() };
        let claim = self.connection.slots().claim(&mut request.idempotency_key)?;
        let result = call!(self.connection, Repeat::Keyed(&request.idempotency_key), kv.delete(request)).await;
        Ok(claim.finish(result)?.deleted)
    }

    /// Deletes the keys in `range` and returns how many were deleted. The range must not be the whole key space.
    ///
    /// # Errors
    /// Returns an [`Error`] if the request fails.
    pub async fn delete_range(&self, range: v1::KeyRange) -> Result<u64, Error> {
        let mut request = v1::DeleteRangeRequest { range: Some(range), ..v1::DeleteRangeRequest::default() };
        let claim = self.connection.slots().claim(&mut request.idempotency_key)?;
        let result = call!(self.connection, Repeat::Keyed(&request.idempotency_key), kv.delete_range(request)).await;
        Ok(claim.finish(result)?.deleted)
    }

    /// Counts the keys in `range`.
    ///
    /// # Errors
    /// Returns an [`Error`] if the request fails.
    pub async fn count(&self, range: v1::KeyRange) -> Result<u64, Error> {
        let request = range_request(&range)?;
        Ok(call!(self.connection, Repeat::Read, kv.count(request)).await?.count)
    }

    /// Reads all items in `range` at a single revision.
    ///
    /// # Errors
    /// Returns an [`Error`] if the request fails.
    pub async fn list(&self, range: v1::KeyRange) -> Result<List, Error> {
        self.list_by(range_request(&range)?).await
    }

    /// Reads a range with custom options, such as a limit, a sort order, a stale read or a past revision.
    ///
    /// # Errors
    /// Returns an [`Error`] if the request fails.
    pub async fn list_by(&self, request: v1::RangeRequest) -> Result<List, Error> {
        Ok(self.read_range(request).await?.list)
    }

    /// Reads a range like [`Self::list_by`], and also reports how current it is.
    ///
    /// # Errors
    /// Returns an [`Error`] if the request fails.
    pub async fn read_range(&self, mut request: v1::RangeRequest) -> Result<RangeRead, Error> {
        let limit = if request.limit == 0 { u64::MAX } else { request.limit };
        request.limit = PAGE_ITEMS.min(limit);
        let mut all = self.read_page(&mut request).await?;
        let mut is_done = all.list.items.is_empty();
        while !is_done && (all.list.items.len() as u64) < limit {
            request.limit = PAGE_ITEMS.min(limit - all.list.items.len() as u64);
            let page = self.read_page(&mut request).await?;
            if all.mixed_revisions {
                // Each page has its own revision and age, and a later one may come from an older replica.
                all.list.revision = all.list.revision.min(page.list.revision);
                all.age = all.age.zip(page.age).map(|(earlier, later)| earlier.max(later));
            }
            is_done = page.list.items.is_empty();
            all.list.items.extend(page.list.items);
        }
        Ok(all)
    }

    /// Reads the next page of a range from any node and advances `request` past it. An empty page marks the end.
    ///
    /// # Errors
    /// Returns an [`Error`] if the request fails.
    pub async fn next_page(&self, request: &mut v1::RangeRequest) -> Result<List, Error> {
        Ok(self.read_page(request).await?.list)
    }

    /// Reads a page like [`Self::next_page`], and also reports how current it is.
    ///
    /// # Errors
    /// Returns an [`Error`] if the request fails.
    pub async fn read_page(&self, request: &mut v1::RangeRequest) -> Result<RangeRead, Error> {
        let first = self.connection.call(Repeat::Read, |channel, timeout_ms| {
            let request = v1::RangeRequest { timeout_ms, ..request.clone() };
            async move { Connection::kv(channel).range(request).await?.into_inner().message().await }
        });
        let v1::RangeResponse { items, revision, mixed_revisions, age_ms } = first.await?.unwrap_or_default();
        continue_after(request, if mixed_revisions { 0 } else { revision }, items.last());
        Ok(RangeRead { list: List { items, revision }, mixed_revisions, age: age_ms.map(Duration::from_millis) })
    }
}

/// Advances `request` past `last`, the final item of a page read at `revision`.
pub fn continue_after(request: &mut v1::RangeRequest, revision: u64, last: Option<&v1::Item>) {
    use mareedb_api::keys::{after_prefix, next_key};
    (request.revision, request.at_unix_ms) = (revision, 0);
    let Some(last) = last else {
        return;
    };
    if request.order() != v1::Order::Key {
        request.after = Some(v1::Item { value: bytes::Bytes::new(), ..last.clone() });
        return;
    }
    if let Some(prefix) = request.prefix.take() {
        request.end = after_prefix(&prefix);
    }
    request.start = next_key(&last.key);
}
