//! A client of one node, with the operations that Maree-DB and etcd have in common.

use super::http1::Http1;
use crate::http2::{Http2, MESSAGE_HEADER};
use crate::outcome::Outcome;
use ::http::uri::PathAndQuery;
use bytes::{Bytes, BytesMut};
use clap::ValueEnum;
use mareedb_api::keys::after_prefix;
use mareedb_api::{etcd, v1};
use mareedb_client::{Channel, Io};
use mareedb_testbed::http;
use mareedb_testbed::tls::security;
use prost::Message;
use serde::Serialize;
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use std::{fmt, io};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

pub(super) const ETCD_RANGE: &str = "/etcdserverpb.KV/Range";
pub(super) const ETCD_TXN: &str = "/etcdserverpb.KV/Txn";

/// A system and one of its APIs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Api {
    /// Maree-DB over gRPC.
    MareeGrpc,
    /// Maree-DB over REST.
    MareeRest,
    /// Maree-DB over etcd's gRPC API.
    MareeEtcd,
    /// etcd over gRPC.
    Etcd,
}
impl Api {
    /// Returns whether clients send etcd's messages.
    pub fn is_etcd_protocol(self) -> bool {
        matches!(self, Api::MareeEtcd | Api::Etcd)
    }
}
impl fmt::Display for Api {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.to_possible_value().ok_or(fmt::Error)?.get_name())
    }
}

/// A gRPC client implementation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum GrpcClient {
    /// The benchmark's own client, which uses little of the CPU that clients and servers share.
    Minimal,
    /// tonic, or hyper for REST, as used by typical applications.
    Tonic,
    /// The `mareedb-client` crate, which adds idempotency keys to writes. Falls back to tonic for etcd.
    Rust,
}
impl fmt::Display for GrpcClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.to_possible_value().ok_or(fmt::Error)?.get_name())
    }
}

/// A client of one node.
pub struct Client {
    /// Maximum staleness of gRPC reads in milliseconds, or 0 for linearizable reads. etcd has no staleness bound, so
    /// any value above 0 lets it return data of any age.
    pub max_staleness_ms: u64,
    api: Api,
    connection: Connection,
}

enum Connection {
    /// hyper, and the minimal client if it is used for gets and puts.
    Rest(Box<http::Client>, Option<Http1>),
    Tonic(Box<tonic::client::Grpc<Channel>>),
    Minimal(Box<Minimal>),
    Rust(mareedb_client::Client),
}

const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

impl Client {
    /// Connects to a node, with tonic if the API is gRPC.
    pub async fn connect(api: Api, addr: SocketAddr) -> Result<Client, String> {
        Client::connect_with(GrpcClient::Tonic, api, addr).await
    }

    /// Connects to a node with the given gRPC client implementation.
    pub async fn connect_with(grpc: GrpcClient, api: Api, addr: SocketAddr) -> Result<Client, String> {
        let connection = match grpc {
            _ if api == Api::MareeRest => Connection::Rest(
                Box::new(http::Client::new(addr)),
                (grpc == GrpcClient::Minimal).then(|| Http1::new(addr)),
            ),
            GrpcClient::Minimal => Connection::Minimal(Box::new(Minimal::connect(addr).await?)),
            GrpcClient::Rust if api == Api::MareeGrpc => Connection::Rust(
                mareedb_client::Connection::secured(vec![addr.to_string()], REQUEST_TIMEOUT, security(addr)).into(),
            ),
            GrpcClient::Tonic | GrpcClient::Rust => {
                let channel = security(addr)
                    .connect(&addr.to_string(), |endpoint| endpoint.timeout(REQUEST_TIMEOUT))
                    .await
                    .map_err(|error| format!("{addr}: {error}"))?;
                Connection::Tonic(Box::new(tonic::client::Grpc::new(channel)))
            }
        };
        Ok(Client { max_staleness_ms: 0, api, connection })
    }

    /// Writes a key.
    pub async fn put(&mut self, key: String, value: Bytes) -> Result<(), String> {
        match self.api {
            Api::MareeGrpc => {
                if let Connection::Rust(client) = &self.connection {
                    return discard_response(client.put(key, value).await);
                }
                let request = v1::PutRequest { key: key.into(), value, ..v1::PutRequest::default() };
                self.call::<_, v1::PutResponse>("/mareedb.v1.Kv/Put", request).await
            }
            Api::MareeRest if let Connection::Rest(_, Some(client)) = &mut self.connection => {
                with_timeout(client.send("PUT", &key, &value)).await
            }
            Api::MareeRest => check_status(self.rest()?.put(&key, &value).await),
            Api::Etcd | Api::MareeEtcd => {
                let key = key.into();
                let request = etcd::PutRequest { key, value, ..etcd::PutRequest::default() };
                self.call::<_, etcd::PutResponse>("/etcdserverpb.KV/Put", request).await
            }
        }
    }

    /// Writes several keys in one transaction.
    pub async fn put_all(&mut self, pairs: Vec<(String, Bytes)>) -> Result<(), String> {
        let pairs = pairs.into_iter().map(|(key, value)| (key.into(), value));
        match self.api {
            Api::Etcd | Api::MareeEtcd => {
                let request =
                    etcd::TxnRequest { success: pairs.map(etcd_put).collect(), ..etcd::TxnRequest::default() };
                self.call::<_, etcd::TxnResponse>(ETCD_TXN, request).await
            }
            _ => {
                let request = v1::TxnRequest { success: pairs.map(maree_put).collect(), ..v1::TxnRequest::default() };
                self.maree_txn(request).await
            }
        }
    }

    /// Reads a key, linearizably unless [`Client::max_staleness_ms`] is set.
    pub async fn get(&mut self, key: String) -> Result<(), String> {
        let max_staleness_ms = self.max_staleness_ms;
        match self.api {
            Api::MareeGrpc => {
                let request = v1::GetRequest { key: key.into(), max_staleness_ms, ..v1::GetRequest::default() };
                if let Connection::Rust(client) = &self.connection {
                    return discard_response(client.get_by(request).await);
                }
                self.call::<_, v1::GetResponse>("/mareedb.v1.Kv/Get", request).await
            }
            Api::MareeRest if let Connection::Rest(_, Some(client)) = &mut self.connection => {
                with_timeout(client.send("GET", &key, &[])).await
            }
            Api::MareeRest => check_status(self.rest()?.get(&format!("/v1/kv/{key}")).await),
            Api::Etcd | Api::MareeEtcd => {
                let request = etcd::RangeRequest {
                    key: key.into(),
                    serializable: max_staleness_ms > 0,
                    ..etcd::RangeRequest::default()
                };
                self.call::<_, etcd::RangeResponse>(ETCD_RANGE, request).await
            }
        }
    }

    /// Reads up to `limit` keys starting at `from`, with the same consistency as [`Client::get`].
    pub async fn scan(&mut self, from: String, limit: u32) -> Result<(), String> {
        let max_staleness_ms = self.max_staleness_ms;
        match self.api {
            Api::MareeGrpc => {
                let request = v1::RangeRequest {
                    start: from.into(),
                    end: Bytes::from_static(b"l"),
                    limit: u64::from(limit),
                    max_staleness_ms,
                    ..v1::RangeRequest::default()
                };
                if let Connection::Rust(client) = &self.connection {
                    return discard_response(client.list_by(request).await);
                }
                self.call::<_, v1::RangeResponse>("/mareedb.v1.Kv/Range", request).await
            }
            Api::MareeRest => Err("scans can be benchmarked only over gRPC".into()),
            Api::Etcd | Api::MareeEtcd => {
                let request = etcd::RangeRequest {
                    key: from.into(),
                    range_end: Bytes::from_static(b"l"),
                    limit: i64::from(limit),
                    serializable: max_staleness_ms > 0,
                    ..etcd::RangeRequest::default()
                };
                self.call::<_, etcd::RangeResponse>(ETCD_RANGE, request).await
            }
        }
    }

    /// Reads all keys with a prefix over etcd's protocol, with the same consistency as [`Client::get`].
    pub async fn list(&mut self, prefix: &str) -> Result<(), String> {
        let request = etcd::RangeRequest {
            key: prefix.to_owned().into(),
            range_end: after_prefix(prefix.as_bytes()),
            serializable: self.max_staleness_ms > 0,
            ..etcd::RangeRequest::default()
        };
        self.call::<_, etcd::RangeResponse>(ETCD_RANGE, request).await
    }

    /// Runs a transaction that checks whether a key exists and writes it in both branches.
    pub async fn txn(&mut self, key: String, value: Bytes) -> Result<(), String> {
        let key = Bytes::from(key);
        let pair = || (key.clone(), value.clone());
        match self.api {
            Api::Etcd | Api::MareeEtcd => {
                use etcd::compare::{CompareResult, CompareTarget, TargetUnion};
                let request = etcd::TxnRequest {
                    compare: vec![etcd::Compare {
                        result: CompareResult::Greater.into(),
                        target: CompareTarget::Version.into(),
                        key: key.clone(),
                        target_union: Some(TargetUnion::Version(0)),
                        ..etcd::Compare::default()
                    }],
                    success: vec![etcd_put(pair())],
                    failure: vec![etcd_put(pair())],
                };
                self.call::<_, etcd::TxnResponse>(ETCD_TXN, request).await
            }
            _ => {
                let request = v1::TxnRequest {
                    compare: vec![v1::Compare {
                        key: key.clone(),
                        op: v1::compare::Operator::Greater.into(),
                        target: Some(v1::compare::Target::Version(0)),
                        ..v1::Compare::default()
                    }],
                    success: vec![maree_put(pair())],
                    failure: vec![maree_put(pair())],
                    ..v1::TxnRequest::default()
                };
                self.maree_txn(request).await
            }
        }
    }

    /// Runs a transaction of the native API, and returns its response.
    pub(crate) async fn transact(&mut self, request: v1::TxnRequest) -> Result<v1::TxnResponse, String> {
        self.fetch("/mareedb.v1.Kv/Txn", request).await
    }

    async fn maree_txn(&mut self, request: v1::TxnRequest) -> Result<(), String> {
        if let Connection::Rust(client) = &self.connection {
            return discard_response(client.txn_by(request).await);
        }
        self.call::<_, v1::TxnResponse>("/mareedb.v1.Kv/Txn", request).await
    }

    fn rest(&mut self) -> Result<&mut http::Client, String> {
        match &mut self.connection {
            Connection::Rest(client, _) => Ok(client),
            _ => Err("not connected over REST".into()),
        }
    }

    /// Calls a gRPC method and discards the response.
    async fn call<Q, A>(&mut self, path: &'static str, request: Q) -> Result<(), String>
    where
        Q: prost::Message + 'static,
        A: prost::Message + Default + 'static,
    {
        self.exchange::<Q, A>(path, request, false).await.map(drop)
    }

    /// Calls a unary gRPC method and returns the response.
    pub(super) async fn fetch<Q, A>(&mut self, path: &'static str, request: Q) -> Result<A, String>
    where
        Q: prost::Message + 'static,
        A: prost::Message + Default + 'static,
    {
        self.exchange(path, request, true).await?.ok_or_else(|| format!("{path} returned no message"))
    }

    /// Waits for the complete response to a call, which may consist of several messages. The minimal client decodes a
    /// message only if `needs_message` is set.
    async fn exchange<Q, A>(&mut self, path: &'static str, request: Q, needs_message: bool) -> Result<Option<A>, String>
    where
        Q: prost::Message + 'static,
        A: prost::Message + Default + 'static,
    {
        match &mut self.connection {
            Connection::Rest(..) => Err("transactions can be benchmarked only over gRPC".into()),
            Connection::Rust(_) => unreachable!("the Rust client has a dedicated method for each request"),
            Connection::Minimal(client) => {
                with_timeout(client.call(path, &request, needs_message)).await?;
                let message = client.http2.bodies.as_ref().and_then(|body| body.get(MESSAGE_HEADER..));
                message.map(A::decode).transpose().map_err(|error| error.to_string())
            }
            Connection::Tonic(client) => {
                client.ready().await.map_err(|error| error.to_string())?;
                let codec = tonic_prost::ProstCodec::<Q, A>::default();
                let path = PathAndQuery::from_static(path);
                let request = tonic::Request::new(request);
                let response = client.server_streaming(request, path, codec).await;
                let mut messages = response.map_err(to_text)?.into_inner();
                let first = messages.message().await.map_err(to_text)?;
                while messages.message().await.map_err(to_text)?.is_some() {}
                Ok(first)
            }
        }
    }
}

async fn with_timeout<E: fmt::Display>(request: impl Future<Output = Result<(), E>>) -> Result<(), String> {
    match tokio::time::timeout(REQUEST_TIMEOUT, request).await {
        Ok(result) => result.map_err(|error| error.to_string()),
        Err(_) => Err(format!("no response within {REQUEST_TIMEOUT:?}")),
    }
}

fn maree_put((key, value): (Bytes, Bytes)) -> v1::Op {
    v1::Op { op: Some(v1::op::Op::Put(v1::op::Put { key, value, ..v1::op::Put::default() })) }
}

pub(super) fn etcd_put((key, value): (Bytes, Bytes)) -> etcd::RequestOp {
    let put = etcd::PutRequest { key, value, ..etcd::PutRequest::default() };
    etcd::RequestOp { request: Some(etcd::request_op::Request::RequestPut(put)) }
}

/// A connection that uses [`Http2`] and makes one call at a time.
struct Minimal {
    addr: SocketAddr,
    stream: Box<dyn Io>,
    http2: Http2,
    buffer: Vec<u8>,
}

impl Minimal {
    async fn connect(addr: SocketAddr) -> Result<Minimal, String> {
        let with_addr = |error: io::Error| format!("{addr}: {error}");
        let stream = security(addr).open(&addr.to_string(), b"h2").await.map_err(with_addr)?;
        Ok(Minimal { addr, stream, http2: Http2::new(addr), buffer: vec![0; 64 << 10] })
    }

    async fn call(&mut self, path: &'static str, message: &impl Message, keeps_body: bool) -> Result<(), String> {
        if self.http2.is_exhausted() || self.http2.outstanding() > 0 {
            // The previous call failed, or the server is closing the connection.
            *self = Minimal::connect(self.addr).await?;
        }
        while !self.http2.can_start() {
            self.receive().await?;
        }
        self.http2.bodies = keeps_body.then(BytesMut::new);
        self.http2.call(path, message, Instant::now());
        loop {
            if let Some(outcome) = self.receive().await? {
                return match outcome {
                    Outcome::Accepted => Ok(()),
                    Outcome::Overloaded { .. } => Err("OVERLOADED".into()),
                    Outcome::Other(reason) => Err(reason),
                };
            }
        }
    }

    /// Flushes pending output and processes one read. Returns the outcome if the call has completed.
    async fn receive(&mut self) -> Result<Option<Outcome>, String> {
        let with_addr = |error: io::Error| format!("{}: {error}", self.addr);
        let sent = self.stream.write_all_buf(&mut self.http2.out).await;
        sent.map_err(with_addr)?;
        self.stream.flush().await.map_err(with_addr)?;
        let bytes = self.stream.read(&mut self.buffer).await;
        let bytes = match bytes.map_err(with_addr)? {
            0 => return Err(format!("{}: the connection was closed", self.addr)),
            bytes => bytes,
        };
        let mut completed = None;
        self.http2.receive(&self.buffer[..bytes], |_, outcome| completed = Some(outcome))?;
        Ok(completed)
    }
}

fn discard_response<T>(response: Result<T, mareedb_client::Error>) -> Result<(), String> {
    response.map(drop).map_err(|error| error.to_string())
}

fn to_text(status: tonic::Status) -> String {
    format!("{:?}: {}", status.code(), status.message())
}

/// Returns an error with the body of a response unless its status is 200.
pub(crate) fn check_status(response: Result<http::Response, http::RequestError>) -> Result<(), String> {
    let response = response.map_err(|error| error.to_string())?;
    if response.status == 200 { Ok(()) } else { Err(format!("{}: {}", response.status, response.json())) }
}
