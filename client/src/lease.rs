//! A lease that renews itself.

use crate::{Client, Connection, Error, Repeat, call, idempotency_key, millis, v1};
use mareedb_api::ErrorCode;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until, timeout_at};

/// A lease, which a task renews after each third of its TTL. When it is dropped that ends, and the lease a TTL later.
pub struct Lease {
    id: u64,
    connection: Connection,
    /// Until when it lives for certain; `None`: it is lost, for good.
    until: watch::Sender<Option<Instant>>,
    renewing: JoinHandle<()>,
    /// Why a renewal has failed for good.
    refusal: Arc<OnceLock<Error>>,
}

impl Client {
    /// Grants a lease, and renews it from here on.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn lease(&self, ttl: Duration) -> Result<Lease, Error> {
        let request = v1::GrantRequest { ttl_ms: millis(ttl), idempotency_key: idempotency_key()?, timeout_ms: 0 };
        let asked = Instant::now();
        let id = call!(self.connection, Repeat::Keyed(&request.idempotency_key), leases.grant(request)).await?.lease;
        // A grant that had to wait for an election leaves no time by this clock.
        if asked.elapsed() > ttl / 3 {
            return self.keep_alive(id).await;
        }
        Ok(Lease::new(self.connection.clone(), id, ttl, asked))
    }

    /// Renews a lease that was granted before, now and from here on.
    ///
    /// # Errors
    /// See [`Error`]; `NOT_FOUND` if it has ended.
    pub async fn keep_alive(&self, id: u64) -> Result<Lease, Error> {
        let (ttl, asked) = renew(&self.connection, id).await?;
        Ok(Lease::new(self.connection.clone(), id, ttl, asked))
    }
}

/// Renews a lease. Returns its TTL, and when the attempt was sent that was answered.
async fn renew(connection: &Connection, lease: u64) -> Result<(Duration, Instant), Error> {
    let renewed = connection.call(Repeat::Harmless, async |channel, timeout_ms| {
        let asked = Instant::now();
        let request = v1::LeaseRequest { lease, timeout_ms, ..v1::LeaseRequest::default() };
        let ttl_ms = Connection::leases(channel).renew(request).await?.into_inner().ttl_ms;
        #[cfg(test)]
        let asked = tests::planted(tests::Fault::CountsFromAnswer).then(Instant::now).unwrap_or(asked);
        Ok((Duration::from_millis(ttl_ms), asked))
    });
    renewed.await
}

/// Sets a later end, unless the last one has passed. Returns whether the lease is not lost.
fn extend(until: &watch::Sender<Option<Instant>>, next: Option<Instant>) -> bool {
    until.send_modify(|until| *until = until.filter(|end| Instant::now() < *end).and(next));
    until.borrow().is_some()
}

impl Lease {
    /// LEASE-4: the TTL counts from when the request was sent. The cluster's count begins later, so this one ends first.
    fn new(connection: Connection, id: u64, ttl: Duration, mut asked: Instant) -> Lease {
        let until = watch::Sender::new(Some(asked + ttl));
        let refusal = Arc::new(OnceLock::new());
        let (own, known, refused) = (connection.clone(), until.clone(), refusal.clone());
        let renewing = tokio::spawn(async move {
            loop {
                sleep_until(asked + ttl / 3).await;
                let end = asked + ttl;
                // It tries until its own end: an election is no reason to give up.
                let connection = own.with_timeout(end.saturating_duration_since(Instant::now()));
                #[cfg(test)]
                let connection = match tests::planted(tests::Fault::GivesUp) {
                    true => Connection::new(vec![own.endpoint().into()], connection.timeout()),
                    false => connection,
                };
                let renewed = timeout_at(end, renew(&connection, id))
                    .await
                    .ok()
                    .and_then(|renewed| renewed.map_err(|error| refused.set(error)).ok());
                asked = renewed.map_or(asked, |(_, asked)| asked);
                if !extend(&known, renewed.map(|_| asked + ttl)) {
                    return;
                }
            }
        });
        Lease { id, connection, until, renewing, refusal }
    }

    /// Its id, for puts.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Whether it has ended, or may have: it was not renewed in time. That is for good.
    pub fn is_lost(&self) -> bool {
        self.until.borrow().is_none_or(|until| Instant::now() >= until)
    }

    /// Why it is lost, for people.
    pub fn why_lost(&self) -> String {
        match self.refusal.get() {
            Some(Error::Api(error))
                if matches!(error.code, ErrorCode::Unauthenticated | ErrorCode::PermissionDenied) =>
            {
                format!("could not be renewed: {}", error.message)
            }
            _ => "has ended, or could not be renewed in time".into(),
        }
    }

    /// Completes when [`Lease::is_lost`] turns true.
    pub async fn lost(&self) {
        // The sender lives in `self`.
        let _ = self.until.subscribe().wait_for(Option::is_none).await;
    }

    /// Ends it now, with its keys. It is no error if it has ended before.
    ///
    /// # Errors
    /// See [`Error`]. It ends by itself then.
    pub async fn revoke(self) -> Result<(), Error> {
        self.renewing.abort();
        let request = v1::LeaseRequest { lease: self.id, ..v1::LeaseRequest::default() };
        match call!(self.connection, Repeat::Harmless, leases.revoke(request)).await {
            Err(error) if error.code() != Some(ErrorCode::NotFound) => Err(error),
            _ => Ok(()),
        }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.renewing.abort();
    }
}

#[cfg(test)]
mod tests;
