//! Leases that are renewed automatically.

mod clock;

use crate::{Client, Connection, Error, Repeat, call, millis, v1};
use clock::BootInstant;
use mareedb_api::ErrorCode;
use mareedb_planted::planted;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::sleep;

/// Delay before a failed renewal is retried.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Minimum timeout for one round of renewal attempts, unless the lease expires sooner.
const ROUND_MIN: Duration = Duration::from_secs(1);

/// A lease that a background task renews every third of its TTL.
///
/// Dropping it stops the renewals, and the lease expires when its TTL runs out.
pub struct Lease {
    id: u64,
    connection: Connection,
    /// The time until which the lease is guaranteed to be alive, or `None` once it is permanently lost.
    until: watch::Sender<Option<BootInstant>>,
    renewal_task: JoinHandle<()>,
    /// The error with which the cluster permanently rejected a renewal.
    rejection: Arc<OnceLock<Error>>,
}

impl Client {
    /// Grants a lease and keeps renewing it in the background.
    ///
    /// # Errors
    /// Returns an [`Error`] if the request fails.
    pub async fn lease(&self, ttl: Duration) -> Result<Lease, Error> {
        let mut request = v1::GrantRequest { ttl_ms: millis(ttl), ..v1::GrantRequest::default() };
        let claim = self.connection.slots().claim(&mut request.idempotency_key)?;
        let sent_at = BootInstant::now();
        let result = call!(self.connection, Repeat::Keyed(&request.idempotency_key), leases.grant(request)).await;
        let id = claim.finish(result)?.lease;
        // A grant that was delayed by an election may have little TTL left by the local clock, so renew it first.
        if BootInstant::now() > sent_at + ttl / 3 {
            return self.keep_alive(id).await;
        }
        Ok(Lease::new(self.connection.clone(), id, ttl, sent_at))
    }

    /// Renews an existing lease immediately and keeps renewing it in the background.
    ///
    /// # Errors
    /// Returns `NOT_FOUND` if the lease has expired or been revoked, or another [`Error`] if the request fails.
    pub async fn keep_alive(&self, id: u64) -> Result<Lease, Error> {
        let (ttl, sent_at) = renew(&self.connection, id).await?;
        Ok(Lease::new(self.connection.clone(), id, ttl, sent_at))
    }
}

/// Renews a lease. Returns its TTL and the time at which the successful attempt was sent.
async fn renew(connection: &Connection, lease: u64) -> Result<(Duration, BootInstant), Error> {
    let renewed = connection.call(Repeat::Harmless, async |channel, timeout_ms| {
        let sent_at = BootInstant::now();
        let request = v1::LeaseRequest { lease, timeout_ms, ..v1::LeaseRequest::default() };
        let ttl_ms = Connection::leases(channel).renew(request).await?.into_inner().ttl_ms;
        planted!(TtlCountedFromResponse => let sent_at = BootInstant::now());
        Ok((Duration::from_millis(ttl_ms), sent_at))
    });
    renewed.await
}

/// Retries a renewal until it succeeds or the cluster rejects it permanently. Elections, timeouts and proxy errors do
/// not stop the retries before `end`. Returns the time at which the successful attempt was sent.
async fn renew_until(connection: &Connection, lease: u64, end: BootInstant) -> Result<BootInstant, Error> {
    loop {
        // Reserve half of the remaining time for another round, in case this one hangs.
        let connection = connection.with_timeout((end.remaining() / 2).max(ROUND_MIN.min(end.remaining())));
        planted!(RenewalGivesUp => {
            let once = Connection::new(vec![connection.endpoint().into()], connection.timeout());
            return Ok(renew(&once, lease).await?.1);
        });
        match renew(&connection, lease).await {
            Ok((_, sent_at)) => return Ok(sent_at),
            Err(error) => match error.code() {
                Some(ErrorCode::NotFound | ErrorCode::Unauthenticated | ErrorCode::PermissionDenied) => {
                    return Err(error);
                }
                _ => sleep(RETRY_DELAY).await,
            },
        }
    }
}

/// Sets the deadline to `next`, unless the current one has passed. Returns whether the lease is still alive.
fn extend(until: &watch::Sender<Option<BootInstant>>, next: Option<BootInstant>) -> bool {
    until.send_modify(|until| *until = until.filter(|end| BootInstant::now() < *end).and(next));
    until.borrow().is_some()
}

impl Lease {
    /// LEASE-4: The client counts the TTL from when it sent the request. The cluster starts counting later, so the
    /// lease always expires on the client first.
    fn new(connection: Connection, id: u64, ttl: Duration, mut sent_at: BootInstant) -> Lease {
        let until = watch::Sender::new(Some(sent_at + ttl));
        let rejection = Arc::new(OnceLock::new());
        let (task_connection, task_until, task_rejection) = (connection.clone(), until.clone(), rejection.clone());
        let renewal_task = tokio::spawn(async move {
            loop {
                (sent_at + ttl / 3).reached().await;
                let end = sent_at + ttl;
                let renewed = tokio::select! {
                    renewed = renew_until(&task_connection, id, end) => renewed.map_err(|error| task_rejection.set(error)).ok(),
                    () = end.reached() => None,
                };
                sent_at = renewed.unwrap_or(sent_at);
                if !extend(&task_until, renewed.map(|_| sent_at + ttl)) {
                    return;
                }
            }
        });
        Lease { id, connection, until, renewal_task, rejection }
    }

    /// Returns the lease id, which puts use to attach keys to the lease.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Returns whether the lease has ended, or may have because it was not renewed in time. A lost lease never
    /// recovers.
    pub fn is_lost(&self) -> bool {
        self.until.borrow().is_none_or(|until| BootInstant::now() >= until)
    }

    /// Returns a human-readable reason for the loss, phrased to follow the words "the lease".
    pub fn why_lost(&self) -> String {
        match self.rejection.get() {
            Some(Error::Api(error))
                if matches!(error.code, ErrorCode::Unauthenticated | ErrorCode::PermissionDenied) =>
            {
                format!("could not be renewed: {}", error.message)
            }
            _ => "has expired, was revoked, or could not be renewed in time".into(),
        }
    }

    /// Waits until [`Lease::is_lost`] becomes true.
    pub async fn lost(&self) {
        // This cannot fail, because `self` owns the sender.
        let _ = self.until.subscribe().wait_for(Option::is_none).await;
    }

    /// Revokes the lease and deletes its keys. Succeeds even if the lease has already expired or been revoked.
    ///
    /// # Errors
    /// Returns an [`Error`] if the request fails. The lease then expires on its own.
    pub async fn revoke(self) -> Result<(), Error> {
        self.renewal_task.abort();
        let request = v1::LeaseRequest { lease: self.id, ..v1::LeaseRequest::default() };
        match call!(self.connection, Repeat::Harmless, leases.revoke(request)).await {
            Err(error) if error.code() != Some(ErrorCode::NotFound) => Err(error),
            _ => Ok(()),
        }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.renewal_task.abort();
    }
}

#[cfg(test)]
mod tests;
