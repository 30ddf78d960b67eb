//! Tries each endpoint in turn until one responds or the request times out.
//!
//! An unresponsive node consumes only its share of the timeout. [`Repeat`] determines whether the request may then be
//! retried.

use crate::attempts::{Attempts, Repeat};
use crate::slots::Slots;
use crate::{Channel, Error, Security, TlsFailure, millis};
use mareedb_api::ErrorCode;
use mareedb_api::v1::auth_client::AuthClient;
use mareedb_api::v1::backups_client::BackupsClient;
use mareedb_api::v1::cluster_client::ClusterClient;
use mareedb_api::v1::kv_client::KvClient;
use mareedb_api::v1::leases_client::LeasesClient;
use mareedb_api::v1::locks_client::LocksClient;
use mareedb_api::v1::node_client::NodeClient;
use mareedb_api::v1::partitioning_client::PartitioningClient;
use mareedb_api::v1::trust_client::TrustClient;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::time::{Instant, sleep_until, timeout_at};
use tonic::transport::Endpoint;

/// Number of attempts beyond one per endpoint, to allow for broken connections.
const EXTRA_ATTEMPTS: usize = 3;
/// Maximum size of a response.
const RESPONSE_BYTES_MAX: usize = 64 << 20;
/// Upper bound on the time reserved for a response to arrive. The node's timeout is shorter than the client's by 10%,
/// up to this bound.
const RESPONSE_MARGIN_MAX: Duration = Duration::from_millis(500);
/// The longest timeout that a node accepts by default.
const NODE_TIMEOUT_MAX: Duration = Duration::from_secs(60);
/// Backoff after the first round of attempts. It doubles with each round.
const BACKOFF_INITIAL: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_millis(500);
/// ONCE-1: Maximum time for which a write is retried, counted from the first attempt that may have taken effect. Nodes
/// retain idempotency keys for five minutes by default.
const RETRY_WINDOW: Duration = Duration::from_secs(120);
/// Maximum number of watches and lock waits per TCP connection. A node accepts 256 streams per connection.
const STREAMS_MAX: usize = 250;
/// Flow-control window of a long-lived stream. The connection's window covers all streams, so an unread stream cannot
/// block the others.
const STREAM_WINDOW_BYTES: u32 = 256 << 10;
/// Keep-alive ping interval and timeout for connections with requests in flight.
const KEEP_ALIVE: Duration = Duration::from_secs(3);

/// A TCP connection whose reference count tracks its users. A watch holds one reference for its lifetime.
pub(crate) type SharedChannel = Arc<Channel>;

struct Node {
    endpoint: String,
    /// The connection for short-lived requests.
    short: Mutex<Option<SharedChannel>>,
    long: Mutex<Vec<SharedChannel>>,
    /// The longest timeout that the node is believed to accept, in milliseconds.
    timeout_ms_max: AtomicU64,
}

impl Node {
    fn new(endpoint: String) -> Arc<Node> {
        Arc::new(Node {
            endpoint,
            short: Mutex::default(),
            long: Mutex::default(),
            timeout_ms_max: millis(NODE_TIMEOUT_MAX).into(),
        })
    }

    async fn channel(&self, security: &Security, is_long: bool, until: Instant) -> Result<SharedChannel, String> {
        let cached = match is_long {
            true => self.long.lock().iter().find(|shared| Arc::strong_count(shared) <= STREAMS_MAX).cloned(),
            false => self.short.lock().clone(),
        };
        if let Some(shared) = cached {
            return Ok(shared);
        }
        let with_keep_alive =
            |endpoint: Endpoint| endpoint.http2_keep_alive_interval(KEEP_ALIVE).keep_alive_timeout(KEEP_ALIVE);
        if is_long {
            let tune = |endpoint| {
                with_keep_alive(endpoint)
                    .initial_stream_window_size(STREAM_WINDOW_BYTES)
                    .initial_connection_window_size(256 * STREAM_WINDOW_BYTES)
                    .connect_timeout(KEEP_ALIVE)
            };
            // Register the channel before it connects, so that watches that reconnect concurrently share it.
            let shared = Arc::new(security.channel(&self.endpoint, tune).map_err(|error| error.to_string())?);
            self.long.lock().push(shared.clone());
            return Ok(shared);
        }
        match timeout_at(until, security.connect(&self.endpoint, with_keep_alive)).await {
            Ok(Ok(channel)) => Ok(self.short.lock().get_or_insert(Arc::new(channel)).clone()),
            Ok(Err(error)) => Err(describe_connect_error(&error)),
            Err(_) => Err("connection timed out".into()),
        }
    }

    /// Sends a request. If the timeout exceeds the node's `limits.timeout_ms_max`, the node rejects the request without
    /// executing it and reports the limit. The request is then retried with that limit.
    async fn send<T, F>(
        &self,
        request: &mut impl FnMut(Channel, u64) -> F,
        channel: &Channel,
        until: Instant,
    ) -> Result<T, tonic::Status>
    where
        F: Future<Output = Result<T, tonic::Status>>,
    {
        loop {
            let timeout_ms = node_timeout_ms(until).min(self.timeout_ms_max.load(Ordering::Relaxed));
            let response = request(channel.clone(), timeout_ms).await;
            match response.as_ref().err().and_then(|status| timeout_limit(status, timeout_ms)) {
                Some(limit) => self.timeout_ms_max.store(limit, Ordering::Relaxed),
                None => return response,
            }
        }
    }

    /// Removes a channel from the pool, so that the next request reconnects.
    fn evict(&self, shared: &SharedChannel) {
        self.short.lock().take_if(|own| Arc::ptr_eq(own, shared));
        self.long.lock().retain(|own| !Arc::ptr_eq(own, shared));
    }
}

/// A set of endpoints with failover and a request timeout.
///
/// Clones share the TCP connections and the record of which endpoint responded last.
#[derive(Clone)]
pub struct Connection {
    nodes: Arc<[Arc<Node>]>,
    timeout: Duration,
    /// Index of the endpoint to try first, which is the one that responded last.
    first: Arc<AtomicUsize>,
    /// Whether to keep retrying after every endpoint has been tried.
    is_persistent: bool,
    security: Security,
    slots: Arc<Slots>,
}

impl Connection {
    /// Creates a connection without TLS or credentials. It connects on first use.
    ///
    /// `endpoints` must contain at least one `HOST:PORT` address.
    pub fn new(endpoints: Vec<String>, timeout: Duration) -> Connection {
        Connection::secured(endpoints, timeout, Security::default())
    }

    /// Creates a connection that uses the given TLS settings and credentials. It connects on first use.
    pub fn secured(endpoints: Vec<String>, timeout: Duration, security: Security) -> Connection {
        Connection {
            nodes: endpoints.into_iter().map(Node::new).collect(),
            timeout,
            first: Arc::default(),
            is_persistent: false,
            security,
            slots: Arc::default(),
        }
    }

    /// Creates a connection to a single endpoint, with the same TLS settings and credentials.
    #[must_use]
    pub fn to(&self, endpoint: &str, timeout: Duration) -> Connection {
        Connection::secured(vec![endpoint.to_owned()], timeout, self.security.clone())
    }

    /// Returns the TLS settings and credentials.
    pub fn security(&self) -> &Security {
        &self.security
    }

    /// Returns the source of idempotency keys, which all copies share.
    pub(crate) fn slots(&self) -> &Slots {
        &self.slots
    }

    /// Returns a copy with additional endpoints, which are tried if the existing ones do not respond.
    #[must_use]
    pub fn with(&self, more: impl IntoIterator<Item = String>) -> Connection {
        let mut nodes = self.nodes.to_vec();
        for endpoint in more {
            if nodes.iter().all(|node| node.endpoint != endpoint) {
                nodes.push(Node::new(endpoint));
            }
        }
        Connection { nodes: nodes.into(), first: Arc::new(self.first.load(Ordering::Relaxed).into()), ..self.clone() }
    }

    /// Returns a copy that tries `endpoint` first, adding it if necessary.
    #[must_use]
    pub fn with_first(&self, endpoint: String) -> Connection {
        let connection = self.with([endpoint.clone()]);
        let at = connection.endpoints().position(|at| at == endpoint);
        connection.first.store(at.unwrap_or(0), Ordering::Relaxed);
        connection
    }

    /// Returns a copy with a different request timeout.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Connection {
        Connection { timeout, ..self.clone() }
    }

    /// Makes the connection retry until the timeout expires, even if nodes are overloaded.
    #[must_use]
    pub fn persistent(self) -> Connection {
        Connection { is_persistent: true, ..self }
    }

    /// Returns the timeout for a request, including all retries.
    pub fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Returns the endpoint that the next request tries first.
    pub fn endpoint(&self) -> &str {
        &self.nodes[self.first.load(Ordering::Relaxed)].endpoint
    }

    /// Returns all endpoints.
    pub fn endpoints(&self) -> impl ExactSizeIterator<Item = &str> + Clone {
        self.nodes.iter().map(|node| node.endpoint.as_str())
    }

    /// Makes later requests start at the next endpoint.
    pub fn next_endpoint(&self) {
        self.advance_past(self.first.load(Ordering::Relaxed));
    }

    /// Advances past endpoint `at` if it is still the preferred one, so that concurrent failures advance only once.
    pub(crate) fn advance_past(&self, at: usize) {
        let _ = self.first.compare_exchange(at, (at + 1) % self.nodes.len(), Ordering::Relaxed, Ordering::Relaxed);
    }

    /// Sends a request to each endpoint in turn until one responds. `request` receives a channel and the server-side
    /// timeout in milliseconds.
    ///
    /// # Errors
    /// Returns an error if a node rejects the request, no node responds, or the outcome of a write is unknown.
    pub async fn call<T, F>(&self, repeat: Repeat<'_>, request: impl FnMut(Channel, u64) -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, tonic::Status>>,
    {
        Ok(self.call_with(repeat, None, request).await?.0)
    }

    /// Sends a request like [`Connection::call`], and also returns the channel and the index of the endpoint.
    ///
    /// If `wait` is set, the request uses a connection for long-lived streams and may take that much longer.
    pub(crate) async fn call_with<T, F>(
        &self,
        repeat: Repeat<'_>,
        wait: Option<Duration>,
        mut request: impl FnMut(Channel, u64) -> F,
    ) -> Result<(T, SharedChannel, usize), Error>
    where
        F: Future<Output = Result<T, tonic::Status>>,
    {
        let (mut deadline, count) = (Instant::now() + self.timeout, self.nodes.len());
        let (mut attempts, mut at, mut backoff) =
            (Attempts::new(repeat), self.first.load(Ordering::Relaxed), BACKOFF_INITIAL);
        for attempt in (0..).take_while(|attempt| self.is_persistent || *attempt < count + EXTRA_ATTEMPTS) {
            if self.is_persistent && attempt > 0 && attempt % count == 0 {
                sleep_until(deadline.min(Instant::now() + jitter(backoff))).await;
                backoff = (backoff * 2).min(BACKOFF_MAX);
            }
            let (started, node) = (Instant::now(), &self.nodes[at]);
            if started >= deadline {
                break;
            }
            // The endpoints that have not been tried in this round share the remaining time.
            let mut until = started + (deadline - started) / u32::try_from(count - attempt % count).unwrap_or(1);
            let should_retry = match node.channel(&self.security, wait.is_some(), until).await {
                Err(reason) => attempts.record_connect_failure(&node.endpoint, reason) < count || self.is_persistent,
                Ok(shared) => {
                    if !repeat.allowed() {
                        until = deadline;
                    }
                    let response = node.send(&mut request, &shared, until);
                    let status = match timeout_at(until + wait.unwrap_or_default(), response).await {
                        Ok(Ok(response)) => {
                            self.first.store(at, Ordering::Relaxed);
                            return Ok((response, shared, at));
                        }
                        Ok(Err(status)) => Some(status),
                        Err(_) => None,
                    };
                    let error = match &status {
                        Some(status) => Error::from_status(&node.endpoint, status),
                        None => Error::no_answer(&node.endpoint, started.elapsed()),
                    };
                    // A node that was paused accepts writes only over a new connection.
                    if matches!(error.code(), None | Some(ErrorCode::NotReady)) {
                        node.evict(&shared);
                    }
                    let is_overloaded = error.code() == Some(ErrorCode::Overloaded);
                    match status.as_ref().and_then(connect_failure) {
                        Some(reason) => {
                            attempts.record_connect_failure(&node.endpoint, reason) < count || self.is_persistent
                        }
                        None => {
                            attempts.record_failure(error, self.is_persistent || attempt + 1 < count)
                                || (is_overloaded && self.is_persistent)
                        }
                    }
                }
            };
            if !should_retry {
                break;
            }
            if attempts.relies_on_idempotency_key() {
                deadline = deadline.min(started + RETRY_WINDOW);
            }
            self.advance_past(at);
            at = (at + 1) % count;
        }
        Err(attempts.into_failure())
    }

    /// Creates a gRPC client for key-value operations.
    pub fn kv(channel: Channel) -> KvClient<Channel> {
        KvClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX)
    }

    /// Creates a gRPC client for leases.
    pub fn leases(channel: Channel) -> LeasesClient<Channel> {
        LeasesClient::new(channel)
    }

    /// Creates a gRPC client for locks.
    pub fn locks(channel: Channel) -> LocksClient<Channel> {
        LocksClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX)
    }

    /// Creates a gRPC client for backups.
    pub fn backups(channel: Channel) -> BackupsClient<Channel> {
        BackupsClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX)
    }

    /// Creates a gRPC client for cluster status and leadership.
    pub fn cluster(channel: Channel) -> ClusterClient<Channel> {
        ClusterClient::new(channel)
    }

    /// Creates a gRPC client for node status.
    pub fn node(channel: Channel) -> NodeClient<Channel> {
        NodeClient::new(channel)
    }

    /// Creates a gRPC client for users and permissions.
    pub fn auth(channel: Channel) -> AuthClient<Channel> {
        AuthClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX)
    }

    /// Creates a gRPC client for partitions.
    pub fn partitioning(channel: Channel) -> PartitioningClient<Channel> {
        PartitioningClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX)
    }

    /// Creates a gRPC client for TamperLock.
    pub fn trust(channel: Channel) -> TrustClient<Channel> {
        TrustClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX)
    }
}

/// Returns a random duration between 50% and 100% of the given one, so that clients do not retry simultaneously.
pub(crate) fn jitter(backoff: Duration) -> Duration {
    backoff / 2 + backoff / 2 * (getrandom::u32().unwrap_or(0) % 256) / 255
}

fn sources<'a>(
    error: &'a (dyn std::error::Error + 'static),
) -> impl Iterator<Item = &'a (dyn std::error::Error + 'static)> {
    std::iter::successors(error.source(), |error| error.source())
}

/// Returns the cause if the request was never sent because reconnecting failed.
fn connect_failure(status: &tonic::Status) -> Option<String> {
    let failed = sources(status).find(|error| error.is::<tonic::ConnectError>());
    failed.map(describe_connect_error)
}

fn describe_connect_error(error: &(dyn std::error::Error + 'static)) -> String {
    TlsFailure::find(error).map_or_else(|| with_sources(error), ToString::to_string)
}

/// Returns the server-side timeout for a request whose client deadline is `until`.
fn node_timeout_ms(until: Instant) -> u64 {
    let span = until.saturating_duration_since(Instant::now());
    millis(span - (span / 10).min(RESPONSE_MARGIN_MAX)).max(1)
}

/// Extracts the node's limit from an error that rejects `timeout_ms`.
fn timeout_limit(status: &tonic::Status, timeout_ms: u64) -> Option<u64> {
    let error = mareedb_api::ApiError::from_status(status).filter(|error| error.code == ErrorCode::BadRequest)?;
    let limit = error.message.strip_prefix(&format!("timeout_ms is {timeout_ms}, at most "))?.parse().ok()?;
    (1..timeout_ms).contains(&limit).then_some(limit)
}

/// Formats an error and its sources on one line.
fn with_sources(error: &(dyn std::error::Error + 'static)) -> String {
    sources(error).fold(error.to_string(), |text, inner| match inner.to_string() {
        inner if text.contains(&inner) => text,
        inner => format!("{text}: {inner}"),
    })
}

/// Generates a random idempotency key, which makes a write safe to retry.
///
/// # Errors
/// Returns an error if the system's random number generator fails.
pub fn idempotency_key() -> Result<String, Error> {
    Ok(format!("cli-{:032x}", u128::from_be_bytes(random()?)))
}

pub(crate) fn random<const N: usize>() -> Result<[u8; N], Error> {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).map_err(|error| Error::Other(format!("cannot generate random bytes: {error}")))?;
    Ok(bytes)
}
