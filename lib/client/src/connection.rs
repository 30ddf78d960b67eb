//! Sends requests to the endpoints in turn until one answers, within the request's timeout.
//!
//! A node that does not answer uses up only its share of that time. [`Repeat`] says which requests may be sent again then.

use crate::tries::{Repeat, Tries};
use crate::{Channel, Error, Security, TLS_FAILS, millis};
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

/// Attempts on top of one for each endpoint, for connections that break.
const EXTRA_ATTEMPTS: usize = 3;
/// The largest answer that is accepted.
const ANSWER_BYTES_MAX: usize = 64 << 20;
/// The node's timeout is a tenth shorter than the client's, but by this at most, so that its last answer still arrives.
const RETURN_TIME_MAX: Duration = Duration::from_millis(500);
/// The longest timeout that a node takes by default.
const NODE_TIMEOUT_MAX: Duration = Duration::from_secs(60);
/// The pause after the first round of attempts. It doubles with each round.
const PAUSE: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_millis(500);
/// ONCE-1: a write is repeated for so long at most, from its first attempt that may have taken effect. Nodes keep its key for five minutes by default.
const KEY_KEPT: Duration = Duration::from_secs(120);
/// Watches and waits on one TCP connection: a node takes 256 streams.
const STREAMS_MAX: usize = 250;
/// What a node may send ahead of one of those. The connection's window has all of them, so that one which is not read holds up no other.
const STREAM_WINDOW_BYTES: u32 = 256 << 10;
/// A connection with open requests is given up when its node answers no ping for so long, and gets one so often.
const PING: Duration = Duration::from_secs(3);

/// A TCP connection. It counts its users: a watch keeps one while it lasts.
pub(crate) type SharedChannel = Arc<Channel>;

struct Node {
    endpoint: String,
    /// For requests that end soon.
    short: Mutex<Option<SharedChannel>>,
    long: Mutex<Vec<SharedChannel>>,
    /// The longest timeout that it takes, in milliseconds, as far as that is known.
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
        let known = match is_long {
            true => self.long.lock().iter().find(|shared| Arc::strong_count(shared) <= STREAMS_MAX).cloned(),
            false => self.short.lock().clone(),
        };
        if let Some(shared) = known {
            return Ok(shared);
        }
        let pinged = |endpoint: Endpoint| endpoint.http2_keep_alive_interval(PING).keep_alive_timeout(PING);
        if is_long {
            let tune = |endpoint| {
                pinged(endpoint)
                    .initial_stream_window_size(STREAM_WINDOW_BYTES)
                    .initial_connection_window_size(256 * STREAM_WINDOW_BYTES)
                    .connect_timeout(PING)
            };
            // At once, so that all watches that come back in this moment share it.
            let shared = Arc::new(security.channel(&self.endpoint, tune).map_err(|error| error.to_string())?);
            self.long.lock().push(shared.clone());
            return Ok(shared);
        }
        match timeout_at(until, security.connect(&self.endpoint, pinged)).await {
            Ok(Ok(channel)) => Ok(self.short.lock().get_or_insert(Arc::new(channel)).clone()),
            Ok(Err(error)) => Err(why_not_connected(&error)),
            Err(_) => Err("no connection in time".into()),
        }
    }

    /// Sends a request. If its timeout is above the node's `limits.timeout_ms_max`, the node does nothing and names that limit, with which
    /// the request is sent again.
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

    /// The next request gets a new connection.
    fn forget(&self, shared: &SharedChannel) {
        self.short.lock().take_if(|own| Arc::ptr_eq(own, shared));
        self.long.lock().retain(|own| !Arc::ptr_eq(own, shared));
    }
}

/// The endpoints, and the timeout of requests. A clone shares the TCP connections, and knows who has answered last.
#[derive(Clone)]
pub struct Connection {
    nodes: Arc<[Arc<Node>]>,
    timeout: Duration,
    /// Index of the endpoint for the next request: the last one that answered.
    first: Arc<AtomicUsize>,
    /// Whether attempts go on after all endpoints were tried.
    is_persistent: bool,
    security: Security,
}

impl Connection {
    /// Connects to no endpoint yet. There has to be one at least, as `HOST:PORT`. It has neither TLS nor credentials.
    pub fn new(endpoints: Vec<String>, timeout: Duration) -> Connection {
        Connection::secured(endpoints, timeout, Security::default())
    }

    /// The same with TLS or credentials.
    pub fn secured(endpoints: Vec<String>, timeout: Duration, security: Security) -> Connection {
        Connection {
            nodes: endpoints.into_iter().map(Node::new).collect(),
            timeout,
            first: Arc::default(),
            is_persistent: false,
            security,
        }
    }

    /// A connection to one endpoint alone, secured like this one.
    #[must_use]
    pub fn to(&self, endpoint: &str, timeout: Duration) -> Connection {
        Connection::secured(vec![endpoint.to_owned()], timeout, self.security.clone())
    }

    /// How it connects.
    pub fn security(&self) -> &Security {
        &self.security
    }

    /// The same with more endpoints, which are asked when these do not answer.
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

    /// The same with this endpoint, which is asked first.
    #[must_use]
    pub fn with_first(&self, endpoint: String) -> Connection {
        let connection = self.with([endpoint.clone()]);
        let at = connection.endpoints().position(|at| at == endpoint);
        connection.first.store(at.unwrap_or(0), Ordering::Relaxed);
        connection
    }

    /// The same with another timeout.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Connection {
        Connection { timeout, ..self.clone() }
    }

    /// The same, which tries again and again until the timeout is over, also when nodes are overloaded.
    #[must_use]
    pub fn persistent(self) -> Connection {
        Connection { is_persistent: true, ..self }
    }

    /// Time for a request with all its attempts.
    pub fn timeout(&self) -> Duration {
        self.timeout
    }

    /// The endpoint to which the next request is sent first.
    pub fn endpoint(&self) -> &str {
        &self.nodes[self.first.load(Ordering::Relaxed)].endpoint
    }

    /// All endpoints.
    pub fn endpoints(&self) -> impl ExactSizeIterator<Item = &str> + Clone {
        self.nodes.iter().map(|node| node.endpoint.as_str())
    }

    /// Makes the endpoint after this one the first for later requests.
    pub fn next_endpoint(&self) {
        self.leave(self.first.load(Ordering::Relaxed));
    }

    /// Of many requests that fail at one node, one moves on.
    pub(crate) fn leave(&self, at: usize) {
        let _ = self.first.compare_exchange(at, (at + 1) % self.nodes.len(), Ordering::Relaxed, Ordering::Relaxed);
    }

    /// Sends a request to each endpoint in turn until one answers. `request` gets the node's timeout in milliseconds.
    ///
    /// # Errors
    /// A node's error, why none answered, or that a write's outcome is unknown.
    pub async fn call<T, F>(&self, repeat: Repeat<'_>, request: impl FnMut(Channel, u64) -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, tonic::Status>>,
    {
        Ok(self.call_with(repeat, None, request).await?.0)
    }

    /// [`Connection::call`]. With a `wait` the request lasts: it may take so much longer, on a connection for such. Also returns that, and the index
    /// of the endpoint.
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
        let (mut tries, mut at, mut pause) = (Tries::new(repeat), self.first.load(Ordering::Relaxed), PAUSE);
        for number in (0..).take_while(|number| self.is_persistent || *number < count + EXTRA_ATTEMPTS) {
            if self.is_persistent && number > 0 && number % count == 0 {
                sleep_until(deadline.min(Instant::now() + jitter(pause))).await;
                pause = (pause * 2).min(PAUSE_MAX);
            }
            let (began, node) = (Instant::now(), &self.nodes[at]);
            if began >= deadline {
                break;
            }
            // The endpoints that have not been tried in this round share the remaining time.
            let mut until = began + (deadline - began) / u32::try_from(count - number % count).unwrap_or(1);
            let goes_on = match node.channel(&self.security, wait.is_some(), until).await {
                Err(why) => tries.refused(&node.endpoint, why) < count || self.is_persistent,
                Ok(shared) => {
                    if !repeat.allowed() {
                        until = deadline;
                    }
                    let answer = node.send(&mut request, &shared, until);
                    let status = match timeout_at(until + wait.unwrap_or_default(), answer).await {
                        Ok(Ok(answer)) => {
                            self.first.store(at, Ordering::Relaxed);
                            return Ok((answer, shared, at));
                        }
                        Ok(Err(status)) => Some(status),
                        Err(_) => None,
                    };
                    let error = match &status {
                        Some(status) => Error::from_status(&node.endpoint, status),
                        None => Error::no_answer(&node.endpoint, began.elapsed()),
                    };
                    // A node that has stood still takes writes only over a new connection.
                    if matches!(error.code(), None | Some(ErrorCode::NotReady)) {
                        node.forget(&shared);
                    }
                    let is_overloaded = error.code() == Some(ErrorCode::Overloaded);
                    match status.as_ref().and_then(refusal) {
                        Some(why) => tries.refused(&node.endpoint, why) < count || self.is_persistent,
                        None => {
                            tries.record_failure(error, self.is_persistent || number + 1 < count)
                                || (is_overloaded && self.is_persistent)
                        }
                    }
                }
            };
            if !goes_on {
                break;
            }
            if tries.rests_on_key() {
                deadline = deadline.min(began + KEY_KEPT);
            }
            self.leave(at);
            at = (at + 1) % count;
        }
        Err(tries.into_failure())
    }

    /// A gRPC client for keys.
    pub fn kv(channel: Channel) -> KvClient<Channel> {
        KvClient::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX)
    }

    /// A gRPC client for leases.
    pub fn leases(channel: Channel) -> LeasesClient<Channel> {
        LeasesClient::new(channel)
    }

    /// A gRPC client for locks.
    pub fn locks(channel: Channel) -> LocksClient<Channel> {
        LocksClient::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX)
    }

    /// A gRPC client for backups.
    pub fn backups(channel: Channel) -> BackupsClient<Channel> {
        BackupsClient::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX)
    }

    /// A gRPC client for the cluster's status and leadership.
    pub fn cluster(channel: Channel) -> ClusterClient<Channel> {
        ClusterClient::new(channel)
    }

    /// A gRPC client for a node's status.
    pub fn node(channel: Channel) -> NodeClient<Channel> {
        NodeClient::new(channel)
    }

    /// A gRPC client for users and rights.
    pub fn auth(channel: Channel) -> AuthClient<Channel> {
        AuthClient::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX)
    }

    /// The service of partitions.
    pub fn partitioning(channel: Channel) -> PartitioningClient<Channel> {
        PartitioningClient::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX)
    }

    /// A gRPC client for TamperLock.
    pub fn trust(channel: Channel) -> TrustClient<Channel> {
        TrustClient::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX)
    }
}

/// Between half of a pause and all of it, so that clients do not come back at once.
pub(crate) fn jitter(pause: Duration) -> Duration {
    pause / 2 + pause / 2 * (getrandom::u32().unwrap_or(0) % 256) / 255
}

fn sources<'a>(
    error: &'a (dyn std::error::Error + 'static),
) -> impl Iterator<Item = &'a (dyn std::error::Error + 'static)> {
    std::iter::successors(error.source(), |error| error.source())
}

/// Why a request was not sent, if it failed since its connection could not be made anew.
fn refusal(status: &tonic::Status) -> Option<String> {
    let failed = sources(status).find(|error| error.is::<tonic::ConnectError>());
    failed.map(why_not_connected)
}

fn why_not_connected(error: &(dyn std::error::Error + 'static)) -> String {
    let text = with_sources(error);
    match text.find(TLS_FAILS) {
        Some(at) => text[at..].to_owned(),
        None => text,
    }
}

/// The node's timeout, if the client waits until `until`.
fn node_timeout_ms(until: Instant) -> u64 {
    let span = until.saturating_duration_since(Instant::now());
    millis(span - (span / 10).min(RETURN_TIME_MAX)).max(1)
}

/// The limit that a node names when it rejects this timeout. All releases use these words.
fn timeout_limit(status: &tonic::Status, timeout_ms: u64) -> Option<u64> {
    let error = mareedb_api::ApiError::from_status(status).filter(|error| error.code == ErrorCode::BadRequest)?;
    let limit = error.message.strip_prefix(&format!("timeout_ms is {timeout_ms}, at most "))?.parse().ok()?;
    (1..timeout_ms).contains(&limit).then_some(limit)
}

/// An error's message with those of its sources, in one line.
fn with_sources(error: &(dyn std::error::Error + 'static)) -> String {
    sources(error).fold(error.to_string(), |text, inner| match inner.to_string() {
        inner if text.contains(&inner) => text,
        inner => format!("{text}: {inner}"),
    })
}

/// A random idempotency key, with which a write may be sent again.
///
/// # Errors
/// The system gives no random bytes.
pub fn idempotency_key() -> Result<String, Error> {
    Ok(format!("cli-{:032x}", u128::from_be_bytes(random()?)))
}

pub(crate) fn random<const N: usize>() -> Result<[u8; N], Error> {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).map_err(|error| Error::Other(format!("no random bytes: {error}")))?;
    Ok(bytes)
}
