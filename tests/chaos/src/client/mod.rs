//! A client over REST or gRPC, which sends one request at a time and tries other nodes after an error.
//!
//! Invariant: it retries writes only with the same idempotency key, and returns [`Failure::NoEffect`] only if no attempt can have an effect.

mod cut;
mod grpc;
mod rest;

use crate::gaps::AckLog;
use mareedb_api::ErrorCode;
use mareedb_history::Consistency;
use mareedb_history::Random;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// `timeout_ms` of each request.
pub const TIMEOUT_MS: u64 = 1500;
/// Longest wait for an answer; a stopped node sends none.
pub const ANSWER_TIMEOUT: Duration = Duration::from_millis(2200);
/// Time after which no further attempt is started.
const RETRY_LIMIT: Duration = Duration::from_millis(3500);
const ATTEMPTS: u32 = 4;

/// A key as it was read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Item {
    /// The key.
    pub key: String,
    /// Its value.
    pub value: String,
    /// Revision of its last write.
    pub revision: u64,
    /// Writes since its creation; 0: the API did not return it.
    pub version: u64,
}

/// Precondition of a put.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    /// There is none.
    None,
    /// The key is absent.
    Absent,
    /// The key has this mod_revision.
    Revision(u64),
}

/// A comparison of a transaction.
#[derive(Clone, Debug)]
pub enum Compare {
    /// The key has this value.
    Value(String, String),
    /// The key has this mod_revision; 0: it is absent.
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
    /// Writes a key; answered with [`Reply::Written`].
    Put(String, String, Condition),
    /// Reads a key; answered with [`Reply::Items`] of one item or none.
    Get {
        /// The key.
        key: String,
        /// How fresh the answer must be.
        consistency: Consistency,
    },
    /// Deletes a key; answered with [`Reply::Deleted`].
    Delete(String),
    /// Reads all keys with a prefix; answered with [`Reply::Items`].
    Range {
        /// The prefix.
        prefix: String,
        /// How fresh the answer must be.
        consistency: Consistency,
    },
    /// A transaction that does nothing if a comparison fails; answered with [`Reply::Done`].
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

/// An answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// A put was done, at this revision.
    Written(u64),
    /// Whether the key existed, and the revision of its deletion.
    Deleted(bool, Option<u64>),
    /// The keys that were read.
    Items(Vec<Item>),
    /// A transaction was done.
    Done {
        /// Whether all comparisons held.
        succeeded: bool,
        /// The transaction's revision.
        revision: u64,
        /// For each step: what a get has read, `None` for others.
        read: Vec<Option<Item>>,
    },
}

/// Why a request has no reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// It had no effect and will have none: an error code, or there was no connection.
    NoEffect(String),
    /// It may have had an effect, or may still have one.
    Unknown(String),
    /// The node refused the connection.
    Refused,
    /// The answer does not have the form that the API promises.
    Unreadable(String),
}

impl Failure {
    fn of(code: ErrorCode) -> Failure {
        let text = code.as_str().to_owned();
        match code {
            ErrorCode::OutcomeUnknown => Failure::Unknown(text),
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
}

/// A node's addresses.
#[derive(Clone, Copy, Debug)]
pub struct Target {
    /// Address of its REST API.
    pub rest: SocketAddr,
    /// Address of its gRPC API.
    pub grpc: SocketAddr,
}

enum Connection {
    Rest(Box<mareedb_testbed::http::Client>),
    Grpc(Box<grpc::Connection>),
}

/// A client of all nodes, with one connection at a time.
pub struct Client {
    /// Its number, which is also its process in the history.
    pub number: u64,
    targets: Arc<Vec<Target>>,
    home: usize,
    at: usize,
    api: Api,
    connection: Connection,
    acks: Arc<AckLog>,
    random: Random,
    /// Prefix of its idempotency keys, unique to the round.
    label: String,
    keys_used: u64,
}

impl Client {
    /// A client that sends each request to `targets[home]` first.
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
        }
    }

    /// Index of the node to which it sends each request first.
    pub fn home(&self) -> usize {
        self.home
    }

    /// Reports an answer with the right form and a wrong content.
    pub fn report_unreadable(&self, what: String) {
        self.acks.record_unreadable(what);
    }

    /// Sends a request to its home node only, until that answers.
    ///
    /// # Errors
    /// It does not within `limit`: the last failure.
    pub async fn send_home(&mut self, request: &Request, limit: Duration) -> Result<Reply, Failure> {
        let began = Instant::now();
        self.connect_to(self.home);
        loop {
            match self.attempt(request, None).await {
                Err(_) if began.elapsed() < limit => {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
                done => return done,
            }
        }
    }

    /// Sends a request. Reads and `keyed` writes, which have an idempotency key, are retried on other nodes.
    ///
    /// # Errors
    /// See [`Failure`].
    pub async fn send(&mut self, request: &Request, keyed: bool) -> Result<Reply, Failure> {
        let key = (keyed && !request.is_read()).then(|| {
            self.keys_used += 1;
            format!("{}-{}-{}", self.label, self.number, self.keys_used)
        });
        let repeatable = key.is_some() || request.is_read();
        let began = Instant::now();
        let mut unknown = None;
        self.connect_to(self.home);
        for attempt in 1..=ATTEMPTS {
            let answer = self.attempt(request, key.as_deref()).await;
            let failure = match answer {
                Ok(reply) => {
                    if !request.is_read() {
                        self.acks.record_write(self.at);
                    }
                    return Ok(reply);
                }
                Err(failure) => failure,
            };
            let no_effect = match failure {
                Failure::Refused | Failure::Unreadable(_) => {
                    unreachable!("`attempt` turns these into others")
                }
                Failure::Unknown(why) => {
                    unknown = Some(why);
                    false
                }
                // This outcome is kept with the idempotency key: an attempt that is still under way gets the same.
                Failure::NoEffect(code) if code == ErrorCode::PreconditionFailed.as_str() => {
                    return Err(Failure::NoEffect(code));
                }
                Failure::NoEffect(code) if attempt == ATTEMPTS || began.elapsed() > RETRY_LIMIT => {
                    return Err(unknown.map_or(Failure::NoEffect(code), Failure::Unknown));
                }
                Failure::NoEffect(_) => true,
            };
            let may_retry = repeatable || (no_effect && unknown.is_none());
            if !may_retry || attempt == ATTEMPTS || began.elapsed() > RETRY_LIMIT {
                break;
            }
            let others = self.targets.len() as u64 - 1;
            if others > 0 {
                let step = 1 + usize::try_from(self.random.below(others)).expect("few nodes");
                self.connect_to((self.at + step) % self.targets.len());
            }
            // Otherwise an election would cost a hundred attempts.
            tokio::time::sleep(Duration::from_millis(self.random.between((5, 60)))).await;
        }
        Err(Failure::Unknown(unknown.unwrap_or_else(|| "given up".to_owned())))
    }

    /// Starts a put through its home node, and ends the upload early.
    pub async fn put_and_cut(&mut self, key: &str, value: &str) {
        let home = self.targets[self.home];
        cut::put(home, key, value, &mut self.random).await;
    }

    fn connect_to(&mut self, node: usize) {
        if self.at != node {
            self.at = node;
            self.connection = Connection::new(self.api, self.targets[node]);
        }
    }

    /// Sends a request once, and records refused connections and unreadable answers, which can be violations.
    async fn attempt(&mut self, request: &Request, key: Option<&str>) -> Result<Reply, Failure> {
        let answer = match &mut self.connection {
            Connection::Rest(client) => rest::send(client, request, key).await,
            Connection::Grpc(connection) => connection.send(request, key).await,
        };
        answer.map_err(|failure| match failure {
            Failure::Refused => {
                self.acks.record_refusal(self.at);
                Failure::NoEffect("nobody listens".to_owned())
            }
            Failure::Unreadable(why) => {
                self.acks.record_unreadable(format!("{request:?}: {why}"));
                Failure::Unknown(format!("unreadable: {why}"))
            }
            other => other,
        })
    }
}

impl Connection {
    fn new(api: Api, target: Target) -> Connection {
        match api {
            Api::Rest => Connection::Rest(Box::new(mareedb_testbed::http::Client::new(target.rest))),
            Api::Grpc => Connection::Grpc(Box::new(grpc::Connection::new(target.grpc))),
        }
    }
}
