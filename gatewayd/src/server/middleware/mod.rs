//! The middleware in front of all routes, which sheds load early. While all slots are in use, key-value requests are
//! rejected before they are decoded. Shedding helps only if a rejection is much cheaper than a request.
//!
//! An admitted request acquires its slot after decoding and may still be rejected then. Its body consumes capacity as
//! it arrives and must be complete within the maximum request timeout. Its response holds capacity until the client has
//! read it. While the largest possible response would not fit, range reads and transactions are rejected too.
//! Single-key reads are not, because capacity for small responses lasts longer.

mod authorization;
mod etcd;
mod route_rules;
mod slow_body;

use super::client_stream::Requests;
use super::{KEEP_ALIVE, Port};
use crate::auth::Caller;
use crate::auth::{Client, Transport};
use crate::etcd::EtcdApi;
use crate::grpc;
use crate::grpc::decompression::{Encoding, Inflated};
use crate::limits::byte_budget::{self, Metered, RequestCapacity};
use crate::limits::memory::Budgets;
use crate::limits::pauses::{self, ConnectedAt};
use crate::limits::responses::{self, OpenRequest, ResponseBody, ResponseKind};
use crate::rest;
use crate::router::Router;
use crate::tls::needs_tls;
use authorization::RequestAuth;
use axum::body::Body;
use bytes::Bytes;
use futures::future::{BoxFuture, Either, FutureExt, Ready, ready};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Version, header};
use hyper::service::Service;
use hyper_util::service::TowerToHyperService;
use mareedb_api::{ApiError, ErrorCode};
use route_rules::Rule;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The paths of watches, which are long-lived and use no slot.
const WATCHES: [&str; 2] = [rest::WATCH, "/mareedb.v1.Kv/Watch"];
/// The path prefixes of requests that read data and acquire their slot after the middleware.
const DATA_READS: [&str; 4] =
    ["/mareedb.v1.Backups/Read", "/mareedb.v1.Leases/Look", "/mareedb.v1.Leases/List", "/mareedb.v1.Locks/Holders"];
/// The path prefixes of requests that may write data and are not shed by the middleware. Lease renewals are never shed,
/// because clients would lose their locks.
const DATA_WRITES: [&str; 8] = [
    "/v1/retention",
    "/mareedb.v1.Kv/Retention",
    "/mareedb.v1.Auth/Change",
    rest::LEASES,
    rest::LOCKS,
    "/mareedb.v1.Leases/",
    "/mareedb.v1.Locks/",
    "/mareedb.v1.Backups/",
];

/// The request properties that determine the response headers.
struct RequestInfo {
    version: Version,
    /// The request's origin, if `server.origins` allows it.
    origin: Option<HeaderValue>,
}

/// The per-connection middleware that applies admission and authorization checks to a port's routes.
#[derive(Clone)]
pub struct Gate {
    router: Arc<Router>,
    port: Port,
    routes: TowerToHyperService<axum::Router>,
    /// On the etcd port, this serves everything except gRPC health checks.
    etcd: Option<Arc<EtcdApi>>,
    /// On the REST port, this serves gets and puts.
    rest: Option<Arc<rest::App>>,
    /// The precomputed headers of the gRPC `OVERLOADED` response.
    overloaded_headers: Arc<HeaderMap>,
    /// The time limit for receiving a request body.
    body_limit: Duration,
    /// The time when the connection was established.
    connected_at: ConnectedAt,
    /// Counts the connection's requests.
    requests: Arc<Requests>,
    client: Arc<Client>,
}

impl Gate {
    /// Creates the middleware for a port's routes. Each connection gets its own clone.
    pub fn new(routes: axum::Router, port: Port, router: Arc<Router>) -> Gate {
        let overloaded = router.overloaded().to_status().into_http::<Body>();
        let body_limit = Duration::from_millis(router.config.limits.timeout_ms_max);
        let connected_at = router.pauses.connected_now();
        Gate {
            router,
            port,
            routes: TowerToHyperService::new(routes),
            etcd: None,
            rest: None,
            overloaded_headers: Arc::new(overloaded.headers().clone()),
            body_limit,
            connected_at,
            requests: Arc::default(),
            // This placeholder is replaced once the client is identified.
            client: Arc::new(Client { is_local: false, ..Client::local(Transport::Plain) }),
        }
    }

    /// Creates the middleware for the REST port.
    pub(crate) fn for_rest(routes: axum::Router, app: rest::App) -> Gate {
        let gate = Gate::new(routes, Port::Rest, app.router.clone());
        Gate { rest: Some(Arc::new(app)), ..gate }
    }

    /// Creates the middleware for the etcd port.
    pub(crate) fn for_etcd(api: Arc<EtcdApi>, router: Arc<Router>) -> Gate {
        Gate { etcd: Some(api), ..Gate::new(grpc::health_routes(&router).into_axum_router(), Port::Etcd, router) }
    }

    /// Clones the middleware for a connection established at `connected_at`.
    pub fn for_connection(&self, connected_at: ConnectedAt) -> Gate {
        Gate { connected_at, requests: Arc::default(), ..self.clone() }
    }

    /// Sets the client once it has been identified.
    pub fn with_client(self, client: Arc<Client>) -> Gate {
        Gate { client, ..self }
    }

    /// Returns the port that accepted the connection.
    pub fn port(&self) -> Port {
        self.port
    }

    pub(super) fn budgets(&self) -> &Budgets {
        &self.router.budgets
    }

    /// Returns the client that opened the connection.
    pub fn client(&self) -> &Arc<Client> {
        &self.client
    }

    /// Returns whether the connection is plaintext although this node requires TLS.
    pub fn lacks_tls(&self) -> bool {
        self.client.transport == Transport::Plain && crate::service::security::requires_tls(&self.router)
    }

    /// Returns the connection's request counters.
    pub fn requests(&self) -> Arc<Requests> {
        self.requests.clone()
    }

    /// Returns the time when the connection was established.
    pub fn connected_at(&self) -> ConnectedAt {
        self.connected_at
    }

    /// Builds the response to a non-gRPC request on the gRPC port.
    fn not_grpc(&self) -> Response<ResponseBody> {
        let message = "this port serves only gRPC (HTTP/2, application/grpc)";
        let remedy = format!("REST and the console are on port {}.", self.router.config.server.rest_port);
        let error = ApiError::bad_request(message).with_remedy(remedy);
        let mut response = error_response(error, Api::Rest);
        *response.status_mut() = StatusCode::UNSUPPORTED_MEDIA_TYPE;
        response
    }

    /// Adds the keep-alive and CORS headers, and appends `OPTIONS` to `Allow`. Rejections get these headers too.
    fn with_headers(
        &self,
        mut response: Response<ResponseBody>,
        RequestInfo { version, origin }: RequestInfo,
    ) -> Response<ResponseBody> {
        if let Some(origin) = origin {
            rest::add_cors_headers(response.headers_mut(), origin);
        }
        if let Some(allowed) = response.headers_mut().get_mut(header::ALLOW)
            && let Ok(methods) = allowed.to_str()
            && let Ok(with_options) = HeaderValue::try_from(format!("{methods},OPTIONS"))
        {
            *allowed = with_options;
        }
        // HTTP/2 manages the connection's lifetime with frames instead.
        if version < Version::HTTP_2 {
            self.requests.record_response(response.status());
            let headers = response.headers_mut();
            if self.router.shutdown.has_started() {
                headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
            } else {
                headers.insert(const { HeaderName::from_static("keep-alive") }, HeaderValue::from_static(KEEP_ALIVE));
            }
        }
        response
    }

    /// Builds the response for when all slots are in use. For gRPC it reuses precomputed headers.
    fn overloaded(&self, api: Api) -> Response<ResponseBody> {
        match api {
            Api::Rest => error_response(self.router.overloaded(), api),
            Api::Grpc => {
                let mut response = Response::new(ResponseBody::small(Body::empty()));
                *response.headers_mut() = (*self.overloaded_headers).clone();
                response
            }
        }
    }
}

/// Returns whether a request has a gRPC content type.
fn is_grpc(headers: &HeaderMap) -> bool {
    let kind = headers.get(header::CONTENT_TYPE);
    kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

/// Converts an error into a response for the given API.
fn error_response(error: ApiError, api: Api) -> Response<ResponseBody> {
    let response = match api {
        Api::Rest => rest::failure(error),
        Api::Grpc => error.to_status().into_http(),
    };
    response.map(ResponseBody::small)
}

/// The body of a request, as hyper or h2 receives it.
pub trait ReceivedBody:
    hyper::body::Body<Data = Bytes, Error: std::error::Error + Send + Sync> + Unpin + Send + 'static
{
}

impl ReceivedBody for hyper::body::Incoming {}

impl<B: ReceivedBody> Service<Request<B>> for Gate {
    type Response = Response<ResponseBody>;
    type Error = Infallible;
    type Future = Either<
        Ready<Result<Response<ResponseBody>, Infallible>>,
        BoxFuture<'static, Result<Response<ResponseBody>, Infallible>>,
    >;

    fn call(&self, request: Request<B>) -> Self::Future {
        if let Some(api) = self.etcd.as_ref().filter(|_| !request.uri().path().starts_with(grpc::HEALTH_PATHS)) {
            return Either::Right(self.clone().serve_etcd(api.clone(), request.map(Body::new)));
        }
        let open = self.requests.open();
        let origin = rest::allowed_origin(&self.router, request.headers()).filter(|_| self.port == Port::Rest);
        let request_info = RequestInfo { version: request.version(), origin: origin.cloned() };
        if self.port == Port::Grpc && !is_grpc(request.headers()) {
            return Either::Left(ready(Ok(self.with_headers(self.not_grpc(), request_info))));
        }
        let path = request.uri().path();
        let operation = operation(request.method(), path);
        let kind = response_kind(request.method(), path);
        let api = if path.starts_with(grpc::PATHS) { Api::Grpc } else { Api::Rest };
        let rule = match self.port {
            Port::Grpc | Port::Etcd => route_rules::for_grpc(path),
            Port::Rest => route_rules::for_rest(request.method(), path),
        };
        if rule != Rule::Health {
            if self.lacks_tls() {
                return Either::Left(ready(Ok(
                    self.with_headers(error_response(needs_tls(), self.port.into()), request_info)
                )));
            }
            self.client.count_if_plain(&self.router.peers().tls.plain);
        }
        // BFT-20: otherwise one node could act as a client of all others and issue their approvals.
        if self.router.is_bft() && !self.client.is_local && changes_cluster(path) {
            let error = ApiError::new(
                ErrorCode::Forbidden,
                "the request was not executed: in BFT mode a node accepts administrative commands only from its own \
                 machine",
            );
            let error = error.with_remedy("Log in to that machine and run the command without --endpoint.");
            return Either::Left(ready(Ok(self.with_headers(error_response(error, api), request_info))));
        }
        // The order matters, because `is_full` counts a rejection.
        if operation.is_some() && self.router.admission.is_full() {
            count_rejection(&self.router, operation);
            return Either::Left(ready(Ok(self.with_headers(self.overloaded(api), request_info))));
        }
        if operation.is_some_and(has_unbounded_response) && self.router.is_response_budget_full() {
            count_rejection(&self.router, operation);
            let full = error_response(responses::no_capacity(), api);
            return Either::Left(ready(Ok(self.with_headers(full, request_info))));
        }
        let mut capacity = None;
        if !request.body().is_end_stream() {
            capacity = self.router.request_bytes.reserve_request();
            if capacity.is_none() {
                count_rejection(&self.router, operation);
                let full = error_response(byte_budget::no_capacity(), api);
                return Either::Left(ready(Ok(self.with_headers(full, request_info))));
            }
        }
        let request_auth = RequestAuth::new(&request, rule, self.port, self.client.clone());
        let response = self.serve(request, request_auth, capacity, api, kind, request_info);
        Either::Right(Box::pin(response.inspect(move |_| drop(open))))
    }
}

/// Records a rejected request in the metrics, if it has an operation label.
fn count_rejection(router: &Router, operation: Option<&'static str>) {
    let code = ErrorCode::Overloaded.as_str();
    if let Some(label) = operation {
        router.metrics.count_request(label, code, Duration::ZERO);
    }
}

/// Returns whether an operation's response grows with the amount of matching data.
fn has_unbounded_response(label: &str) -> bool {
    matches!(label, "range" | "txn")
}

fn changes_cluster(path: &str) -> bool {
    rest::changes_cluster(path) || grpc::changes_cluster(path)
}

/// Classifies the response to a request for the byte budget.
fn response_kind(method: &Method, path: &str) -> ResponseKind {
    match operation(method, path) {
        Some("get" | "range") => ResponseKind::Read,
        Some(_) => ResponseKind::Written,
        // Operations such as a leadership transfer have side effects, although they use no slot.
        None if changes_cluster(path) => ResponseKind::Written,
        None if WATCHES.contains(&path) => ResponseKind::Watch,
        None if DATA_READS.iter().any(|start| path.starts_with(start)) => ResponseKind::Read,
        None if DATA_WRITES.iter().any(|start| path.starts_with(start)) => {
            if method.is_safe() {
                ResponseKind::Read
            } else {
                ResponseKind::Written
            }
        }
        None if path == "/v1/auth" && !method.is_safe() => ResponseKind::Written,
        None => ResponseKind::Status,
    }
}

/// Reserves capacity for a response, or replaces it with an error. The request was already counted in the metrics when
/// it was executed.
fn with_capacity(router: &Router, response: Response<Body>, api: Api, kind: ResponseKind) -> Response<ResponseBody> {
    let (head, body) = response.into_parts();
    let body = match kind {
        ResponseKind::Watch => ResponseBody::for_watch(body, &router.watch_bytes),
        _ => ResponseBody::with_capacity(body, &router.response_bytes, kind),
    };
    match body {
        Some(body) => Response::from_parts(head, body),
        None => error_response(responses::no_capacity(), api),
    }
}

impl Gate {
    /// Passes an authorized request to its handler.
    async fn route(&self, mut request: Request<Body>, caller: &Caller) -> Result<Response<Body>, Infallible> {
        if let Some(app) = self.rest.as_ref().filter(|_| rest::direct::matches(&request)) {
            return Ok(rest::direct::serve(app, caller, request).await);
        }
        request.extensions_mut().insert(caller.clone());
        self.routes.call(request).await
    }

    /// Authorizes and serves an admitted request. `capacity` is held until the handler returns.
    fn serve<B: ReceivedBody>(
        &self,
        request: Request<B>,
        request_auth: RequestAuth,
        capacity: Option<Arc<RequestCapacity>>,
        api: Api,
        kind: ResponseKind,
        request_info: RequestInfo,
    ) -> impl Future<Output = Result<Response<ResponseBody>, Infallible>> + use<B> {
        let until = Instant::now() + self.body_limit;
        let body_capacity = capacity.clone();
        let mut metered = Metered::request(request, body_capacity, until);
        let encoding = match self.port {
            Port::Grpc | Port::Etcd => Encoding::take(metered.headers_mut()),
            Port::Rest => None,
        };
        let request = match encoding {
            None => metered.map(Body::new),
            Some(encoding) => {
                let (capacity, max) = (capacity.clone(), self.router.body_bytes_max());
                metered.map(|body| Body::new(Inflated::new(body, encoding, capacity, max)))
            }
        };
        let request = request.map(|body| request_auth.check_at_end(&self.router, body));
        let gate = self.clone();
        let open_request = OpenRequest::start();
        async move {
            let entry = match request_auth.authorize(&gate.router).await {
                Ok(entry) => entry,
                Err(error) => {
                    return Ok(gate.with_headers(error_response(error, gate.port.into()), request_info));
                }
            };
            let mut response = pauses::serve(gate.connected_at, gate.route(request, &request_auth.caller)).await?;
            drop(capacity);
            RequestAuth::log_outcome(entry, &response);
            if api == Api::Grpc
                && let Some(error) = grpc::error_without_details(&gate.router, response.headers())
            {
                response = ApiError::to_status(&error).into_http();
            }
            let reply = with_capacity(&gate.router, response, api, kind).map(|reply| reply.for_request(open_request));
            Ok(gate.with_headers(reply, request_info))
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Api {
    Rest,
    Grpc,
}

impl From<Port> for Api {
    fn from(port: Port) -> Api {
        match port {
            Port::Rest => Api::Rest,
            Port::Grpc | Port::Etcd => Api::Grpc,
        }
    }
}

/// Returns the request's `operation` label for metrics, or `None` if it uses no slot.
fn operation(method: &Method, path: &str) -> Option<&'static str> {
    if let Some(call) = path.strip_prefix("/mareedb.v1.Kv/") {
        return match call {
            "Put" => Some("put"),
            "Get" => Some("get"),
            "Delete" => Some("delete"),
            "Range" | "Count" | "Versions" => Some("range"),
            "DeleteRange" => Some("delete"),
            "Txn" => Some("txn"),
            _ => None,
        };
    }
    if path == rest::TXN {
        return (method == Method::POST).then_some("txn");
    }
    match path.strip_prefix(rest::KEYS)? {
        "" | "/" if method == Method::GET => Some("range"),
        "" if method == Method::DELETE => Some("delete"),
        key if !key.starts_with('/') => None,
        _ if method == Method::GET => Some("get"),
        _ if method == Method::PUT => Some("put"),
        _ if method == Method::DELETE => Some("delete"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::router::tests::TestNode;
    use http::StatusCode;
    use mareedb_config::Config;

    #[test]
    fn only_key_value_requests_are_shed() {
        let cases = [
            (Method::PUT, "/v1/kv/a", Some("put")),
            (Method::GET, "/v1/kv/a/b", Some("get")),
            (Method::DELETE, "/v1/kv/%2F", Some("delete")),
            (Method::GET, "/v1/kv", Some("range")),
            (Method::GET, "/v1/kv/", Some("range")),
            (Method::POST, "/v1/txn", Some("txn")),
            (Method::POST, "/mareedb.v1.Kv/Range", Some("range")),
            // Unknown routes, and those that an operator needs most under overload.
            (Method::POST, "/v1/kv/a", None),
            (Method::GET, "/v1/txn", None),
            (Method::GET, "/v1/kvx", None),
            (Method::GET, "/v1/cluster", None),
            (Method::GET, "/metrics", None),
            (Method::POST, "/mareedb.v1.Kv/Nothing", None),
            (Method::POST, "/mareedb.v1.Cluster/Status", None),
            (Method::POST, "/grpc.health.v1.Health/Check", None),
        ];
        for (method, path, expected) in cases {
            assert_eq!(operation(&method, path), expected, "{method} {path}");
        }
    }

    #[test]
    fn only_read_responses_may_be_rejected() {
        let cases = [
            (Method::GET, "/v1/kv/a", ResponseKind::Read),
            (Method::GET, "/v1/kv", ResponseKind::Read),
            (Method::POST, "/mareedb.v1.Kv/Range", ResponseKind::Read),
            (Method::PUT, "/v1/kv/a", ResponseKind::Written),
            (Method::DELETE, "/v1/kv/a", ResponseKind::Written),
            (Method::POST, "/mareedb.v1.Kv/Txn", ResponseKind::Written),
            (Method::POST, "/v1/cluster/transfer-leadership", ResponseKind::Written),
            (Method::POST, "/mareedb.v1.Cluster/TransferLeadership", ResponseKind::Written),
            (Method::GET, "/v1/locks/a", ResponseKind::Read),
            (Method::POST, "/v1/locks/a", ResponseKind::Written),
            (Method::POST, "/v1/auth", ResponseKind::Written),
            (Method::GET, "/v1/auth", ResponseKind::Status),
            (Method::GET, "/v1/cluster", ResponseKind::Status),
            (Method::GET, "/v1/cluster/elections", ResponseKind::Status),
            (Method::POST, "/mareedb.v1.Cluster/Status", ResponseKind::Status),
            (Method::GET, "/metrics", ResponseKind::Status),
        ];
        for (method, path, expected) in cases {
            let kind = response_kind(&method, path);
            assert_eq!(kind, expected, "{method} {path}");
        }
    }

    #[test]
    fn single_key_read_needs_no_capacity_for_the_largest_response() {
        let router = TestNode::new(Config::default()).router;
        let max = router.response_bytes.max();
        assert!(!router.is_response_budget_full());
        assert!(router.response_bytes.reserve(max - router.body_bytes_max(), max));
        assert!(router.is_response_budget_full());
        for (label, rejected) in [("get", false), ("range", true), ("txn", true), ("put", false)] {
            assert_eq!(has_unbounded_response(label), rejected, "{label}");
        }
        let response = || Response::new(Body::from("v"));
        assert!(router.response_bytes.reserve(router.body_bytes_max(), max));
        let status = |kind| with_capacity(&router, response(), Api::Rest, kind).status();
        assert_eq!(status(ResponseKind::Read), StatusCode::OK);
        assert!(router.response_bytes.reserve(max, max.saturating_mul(2)));
        assert_eq!(status(ResponseKind::Read), StatusCode::TOO_MANY_REQUESTS);
        assert_eq!(status(ResponseKind::Written), StatusCode::OK);
        assert_eq!(router.response_bytes.rejections(), 1);
    }
}
