//! The Rust client of Maree-DB. The manual is docs/clients.md.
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
//! Each write has an idempotency key, and is sent again, to any node, until it is answered or its time is over: it takes effect once.

pub mod backup;
mod connection;
mod credentials;
mod error;
mod kv;
mod lease;
mod lock;
mod security;
mod tries;
mod txn;
mod watch;

pub use connection::{Connection, idempotency_key};
pub use credentials::Credentials;
pub use error::Error;
pub use kv::{List, Put, continue_after};
pub use lease::Lease;
pub use lock::Lock;
pub use mareedb_api::{ApiError, ErrorCode, time, v1};
pub use security::{Channel, Io, Security, TLS_FAILS, read_pem_file};
pub use tries::Repeat;
pub use txn::{Txn, compare};
pub use watch::{Event, Watch};

use futures::future::join_all;
use std::time::Duration;

/// How long a request may take with all its attempts, unless [`Client::with_timeout`] says otherwise.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Time that a node has to say who it is.
const STATUS_LIMIT: Duration = Duration::from_secs(1);

/// All keys that begin with a prefix.
pub fn prefix(prefix: impl AsRef<[u8]>) -> v1::KeyRange {
    v1::KeyRange::of_prefix(prefix)
}

/// One key, as a range.
pub fn key(key: impl AsRef<[u8]>) -> v1::KeyRange {
    v1::KeyRange::of_key(key)
}

fn bytes(bytes: impl AsRef<[u8]>) -> bytes::Bytes {
    bytes::Bytes::copy_from_slice(bytes.as_ref())
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Sends a request of a service, which has a `timeout_ms`, by the rules of a [`Connection`].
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

/// A client of one cluster. A clone shares its connections.
#[derive(Clone)]
pub struct Client {
    connection: Connection,
}

impl From<Connection> for Client {
    /// A client of these endpoints alone, which tries until the connection's timeout is over.
    fn from(connection: Connection) -> Client {
        Client { connection: connection.persistent() }
    }
}

impl Client {
    /// Connects to one of these nodes, each `HOST:PORT` of gRPC, and adds the other members that answer now. CA and credentials are those
    /// of [`Credentials::find`].
    ///
    /// # Errors
    /// None of them answers, or the credentials cannot be used.
    pub async fn connect(endpoints: impl IntoIterator<Item = impl Into<String>>) -> Result<Client, Error> {
        Client::connect_with(endpoints, Security::new(&Credentials::find(None)?)?).await
    }

    /// The same with TLS and credentials of the program's own choice.
    ///
    /// # Errors
    /// None of them answers.
    pub async fn connect_with(
        endpoints: impl IntoIterator<Item = impl Into<String>>,
        security: Security,
    ) -> Result<Client, Error> {
        let endpoints: Vec<String> = endpoints.into_iter().map(Into::into).collect();
        if endpoints.is_empty() {
            return Err(Error::Other("no endpoint is given".into()));
        }
        Client::from(Connection::secured(endpoints, TIMEOUT, security)).with_members().await
    }

    /// The same client with the other members that answer now.
    ///
    /// # Errors
    /// No node answers.
    pub async fn with_members(&self) -> Result<Client, Error> {
        let status = status(&self.connection).await?;
        let cluster = &status.cluster_id;
        // Nodes may call each other by addresses that mean something else here, or nothing.
        let members = status.members.iter().map(async |member| {
            let there = status_of(&self.connection, &member.addr).await?;
            (there.cluster_id == *cluster).then(|| member.addr.clone())
        });
        Ok(Client { connection: self.connection.with(join_all(members).await.into_iter().flatten()) })
    }

    /// The same client with another time limit for each request.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Client {
        Client { connection: self.connection.with_timeout(timeout) }
    }

    /// Its connection, for requests that have no method here.
    pub fn connection(&self) -> &Connection {
        &self.connection
    }
}

async fn status(connection: &Connection) -> Result<v1::ClusterStatusResponse, Error> {
    let ask = async |channel, _| Connection::cluster(channel).status(v1::ClusterStatusRequest {}).await;
    Ok(connection.call(Repeat::Read, ask).await?.into_inner())
}

async fn status_of(like: &Connection, endpoint: &str) -> Option<v1::ClusterStatusResponse> {
    status(&like.to(endpoint, STATUS_LIMIT)).await.ok()
}
