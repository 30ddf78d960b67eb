//! Sends requests to the endpoints in turn until one answers, within the request's timeout.
//!
//! A node that does not answer uses up only its share of that time. [`Repeat`] says which requests may be sent again then.

use crate::failure::{Failure, from_status};
use crate::tries::{Repeat, Tries};
use mareedb_api::v1::cluster_client::ClusterClient;
use mareedb_api::v1::kv_client::KvClient;
use mareedb_api::v1::node_client::NodeClient;
use mareedb_api::v1::trust_client::TrustClient;
use std::cell::Cell;
use std::future::Future;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use tonic::transport::{Channel, Endpoint};

/// Attempts on top of one for each endpoint, for connections that break.
const EXTRA_ATTEMPTS: usize = 3;
/// The largest answer that is accepted.
const ANSWER_BYTES_MAX: usize = 64 << 20;
/// The node's timeout is a tenth shorter than the client's, but by this at most, so that its last answer still arrives.
const RETURN_TIME_MAX: Duration = Duration::from_millis(500);

/// The endpoints, and the timeout of requests.
pub struct Connection {
    endpoints: Vec<String>,
    timeout: Duration,
    /// Index of the endpoint for the next request: the last one that answered.
    first: Cell<usize>,
}

impl Connection {
    /// Connects to no endpoint yet.
    pub fn new(endpoints: Vec<String>, timeout: Duration) -> Connection {
        Connection {
            endpoints,
            timeout,
            first: Cell::new(0),
        }
    }

    /// The same with more endpoints, which are asked when these do not answer.
    pub fn with(&self, more: impl IntoIterator<Item = String>) -> Connection {
        let mut endpoints = self.endpoints.clone();
        for endpoint in more {
            if !endpoints.contains(&endpoint) {
                endpoints.push(endpoint);
            }
        }
        Connection {
            endpoints,
            timeout: self.timeout,
            first: self.first.clone(),
        }
    }

    /// The same with this endpoint, which is asked first.
    pub fn with_first(&self, endpoint: String) -> Connection {
        let connection = self.with([endpoint.clone()]);
        let at = connection.endpoints.iter().position(|at| *at == endpoint);
        connection.first.set(at.unwrap_or(0));
        connection
    }

    /// The same with another timeout.
    pub fn with_timeout(&self, timeout: Duration) -> Connection {
        let mut connection = self.with([]);
        connection.timeout = timeout;
        connection
    }

    /// Time for a request with all its attempts.
    pub fn timeout(&self) -> Duration {
        self.timeout
    }

    /// The endpoint to which the next request is sent first.
    pub fn endpoint(&self) -> &str {
        &self.endpoints[self.first.get()]
    }

    /// The number of endpoints.
    pub fn endpoint_count(&self) -> usize {
        self.endpoints.len()
    }

    /// Makes the endpoint after this one the first for later requests.
    pub fn next_endpoint(&self) {
        self.first
            .set((self.first.get() + 1) % self.endpoints.len());
    }

    /// Sends a request to each endpoint in turn until one answers. `request` gets the node's timeout in milliseconds.
    ///
    /// # Errors
    /// A node's error, why none answered, or that a write's outcome is unknown.
    pub async fn call<T, F>(
        &self,
        repeat: Repeat<'_>,
        mut request: impl FnMut(Channel, u64) -> F,
    ) -> Result<T, Failure>
    where
        F: Future<Output = Result<T, tonic::Status>>,
    {
        let deadline = Instant::now() + self.timeout;
        let count = self.endpoints.len();
        let mut tries = Tries::new(repeat);
        for number in 0..count + EXTRA_ATTEMPTS {
            let (began, endpoint) = (Instant::now(), self.endpoint());
            if began >= deadline {
                break;
            }
            // The endpoints that have not been tried in this round share the remaining time.
            let share = (deadline - began) / u32::try_from(count - number % count).unwrap_or(1);
            let mut until = began + share;
            match connect(endpoint, until).await {
                Err(why) => {
                    if tries.refused(endpoint, why) >= count {
                        break;
                    }
                }
                Ok(channel) => {
                    if !repeat.allowed() {
                        until = deadline;
                    }
                    let answer = timeout_at(until, request(channel, node_timeout_ms(until))).await;
                    let failure = match answer {
                        Ok(Ok(answer)) => return Ok(answer),
                        Ok(Err(status)) => from_status(endpoint, &status),
                        Err(_) => no_answer(endpoint, began.elapsed()),
                    };
                    if !tries.record_failure(failure, number + 1 < count) {
                        break;
                    }
                }
            }
            self.next_endpoint();
        }
        Err(tries.into_failure())
    }

    /// A gRPC client for keys.
    pub fn kv(channel: Channel) -> KvClient<Channel> {
        KvClient::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX)
    }
    /// A gRPC client for the cluster's status and leadership.
    pub fn cluster(channel: Channel) -> ClusterClient<Channel> {
        ClusterClient::new(channel)
    }
    /// A gRPC client for a node's status.
    pub fn node(channel: Channel) -> NodeClient<Channel> {
        NodeClient::new(channel)
    }
    /// A gRPC client for TamperLock.
    pub fn trust(channel: Channel) -> TrustClient<Channel> {
        TrustClient::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX)
    }
}

/// The failure of a node that has not answered in time.
pub fn no_answer(endpoint: &str, waited: Duration) -> Failure {
    let why = format!("no answer within {} ms", waited.as_millis());
    Failure::NoConnection(vec![(endpoint.to_owned(), why)])
}

async fn connect(endpoint: &str, until: Instant) -> Result<Channel, String> {
    let parsed =
        Endpoint::from_shared(format!("http://{endpoint}")).map_err(|error| error.to_string())?;
    match timeout_at(until, parsed.connect()).await {
        Ok(connected) => connected.map_err(|error| with_sources(&error)),
        Err(_) => Err("no connection in time".into()),
    }
}

/// The node's timeout, if the client waits until `until`.
fn node_timeout_ms(until: Instant) -> u64 {
    let span = until.saturating_duration_since(Instant::now());
    let span = span - (span / 10).min(RETURN_TIME_MAX);
    u64::try_from(span.as_millis()).unwrap_or(u64::MAX).max(1)
}

/// An error's message with those of its sources, in one line.
fn with_sources(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(inner) = source {
        let inner_text = inner.to_string();
        if !text.contains(&inner_text) {
            text = format!("{text}: {inner_text}");
        }
        source = inner.source();
    }
    text
}

/// A random idempotency key, with which a write may be sent again.
pub fn idempotency_key() -> Result<String, Failure> {
    let mut bytes = [0u8; 16];
    getrandom::fill(&mut bytes)
        .map_err(|error| Failure::Local(format!("no random bytes: {error}")))?;
    Ok(bytes.iter().fold(String::from("cli-"), |text, byte| {
        format!("{text}{byte:02x}")
    }))
}
