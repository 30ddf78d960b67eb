//! Early load shedding: while all slots are taken, requests for keys are refused before they are decoded. A refusal must cost a small part
//! of what a request costs, or refusing does not help.
//!
//! A request that passes takes its slot once it is decoded, and may still be refused there. Until then its body takes capacity as it
//! arrives, and has the longest time that a request may ask for. Its answer takes capacity until the client has read it. While there is
//! none for the largest answer, ranges and transactions are refused, too; not reads of one key, since there is capacity for small answers
//! longer.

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

/// The paths of watches, which last and take no slot.
const WATCHES: [&str; 2] = [rest::WATCH, "/mareedb.v1.Kv/Watch"];
/// Paths, by their beginning, that read data and take their slot after the gate.
const DATA_READS: [&str; 4] =
    ["/mareedb.v1.Backups/Read", "/mareedb.v1.Leases/Look", "/mareedb.v1.Leases/List", "/mareedb.v1.Locks/Holders"];
/// The same that may write. Renewals are never refused for load: locks would be lost with them.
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

/// What the headers of a response depend on.
struct Asked {
    version: Version,
    /// The site of the page that asks, if `server.origins` allows it.
    origin: Option<HeaderValue>,
}

/// The routes of a port behind these checks, for one connection.
#[derive(Clone)]
pub struct Gate {
    router: Arc<Router>,
    port: Port,
    routes: TowerToHyperService<axum::Router>,
    /// The headers of `OVERLOADED` over gRPC, made once.
    refused: Arc<HeaderMap>,
    /// Time limit for the body of a request.
    body_limit: Duration,
    /// When the connection was made.
    connected_at: ConnectedAt,
    /// Counts the connection's requests.
    requests: Arc<Requests>,
    client: Arc<Client>,
}

impl Gate {
    /// For the routes of a port; each connection gets a gate of its own.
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
            // Until its connection is known.
            client: Arc::new(Client { is_local: false, ..Client::local(Transport::Plain) }),
        }
    }

    /// The gate of a connection that was made then.
    pub fn for_connection(&self, connected_at: ConnectedAt) -> Gate {
        Gate { connected_at, requests: Arc::default(), ..self.clone() }
    }

    /// The same, once it is known who has made the connection.
    pub fn of(self, client: Arc<Client>) -> Gate {
        Gate { client, ..self }
    }

    /// The port that the connection came to.
    pub fn port(&self) -> Port {
        self.port
    }

    /// Who has made the connection.
    pub fn client(&self) -> &Arc<Client> {
        &self.client
    }

    /// Whether the connection lacks TLS, which this node requires.
    pub fn lacks_tls(&self) -> bool {
        self.client.transport == Transport::Plain && self.router.config.tls.mode == TlsMode::Required
    }

    /// Counts the connection's requests.
    pub fn requests(&self) -> Arc<Requests> {
        self.requests.clone()
    }

    /// When the connection was made.
    pub fn connected_at(&self) -> ConnectedAt {
        self.connected_at
    }

    /// The answer to anything but gRPC on the port of gRPC.
    fn not_grpc(&self) -> Response<AnswerBody> {
        let what = "this port speaks gRPC (HTTP/2, application/grpc)";
        let way_out = format!("REST and the console are on port {}.", self.router.config.server.rest_port);
        let error = ApiError::bad_request(what).with_remedy(way_out);
        let mut response = error_answer(error, Api::Rest);
        *response.status_mut() = StatusCode::UNSUPPORTED_MEDIA_TYPE;
        response
    }

    /// Adds how long the connection stays open, `OPTIONS` where `Allow` lists methods, and the headers of CORS, also to rejections.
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
        // HTTP/2 has frames for it.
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

    /// The answer when all slots are taken, with headers that are made once over gRPC.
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

/// Whether a request is one of gRPC, by its content type.
fn is_grpc(headers: &HeaderMap) -> bool {
    let kind = headers.get(header::CONTENT_TYPE);
    kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

/// An error as an answer.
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
        // BFT-20: else a node could give the approvals of all others, as their client.
        if self.router.is_bft() && !self.client.is_local && changes_cluster(path) {
            let error = ApiError::new(
                ErrorCode::Forbidden,
                "in BFT mode a node takes orders only from its own machine; nothing was done",
            );
            let error = error.with_remedy("Log in there, and run the command without --endpoint.");
            return Either::Left(ready(Ok(self.with_headers(error_answer(error, api), asked))));
        }
        // In this order: looking whether it is full counts a refusal.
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

/// Counts a refused request, if it has an operation.
fn count_refusal(router: &Router, operation: Option<&'static str>) {
    let code = ErrorCode::Overloaded.as_str();
    if let Some(what) = operation {
        router.metrics.count_request(what, code, Duration::ZERO);
    }
}

/// Whether the answer of an operation is as large as what it finds.
fn has_unbounded_answer(what: &str) -> bool {
    matches!(what, "range" | "txn")
}

fn changes_cluster(path: &str) -> bool {
    rest::changes_cluster(path) || grpc::changes_cluster(path)
}

/// What the answer to a request is about.
fn answer_kind(method: &Method, path: &str) -> AnswerKind {
    match operation(method, path) {
        Some("get" | "range") => AnswerKind::Read,
        Some(_) => AnswerKind::Written,
        // A transfer of leadership has an effect, though it takes no slot.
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

/// The answer with its capacity, or an error. The request was counted when it was carried out.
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
    /// `capacity` is held until the request is answered.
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
            // The routes do nothing before `answer` is awaited.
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

/// The operation as which a request is counted; `None`: it takes no slot.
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
            // Nothing, or what an operator needs most under overload.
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
