//! The gRPC services.

mod auth;
mod backup;
mod cluster;
pub mod decompression;
mod health;
mod lease;
mod lock;
mod partitions;
mod range;
mod reflection;
mod trust;
mod watch;

use crate::auth::Caller;
use crate::console::Console;
use crate::daemons::StatusPages;
use crate::limits::decoding::{self, LimitedCodec};
use crate::limits::responses::Charged;
use crate::pipeline::deadline::{client_timeout_ms, fill_timeout};
use crate::pipeline::{Operation, operation};
use crate::router::Router;
use crate::service::Services;
use crate::status;
use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt, TryFutureExt};
use http::HeaderMap;
use http_body_util::StreamBody;
use hyper::body::Frame;
use mareedb_api::v1::auth_server::{Auth, AuthServer};
use mareedb_api::v1::backups_server::{Backups, BackupsServer};
use mareedb_api::v1::cluster_server::{Cluster, ClusterServer};
use mareedb_api::v1::kv_server::{Kv, KvServer};
use mareedb_api::v1::leases_server::LeasesServer;
use mareedb_api::v1::locks_server::LocksServer;
use mareedb_api::v1::node_server::{Node, NodeServer};
use mareedb_api::v1::partitioning_server::{Partitioning, PartitioningServer};
use mareedb_api::v1::trust_server::TrustServer;
use mareedb_api::v1::vitals_server::{Vitals, VitalsServer};
use mareedb_api::{ApiError, ErrorCode, v1};
use std::convert::Infallible;
use std::future::Future;
use std::sync::Arc;
use tonic::metadata::GRPC_CONTENT_TYPE;
use tonic::service::{Routes, RoutesBuilder};
use tonic::{Code, Request, Response, Status, Streaming};

/// The size of the gRPC message prefix, which holds the compression flag and the length.
pub(crate) const PREFIX_BYTES: usize = 5;

type GrpcResult<T> = Result<Response<T>, Status>;

/// Implements all services.
#[derive(Clone)]
struct Handlers {
    router: Arc<Router>,
    services: Arc<Services>,
    status_pages: Arc<StatusPages>,
    console: Arc<Console>,
}

/// Builds the route of a unary method whose request has its elements counted before it is decoded.
macro_rules! limited {
    ($handlers:expr, $limit:expr, $method:path) => {{
        async fn serve(handlers: Handlers, request: axum::extract::Request) -> http::Response<tonic::body::Body> {
            let grpc = tonic::server::Grpc::new(LimitedCodec::new($limit));
            let mut grpc = grpc.max_decoding_message_size(handlers.router.body_bytes_max());
            grpc.unary(tower::service_fn(|request| $method(&handlers, request)), request).await
        }
        let handlers: Handlers = $handlers.clone();
        axum::routing::any(move |request| serve(handlers, request))
    }};
}

/// Builds the routes of all gRPC services.
pub(crate) fn routes(
    router: &Arc<Router>,
    services: &Arc<Services>,
    status_pages: &Arc<StatusPages>,
    console: &Arc<Console>,
) -> Routes {
    let handlers = Handlers {
        router: router.clone(),
        services: services.clone(),
        status_pages: status_pages.clone(),
        console: console.clone(),
    };
    let limit = router.body_bytes_max();
    let mut builder = RoutesBuilder::default();
    builder
        .add_service(KvServer::new(handlers.clone()).max_decoding_message_size(limit))
        .add_service(LeasesServer::new(handlers.clone()))
        .add_service(LocksServer::new(handlers.clone()).max_decoding_message_size(limit))
        .add_service(BackupsServer::new(handlers.clone()).max_decoding_message_size(limit))
        .add_service(AuthServer::new(handlers.clone()))
        .add_service(PartitioningServer::new(handlers.clone()))
        .add_service(ClusterServer::new(handlers.clone()))
        .add_service(NodeServer::new(handlers.clone()))
        .add_service(TrustServer::new(handlers.clone()))
        .add_service(VitalsServer::new(handlers.clone()))
        .add_service(health::service(router.clone()));
    let for_range = handlers.clone();
    let range = axum::routing::any(move |request| range::serve(for_range, request));
    let txn = limited!(handlers, decoding::REQUEST_LIMIT, Kv::txn);
    let read_backup = limited!(handlers, decoding::BACKUP_LIMIT, Backups::read);
    let restore = limited!(handlers, decoding::BACKUP_LIMIT, Backups::restore);
    let check_import = limited!(handlers, decoding::REQUEST_LIMIT, Backups::check_import);
    let change_users = limited!(handlers, decoding::POLICY_LIMIT, Auth::change);
    let set_guard = limited!(handlers, decoding::REQUEST_LIMIT, Cluster::set_guard);
    let move_partition = limited!(handlers, decoding::REQUEST_LIMIT, Partitioning::r#move);
    let watch = axum::routing::any(move |request| watch::serve(handlers, request));
    builder
        .routes()
        .into_axum_router()
        .merge(reflection::routes())
        .route(range::PATH, range)
        .route(watch::PATH, watch)
        .route("/mareedb.v1.Kv/Txn", txn)
        .route("/mareedb.v1.Backups/Read", read_backup)
        .route("/mareedb.v1.Backups/Restore", restore)
        .route("/mareedb.v1.Backups/CheckImport", check_import)
        .route("/mareedb.v1.Auth/Change", change_users)
        .route("/mareedb.v1.Cluster/SetGuard", set_guard)
        .route("/mareedb.v1.Partitioning/Move", move_partition)
        .into()
}

/// Builds the routes of the health service alone.
pub(crate) fn health_routes(router: &Arc<Router>) -> Routes {
    Routes::new(health::service(router.clone()))
}

/// Appends an uncompressed, length-prefixed gRPC message to `out`.
pub(crate) fn append_message(message: &impl prost::Message, out: &mut Vec<u8>) {
    let len = message.encoded_len();
    out.reserve(PREFIX_BYTES + len);
    out.push(0);
    out.extend_from_slice(&u32::try_from(len).expect("a message is far smaller than 4 GiB").to_be_bytes());
    message.encode_raw(out);
}

/// Returns the trailers that end a response with `status`.
pub(crate) fn trailers(status: Status) -> HeaderMap {
    let mut trailers = status.into_http::<()>().into_parts().0.headers;
    trailers.remove(http::header::CONTENT_TYPE);
    trailers
}

/// Reads the caller and the only message of a request that tonic does not decode.
async fn read_request<M: prost::Message + Default + 'static>(
    router: &Router,
    request: axum::extract::Request,
) -> Result<(Caller, M), Status> {
    let decoder = LimitedCodec::<(), M>::new(decoding::REQUEST_LIMIT);
    let caller: Caller = request.extensions().get().cloned().expect("the middleware sets the caller");
    let mut messages = Streaming::new_request(decoder, request.into_body(), None, Some(router.body_bytes_max()));
    let message = messages.message().await?.ok_or_else(|| ApiError::bad_request("the request has no message"))?;
    // Read the body to its end, because dropping it early resets the stream.
    messages.trailers().await?;
    Ok((caller, message))
}

/// Returns a response with these frames, the last of which must be the trailers. tonic's encoder would retain a buffer
/// as large as the stream's largest message, which no budget counts.
fn stream_response(frames: impl Stream<Item = Frame<Bytes>> + Send + 'static) -> axum::response::Response {
    let mut response = http::Response::new(axum::body::Body::new(StreamBody::new(frames.map(Ok::<_, Infallible>))));
    response.headers_mut().insert(http::header::CONTENT_TYPE, GRPC_CONTENT_TYPE);
    response
}

/// Passes the capacity of a response on to its body.
fn charged<T>(response: Response<Charged<T>>) -> Response<T> {
    let Charged(message, capacity) = response.into_inner();
    let mut response = Response::new(message);
    if let Some(capacity) = capacity {
        capacity.pass_to_body(response.extensions_mut());
    }
    response
}

/// Returns the caller that the middleware attached to the request.
fn caller_of<T>(request: &Request<T>) -> Caller {
    request.extensions().get().cloned().expect("the middleware sets the caller")
}

/// Extracts the request message, deriving its timeout from `grpc-timeout` if it has none.
fn with_timeout<T>(router: &Router, request: Request<T>, timeout_ms: fn(&mut T) -> &mut u64) -> T {
    let given = client_timeout_ms(request.metadata().as_ref());
    let mut request = request.into_inner();
    fill_timeout(router, given, timeout_ms(&mut request));
    request
}

impl Handlers {
    /// Returns the caller and the request message, whose timeout defaults to the client's deadline.
    fn unpack<T>(&self, request: Request<T>, timeout_ms: fn(&mut T) -> &mut u64) -> (Caller, T) {
        (caller_of(&request), with_timeout(&self.router, request, timeout_ms))
    }

    fn measure<T>(
        &self,
        operation: &'static Operation,
        response: impl Future<Output = Result<T, ApiError>>,
    ) -> impl Future<Output = GrpcResult<T>> {
        let code = |error: &ApiError| error.code.as_str();
        let response = self.router.metrics.measure(operation.label(), response, code);
        response.map_ok(Response::new).map_err(Status::from)
    }

    /// Serves a read once its response fits. `read` gets the remaining time in milliseconds.
    async fn read_in_turn<T: prost::Message, F: Future<Output = Result<T, ApiError>>>(
        &self,
        operation: &'static Operation,
        timeout_ms: u64,
        read: impl Fn(u64) -> F,
    ) -> GrpcResult<T> {
        let response = Box::pin(async move { self.router.pending_response(timeout_ms)?.read(read).await });
        self.measure(operation, response).await.map(charged)
    }
}

/// Converts an error that tonic raised before calling a handler into an API error. This covers oversized or malformed
/// messages and unknown methods.
pub(crate) fn error_without_details(router: &Router, headers: &HeaderMap) -> Option<ApiError> {
    if headers.contains_key("grpc-status-details-bin") {
        return None;
    }
    let status = Status::from_header_map(headers)?;
    match status.code() {
        Code::OutOfRange => Some(router.too_large("message")),
        Code::Unimplemented => Some(ApiError::new(
            ErrorCode::Unsupported,
            match status.message() {
                "" => "unknown gRPC method",
                message => message,
            },
        )),
        Code::Internal => Some(ApiError::bad_request(status.message())),
        _ => None,
    }
}

#[tonic::async_trait]
impl Kv for Handlers {
    async fn put(&self, request: Request<v1::PutRequest>) -> GrpcResult<v1::PutResponse> {
        let (caller, request) = self.unpack(request, |it| &mut it.timeout_ms);
        self.measure(&operation::PUT, self.services.kv.put(&caller, request)).await
    }

    async fn get(&self, request: Request<v1::GetRequest>) -> GrpcResult<v1::GetResponse> {
        let (caller, request) = self.unpack(request, |it| &mut it.timeout_ms);
        self.measure(&operation::GET, self.services.kv.get_in_turn(&caller, request)).await.map(charged)
    }

    async fn delete(&self, request: Request<v1::DeleteRequest>) -> GrpcResult<v1::DeleteResponse> {
        let (caller, request) = self.unpack(request, |it| &mut it.timeout_ms);
        self.measure(&operation::DELETE, self.services.kv.delete(&caller, request)).await
    }

    type RangeStream = BoxStream<'static, Result<v1::RangeResponse, Status>>;

    /// This method is never reached, because `range::serve` handles the route.
    async fn range(&self, _: Request<v1::RangeRequest>) -> GrpcResult<Self::RangeStream> {
        Err(Status::internal("Range is served by a separate route"))
    }

    async fn txn(&self, request: Request<v1::TxnRequest>) -> GrpcResult<v1::TxnResponse> {
        let (caller, request) = self.unpack(request, |it| &mut it.timeout_ms);
        self.measure(&operation::TXN, self.services.kv.txn_in_turn(&caller, request)).await.map(charged)
    }

    type WatchStream = BoxStream<'static, Result<v1::WatchResponse, Status>>;

    /// This method is never reached, because `watch::serve` handles the route. That handler produces a message only
    /// when the client's window has space.
    async fn watch(&self, _: Request<v1::WatchRequest>) -> GrpcResult<Self::WatchStream> {
        Err(Status::internal("Watch is served by a separate route"))
    }

    async fn count(&self, request: Request<v1::RangeRequest>) -> GrpcResult<v1::CountResponse> {
        let (caller, request) = self.unpack(request, |it| &mut it.timeout_ms);
        self.measure(&operation::RANGE, self.services.kv.count(&caller, request)).await
    }

    async fn delete_range(&self, request: Request<v1::DeleteRangeRequest>) -> GrpcResult<v1::DeleteRangeResponse> {
        let (caller, request) = self.unpack(request, |it| &mut it.timeout_ms);
        self.measure(&operation::DELETE_RANGE, self.services.kv.delete_range(&caller, request)).await
    }

    async fn versions(&self, request: Request<v1::VersionsRequest>) -> GrpcResult<v1::VersionsResponse> {
        let (caller, request) = self.unpack(request, |it| &mut it.timeout_ms);
        let read =
            |timeout_ms| self.services.kv.versions(&caller, v1::VersionsRequest { timeout_ms, ..request.clone() });
        self.read_in_turn(&operation::RANGE, request.timeout_ms, read).await
    }

    async fn retention(&self, request: Request<v1::RetentionRequest>) -> GrpcResult<v1::RetentionResponse> {
        let (caller, request) = self.unpack(request, |it| &mut it.timeout_ms);
        self.measure(&operation::RETENTION, self.services.kv.retention(&caller, request)).await
    }
}

#[tonic::async_trait]
impl Node for Handlers {
    async fn status(&self, request: Request<v1::NodeStatusRequest>) -> GrpcResult<v1::NodeStatusResponse> {
        self.redacted(&request, status::node(&self.router, &self.status_pages)?).await
    }
}

#[tonic::async_trait]
impl Vitals for Handlers {
    async fn read(&self, request: Request<v1::VitalsRequest>) -> GrpcResult<v1::VitalsResponse> {
        let stats = self.console.stats().respond(request.get_ref());
        Ok(Response::new(stats))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::router::tests::TestNode;
    use mareedb_config::Config;

    #[test]
    fn the_clients_deadline_replaces_a_missing_timeout() {
        let router = TestNode::new(Config::default()).router;
        let timeout_ms = |given: &str, own| {
            let mut request = Request::new(v1::GetRequest { timeout_ms: own, ..v1::GetRequest::default() });
            let given = given.parse().unwrap();
            request.metadata_mut().insert("grpc-timeout", given);
            with_timeout(&router, request, |request| &mut request.timeout_ms).timeout_ms
        };
        for (given, ms) in [
            ("200m", 180),
            ("2S", 1_900),
            ("500000u", 450),
            ("1n", 1),
            ("99999999H", 60_000),
            // Invalid values set no deadline.
            ("soon", 0),
            ("5", 0),
            ("", 0),
        ] {
            assert_eq!(timeout_ms(given, 0), ms, "{given}");
            assert_eq!(timeout_ms(given, 7), 7);
        }
    }
}
