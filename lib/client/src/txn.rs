//! Transactions.

use crate::{Client, Error, Repeat, bytes, call, v1};
use futures::future::BoxFuture;

/// Comparisons for [`Txn::when`].
pub mod compare {
    use crate::{bytes, v1};
    use v1::compare::Target;

    fn equal(key: impl AsRef<[u8]>, target: Target) -> v1::Compare {
        v1::Compare { key: bytes(key), target: Some(target), ..v1::Compare::default() }
    }

    /// Holds if the key does not exist.
    pub fn absent(key: impl AsRef<[u8]>) -> v1::Compare {
        equal(key, Target::Version(0))
    }

    /// Holds if the key has the given value.
    pub fn value(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> v1::Compare {
        equal(key, Target::Value(bytes(value)))
    }

    /// Holds if the key has the given value or does not exist.
    pub fn absent_or_value(key: impl AsRef<[u8]>, wanted: impl AsRef<[u8]>) -> v1::Compare {
        v1::Compare { or_absent: true, ..value(key, wanted) }
    }

    /// Holds if the key was last modified at `revision`.
    pub fn modified(key: impl AsRef<[u8]>, revision: u64) -> v1::Compare {
        equal(key, Target::ModRevision(revision))
    }

    /// Holds if the key was created at `revision`.
    pub fn created(key: impl AsRef<[u8]>, revision: u64) -> v1::Compare {
        equal(key, Target::CreateRevision(revision))
    }
}

/// A builder for a transaction. Awaiting it sends the request.
#[must_use = "the request is not sent unless it is awaited"]
pub struct Txn<'a> {
    client: &'a Client,
    request: v1::TxnRequest,
}

impl Client {
    /// Starts building an empty transaction.
    pub fn txn(&self) -> Txn<'_> {
        self.txn_by(v1::TxnRequest::default())
    }

    /// Builds a transaction from `request`. An idempotency key is generated if the request has none.
    pub fn txn_by(&self, request: v1::TxnRequest) -> Txn<'_> {
        Txn { client: self, request }
    }
}

impl Txn<'_> {
    /// Adds a comparison. The transaction succeeds only if all comparisons hold.
    pub fn when(mut self, compare: v1::Compare) -> Self {
        self.request.compare.push(compare);
        self
    }

    /// Adds an operation to execute if all comparisons hold.
    pub fn then(mut self, op: v1::op::Op) -> Self {
        self.request.success.push(v1::Op { op: Some(op) });
        self
    }

    /// Adds an operation to execute if any comparison fails.
    pub fn otherwise(mut self, op: v1::op::Op) -> Self {
        self.request.failure.push(v1::Op { op: Some(op) });
        self
    }

    /// Adds a put without a TTL or lease. This is shorthand for [`Txn::then`].
    pub fn put(self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Self {
        self.then(v1::op::Op::Put(v1::op::Put { key: bytes(key), value: bytes(value), ..v1::op::Put::default() }))
    }

    /// Adds a delete. This is shorthand for [`Txn::then`].
    pub fn delete(self, key: impl AsRef<[u8]>) -> Self {
        self.then(v1::op::Op::Delete(v1::op::Delete { key: bytes(key) }))
    }
}

impl<'a> IntoFuture for Txn<'a> {
    type Output = Result<v1::TxnResponse, Error>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let Txn { client, mut request } = self;
        Box::pin(async move {
            let claim = client.connection.slots().claim(&mut request.idempotency_key)?;
            let result = call!(client.connection, Repeat::Keyed(&request.idempotency_key), kv.txn(request)).await;
            claim.finish(result)
        })
    }
}
