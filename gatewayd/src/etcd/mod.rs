//! The protocols of the etcd port: gRPC, and etcd's JSON gateway. Both carry the same protobuf messages, so a call is
//! implemented once, and only its framing depends on the [`Format`].
//!
//! tonic's generated servers are not used. They would retain two buffers per stream, report errors in words that etcd
//! clients do not know, and be compiled once for every call.

mod action;
mod calls;
mod cross_site;
pub mod decoder;
mod exchange;
mod format;
pub mod json;
mod long_lived;
mod measurement;
mod metrics_page;
pub mod nested_txn;
mod probes;
mod streamed;
mod unary;
mod unsupported;
mod watch_reply;
mod wide;

pub use calls::UnaryCall;
pub use exchange::CallOptions;
pub use format::Format;
pub(crate) use unary::UnaryBody;

use crate::auth::Caller;
use crate::daemons::StatusPages;
use crate::limits::responses::ResponseBody;
use crate::pipeline::operation::{self, Shedding};
use crate::pipeline::{Admitted, Operation, RequestAuth};
use crate::rest;
use crate::router::Router;
use crate::service::etcd::{EtcdError, EtcdService};
use axum::extract::Request;
use bytes::Bytes;
use calls::{Call, Handler};
use exchange::Exchange;
use http::{HeaderValue, Method, StatusCode, header};
use mareedb_api::{ApiError, ErrorCode};
use probes::Probe;
use std::ops::ControlFlow;
use std::sync::Arc;
use tonic::{Code, Status};

type Response = http::Response<ResponseBody>;

/// Serves the requests on the etcd port.
pub(crate) struct EtcdApi {
    router: Arc<Router>,
    service: Arc<EtcdService>,
    status_pages: Arc<StatusPages>,
}

/// What a request on the etcd port addresses, and in which format.
#[derive(Clone, Copy)]
pub(crate) enum Target {
    Probe(Probe),
    Metrics,
    Call(Format, &'static Call),
    Unknown(Format),
}

impl Target {
    pub(crate) fn find(format: Format, path: &str) -> Target {
        let call = Call::find(format, path).map(|call| Target::Call(format, call));
        let page = || if path == "/metrics" { Some(Target::Metrics) } else { Probe::at(path).map(Target::Probe) };
        call.or_else(page).unwrap_or(Target::Unknown(format))
    }

    pub(crate) fn operation(self) -> Operation {
        match self {
            Target::Probe(_) => operation::HEALTH,
            Target::Metrics => operation::ETCD_METRICS,
            Target::Call(_, call) => call.operation,
            // The response only explains what to use instead.
            Target::Unknown(_) => operation::DOCUMENTATION,
        }
    }

    /// Returns whether a path belongs to the JSON gateway, even if it names no call.
    pub(crate) fn is_in_json_gateway(path: &str) -> bool {
        calls::json_route(path).is_some()
    }

    /// Returns whether this is a call whose request body is a stream of messages.
    pub(crate) fn is_stream(self) -> bool {
        matches!(self, Target::Call(_, Call { handler: Handler::Stream(_), .. }))
    }

    fn format(self) -> Format {
        match self {
            Target::Probe(_) | Target::Metrics => Format::Json,
            Target::Call(format, _) | Target::Unknown(format) => format,
        }
    }

    /// Returns the response to a request that the pipeline has not admitted.
    pub(crate) fn rejected(self, router: &Router, error: ApiError) -> Response {
        let must_resume =
            error.code == ErrorCode::Overloaded && self.operation().shedding == Shedding::ByLongLivedCalls;
        let error = if must_resume { long_lived::out_of_memory() } else { error.into() };
        if let Target::Call(_, call) = self {
            router.metrics.etcd_calls.count_rejection(call.index(), error.code());
        }
        self.format().error_response(error)
    }
}

impl EtcdApi {
    pub(crate) fn new(router: Arc<Router>, service: Arc<EtcdService>, status_pages: Arc<StatusPages>) -> Arc<EtcdApi> {
        Arc::new(EtcdApi { router, service, status_pages })
    }

    /// Serves an admitted request.
    pub(crate) async fn serve(
        &self,
        target: Target,
        request: Request,
        auth: RequestAuth,
        admitted: Admitted,
    ) -> Response {
        // The less frequent cases are boxed, so that they do not enlarge the future of every unary call.
        if let Target::Probe(probe) = target {
            return Box::pin(self.probe(probe, request)).await;
        }
        let format = target.format();
        let unlisted_origin = match self.screen_origin(target, &request, &auth.caller) {
            ControlFlow::Continue(origin) => origin,
            ControlFlow::Break(response) => return response,
        };
        if let Target::Metrics = target {
            return Box::pin(self.metrics_page(request.method().is_safe(), auth)).await;
        }
        let Target::Call(_, call) = target else {
            let rest_port = self.router.config.server.rest_port;
            return format.error_response(unsupported::explain(format, request.uri().path(), rest_port));
        };
        if request.method() != Method::POST {
            return method_not_allowed(format, "POST");
        }
        let mut exchange = Exchange::new(self, call, format, auth, CallOptions::of(request.headers()));
        exchange.is_cross_site = unlisted_origin.is_some();
        let response = match call.handler {
            Handler::Unary(handler) => exchange.unary(handler, request).await.map(|body| exchange.response(body)),
            Handler::Action(handler) => Box::pin(exchange.action(handler, request)).await,
            Handler::Waiting(handler) => Box::pin(exchange.waiting(handler, request, admitted)).await,
            Handler::Stream(handler) => Box::pin(exchange.stream(handler, request, admitted)).await,
        };
        let mut response = response
            .unwrap_or_else(|error| format.error_response(self.service.explain_denial(&exchange.auth.caller, error)));
        if let Some(origin) = unlisted_origin {
            rest::add_cors_headers(response.headers_mut(), origin);
        }
        response
    }

    /// Serves an admitted call whose whole body the fast path has received.
    pub(crate) async fn serve_unary(
        &self,
        call: UnaryCall,
        options: CallOptions,
        caller: Caller,
        body: Bytes,
    ) -> Result<UnaryBody, Status> {
        let (call, handler) = call.parts();
        let auth = RequestAuth::for_etcd(caller, call.operation.rule);
        let exchange = Exchange::new(self, call, Format::Grpc, auth, options);
        let response = exchange.unary(handler, Request::new(body.into())).await;
        response.map_err(|error| self.service.explain_denial(&exchange.auth.caller, error).into())
    }
}

fn method_not_allowed(format: Format, allowed: &'static str) -> Response {
    let error = EtcdError::Other(Code::Unimplemented, format!("this path accepts only {allowed} requests"));
    let mut response = format.error_response(error);
    *response.status_mut() = StatusCode::METHOD_NOT_ALLOWED;
    response.headers_mut().insert(header::ALLOW, HeaderValue::from_static(allowed));
    response
}
