//! The middleware in front of all routes, which sheds load early. While all slots are in use, key-value requests are
//! rejected before they are decoded. Shedding helps only if a rejection is much cheaper than a request.
//!
//! An admitted request acquires its slot after decoding and may still be rejected then. Its body consumes capacity as
//! it arrives and must be complete within the maximum request timeout. Its response holds capacity until the client has
//! read it. While the largest possible response would not fit, range reads and transactions are rejected too.
//! Single-key reads are not, because capacity for small responses lasts longer.

mod authorization;
pub mod decompression;
mod route_rules;
mod slow_body;

use super::client_stream::Requests;
use super::{KEEP_ALIVE, Port};
use crate::auth::{Client, Transport};
use crate::grpc;
use crate::limits::byte_budget::{self, Metered, RequestCapacity};
use crate::limits::pauses::{self, ConnectedAt};
use crate::limits::responses::{self, AnswerBody, AnswerKind, OpenRequest};
use crate::rest;
use crate::router::Router;
use crate::tls::needs_tls;
use authorization::Entrance;
use axum::body::Body;
use bytes::Bytes;
use decompression::{Encoding, Inflated};
use futures::future::{BoxFuture, Either, Ready, ready};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Version, header};
use hyper::service::Service;
use hyper_util::service::TowerToHyperService;
use mareedb_api::{ApiError, ErrorCode};
use mareedb_config::TlsMode;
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
struct Asked {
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
    /// The precomputed headers of the gRPC `OVERLOADED` response.
    refused: Arc<HeaderMap>,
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
        let refused = router.overloaded().to_status().into_http::<Body>();
        let body_limit = Duration::from_millis(router.config.limits.timeout_ms_max);
        let connected_at = router.pauses.connected_now();
        Gate {
            router,
            port,
            routes: TowerToHyperService::new(routes),
            refused: Arc::new(refused.headers().clone()),
            body_limit,
            connected_at,
            requests: Arc::default(),
            // This placeholder is replaced once the client is identified.
            client: Arc::new(Client { is_local: false, ..Client::local(Transport::Plain) }),
        }
    }

    /// Clones the middleware for a connection established at `connected_at`.
    pub fn for_connection(&self, connected_at: ConnectedAt) -> Gate {
        Gate { connected_at, requests: Arc::default(), ..self.clone() }
    }

    /// Sets the client once it has been identified.
    pub fn of(self, client: Arc<Client>) -> Gate {
        Gate { client, ..self }
    }

    /// Returns the port that accepted the connection.
    pub fn port(&self) -> Port {
        self.port
    }

    /// Returns the client that opened the connection.
    pub fn client(&self) -> &Arc<Client> {
        &self.client
    }

    /// Returns whether the connection is plaintext although this node requires TLS.
    pub fn lacks_tls(&self) -> bool {
        self.client.transport == Transport::Plain && self.router.config.tls.mode == TlsMode::Required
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
    fn not_grpc(&self) -> Response<AnswerBody> {
        let what = "this port serves only gRPC (HTTP/2, application/grpc)";
        let way_out = format!("REST and the console are on port {}.", self.router.config.server.rest_port);
        let error = ApiError::bad_request(what).with_remedy(way_out);
        let mut response = error_answer(error, Api::Rest);
        *response.status_mut() = StatusCode::UNSUPPORTED_MEDIA_TYPE;
        response
    }

    /// Adds the keep-alive and CORS headers, and appends `OPTIONS` to `Allow`. Rejections get these headers too.
    fn with_headers(
        &self,
        mut response: Response<AnswerBody>,
        Asked { version, origin }: Asked,
    ) -> Response<AnswerBody> {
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
            self.requests.answered(response.status());
            let headers = response.headers_mut();
            if self.router.shutdown.has_begun() {
                headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
            } else {
                headers.insert("keep-alive", HeaderValue::from_static(KEEP_ALIVE));
            }
        }
        response
    }

    /// Builds the response for when all slots are in use. For gRPC it reuses precomputed headers.
    fn overloaded(&self, api: Api) -> Response<AnswerBody> {
        match api {
            Api::Rest => error_answer(self.router.overloaded(), api),
            Api::Grpc => {
                let mut response = Response::new(AnswerBody::small(Body::empty()));
                *response.headers_mut() = (*self.refused).clone();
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
fn error_answer(error: ApiError, api: Api) -> Response<AnswerBody> {
    let answer = match api {
        Api::Rest => rest::failure(error),
        Api::Grpc => error.to_status().into_http(),
    };
    answer.map(AnswerBody::small)
}

/// The body of a request, as hyper or h2 receives it.
pub trait ReceivedBody:
    hyper::body::Body<Data = Bytes, Error: std::error::Error + Send + Sync> + Unpin + Send + 'static
{
}

impl ReceivedBody for hyper::body::Incoming {}

impl<B: ReceivedBody> Service<Request<B>> for Gate {
    type Response = Response<AnswerBody>;
    type Error = Infallible;
    type Future = Either<
        Ready<Result<Response<AnswerBody>, Infallible>>,
        BoxFuture<'static, Result<Response<AnswerBody>, Infallible>>,
    >;

    fn call(&self, mut request: Request<B>) -> Self::Future {
        let open = self.requests.open();
        let origin = rest::allowed_origin(&self.router, request.headers()).filter(|_| self.port == Port::Rest);
        let asked = Asked { version: request.version(), origin: origin.cloned() };
        if self.port == Port::Grpc && !is_grpc(request.headers()) {
            return Either::Left(ready(Ok(self.with_headers(self.not_grpc(), asked))));
        }
        let path = request.uri().path();
        let operation = operation(request.method(), path);
        let kind = answer_kind(request.method(), path);
        let api = if path.starts_with(grpc::PATHS) { Api::Grpc } else { Api::Rest };
        let rule = match self.port {
            Port::Grpc => route_rules::of_call(path),
            Port::Rest => route_rules::of_route(request.method(), path),
        };
        if rule != Rule::Health {
            if self.lacks_tls() {
                return Either::Left(ready(Ok(self.with_headers(error_answer(needs_tls(), self.port.into()), asked))));
            }
            self.client.count_if_plain(&self.router.peers().tls.plain);
        }
        // BFT-20: otherwise one node could act as a client of all others and issue their approvals.
        if self.router.is_bft() && !self.client.is_local && changes_cluster(path) {
            let error = ApiError::new(
                ErrorCode::Forbidden,
                "the request was not executed: in BFT mode a node accepts administrative commands only from its own machine",
            );
            let error = error.with_remedy("Log in to that machine and run the command without --endpoint.");
            return Either::Left(ready(Ok(self.with_headers(error_answer(error, api), asked))));
        }
        // The order matters, because `is_full` counts a rejection.
        if operation.is_some() && self.router.admission.is_full() {
            count_refusal(&self.router, operation);
            return Either::Left(ready(Ok(self.with_headers(self.overloaded(api), asked))));
        }
        if operation.is_some_and(has_unbounded_answer) && self.router.answer_bytes_are_full() {
            count_refusal(&self.router, operation);
            let full = error_answer(responses::no_capacity(), api);
            return Either::Left(ready(Ok(self.with_headers(full, asked))));
        }
        let mut capacity = None;
        if !request.body().is_end_stream() {
            capacity = self.router.request_bytes.take_request();
            if capacity.is_none() {
                count_refusal(&self.router, operation);
                let full = error_answer(byte_budget::no_capacity(), api);
                return Either::Left(ready(Ok(self.with_headers(full, asked))));
            }
        }
        let entrance = Entrance::new(&mut request, rule, self.port, self.client.clone());
        let answer = self.serve(request, entrance, capacity, api, kind, asked);
        Either::Right(Box::pin(async move {
            let _open = open;
            answer.await
        }))
    }
}

/// Records a rejected request in the metrics, if it has an operation label.
fn count_refusal(router: &Router, operation: Option<&'static str>) {
    let code = ErrorCode::Overloaded.as_str();
    if let Some(what) = operation {
        router.metrics.count_request(what, code, Duration::ZERO);
    }
}

/// Returns whether an operation's response grows with the amount of matching data.
fn has_unbounded_answer(what: &str) -> bool {
    matches!(what, "range" | "txn")
}

fn changes_cluster(path: &str) -> bool {
    rest::changes_cluster(path) || grpc::changes_cluster(path)
}

/// Classifies the response to a request for the byte budget.
fn answer_kind(method: &Method, path: &str) -> AnswerKind {
    match operation(method, path) {
        Some("get" | "range") => AnswerKind::Read,
        Some(_) => AnswerKind::Written,
        // Operations such as a leadership transfer have side effects, although they use no slot.
        None if changes_cluster(path) => AnswerKind::Written,
        None if WATCHES.contains(&path) => AnswerKind::Watch,
        None if DATA_READS.iter().any(|start| path.starts_with(start)) => AnswerKind::Read,
        None if DATA_WRITES.iter().any(|start| path.starts_with(start)) => {
            if method.is_safe() {
                AnswerKind::Read
            } else {
                AnswerKind::Written
            }
        }
        None if path == "/v1/auth" && !method.is_safe() => AnswerKind::Written,
        None => AnswerKind::Status,
    }
}

/// Reserves capacity for a response, or replaces it with an error. The request was already counted in the metrics when
/// it was executed.
fn with_capacity(router: &Router, answer: Response<Body>, api: Api, kind: AnswerKind) -> Response<AnswerBody> {
    let (head, body) = answer.into_parts();
    let body = match kind {
        AnswerKind::Watch => AnswerBody::of_watch(body, &router.watch_bytes),
        _ => AnswerBody::with_capacity(body, &router.answer_bytes, kind),
    };
    match body {
        Some(body) => Response::from_parts(head, body),
        None => error_answer(responses::no_capacity(), api),
    }
}

impl Gate {
    /// Authorizes and serves an admitted request. `capacity` is held until the handler returns.
    fn serve<B: ReceivedBody>(
        &self,
        request: Request<B>,
        entrance: Entrance,
        capacity: Option<Arc<RequestCapacity>>,
        api: Api,
        kind: AnswerKind,
        asked: Asked,
    ) -> impl Future<Output = Result<Response<AnswerBody>, Infallible>> + use<B> {
        let until = Instant::now() + self.body_limit;
        let body_capacity = capacity.clone();
        let mut metered = Metered::request(request, body_capacity, until);
        let encoding = match self.port {
            Port::Grpc => Encoding::take(metered.headers_mut()),
            Port::Rest => None,
        };
        let request = match encoding {
            None => metered.map(Body::new),
            Some(encoding) => {
                let (capacity, max) = (capacity.clone(), self.router.body_bytes_max());
                metered.map(|body| Body::new(Inflated::new(body, encoding, capacity, max)))
            }
        };
        let answer = self.routes.call(request.map(|body| entrance.check_at_end(&self.router, body)));
        let answer = pauses::serve(self.connected_at, answer);
        let gate = self.clone();
        let open_request = OpenRequest::begin();
        async move {
            // The handler does not run until its future is awaited below.
            let entry = match entrance.enter(&gate.router).await {
                Ok(entry) => entry,
                Err(error) => {
                    return Ok(gate.with_headers(error_answer(error, gate.port.into()), asked));
                }
            };
            let mut response = answer.await?;
            drop(capacity);
            Entrance::leave(entry, &response);
            if api == Api::Grpc
                && let Some(error) = grpc::error_without_details(&gate.router, response.headers())
            {
                response = ApiError::to_status(&error).into_http();
            }
            let answer =
                with_capacity(&gate.router, response, api, kind).map(|answer| answer.for_request(open_request));
            Ok(gate.with_headers(answer, asked))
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
            Port::Grpc => Api::Grpc,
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
    fn only_requests_for_keys_are_refused() {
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
    fn only_answers_of_reads_may_be_refused() {
        let cases = [
            (Method::GET, "/v1/kv/a", AnswerKind::Read),
            (Method::GET, "/v1/kv", AnswerKind::Read),
            (Method::POST, "/mareedb.v1.Kv/Range", AnswerKind::Read),
            (Method::PUT, "/v1/kv/a", AnswerKind::Written),
            (Method::DELETE, "/v1/kv/a", AnswerKind::Written),
            (Method::POST, "/mareedb.v1.Kv/Txn", AnswerKind::Written),
            (Method::POST, "/v1/cluster/transfer-leadership", AnswerKind::Written),
            (Method::POST, "/mareedb.v1.Cluster/TransferLeadership", AnswerKind::Written),
            (Method::GET, "/v1/locks/a", AnswerKind::Read),
            (Method::POST, "/v1/locks/a", AnswerKind::Written),
            (Method::POST, "/v1/auth", AnswerKind::Written),
            (Method::GET, "/v1/auth", AnswerKind::Status),
            (Method::GET, "/v1/cluster", AnswerKind::Status),
            (Method::GET, "/v1/cluster/elections", AnswerKind::Status),
            (Method::POST, "/mareedb.v1.Cluster/Status", AnswerKind::Status),
            (Method::GET, "/metrics", AnswerKind::Status),
        ];
        for (method, path, expected) in cases {
            let kind = answer_kind(&method, path);
            assert_eq!(kind, expected, "{method} {path}");
        }
    }

    #[test]
    fn a_key_is_read_without_capacity_for_the_largest_answer() {
        let router = TestNode::new(Config::default()).router;
        let max = router.answer_bytes.max();
        assert!(!router.answer_bytes_are_full());
        assert!(router.answer_bytes.take(max - router.body_bytes_max(), max));
        assert!(router.answer_bytes_are_full());
        for (what, refused) in [("get", false), ("range", true), ("txn", true), ("put", false)] {
            assert_eq!(has_unbounded_answer(what), refused, "{what}");
        }
        let answer = || Response::new(Body::from("v"));
        assert!(router.answer_bytes.take(router.body_bytes_max(), max));
        let status = |kind| with_capacity(&router, answer(), Api::Rest, kind).status();
        assert_eq!(status(AnswerKind::Read), StatusCode::OK);
        assert!(router.answer_bytes.take(max, max.saturating_mul(2)));
        assert_eq!(status(AnswerKind::Read), StatusCode::TOO_MANY_REQUESTS);
        assert_eq!(status(AnswerKind::Written), StatusCode::OK);
        assert_eq!(router.answer_bytes.refusals(), 1);
    }
}
