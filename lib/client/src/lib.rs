//! The Rust client for Maree-DB. See docs/clients.md for the manual.
//!
//! ```no_run
//! # async fn example() -> Result<(), mareedb_client::Error> {
//! use mareedb_client::{Client, Event, prefix};
//! use std::time::Duration;
//!
//! let db = Client::connect(["node1:7001", "node2:7001"]).await?;
//! db.put("a/1", "x").if_absent().ttl(Duration::from_secs(60)).await?;
//! let lease = db.lease(Duration::from_secs(10)).await?;
//! let token = db.lock("job", &lease).await?.token();
//! let (items, mut watch) = db.list_and_watch(prefix("a/")).await?;
//! while let Event::Changes { changes, .. } = watch.next().await? {
//!     println!("{changes:?}");
//! }
//! # Ok(())
//! # }
//! ```
//!
//! The client retries each write, on any node, until it receives a response or times out. Every write carries an
//! idempotency key, so it takes effect at most once.

mod attempts;
pub mod backup;
mod connection;
mod credentials;
mod error;
mod kv;
mod lease;
mod lock;
mod security;
mod slots;
mod txn;
mod watch;

pub use attempts::Repeat;
pub use connection::{Connection, idempotency_key};
pub use credentials::Credentials;
pub use error::Error;
pub use kv::{List, Put, RangeRead, continue_after};
pub use lease::Lease;
pub use lock::Lock;
pub use mareedb_api::{ApiError, ErrorCode, time, v1};
pub use security::{Channel, Io, Security, TLS_FAILS, TlsFailure, read_pem_file};
pub use txn::{Txn, compare};
pub use watch::{Event, Watch};

use futures::future::join_all;
use std::time::Duration;

/// Default timeout for a request, including all retries. [`Client::with_timeout`] overrides it.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for the status request that identifies a node.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the range of all keys that start with `prefix`.
pub fn prefix(prefix: impl AsRef<[u8]>) -> v1::KeyRange {
    v1::KeyRange::of_prefix(prefix)
}

/// Returns the range that contains only `key`.
pub fn key(key: impl AsRef<[u8]>) -> v1::KeyRange {
    v1::KeyRange::of_key(key)
}

fn bytes(bytes: impl AsRef<[u8]>) -> bytes::Bytes {
    bytes::Bytes::copy_from_slice(bytes.as_ref())
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Sends a unary request through a [`Connection`], setting its `timeout_ms` field on each attempt.
macro_rules! call {
    ($connection:expr, $repeat:expr, $service:ident.$method:ident($request:expr)) => {
        $connection.call($repeat, |channel, timeout_ms| {
            let mut request = Clone::clone(&$request);
            request.timeout_ms = timeout_ms;
            async move { Ok($crate::Connection::$service(channel).$method(request).await?.into_inner()) }
        })
    };
}
pub(crate) use call;

/// A client for one cluster. Clones share the underlying connections.
#[derive(Clone)]
pub struct Client {
    connection: Connection,
}

impl From<Connection> for Client {
    /// Creates a client that uses only the connection's endpoints and retries until its timeout expires.
    fn from(connection: Connection) -> Client {
        Client { connection: connection.persistent() }
    }
}

impl Client {
    /// Connects to a cluster through one of the given gRPC endpoints (`HOST:PORT`).
    ///
    /// Other members that are currently reachable are added as endpoints. The CA and credentials come from
    /// [`Credentials::find`], and so do the endpoints if none are given.
    ///
    /// # Errors
    /// Returns an error if no endpoint responds or the credentials are unusable.
    pub async fn connect(endpoints: impl IntoIterator<Item = impl Into<String>>) -> Result<Client, Error> {
        let (given, credentials) = (Vec::from_iter(endpoints.into_iter().map(Into::into)), Credentials::find(None)?);
        let security = Security::new(&credentials)?;
        Client::connect_with(if given.is_empty() { credentials.endpoints } else { given }, security).await
    }

    /// Connects like [`Client::connect`], but with the given TLS settings and credentials.
    ///
    /// # Errors
    /// Returns an error if no endpoint responds.
    pub async fn connect_with(
        endpoints: impl IntoIterator<Item = impl Into<String>>,
        security: Security,
    ) -> Result<Client, Error> {
        let endpoints: Vec<String> = endpoints.into_iter().map(Into::into).collect();
        if endpoints.is_empty() {
            return Err(Error::Other("at least one endpoint is required".into()));
        }
        Client::from(Connection::secured(endpoints, TIMEOUT, security)).with_members().await
    }

    /// Returns a client that also uses the other members that are currently reachable.
    ///
    /// # Errors
    /// Returns an error if no node responds.
    pub async fn with_members(&self) -> Result<Client, Error> {
        let status = status(&self.connection).await?;
        let cluster = &status.cluster_id;
        // From this machine, a member's peer address may be unreachable or belong to a different cluster.
        let members = status.members.iter().map(async |member| {
            let member_status = status_of(&self.connection, &member.addr).await?;
            // A node serves the users of its machine without credentials, but other nodes do not.
            let serves_caller = status.is_status_only || !member_status.is_status_only;
            (member_status.cluster_id == *cluster && serves_caller).then(|| member.addr.clone())
        });
        Ok(Client { connection: self.connection.with(join_all(members).await.into_iter().flatten()) })
    }

    /// Returns a client with a different request timeout.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Client {
        Client { connection: self.connection.with_timeout(timeout) }
    }

    /// Returns the underlying connection, for requests that `Client` has no method for.
    pub fn connection(&self) -> &Connection {
        &self.connection
    }
}

async fn status(connection: &Connection) -> Result<v1::ClusterStatusResponse, Error> {
    let request = async |channel, _| Connection::cluster(channel).status(v1::ClusterStatusRequest {}).await;
    Ok(connection.call(Repeat::Read, request).await?.into_inner())
}

async fn status_of(template: &Connection, endpoint: &str) -> Option<v1::ClusterStatusResponse> {
    status(&template.to(endpoint, STATUS_TIMEOUT)).await.ok()
}
