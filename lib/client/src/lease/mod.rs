//! A lease that renews itself.

mod clock;

use crate::{Client, Connection, Error, Repeat, call, idempotency_key, millis, v1};
use clock::Moment;
use mareedb_api::ErrorCode;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::sleep;

/// The pause before a renewal that has failed is tried again.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The shortest time that one round of attempts gets, unless the lease ends before.
const ROUND_MIN: Duration = Duration::from_secs(1);

/// A lease, which a task renews after each third of its TTL. When it is dropped that ends, and the lease a TTL later.
pub struct Lease {
    id: u64,
    connection: Connection,
    /// Until when it lives for certain; `None`: it is lost, for good.
    until: watch::Sender<Option<Moment>>,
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
        let asked = Moment::now();
        let id = call!(self.connection, Repeat::Keyed(&request.idempotency_key), leases.grant(request)).await?.lease;
        // A grant that had to wait for an election leaves no time by this clock.
        if Moment::now() > asked + ttl / 3 {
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
async fn renew(connection: &Connection, lease: u64) -> Result<(Duration, Moment), Error> {
    let renewed = connection.call(Repeat::Harmless, async |channel, timeout_ms| {
        let asked = Moment::now();
        let request = v1::LeaseRequest { lease, timeout_ms, ..v1::LeaseRequest::default() };
        let ttl_ms = Connection::leases(channel).renew(request).await?.into_inner().ttl_ms;
        #[cfg(test)]
        let asked = tests::planted(tests::Fault::CountsFromAnswer).then(Moment::now).unwrap_or(asked);
        Ok((Duration::from_millis(ttl_ms), asked))
    });
    renewed.await
}

/// Tries to renew a lease until that succeeds or the cluster rejects it for good. An election, a timeout or a proxy's error is no reason to
/// give up before `end`. Returns when the attempt was sent that succeeded.
async fn renew_until(connection: &Connection, lease: u64, end: Moment) -> Result<Moment, Error> {
    loop {
        // Half of the time is kept for another round, in case this one hangs.
        let connection = connection.with_timeout((end.left() / 2).max(ROUND_MIN.min(end.left())));
        #[cfg(test)]
        if tests::planted(tests::Fault::GivesUp) {
            let once = Connection::new(vec![connection.endpoint().into()], connection.timeout());
            return Ok(renew(&once, lease).await?.1);
        }
        match renew(&connection, lease).await {
            Ok((_, asked)) => return Ok(asked),
            Err(error) => match error.code() {
                Some(ErrorCode::NotFound | ErrorCode::Unauthenticated | ErrorCode::PermissionDenied) => {
                    return Err(error);
                }
                _ => sleep(RETRY_PAUSE).await,
            },
        }
    }
}

/// Sets a later end, unless the last one has passed. Returns whether the lease is not lost.
fn extend(until: &watch::Sender<Option<Moment>>, next: Option<Moment>) -> bool {
    until.send_modify(|until| *until = until.filter(|end| Moment::now() < *end).and(next));
    until.borrow().is_some()
}

impl Lease {
    /// LEASE-4: the TTL counts from when the request was sent. The cluster's count begins later, so this one ends first.
    fn new(connection: Connection, id: u64, ttl: Duration, mut asked: Moment) -> Lease {
        let until = watch::Sender::new(Some(asked + ttl));
        let refusal = Arc::new(OnceLock::new());
        let (own, known, refused) = (connection.clone(), until.clone(), refusal.clone());
        let renewing = tokio::spawn(async move {
            loop {
                (asked + ttl / 3).reached().await;
                let end = asked + ttl;
                let renewed = tokio::select! {
                    renewed = renew_until(&own, id, end) => renewed.map_err(|error| refused.set(error)).ok(),
                    () = end.reached() => None,
                };
                asked = renewed.unwrap_or(asked);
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
        self.until.borrow().is_none_or(|until| Moment::now() >= until)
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
