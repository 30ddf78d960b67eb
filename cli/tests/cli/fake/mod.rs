//! Fake gRPC nodes with configurable behaviour, for testing the CLI.

use mareedb_api::v1;
use mareedb_api::v1::cluster_server::{Cluster, ClusterServer};
use mareedb_api::v1::kv_server::{Kv, KvServer};
use mareedb_api::v1::node_server::{Node, NodeServer};
use mareedb_api::{ApiError, ErrorCode};
use std::net::TcpListener;
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};
use tonic::codegen::BoxStream;
use tonic::codegen::tokio_stream::{self, StreamExt};
use tonic::transport::Server;
use tonic::transport::server::{Router, TcpIncoming};
use tonic::{Request, Response, Status};

/// The behaviour of a fake node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Responds normally. A range returns [`KEYS`] in one page.
    Normal,
    /// Responds normally, but a range returns pages forever.
    Endless,
    /// Accepts requests but never responds, except with the first page of a range.
    Hangs,
    /// Fails each request as if the connection had broken.
    Disconnects,
    /// Responds with `NO_QUORUM`.
    NoQuorum,
    /// Reports that the node was removed from its cluster.
    Removed,
    /// Reports that a daemon has restarted many times.
    CrashLoop,
    /// Responds normally, but a history request takes [`HISTORY_TIME`].
    Slow,
}

/// Time that a node may need to collect the history while a peer is unresponsive.
pub const HISTORY_TIME: Duration = Duration::from_millis(1_800);

/// The keys stored on a fake node.
pub const KEYS: [&str; 4] = ["k1", "k2", "k3", "k4"];
/// The revision in a fake node's responses.
pub const REVISION: u64 = 4711;

/// A fake node that records the requests it receives.
#[derive(Clone)]
pub struct Fake {
    mode: Mode,
    /// The put requests received.
    pub puts: Arc<Mutex<Vec<v1::PutRequest>>>,
    /// The range requests received.
    pub ranges: Arc<Mutex<Vec<v1::RangeRequest>>>,
    /// The leadership transfer requests received.
    pub transfers: Arc<Mutex<Vec<v1::TransferLeadershipRequest>>>,
    /// The node's listen address.
    pub endpoint: String,
}

impl Fake {
    /// Starts a fake node on its own thread.
    pub fn start(mode: Mode) -> Fake {
        let (listener, endpoint) = listen();
        let fake = Fake { mode, puts: Arc::default(), ranges: Arc::default(), transfers: Arc::default(), endpoint };
        let serves_node_status = matches!(fake.mode, Mode::Removed | Mode::CrashLoop);
        let services = Server::builder()
            .add_optional_service(serves_node_status.then(|| NodeServer::new(fake.clone())))
            .add_service(KvServer::new(fake.clone()))
            .add_service(ClusterServer::new(fake.clone()));
        serve(listener, services);
        fake
    }

    async fn respond<T>(&self, response: T) -> RpcResult<T> {
        match self.mode {
            Mode::Normal | Mode::Endless | Mode::CrashLoop | Mode::Slow => Ok(Response::new(response)),
            Mode::Hangs => std::future::pending().await,
            Mode::Disconnects => Err(Status::unavailable("the connection broke")),
            Mode::NoQuorum | Mode::Removed => Err(ApiError::new(ErrorCode::NoQuorum, "two are down").into()),
        }
    }
}

/// Simulates a node whose processes are stopped: the kernel accepts connections, but nothing responds.
pub fn stopped() -> (TcpListener, String) {
    listen()
}

/// The result of a gRPC method.
pub type RpcResult<T> = Result<Response<T>, Status>;

/// Rejects a call that the tests never make.
pub fn unimplemented_rpc<T>() -> RpcResult<T> {
    Err(Status::unimplemented("not used by these tests"))
}

/// Serves gRPC on a new thread.
pub fn serve(listener: TcpListener, services: Router) {
    listener.set_nonblocking(true).unwrap();
    let serving = async move {
        let listener = tokio::net::TcpListener::from_std(listener).unwrap();
        services.serve_with_incoming(TcpIncoming::from(listener)).await
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    std::thread::spawn(move || runtime.block_on(serving).unwrap());
}

/// Binds a free loopback port, and returns the listener and its endpoint.
pub fn listen() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = listener.local_addr().unwrap().to_string();
    (listener, endpoint)
}

/// Builds a CLI command with piped stdout and stderr.
pub fn cli(endpoints: &[&str], arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_maree-db-cli"));
    command
        .args(["--endpoint", &endpoints.join(",")])
        .args(arguments)
        .env_remove("MAREEDB_ENDPOINT")
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command
}

fn item(key: &str) -> v1::Item {
    v1::Item { key: key.to_owned().into(), value: "value".into(), ..v1::Item::default() }
}

#[tonic::async_trait]
impl Kv for Fake {
    type WatchStream = BoxStream<v1::WatchResponse>;

    async fn watch(&self, _request: Request<v1::WatchRequest>) -> RpcResult<Self::WatchStream> {
        unimplemented_rpc()
    }

    async fn count(&self, _request: Request<v1::RangeRequest>) -> RpcResult<v1::CountResponse> {
        unimplemented_rpc()
    }

    async fn delete_range(&self, _request: Request<v1::DeleteRangeRequest>) -> RpcResult<v1::DeleteRangeResponse> {
        unimplemented_rpc()
    }

    async fn versions(&self, _request: Request<v1::VersionsRequest>) -> RpcResult<v1::VersionsResponse> {
        unimplemented_rpc()
    }

    async fn retention(&self, _request: Request<v1::RetentionRequest>) -> RpcResult<v1::RetentionResponse> {
        unimplemented_rpc()
    }

    async fn put(&self, request: Request<v1::PutRequest>) -> RpcResult<v1::PutResponse> {
        self.puts.lock().unwrap().push(request.into_inner());
        self.respond(v1::PutResponse { revision: REVISION }).await
    }

    async fn get(&self, _request: Request<v1::GetRequest>) -> RpcResult<v1::GetResponse> {
        let item = Some(item(KEYS[0]));
        self.respond(v1::GetResponse { item, ..v1::GetResponse::default() }).await
    }

    async fn delete(&self, _request: Request<v1::DeleteRequest>) -> RpcResult<v1::DeleteResponse> {
        self.respond(v1::DeleteResponse::default()).await
    }

    type RangeStream = BoxStream<v1::RangeResponse>;

    async fn range(&self, request: Request<v1::RangeRequest>) -> RpcResult<Self::RangeStream> {
        let request = request.into_inner();
        let page = |keys: &[&str]| {
            Ok(v1::RangeResponse {
                items: keys.iter().map(|key| item(key)).collect(),
                revision: REVISION,
                ..v1::RangeResponse::default()
            })
        };
        let wanted: Vec<&str> = KEYS.into_iter().filter(|key| key.as_bytes() >= &request.start[..]).collect();
        self.ranges.lock().unwrap().push(request);
        let pages: Self::RangeStream = match self.mode {
            Mode::Endless => {
                let whole = page(&KEYS);
                Box::pin(tokio_stream::iter(std::iter::repeat_with(move || whole.clone())))
            }
            Mode::Hangs => {
                let first = tokio_stream::once(page(&wanted[..2]));
                Box::pin(first.chain(tokio_stream::pending()))
            }
            _ => {
                let whole = self.respond(page(&wanted)).await?.into_inner();
                Box::pin(tokio_stream::once(whole))
            }
        };
        Ok(Response::new(pages))
    }

    async fn txn(&self, _request: Request<v1::TxnRequest>) -> RpcResult<v1::TxnResponse> {
        self.respond(v1::TxnResponse::default()).await
    }
}

#[tonic::async_trait]
impl Cluster for Fake {
    async fn bft(&self, _request: Request<v1::BftRequest>) -> RpcResult<v1::BftStatus> {
        unimplemented_rpc()
    }
    async fn set_guard(&self, _request: Request<v1::GuardRequest>) -> RpcResult<v1::BftStatus> {
        unimplemented_rpc()
    }
    async fn add_node(&self, _request: Request<v1::AddNodeRequest>) -> RpcResult<v1::JobsResponse> {
        unimplemented_rpc()
    }
    async fn remove_node(&self, _request: Request<v1::RemoveNodeRequest>) -> RpcResult<v1::JobsResponse> {
        unimplemented_rpc()
    }
    async fn cancel_job(&self, _request: Request<v1::CancelJobRequest>) -> RpcResult<v1::JobsResponse> {
        unimplemented_rpc()
    }
    async fn jobs(&self, _request: Request<v1::JobsRequest>) -> RpcResult<v1::JobsResponse> {
        unimplemented_rpc()
    }
    async fn finalize(&self, _request: Request<v1::FinalizeRequest>) -> RpcResult<v1::JobsResponse> {
        unimplemented_rpc()
    }
    async fn install_licence(&self, _request: Request<v1::InstallLicenceRequest>) -> RpcResult<v1::Licence> {
        unimplemented_rpc()
    }
    async fn drain_node(&self, _request: Request<v1::DrainNodeRequest>) -> RpcResult<v1::DrainNodeResponse> {
        unimplemented_rpc()
    }
    async fn status(&self, _request: Request<v1::ClusterStatusRequest>) -> RpcResult<v1::ClusterStatusResponse> {
        if self.mode == Mode::Removed {
            return Ok(Response::new(v1::ClusterStatusResponse {
                verdict: "no_quorum".into(),
                reasons: vec![v1::Reason {
                    code: "REMOVED".into(),
                    message: "'node1' was removed; to add it again, empty its directory".into(),
                    level: "bad".into(),
                    headline: "This node was removed from its cluster".into(),
                    means: "'node1' was removed; to add it again, empty its directory.".into(),
                    runbook: "docs/members.md".into(),
                    ..v1::Reason::default()
                }],
                ..v1::ClusterStatusResponse::default()
            }));
        }
        // The status request succeeds in all other modes.
        Ok(Response::new(v1::ClusterStatusResponse {
            verdict: "degraded".into(),
            members: vec![v1::Member {
                name: "node1".into(),
                addr: self.endpoint.clone(),
                status: "ok".into(),
                ..v1::Member::default()
            }],
            ..v1::ClusterStatusResponse::default()
        }))
    }

    async fn overview(&self, _request: Request<v1::OverviewRequest>) -> RpcResult<v1::Overview> {
        if self.mode != Mode::Normal {
            return unimplemented_rpc();
        }
        Ok(Response::new(v1::Overview {
            level: "warn".into(),
            headline: "Works, but node3 is down".into(),
            ..v1::Overview::default()
        }))
    }

    async fn history(&self, request: Request<v1::HistoryRequest>) -> RpcResult<v1::History> {
        let window = request.into_inner().window;
        if self.mode == Mode::Slow {
            tokio::time::sleep(HISTORY_TIME).await;
        }
        self.respond(v1::History { window, ..v1::History::default() }).await
    }

    async fn elections(&self, _request: Request<v1::ElectionsRequest>) -> RpcResult<v1::ElectionsResponse> {
        self.respond(v1::ElectionsResponse::default()).await
    }

    async fn transfer_leadership(
        &self,
        request: Request<v1::TransferLeadershipRequest>,
    ) -> RpcResult<v1::TransferLeadershipResponse> {
        self.transfers.lock().unwrap().push(request.into_inner());
        let leader = "node2".into();
        self.respond(v1::TransferLeadershipResponse { leader }).await
    }
}

#[tonic::async_trait]
impl Node for Fake {
    async fn status(&self, _request: Request<v1::NodeStatusRequest>) -> RpcResult<v1::NodeStatusResponse> {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis();
        let storaged = v1::Daemon {
            name: "storaged".into(),
            state: "running".into(),
            restarts: if self.mode == Mode::CrashLoop { 13 } else { 0 },
            last_exit: Some(v1::LastExit {
                at_unix_ms: u64::try_from(now).unwrap(),
                reason: "signal 9 (SIGKILL)".into(),
                ..v1::LastExit::default()
            }),
            ..v1::Daemon::default()
        };
        Ok(Response::new(v1::NodeStatusResponse {
            name: "node1".into(),
            daemons: vec![storaged],
            ..v1::NodeStatusResponse::default()
        }))
    }
}
