//! The gRPC services.

mod auth;
mod backup;
mod cluster;
pub mod decompression;
mod health;
mod lease;
mod lock;
mod partitions;
mod reflection;
mod trust;
mod watch;

use crate::auth::Caller;
use crate::console::Console;
use crate::daemons::StatusPages;
use crate::limits::decoding::{self, LimitedCodec};
use crate::limits::responses;
use crate::pipeline::deadline::{client_timeout_ms, fill_timeout};
use crate::pipeline::{Operation, operation};
use crate::router::Router;
use crate::service::Services;
use crate::service::kv::KvService;
use crate::status;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryFutureExt};
use http::HeaderMap;
use mareedb_api::v1::auth_server::AuthServer;
use mareedb_api::v1::backups_server::BackupsServer;
use mareedb_api::v1::cluster_server::ClusterServer;
use mareedb_api::v1::kv_server::{Kv, KvServer};
use mareedb_api::v1::leases_server::LeasesServer;
use mareedb_api::v1::locks_server::LocksServer;
use mareedb_api::v1::node_server::{Node, NodeServer};
use mareedb_api::v1::partitioning_server::PartitioningServer;
use mareedb_api::v1::trust_server::TrustServer;
use mareedb_api::v1::vitals_server::{Vitals, VitalsServer};
use mareedb_api::{ApiError, ErrorCode, v1};
use std::future::Future;
use std::sync::Arc;
use tonic::service::{Routes, RoutesBuilder};
use tonic::{Code, Request, Response, Status};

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
    let for_txn = handlers.clone();
    let txn = axum::routing::any(move |request| txn(for_txn, request));
    let watch = axum::routing::any(move |request| watch::serve(handlers, request));
    builder
        .routes()
        .into_axum_router()
        .merge(reflection::routes())
        .route(watch::PATH, watch)
        .route("/mareedb.v1.Kv/Txn", txn)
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

/// Serves `Kv.Txn` with a codec that counts the operations before decoding them.
async fn txn(handlers: Handlers, request: axum::extract::Request) -> http::Response<tonic::body::Body> {
    let grpc = tonic::server::Grpc::new(LimitedCodec::new(decoding::REQUEST_LIMIT));
    let mut grpc = grpc.max_decoding_message_size(handlers.router.body_bytes_max());
    grpc.unary(tower::service_fn(|request| mareedb_api::v1::kv_server::Kv::txn(&handlers, request)), request).await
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
}

/// The part of a range that is still to be sent.
#[derive(Debug)]
struct RemainingRange {
    request: v1::RangeRequest,
    /// The maximum number of items still to be sent.
    left: u64,
    /// The approximate size of the previous page, or `None` before the first page.
    last_page_bytes: Option<usize>,
}

impl RemainingRange {
    /// Starts with the entire requested range.
    fn of(request: v1::RangeRequest) -> RemainingRange {
        let left = match request.limit {
            0 => u64::MAX,
            limit => limit,
        };
        RemainingRange { request, left, last_page_bytes: None }
    }

    /// Reads one page and returns it with the remaining range.
    async fn next_page(
        self,
        kv: &KvService,
        caller: &Caller,
    ) -> Result<(v1::RangeResponse, Option<RemainingRange>), ApiError> {
        let RemainingRange { mut request, left, last_page_bytes } = self;
        let deadline = kv.router.deadline(request.timeout_ms)?;
        let (limit, mut expected_bytes) = (kv.router.page_items(left), last_page_bytes);
        let (page, bytes) = loop {
            // Once a stream has started, it waits for capacity instead of failing. It holds no page meanwhile, so one
            // that turns out to be too large is read again.
            let capacity = match expected_bytes {
                None => None,
                Some(bytes) => {
                    let capacity = responses::wait_for_capacity(&kv.router.response_bytes, bytes, deadline).await;
                    Some(capacity.ok_or_else(responses::no_capacity)?)
                }
            };
            let page = kv.page_with_deadline(caller, &request, limit, deadline).await?;
            let bytes = encoded_bytes(&page.items);
            let Some(capacity) = capacity else { break (page, bytes) };
            if let Some(capacity) = capacity.grown_to(bytes) {
                capacity.pass_to_next_frame();
                break (page, bytes);
            }
            expected_bytes = Some(bytes);
        };
        let mixed_revisions = page.is_mixed();
        let left = left.saturating_sub(page.items.len() as u64);
        let remaining = page.next.filter(|_| left > 0).map(|next| {
            crate::service::kv::continue_at(&mut request, page.next_revision, next);
            RemainingRange { request, left, last_page_bytes: Some(bytes) }
        });
        let response =
            v1::RangeResponse { items: page.items, revision: page.revision, age_ms: page.age_ms, mixed_revisions };
        Ok((response, remaining))
    }
}

/// Returns the encoded size of a page's items.
fn encoded_bytes(items: &[v1::Item]) -> usize {
    const ITEMS_FIELD: u32 = 1;
    prost::encoding::message::encoded_len_repeated(ITEMS_FIELD, items)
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
        self.measure(&operation::GET, self.services.kv.get(&caller, request)).await
    }

    async fn delete(&self, request: Request<v1::DeleteRequest>) -> GrpcResult<v1::DeleteResponse> {
        let (caller, request) = self.unpack(request, |it| &mut it.timeout_ms);
        self.measure(&operation::DELETE, self.services.kv.delete(&caller, request)).await
    }

    type RangeStream = BoxStream<'static, Result<v1::RangeResponse, Status>>;

    /// Streams a range. Each page is read only when the client's window has space, so a stalled client holds neither a
    /// page nor a slot.
    async fn range(&self, request: Request<v1::RangeRequest>) -> GrpcResult<Self::RangeStream> {
        let (caller, request) = self.unpack(request, |it| &mut it.timeout_ms);
        let all = RemainingRange::of(request);
        let handlers = self.clone();
        let pages = stream::unfold(Some(all), move |remaining: Option<RemainingRange>| {
            let (handlers, caller) = (handlers.clone(), caller.clone());
            async move {
                let page = remaining?.next_page(&handlers.services.kv, &caller);
                Some(match handlers.measure(&operation::RANGE, page).await {
                    Ok(page) => {
                        let (page, remaining) = page.into_inner();
                        (Ok(page), remaining)
                    }
                    Err(status) => (Err(status), None),
                })
            }
        });
        Ok(Response::new(pages.boxed()))
    }

    async fn txn(&self, request: Request<v1::TxnRequest>) -> GrpcResult<v1::TxnResponse> {
        let (caller, request) = self.unpack(request, |it| &mut it.timeout_ms);
        self.measure(&operation::TXN, self.services.kv.txn(&caller, request)).await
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
        self.measure(&operation::RANGE, self.services.kv.versions(&caller, request)).await
    }

    async fn retention(&self, request: Request<v1::RetentionRequest>) -> GrpcResult<v1::RetentionResponse> {
        let (caller, request) = self.unpack(request, |it| &mut it.timeout_ms);
        self.measure(&operation::RETENTION, self.services.kv.retention(&caller, request)).await
    }
}

#[tonic::async_trait]
impl Node for Handlers {
    async fn status(&self, _request: Request<v1::NodeStatusRequest>) -> GrpcResult<v1::NodeStatusResponse> {
        status::node(&self.router, &self.status_pages).map(Response::new).map_err(Status::from)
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
    use bytes::Bytes;
    use futures::poll;
    use mareedb_config::Config;
    use mareedb_ipc::wire::gateway::ToConsensus;
    use std::pin::pin;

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

    #[tokio::test]
    async fn the_next_page_of_a_stream_is_read_once_there_is_capacity_for_it() {
        let mut node = TestNode::new(Config::default());
        node.set_leaders(1, 1);
        let router = node.router.clone();
        let kv = KvService::new(router.clone());
        let remaining = |timeout_ms, last_page_bytes| RemainingRange {
            request: v1::RangeRequest { start: Bytes::from_static(b"k"), timeout_ms, ..v1::RangeRequest::default() },
            left: u64::MAX,
            last_page_bytes,
        };
        let max = router.response_bytes.max();
        assert!(router.response_bytes.reserve(max, max));
        let last_page_bytes = Some(1 << 20);
        let timed_out = remaining(1, last_page_bytes).next_page(&kv, Caller::internal()).await;
        let code = timed_out.err().map(|timed_out| timed_out.code);
        assert_eq!(code, Some(ErrorCode::Overloaded));
        let mut page = pin!(remaining(60_000, last_page_bytes).next_page(&kv, Caller::internal()));
        assert!(poll!(page.as_mut()).is_pending());
        assert!(node.has_no_call(), "nothing is read until capacity is available");
        router.response_bytes.release(max);
        let request = node.next_call(page.as_mut()).await;
        assert!(matches!(request, ToConsensus::ReadIndex { .. }), "{request:?}");
        // The first page does not wait, because the middleware has already checked the capacity.
        assert!(router.response_bytes.reserve(max - (2 << 20), max));
        let mut first = pin!(remaining(60_000, None).next_page(&kv, Caller::internal()));
        let request = node.next_call(first.as_mut()).await;
        assert!(matches!(request, ToConsensus::ReadIndex { .. }), "{request:?}");
    }
}
