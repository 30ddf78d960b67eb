//! Locks with fencing tokens, and elections: the leader is who holds a lock, whose value says where to find it.

use crate::{ApiError, Client, Connection, Error, ErrorCode, Lease, Repeat, bytes, call, compare, millis, v1};
use std::time::Duration;
use tokio::time::Instant;

/// How long one request waits at a node. Each node allows that much.
const WAIT: Duration = Duration::from_secs(5);

/// A lock that is held until it is released or its lease is lost. Dropping it releases nothing.
#[derive(Clone)]
pub struct Lock {
    client: Client,
    held: v1::LockResponse,
}

impl Client {
    /// Waits for a lock, for as long as it takes.
    ///
    /// After an error, and when the future is dropped, its key may be in the queue and get the lock. So ask again, or
    /// revoke or drop the lease.
    ///
    /// # Errors
    /// See [`Error`]; `NOT_FOUND` if the lease is lost.
    pub async fn lock(&self, name: impl AsRef<[u8]>, lease: &Lease) -> Result<Lock, Error> {
        self.campaign(name, b"", lease, None).await
    }

    /// [`Client::lock`] with a value that others see, and for `wait` at most.
    ///
    /// # Errors
    /// As [`Client::lock`]; `PRECONDITION_FAILED` if somebody else holds the lock after `wait`.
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
            ApiError::new(ErrorCode::NotFound, "the lease was not renewed in time, and may have ended")
                .with_remedy("Grant a new one.")
        };
        loop {
            let left = || until.map_or(Duration::MAX, |until| until.saturating_duration_since(Instant::now()));
            let is_last = left() <= WAIT;
            let asked = self.connection.call_with(Repeat::Harmless, Some(WAIT), |channel, timeout_ms| {
                let request = v1::LockRequest {
                    wait_ms: millis(left().min(WAIT)),
                    keep_place: !is_last,
                    timeout_ms,
                    ..request.clone()
                };
                async move { Connection::locks(channel).lock(request).await }
            });
            let answer = tokio::select! {
                answer = asked => answer,
                () = lease.lost() => return Err(lost().into()),
            };
            match answer {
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

    /// The keys that want a lock, oldest first: the first one holds it.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn holders(&self, name: impl AsRef<[u8]>) -> Result<v1::HoldersResponse, Error> {
        let request = v1::HoldersRequest { name: bytes(name), timeout_ms: 0 };
        call!(self.connection, Repeat::Read, locks.holders(request)).await
    }

    /// Waits until the holder of a lock is another one than that with this token, and returns its key; `None`: nobody holds it. With the token 0
    /// it waits for any holder.
    ///
    /// # Errors
    /// See [`Error`].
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
    /// The fencing token, which is larger than that of each holder before. A resource refuses a smaller one than it has seen.
    pub fn token(&self) -> u64 {
        self.held.token
    }

    /// Its key.
    pub fn key(&self) -> &[u8] {
        &self.held.key
    }

    /// A comparison that holds while the lock is held: it fences a transaction.
    pub fn is_held(&self) -> v1::Compare {
        compare::created(self.key(), self.token())
    }

    /// Gives it to the next one. Returns whether it was held until now.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn release(self) -> Result<bool, Error> {
        Ok(self.client.txn().when(self.is_held()).delete(self.key()).await?.succeeded)
    }
}
