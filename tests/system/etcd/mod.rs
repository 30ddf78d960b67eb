//! Tests the etcd API. The client in this module works with both a node and a real etcd.

mod backup;
mod certificates;
mod clients;
mod cluster;
mod differential;
mod follow;
mod import;
mod import_file;
mod kubernetes;
mod large;
mod long_keys;
mod memory;
mod monitoring;
mod operations;
mod protocol;
mod scripts;
mod snapshots;
mod users;
mod watch;
mod websocket;
mod work;

use crate::support::{TIMEOUT, TestCluster, await_healthy, test_cluster};
use bytes::Bytes;
use futures::channel::mpsc;
use futures::stream::{BoxStream, StreamExt, TryStreamExt};
use mareedb_api::etcd as pb;
use mareedb_client::{Channel, Security};
use mareedb_testbed::tls;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;
use std::net::SocketAddr;
use tonic::{Status, Streaming};

/// Starts `count` nodes with the etcd API, and waits until all of them serve it.
async fn etcd_cluster(count: u8, config: &str) -> TestCluster {
    serving_etcd(test_cluster(count, config)).await
}

/// Enables the etcd API on prepared nodes, starts them, and waits until all of them serve it.
pub async fn serving_etcd(mut testbed: TestCluster) -> TestCluster {
    testbed.cluster.enable_etcd().expect("the configuration files should be writable");
    testbed.cluster.start_all().expect("the nodes should start");
    await_healthy(&testbed).await;
    await_etcd(&testbed).await;
    testbed.enable_auth();
    testbed
}

/// Waits until all running nodes serve the etcd API.
pub async fn await_etcd(testbed: &TestCluster) {
    testbed.cluster.await_etcd(TIMEOUT).await.unwrap_or_else(|error| panic!("{error}"));
}

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

/// A gRPC client of the etcd API. It connects on first use, and never retries a request.
#[derive(Clone)]
pub struct EtcdClient {
    channel: Channel,
}

impl EtcdClient {
    /// Creates a client with the TLS settings and credentials that the testbed uses for `addr`.
    pub fn new(addr: SocketAddr) -> EtcdClient {
        EtcdClient::secured(addr, &tls::security(addr))
    }

    fn secured(addr: SocketAddr, security: &Security) -> EtcdClient {
        EtcdClient { channel: security.channel(&addr.to_string(), |endpoint| endpoint.timeout(TIMEOUT)).unwrap() }
    }

    pub fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel.clone()).max_decoding_message_size(usize::MAX)
    }

    pub fn leases(&self) -> LeaseClient<Channel> {
        LeaseClient::new(self.channel.clone())
    }

    /// Writes a key and returns the revision.
    pub async fn put(&self, key: &str, value: &str) -> Result<i64, Status> {
        let request = pb::PutRequest { key: bytes(key), value: bytes(value), ..Default::default() };
        Ok(self.kv().put(request).await?.into_inner().header.unwrap().revision)
    }

    pub async fn get(&self, key: &str) -> Result<Option<pb::KeyValue>, Status> {
        let request = pb::RangeRequest { key: bytes(key), ..Default::default() };
        Ok(self.kv().range(request).await?.into_inner().kvs.pop())
    }

    /// Starts a RangeStream, and returns its messages.
    async fn range_stream(&self, request: pb::RangeRequest) -> Result<RangeStream, Status> {
        let mut grpc = tonic::client::Grpc::new(self.channel.clone()).max_decoding_message_size(usize::MAX);
        grpc.ready().await.unwrap();
        let (path, codec) = ("/etcdserverpb.KV/RangeStream".parse().unwrap(), tonic_prost::ProstCodec::default());
        let messages: Streaming<pb::RangeStreamResponse> =
            grpc.server_streaming(tonic::Request::new(request), path, codec).await?.into_inner();
        Ok(messages.map_ok(|message| message.range_response.expect("every message has a response")).boxed())
    }

    /// Opens a watch stream. It needs a first request, because etcd sends no headers before its first response.
    async fn watch(&self, first: pb::WatchCreateRequest) -> Result<WatchStream, Status> {
        let (requests, receiver) = mpsc::unbounded();
        requests.unbounded_send(pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(first)) }).unwrap();
        let mut client = WatchClient::new(self.channel.clone()).max_decoding_message_size(usize::MAX);
        Ok(WatchStream { requests, responses: client.watch(receiver).await?.into_inner() })
    }
}

type RangeStream = BoxStream<'static, Result<pb::RangeResponse, Status>>;

/// Both directions of a watch stream.
struct WatchStream {
    requests: mpsc::UnboundedSender<pb::WatchRequest>,
    responses: Streaming<pb::WatchResponse>,
}

impl WatchStream {
    fn send(&self, request: RequestUnion) {
        let request = pb::WatchRequest { request_union: Some(request) };
        self.requests.unbounded_send(request).expect("the watch stream should be open");
    }

    /// Returns the next response, and panics if the stream ends or fails.
    async fn next(&mut self) -> pb::WatchResponse {
        let response = tokio::time::timeout(TIMEOUT, self.responses.message()).await;
        response.expect("a watch response should arrive").unwrap().expect("the watch stream should be open")
    }
}
