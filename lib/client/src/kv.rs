//! Reads and writes of keys.

use crate::{Client, Connection, Error, Lease, Repeat, bytes, call, idempotency_key, millis, v1};
use futures::future::BoxFuture;
use mareedb_api::ApiError;
use std::time::Duration;

/// Items that one request of a list asks for.
const PAGE_ITEMS: u64 = 10_000;

/// The items of a range at one revision.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct List {
    /// In the order that was asked for.
    pub items: Vec<v1::Item>,
    /// The revision that was read, from which a watch goes on.
    pub revision: u64,
}

/// A put, which is sent when it is awaited and gives its revision. A condition that does not hold is `PRECONDITION_FAILED`.
#[must_use = "it is sent when it is awaited"]
pub struct Put<'a> {
    client: &'a Client,
    request: v1::PutRequest,
}

impl Put<'_> {
    /// Only if the key is absent.
    pub fn if_absent(mut self) -> Self {
        self.request.if_absent = true;
        self
    }

    /// Only if the key was last written at this revision.
    pub fn if_revision(mut self, revision: u64) -> Self {
        self.request.if_mod_revision = Some(revision);
        self
    }

    /// The key ends so long after the write.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        // 0 would be a key that never ends.
        self.request.ttl_ms = millis(ttl).max(1);
        self
    }

    /// The key ends with this lease.
    pub fn lease(mut self, lease: &Lease) -> Self {
        self.request.lease = lease.id();
        self
    }

    /// When the key ends, `key` gets this value; `None`: that of the key that ends.
    pub fn on_expiry(mut self, key: impl AsRef<[u8]>, value: Option<&[u8]>) -> Self {
        self.request.on_expiry = Some(v1::OnExpiry { key: bytes(key), value: value.map(bytes) });
        self
    }

    /// With this key in place of a random one, so that a later run can repeat the write.
    pub fn idempotency_key(mut self, key: impl Into<String>) -> Self {
        self.request.idempotency_key = key.into();
        self
    }
}

/// Gives a write a random idempotency key, unless it has one.
pub(crate) fn fill_key(key: &mut String) -> Result<(), Error> {
    if key.is_empty() {
        *key = idempotency_key()?;
    }
    Ok(())
}

impl<'a> IntoFuture for Put<'a> {
    type Output = Result<u64, Error>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let Put { client, mut request } = self;
        Box::pin(async move {
            fill_key(&mut request.idempotency_key)?;
            Ok(call!(client.connection, Repeat::Keyed(&request.idempotency_key), kv.put(request)).await?.revision)
        })
    }
}

/// A request for all items of a range.
pub(crate) fn range_request(range: &v1::KeyRange) -> Result<v1::RangeRequest, Error> {
    let (start, end) = range.bounds().ok_or_else(|| ApiError::bad_request("the range is given in two ways"))?;
    Ok(v1::RangeRequest { start, end, ..v1::RangeRequest::default() })
}

impl Client {
    /// Writes a key.
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Put<'_> {
        Put {
            client: self,
            request: v1::PutRequest { key: bytes(key), value: bytes(value), ..v1::PutRequest::default() },
        }
    }

    /// Reads a key linearizably; `None`: it is absent.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<v1::Item>, Error> {
        Ok(self.get_by(v1::GetRequest { key: bytes(key), ..v1::GetRequest::default() }).await?.item)
    }

    /// Reads a key in any way: stale, or in the past.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn get_by(&self, request: v1::GetRequest) -> Result<v1::GetResponse, Error> {
        call!(self.connection, Repeat::Read, kv.get(request)).await
    }

    /// Deletes a key. Returns whether it was there.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<bool, Error> {
        let request =
            v1::DeleteRequest { key: bytes(key), idempotency_key: idempotency_key()?, ..v1::DeleteRequest::default() };
        Ok(call!(self.connection, Repeat::Keyed(&request.idempotency_key), kv.delete(request)).await?.deleted)
    }

    /// Deletes the keys of a range, which is not that of all keys. Returns how many.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn delete_range(&self, range: v1::KeyRange) -> Result<u64, Error> {
        let request = v1::DeleteRangeRequest {
            range: Some(range),
            idempotency_key: idempotency_key()?,
            ..v1::DeleteRangeRequest::default()
        };
        Ok(call!(self.connection, Repeat::Keyed(&request.idempotency_key), kv.delete_range(request)).await?.deleted)
    }

    /// Counts the keys of a range.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn count(&self, range: v1::KeyRange) -> Result<u64, Error> {
        let request = range_request(&range)?;
        Ok(call!(self.connection, Repeat::Read, kv.count(request)).await?.count)
    }

    /// Reads all items of a range, at one revision.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn list(&self, range: v1::KeyRange) -> Result<List, Error> {
        self.list_by(range_request(&range)?).await
    }

    /// Reads a range in any way: with a limit, in an order, stale, or in the past.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn list_by(&self, mut request: v1::RangeRequest) -> Result<List, Error> {
        let (mut list, limit) = (List::default(), request.limit);
        loop {
            request.limit = if limit == 0 { PAGE_ITEMS } else { PAGE_ITEMS.min(limit - list.items.len() as u64) };
            if request.limit == 0 {
                return Ok(list);
            }
            let page = self.next_page(&mut request).await?;
            list.revision = page.revision;
            if page.items.is_empty() {
                return Ok(list);
            }
            list.items.extend(page.items);
        }
    }

    /// Reads the next page of a range, at any node, and makes the request ask for the one after it. The page after the last one is empty.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn next_page(&self, request: &mut v1::RangeRequest) -> Result<List, Error> {
        let first = self.connection.call(Repeat::Read, |channel, timeout_ms| {
            let request = v1::RangeRequest { timeout_ms, ..request.clone() };
            async move { Connection::kv(channel).range(request).await?.into_inner().message().await }
        });
        let v1::RangeResponse { items, revision, .. } = first.await?.unwrap_or_default();
        continue_after(request, revision, items.last());
        Ok(List { items, revision })
    }
}

/// Makes a request ask for what follows the last item of a page of this revision. In key order also nodes of the first release understand it.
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
