//! Locks with fencing tokens, and leader elections. The leader is the holder of a lock, and the lock's value tells
//! other clients how to reach it.

use crate::{ApiError, Client, Connection, Error, ErrorCode, Lease, Repeat, bytes, call, compare, millis, v1};
use std::time::Duration;
use tokio::time::Instant;

/// Maximum time that a single request waits on a node. Every node allows at least this much.
const WAIT: Duration = Duration::from_secs(5);

/// A lock that is held until it is released or its lease is lost. Dropping this value does not release the lock.
#[derive(Clone)]
pub struct Lock {
    client: Client,
    held: v1::LockResponse,
}

impl Client {
    /// Acquires a lock, waiting indefinitely.
    ///
    /// If the call fails or the future is dropped, the caller's key may remain queued and acquire the lock later. In
    /// that case, call this method again, or revoke or drop the lease.
    ///
    /// # Errors
    /// Returns `NOT_FOUND` if the lease is lost, or another [`Error`] if the request fails.
    pub async fn lock(&self, name: impl AsRef<[u8]>, lease: &Lease) -> Result<Lock, Error> {
        self.campaign(name, b"", lease, None).await
    }

    /// Acquires a lock like [`Client::lock`], publishing `value` to other clients and waiting at most `wait`.
    ///
    /// # Errors
    /// Returns `PRECONDITION_FAILED` if another client still holds the lock after `wait`, or any error of
    /// [`Client::lock`].
    pub async fn campaign(
        &self,
        name: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        lease: &Lease,
        wait: Option<Duration>,
    ) -> Result<Lock, Error> {
        let until = wait.and_then(|wait| Instant::now().checked_add(wait));
        let request =
            v1::LockRequest { name: bytes(name), value: bytes(value), lease: lease.id(), ..v1::LockRequest::default() };
        let lost = || {
            ApiError::new(ErrorCode::NotFound, "the lease was not renewed in time and may have expired")
                .with_remedy("Grant a new lease.")
        };
        loop {
            let remaining = || until.map_or(Duration::MAX, |until| until.saturating_duration_since(Instant::now()));
            let is_last = remaining() <= WAIT;
            let attempt = self.connection.call_with(Repeat::Harmless, Some(WAIT), |channel, timeout_ms| {
                let request = v1::LockRequest {
                    wait_ms: millis(remaining().min(WAIT)),
                    keep_place: !is_last,
                    timeout_ms,
                    ..request.clone()
                };
                async move { Connection::locks(channel).lock(request).await }
            });
            let response = tokio::select! {
                response = attempt => response,
                () = lease.lost() => return Err(lost().into()),
            };
            match response {
                Ok(_) if lease.is_lost() => return Err(lost().into()),
                Ok((held, ..)) => {
                    return Ok(Lock { client: self.clone(), held: held.into_inner() });
                }
                Err(error)
                    if !is_last && (error.is_temporary() || error.code() == Some(ErrorCode::PreconditionFailed)) => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns the keys of a lock's contenders, oldest first. The first one holds the lock.
    ///
    /// # Errors
    /// Returns an [`Error`] if the request fails.
    pub async fn holders(&self, name: impl AsRef<[u8]>) -> Result<v1::HoldersResponse, Error> {
        let request = v1::HoldersRequest { name: bytes(name), timeout_ms: 0 };
        call!(self.connection, Repeat::Read, locks.holders(request)).await
    }

    /// Waits until the lock is no longer held with `token`. Returns the new holder's item, or `None` if the lock is
    /// free.
    ///
    /// If `token` is 0, waits until any client holds the lock.
    ///
    /// # Errors
    /// Returns an [`Error`] if the request fails.
    pub async fn next_holder(&self, name: impl AsRef<[u8]>, token: u64) -> Result<Option<v1::Item>, Error> {
        let mut watch = self.watch(crate::prefix([name.as_ref(), b"/"].concat())).await?;
        loop {
            let holder = self.holders(&name).await?.items.into_iter().next();
            if holder.as_ref().map_or(0, |item| item.create_revision) != token {
                return Ok(holder);
            }
            watch.changes().await?;
        }
    }
}

impl Lock {
    /// Returns the fencing token, which is greater than that of every earlier holder. A protected resource should
    /// reject tokens lower than the highest it has seen.
    pub fn token(&self) -> u64 {
        self.held.token
    }

    /// Returns the key that represents this lock holder.
    pub fn key(&self) -> &[u8] {
        &self.held.key
    }

    /// Returns a comparison that holds only while the lock is held. Use it to fence a transaction.
    pub fn is_held(&self) -> v1::Compare {
        compare::created(self.key(), self.token())
    }

    /// Releases the lock to the next waiter. Returns whether the lock was still held.
    ///
    /// # Errors
    /// Returns an [`Error`] if the request fails.
    pub async fn release(self) -> Result<bool, Error> {
        Ok(self.client.txn().when(self.is_held()).delete(self.key()).await?.succeeded)
    }
}
