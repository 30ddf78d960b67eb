//! Passes the requests that hyper and h2 receive on any port through the pipeline, and on to the port's API.

use super::Port;
use super::client_stream::Requests;
use super::serving::KEEP_ALIVE;
use crate::auth::{Caller, Client, Locality, Transport};
use crate::etcd::{EtcdApi, Format, Target};
use crate::grpc;
use crate::grpc::decompression::{Encoding, Inflated};
use crate::limits::memory::{Reservation, Sizes};
use crate::limits::pauses::{self, ConnectedAt};
use crate::limits::requests::Metered;
use crate::limits::responses::{self, OpenRequest, ResponseBody, ResponseKind};
use crate::pipeline::{self, GRPC_PATHS, Operation, Protocol, Rejection, RequestAuth, operation};
use crate::rest::{self, RestApi};
use crate::router::Router;
use axum::body::Body;
use bytes::Bytes;
use futures::future::{BoxFuture, Either, FutureExt, Ready, ready};
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, StatusCode, Version, header};
use http_body_util::BodyExt;
use hyper::service::Service;
use mareedb_api::ApiError;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tower::ServiceExt;

type Served = Result<Response<ResponseBody>, Infallible>;

/// The handlers of a port.
#[derive(Clone)]
pub(crate) enum Api {
    Rest(Arc<RestApi>),
    Grpc(axum::Router),
    Etcd { calls: Arc<EtcdApi>, health: axum::Router },
}

/// The service that receives the requests of one connection.
#[derive(Clone)]
pub struct Gate {
    router: Arc<Router>,
    api: Api,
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
    /// Creates the middleware for a port. Each connection gets its own clone.
    pub(crate) fn new(api: Api, router: Arc<Router>) -> Gate {
        let overloaded = router.overloaded().to_status().into_http::<Body>();
        let body_limit = Duration::from_millis(router.config.limits.timeout_ms_max);
        let connected_at = router.pauses.connected_now();
        Gate {
            router,
            api,
            overloaded_headers: Arc::new(overloaded.headers().clone()),
            body_limit,
            connected_at,
            requests: Arc::default(),
            // This placeholder is replaced once the client is identified.
            client: Arc::new(Client::remote(Transport::Plain)),
        }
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
        match self.api {
            Api::Rest(_) => Port::Rest,
            Api::Grpc(_) => Port::Grpc,
            Api::Etcd { .. } => Port::Etcd,
        }
    }

    pub(super) fn etcd_api(&self) -> Option<Arc<EtcdApi>> {
        if let Api::Etcd { calls, .. } = &self.api { Some(calls.clone()) } else { None }
    }

    pub(super) fn sizes(&self) -> &Sizes {
        &self.router.memory.sizes
    }

    /// Returns the client that opened the connection.
    pub fn client(&self) -> &Arc<Client> {
        &self.client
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
        let mut response = error_response(error, Protocol::Rest);
        *response.status_mut() = StatusCode::UNSUPPORTED_MEDIA_TYPE;
        response
    }

    fn rejected(&self, rejection: Rejection, protocol: Protocol, etcd: Option<Target>) -> Response<ResponseBody> {
        match (rejection, etcd) {
            (rejection, Some(target)) => target.rejected(&self.router, rejection.into_error(&self.router)),
            (Rejection::NoSlot, None) if protocol == Protocol::Grpc => {
                let mut response = Response::new(ResponseBody::small(Body::empty()));
                *response.headers_mut() = (*self.overloaded_headers).clone();
                response
            }
            (rejection, None) => error_response(rejection.into_error(&self.router), protocol),
        }
    }

    /// Returns the protocol and the operation of a request, and its target if it belongs to the etcd API.
    fn classify<B>(&self, request: &Request<B>) -> (Protocol, Operation, Option<Target>) {
        let path = request.uri().path();
        if let Api::Rest(api) = &self.api {
            return (Protocol::Rest, api.operations.find(request.method(), path), None);
        }
        // The etcd port shares only the health service with the gRPC port.
        let operation = operation::for_grpc(path);
        if self.port() == Port::Grpc || operation == operation::HEALTH {
            return (Protocol::Grpc, operation, None);
        }
        let target = Target::find(if is_grpc(request.headers()) { Format::Grpc } else { Format::Json }, path);
        (Protocol::Etcd, target.operation(), Some(target))
    }

    fn common_headers<B>(&self, request: &Request<B>, allows_cors: bool) -> CommonHeaders {
        let is_etcd = self.port() == Port::Etcd;
        let origin = rest::allowed_origin(&self.router, request.headers(), is_etcd).filter(|_| allows_cors).cloned();
        CommonHeaders {
            router: self.router.clone(),
            requests: self.requests.clone(),
            version: request.version(),
            origin,
            is_from_script: request.headers().contains_key("x-requested-with"),
        }
    }
}

/// Determines the headers that every response gets, even a rejection.
struct CommonHeaders {
    router: Arc<Router>,
    requests: Arc<Requests>,
    version: Version,
    /// The request's origin, if it is allowed.
    origin: Option<HeaderValue>,
    /// Whether a page has sent the request, and asks for credentials itself.
    is_from_script: bool,
}

impl CommonHeaders {
    /// Adds the keep-alive and CORS headers, and appends `OPTIONS` to `Allow`.
    fn add_to(self, mut response: Response<ResponseBody>) -> Response<ResponseBody> {
        if let Some(origin) = self.origin {
            rest::add_cors_headers(response.headers_mut(), origin);
        }
        if let Some(challenge) =
            response.headers_mut().get_mut(header::WWW_AUTHENTICATE).filter(|_| self.is_from_script)
        {
            *challenge = HeaderValue::from_static("Bearer");
        }
        if let Some(allowed) = response.headers_mut().get_mut(header::ALLOW)
            && let Ok(methods) = allowed.to_str()
            && let Ok(with_options) = HeaderValue::try_from(format!("{methods},OPTIONS"))
        {
            *allowed = with_options;
        }
        // HTTP/2 manages the connection's lifetime with frames instead.
        if self.version < Version::HTTP_2 {
            self.requests.record_response(response.status());
            let headers = response.headers_mut();
            if self.router.shutdown.has_started() || self.requests.allows_only_one() {
                headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
            } else {
                headers.insert(const { HeaderName::from_static("keep-alive") }, HeaderValue::from_static(KEEP_ALIVE));
            }
        }
        response
    }
}

/// Returns whether a request has a gRPC content type.
fn is_grpc(headers: &HeaderMap) -> bool {
    let kind = headers.get(header::CONTENT_TYPE);
    kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

/// Converts the error of a native request into a response.
fn error_response(error: ApiError, protocol: Protocol) -> Response<ResponseBody> {
    let response = match protocol {
        Protocol::Rest => rest::failure(error),
        Protocol::Grpc | Protocol::Etcd => error.to_status().into_http(),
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
    type Future = Either<Ready<Served>, BoxFuture<'static, Served>>;

    fn call(&self, request: Request<B>) -> Self::Future {
        let (protocol, operation, etcd) = self.classify(&request);
        let (open, headers) = (self.requests.open(), self.common_headers(&request, protocol != Protocol::Grpc));
        if self.port() == Port::Grpc && !is_grpc(request.headers()) {
            return Either::Left(ready(Ok(headers.add_to(self.not_grpc()))));
        }
        // The body of an etcd request queues for memory later, where a native request is rejected.
        let reserves_body = etcd.is_none() && !request.body().is_end_stream();
        let admitted = match pipeline::admit(&self.router, &self.client, &operation, reserves_body) {
            Ok(admitted) => admitted,
            Err(rejection) => return Either::Left(ready(Ok(headers.add_to(self.rejected(rejection, protocol, etcd))))),
        };
        let mut auth = RequestAuth::new(&request, operation.rule, protocol, self.client.clone());
        if auth.caller.locality != Locality::Remote && rest::is_relayed(&self.router, &request) {
            auth.caller.locality = Locality::Remote;
        }
        let (Api::Etcd { calls, .. }, Some(target)) = (&self.api, etcd) else {
            let response = self.serve_native(request, protocol, operation.response, auth, admitted.capacity);
            return Either::Right(self.run(response, headers, open));
        };
        // Over HTTP/1, a stream's body continues after the response has started, and must not start the header timeout.
        let open = (request.version() < Version::HTTP_2).then(|| Arc::new(open));
        let (api, request) = (calls.clone(), request.map(|body| holding(body, open.clone())));
        Either::Right(self.run(async move { api.serve(target, request, auth, admitted).await }, headers, open))
    }
}

/// Returns a body that holds `guard` until it is dropped.
fn holding(body: impl ReceivedBody, guard: impl Send + 'static) -> Body {
    Body::new(body.map_err(move |error| {
        let _held = &guard;
        error
    }))
}

/// Reserves capacity for a response unless its handler has done so, or replaces it with an error. The request was
/// already counted in the metrics when it was executed.
fn with_capacity(
    router: &Router,
    response: Response<Body>,
    protocol: Protocol,
    kind: ResponseKind,
) -> Response<ResponseBody> {
    let (mut head, body) = response.into_parts();
    let body = match Reservation::take_from(&mut head.extensions) {
        Some(capacity) => Some(ResponseBody::reserved(body, &router.memory, capacity)),
        None => ResponseBody::new(body, &router.memory, kind),
    };
    match body {
        Some(body) => Response::from_parts(head, body),
        None => error_response(responses::no_capacity(), protocol),
    }
}

impl Gate {
    /// Runs a handler on behalf of this connection, and holds `guard` until it has responded.
    fn run(
        &self,
        handler: impl Future<Output = Response<ResponseBody>> + Send + 'static,
        headers: CommonHeaders,
        guard: impl Send + 'static,
    ) -> BoxFuture<'static, Served> {
        let open_request = OpenRequest::start();
        // ONCE-2: a write is rejected if its connection predates a pause.
        Box::pin(pauses::serve(self.connected_at, handler).map(move |response| {
            let _held = guard;
            Ok(headers.add_to(response.map(|body| body.for_request(open_request))))
        }))
    }

    /// Authorizes and serves an admitted request. `capacity` is held until the handler returns.
    fn serve_native<B: ReceivedBody>(
        &self,
        request: Request<B>,
        protocol: Protocol,
        kind: ResponseKind,
        auth: RequestAuth,
        capacity: Option<Arc<Reservation>>,
    ) -> impl Future<Output = Response<ResponseBody>> + use<B> {
        let (router, api) = (self.router.clone(), self.api.clone());
        let has_error_details = request.uri().path().starts_with(GRPC_PATHS);
        let mut metered = Metered::request(request, capacity.clone(), Instant::now() + self.body_limit);
        let encoding = if protocol == Protocol::Grpc { Encoding::take(metered.headers_mut()) } else { None };
        let request = metered.map(|body| match encoding {
            None => Body::new(body),
            Some(encoding) => Body::new(Inflated::new(body, encoding, capacity.clone(), router.body_bytes_max())),
        });
        let request = request.map(|body| auth.check_at_end(&router, body));
        async move {
            let entry = match async { auth.authorize(&router, router.deadline(0)?).await }.await {
                Ok(entry) => entry,
                Err(error) => return error_response(error, protocol),
            };
            let mut response = match api {
                Api::Rest(api) => api.serve(&auth.caller, request).await,
                Api::Grpc(routes) | Api::Etcd { health: routes, .. } => serve_grpc(routes, &auth.caller, request).await,
            };
            drop(capacity);
            RequestAuth::log_outcome(entry, &response);
            if has_error_details && let Some(error) = grpc::error_without_details(&router, response.headers()) {
                response = error.to_status().into_http();
            }
            with_capacity(&router, response, protocol, kind)
        }
    }
}

async fn serve_grpc(routes: axum::Router, caller: &Caller, mut request: Request<Body>) -> Response<Body> {
    request.extensions_mut().insert(caller.clone());
    let Ok(response) = routes.oneshot(request).await;
    response
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::memory::Class;
    use crate::router::tests::TestNode;
    use http::StatusCode;
    use mareedb_config::Config;

    #[test]
    fn a_full_budget_rejects_only_reads_that_have_reserved_nothing() {
        let router = TestNode::new(Config::default()).router;
        let reserved = router.memory.try_response(ResponseKind::Read, 1).unwrap();
        let _others = router.memory.fill(Class::Responses, 100);
        let client = Client::local(Transport::Plain);
        let operations = [operation::GET, operation::RANGE, operation::TXN, operation::PUT];
        assert!(operations.iter().all(|operation| pipeline::admit(&router, &client, operation, false).is_ok()));
        let response = || Response::new(Body::from("v"));
        let status = |kind| with_capacity(&router, response(), Protocol::Rest, kind).status();
        assert_eq!(status(ResponseKind::Read), StatusCode::OK);
        let _others = router.memory.fill(Class::Responses, 100);
        assert_eq!(status(ResponseKind::Read), StatusCode::TOO_MANY_REQUESTS);
        assert_eq!(status(ResponseKind::Written), StatusCode::OK);
        let mut charged = response();
        reserved.pass_to_body(charged.extensions_mut());
        assert_eq!(with_capacity(&router, charged, Protocol::Rest, ResponseKind::Read).status(), StatusCode::OK);
        assert_eq!(router.memory.rejections(), 1);
    }
}
