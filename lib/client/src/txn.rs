//! Transactions.

use crate::kv::fill_key;
use crate::{Client, Error, Repeat, bytes, call, v1};
use futures::future::BoxFuture;

/// Comparisons for [`Txn::when`].
pub mod compare {
    use crate::{bytes, v1};
    use v1::compare::Target;

    fn equal(key: impl AsRef<[u8]>, target: Target) -> v1::Compare {
        v1::Compare { key: bytes(key), target: Some(target), ..v1::Compare::default() }
    }

    /// The key is absent.
    pub fn absent(key: impl AsRef<[u8]>) -> v1::Compare {
        equal(key, Target::Version(0))
    }

    /// The key has this value.
    pub fn value(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> v1::Compare {
        equal(key, Target::Value(bytes(value)))
    }

    /// The key has this value, or is absent.
    pub fn absent_or_value(key: impl AsRef<[u8]>, wanted: impl AsRef<[u8]>) -> v1::Compare {
        v1::Compare { or_absent: true, ..value(key, wanted) }
    }

    /// The key was last written at this revision.
    pub fn modified(key: impl AsRef<[u8]>, revision: u64) -> v1::Compare {
        equal(key, Target::ModRevision(revision))
    }

    /// The key was created at this revision.
    pub fn created(key: impl AsRef<[u8]>, revision: u64) -> v1::Compare {
        equal(key, Target::CreateRevision(revision))
    }
}

/// A transaction, which is sent when it is awaited.
#[must_use = "it is sent when it is awaited"]
pub struct Txn<'a> {
    client: &'a Client,
    request: v1::TxnRequest,
}

impl Client {
    /// An empty transaction.
    pub fn txn(&self) -> Txn<'_> {
        self.txn_by(v1::TxnRequest::default())
    }

    /// A transaction as it is given. Without an idempotency key it gets a random one.
    pub fn txn_by(&self, request: v1::TxnRequest) -> Txn<'_> {
        Txn { client: self, request }
    }
}

impl Txn<'_> {
    /// Adds a comparison. All have to hold.
    pub fn when(mut self, compare: v1::Compare) -> Self {
        self.request.compare.push(compare);
        self
    }

    /// Adds an operation for when they hold.
    pub fn then(mut self, op: v1::op::Op) -> Self {
        self.request.success.push(v1::Op { op: Some(op) });
        self
    }

    /// Adds an operation for when one does not.
    pub fn otherwise(mut self, op: v1::op::Op) -> Self {
        self.request.failure.push(v1::Op { op: Some(op) });
        self
    }

    /// [`Txn::then`] with a put of a key that does not end.
    pub fn put(self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Self {
        self.then(v1::op::Op::Put(v1::op::Put { key: bytes(key), value: bytes(value), ..v1::op::Put::default() }))
    }

    /// [`Txn::then`] with a deletion.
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
            fill_key(&mut request.idempotency_key)?;
            call!(client.connection, Repeat::Keyed(&request.idempotency_key), kv.txn(request)).await
        })
    }
}
