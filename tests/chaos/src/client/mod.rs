//! A client over REST, gRPC or the etcd API, which sends one request at a time and tries other nodes after an error.
//!
//! Invariant: it retries writes only with the same idempotency key, and returns [`Failure::NoEffect`] only if no
//! attempt can have an effect.

mod channel;
pub(crate) mod etcd;
mod grpc;
mod rest;
mod truncated;

use crate::gaps::AckLog;
use channel::GrpcConnection;
use mareedb_api::ErrorCode;
use mareedb_history::Consistency;
use mareedb_history::Random;
use mareedb_testbed::cluster::Node;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The `timeout_ms` parameter of each request.
pub const TIMEOUT_MS: u64 = 1500;
/// Client-side timeout, which is needed because a stopped node never responds.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_millis(2200);
/// Time after which no further attempt is started.
const RETRY_LIMIT: Duration = Duration::from_millis(3500);
const ATTEMPTS: u32 = 4;

/// A key-value pair returned by a read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Item {
    /// The key.
    pub key: String,
    /// The value.
    pub value: String,
    /// The revision of the key's last write.
    pub revision: u64,
    /// The number of writes since the key was created, or 0 if the API does not return it.
    pub version: u64,
}

/// Precondition of a put.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    /// The put is unconditional.
    None,
    /// The key is absent.
    Absent,
    /// The key has this mod_revision.
    Revision(u64),
}

/// A comparison in a transaction.
#[derive(Clone, Debug)]
pub enum Compare {
    /// The key has this value.
    Value(String, String),
    /// The key has this mod_revision. A revision of 0 means that the key is absent.
    Revision(String, u64),
}

/// One operation of a transaction.
#[derive(Clone, Debug)]
pub enum Step {
    /// Writes a key.
    Put(String, String),
    /// Reads a key.
    Get(String),
    /// Deletes a key.
    Delete(String),
}

/// A request.
#[derive(Clone, Debug)]
pub enum Request {
    /// Writes a key. The response is [`Reply::Written`], or [`Reply::Txn`] for a conditional put over the etcd API.
    Put(String, String, Condition),
    /// Reads a key. The response is [`Reply::Items`] with at most one item.
    Get {
        /// The key.
        key: String,
        /// The consistency level of the read.
        consistency: Consistency,
    },
    /// Deletes a key. The response is [`Reply::Deleted`].
    Delete(String),
    /// Reads all keys with a prefix. The response is [`Reply::Items`].
    Range {
        /// The prefix.
        prefix: String,
        /// The consistency level of the read.
        consistency: Consistency,
    },
    /// Runs a transaction that does nothing if a comparison fails. The response is [`Reply::Txn`].
    Txn(Vec<Compare>, Vec<Step>),
}

impl Request {
    fn is_read(&self) -> bool {
        match self {
            Request::Get { .. } | Request::Range { .. } => true,
            Request::Txn(_, steps) => steps.iter().all(|step| matches!(step, Step::Get(_))),
            Request::Put(..) | Request::Delete(_) => false,
        }
    }
}

/// A successful response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// A put was applied at this revision.
    Written(u64),
    /// Whether the key existed, and the revision of its deletion.
    Deleted(bool, Option<u64>),
    /// The keys that were read.
    Items(Vec<Item>),
    /// The result of a transaction.
    Txn {
        /// Whether all comparisons succeeded.
        succeeded: bool,
        /// The transaction's revision.
        revision: u64,
        /// One entry per step: the item that a get returned, or `None` for other steps.
        read: Vec<Option<Item>>,
    },
}

/// The reason why a request failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The request had no effect and never will. Contains the error code or the connection error.
    NoEffect(String),
    /// The request may have taken effect, or may still take effect.
    Unknown(String),
    /// The node refused the connection.
    Refused,
    /// The response does not conform to the API.
    Malformed(String),
}

impl Failure {
    fn of(code: ErrorCode) -> Failure {
        let text = code.as_str().to_owned();
        match code {
            ErrorCode::OutcomeUnknown => Failure::Unknown(text),
            // All requests are valid and permitted, so no fault explains these codes.
            ErrorCode::BadRequest
            | ErrorCode::KeyTooLarge
            | ErrorCode::ValueTooLarge
            | ErrorCode::IdempotencyKeyReused
            | ErrorCode::Forbidden
            | ErrorCode::Unauthenticated
            | ErrorCode::PermissionDenied => Failure::Malformed(text),
            _ => Failure::NoEffect(text),
        }
    }
}

/// The API that a client uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Api {
    /// REST.
    Rest,
    /// gRPC.
    Grpc,
    /// etcd's gRPC API, which has its own keys. It supports neither idempotency keys nor staleness bounds.
    Etcd,
}

/// A node's addresses.
#[derive(Clone, Copy, Debug)]
pub struct Target {
    /// The address of the REST API.
    pub rest: SocketAddr,
    /// The address of the gRPC API.
    pub grpc: SocketAddr,
    /// The address of the etcd API.
    pub etcd: SocketAddr,
}

impl Target {
    pub(crate) fn of(node: &Node) -> Target {
        Target { rest: node.rest(), grpc: SocketAddr::from((node.host, mareedb_api::GRPC_PORT)), etcd: node.etcd() }
    }
}

enum Connection {
    Rest(Box<mareedb_testbed::http::Client>),
    Grpc(Box<GrpcConnection>),
    Etcd(Box<GrpcConnection>),
}

/// A client that can use any node, over one connection at a time.
pub struct Client {
    /// The client's number, which is also its process id in the history.
    pub number: u64,
    targets: Arc<Vec<Target>>,
    home: usize,
    at: usize,
    api: Api,
    connection: Connection,
    acks: Arc<AckLog>,
    random: Random,
    /// The prefix of the client's idempotency keys, unique to the round.
    label: String,
    keys_used: u64,
    /// Whether the client avoids its home node after a failure. See [`Client::roaming`].
    roams: bool,
    /// The time of the last failure on the home node.
    home_failed_ms: Option<u64>,
    last_failure: Option<Failure>,
}

impl Client {
    /// Creates a client that sends each request to `targets[home]` first.
    pub fn new(
        number: u64,
        api: Api,
        home: usize,
        targets: Arc<Vec<Target>>,
        acks: Arc<AckLog>,
        label: String,
        random: Random,
    ) -> Client {
        Client {
            number,
            connection: Connection::new(api, targets[home]),
            targets,
            home,
            at: home,
            api,
            acks,
            random,
            label,
            keys_used: 0,
            roams: false,
            home_failed_ms: None,
            last_failure: None,
        }
    }

    /// Creates one client per node for the runner's own requests, which are not part of the history.
    pub(crate) fn for_each_node(api: Api, targets: Vec<Target>) -> Vec<Client> {
        let (acks, targets) = (Arc::new(AckLog::new(targets.len())), Arc::new(targets));
        let new = |at: usize| {
            Client::new(at as u64, api, at, targets.clone(), acks.clone(), String::new(), Random::new(at as u64))
        };
        (0..targets.len()).map(new).collect()
    }

    /// Makes the client avoid its home node after a failure, until that node acknowledges a write of another client.
    /// It then keeps up its load instead of waiting for a stopped node in every request.
    pub(crate) fn roaming(self) -> Client {
        Client { roams: true, ..self }
    }

    /// Returns the failure of the last attempt that failed.
    pub(crate) fn last_failure(&self) -> Option<&Failure> {
        self.last_failure.as_ref()
    }

    /// Returns the index of the node that the client tries first.
    pub fn home(&self) -> usize {
        self.home
    }

    /// Returns the index of the node that received the last attempt.
    pub(crate) fn last_node(&self) -> usize {
        self.at
    }

    /// Returns the API that the client uses.
    pub fn api(&self) -> Api {
        self.api
    }

    /// Reports a response that could be decoded but has invalid content.
    pub fn report_malformed(&self, message: String) {
        self.acks.record_malformed(message);
    }

    /// Sends a request to the home node only, and retries until it succeeds.
    ///
    /// # Errors
    /// Returns the last failure if no attempt succeeds within `limit`.
    pub async fn send_home(&mut self, request: &Request, limit: Duration) -> Result<Reply, Failure> {
        let started = Instant::now();
        self.connect_to(self.home);
        loop {
            match self.attempt(request, None).await {
                Err(_) if started.elapsed() < limit => {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
                result => return result,
            }
        }
    }

    /// Sends a request. Reads and `keyed` writes, which have an idempotency key, are retried on other nodes. Other
    /// writes, including all over the etcd API, are retried only after a definite rejection.
    ///
    /// # Errors
    /// Returns a [`Failure`] that indicates whether the request may have taken effect.
    pub async fn send(&mut self, request: &Request, keyed: bool) -> Result<Reply, Failure> {
        let key = (keyed && self.api != Api::Etcd && !request.is_read()).then(|| {
            self.keys_used += 1;
            format!("{}-{}-{}", self.label, self.number, self.keys_used)
        });
        let retryable = key.is_some() || request.is_read();
        let started = Instant::now();
        let mut unknown = None;
        self.choose_first_node();
        for attempt in 1..=ATTEMPTS {
            let response = self.attempt(request, key.as_deref()).await;
            let failure = match response {
                Ok(reply) => {
                    if !request.is_read() {
                        self.acks.record_write(self.at);
                    }
                    return Ok(reply);
                }
                Err(failure) => failure,
            };
            let no_effect = match failure {
                Failure::Refused | Failure::Malformed(_) => {
                    unreachable!("`attempt` converts these failures to other variants")
                }
                Failure::Unknown(reason) => {
                    unknown = Some(reason);
                    false
                }
                // This outcome is stored with the idempotency key, so an attempt that is still in flight also fails.
                Failure::NoEffect(code) if code == ErrorCode::PreconditionFailed.as_str() => {
                    return Err(Failure::NoEffect(code));
                }
                Failure::NoEffect(code) if attempt == ATTEMPTS || started.elapsed() > RETRY_LIMIT => {
                    return Err(unknown.map_or(Failure::NoEffect(code), Failure::Unknown));
                }
                Failure::NoEffect(_) => true,
            };
            let may_retry = retryable || (no_effect && unknown.is_none());
            if !may_retry || attempt == ATTEMPTS || started.elapsed() > RETRY_LIMIT {
                break;
            }
            self.connect_to_another();
            // Back off, or a single election would cause about a hundred attempts.
            tokio::time::sleep(Duration::from_millis(self.random.between((5, 60)))).await;
        }
        Err(Failure::Unknown(unknown.unwrap_or_else(|| "retries exhausted".to_owned())))
    }

    /// Starts a put on the home node and aborts the upload.
    pub async fn put_truncated(&mut self, key: &str, value: &str) {
        self.connect_to(self.home);
        let home = self.targets[self.home];
        truncated::put(self.api, home, key, value, &mut self.random).await;
    }

    fn choose_first_node(&mut self) {
        let is_away = self.roams && self.home_failed_ms.is_some_and(|at| !self.acks.has_write_after(self.home, at));
        if !is_away {
            self.connect_to(self.home);
        } else if self.at == self.home {
            self.connect_to_another();
        }
    }

    fn connect_to_another(&mut self) {
        let others = self.targets.len() - 1;
        if others > 0 {
            let step = 1 + self.random.index(others);
            self.connect_to((self.at + step) % self.targets.len());
        }
    }

    fn connect_to(&mut self, node: usize) {
        if self.at != node {
            self.at = node;
            self.connection = Connection::new(self.api, self.targets[node]);
        }
    }

    /// Sends a request once. Records refused connections and malformed responses, which can be violations.
    async fn attempt(&mut self, request: &Request, key: Option<&str>) -> Result<Reply, Failure> {
        let response = match &mut self.connection {
            Connection::Rest(client) => rest::send(client, request, key).await,
            Connection::Grpc(connection) => {
                connection.send(|channel| grpc::call(channel, request, key), grpc::classify).await
            }
            Connection::Etcd(connection) => {
                connection.send(|channel| etcd::call(channel, request), etcd::classify).await
            }
        };
        if let Err(failure) = &response {
            let is_outcome =
                matches!(failure, Failure::NoEffect(code) if code == ErrorCode::PreconditionFailed.as_str());
            if self.at == self.home && !is_outcome {
                self.home_failed_ms = Some(self.acks.now_ms());
            }
            self.last_failure = Some(failure.clone());
        }
        response.map_err(|failure| match failure {
            Failure::Refused => {
                self.acks.record_refusal(self.at);
                Failure::NoEffect("connection refused".to_owned())
            }
            Failure::Malformed(reason) => {
                self.acks.record_malformed(format!("{request:?}: {reason}"));
                Failure::Unknown(format!("malformed response: {reason}"))
            }
            other => other,
        })
    }
}

impl Connection {
    fn new(api: Api, target: Target) -> Connection {
        match api {
            Api::Rest => Connection::Rest(Box::new(mareedb_testbed::http::Client::new(target.rest))),
            Api::Grpc => Connection::Grpc(Box::new(GrpcConnection::new(target.grpc))),
            Api::Etcd => Connection::Etcd(Box::new(GrpcConnection::new(target.etcd))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_that_no_fault_explains_is_a_violation() {
        assert!(matches!(Failure::of(ErrorCode::PermissionDenied), Failure::Malformed(_)));
        assert!(matches!(Failure::of(ErrorCode::NoQuorum), Failure::NoEffect(_)));
    }

    #[test]
    fn a_roaming_client_returns_once_its_home_node_acknowledges_a_write() {
        let addr = SocketAddr::from(([127, 0, 0, 1], 0));
        let new = || Client::for_each_node(Api::Rest, vec![Target { rest: addr, grpc: addr, etcd: addr }; 2]).remove(0);
        for (mut client, after_failure) in [(new(), 0), (new().roaming(), 1)] {
            client.home_failed_ms = Some(0);
            client.choose_first_node();
            assert_eq!(client.at, after_failure);
            while client.acks.now_ms() == 0 {
                std::hint::spin_loop();
            }
            client.acks.record_write(0);
            client.choose_first_node();
            assert_eq!(client.at, 0);
        }
    }
}
