//! The protocols of the etcd port: gRPC, and etcd's JSON gateway. Both carry the same protobuf messages, so a call is
//! implemented once, and only its framing depends on the [`Format`].
//!
//! tonic's generated servers are not used. They would retain two buffers per stream, report errors in words that etcd
//! clients do not know, and be compiled once for every call.

mod calls;
pub mod decoder;
mod exchange;
mod format;
pub mod json;
mod long_lived;
pub mod nested_txn;
mod probes;
mod streamed;
mod unary;
mod unsupported;

pub use calls::UnaryCall;
pub use exchange::CallOptions;
pub use format::Format;
pub(crate) use unary::UnaryBody;

use crate::auth::Caller;
use crate::limits::byte_budget::ByteBudget;
use crate::limits::request_queue::RequestQueue;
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
use std::sync::Arc;
use tonic::{Code, Status};

type Response = http::Response<ResponseBody>;

/// Serves the requests on the etcd port.
pub(crate) struct EtcdApi {
    router: Arc<Router>,
    service: Arc<EtcdService>,
    requests: RequestQueue,
}

/// What a request on the etcd port addresses, and in which format.
#[derive(Clone, Copy)]
pub(crate) enum Target {
    Probe(Probe),
    Call(Format, &'static Call),
    Unknown(Format),
}

impl Target {
    pub(crate) fn find(format: Format, path: &str) -> Target {
        let call = Call::find(format, path).map(|call| Target::Call(format, call));
        call.or_else(|| Probe::at(path).map(Target::Probe)).unwrap_or(Target::Unknown(format))
    }

    pub(crate) fn operation(self) -> Operation {
        match self {
            Target::Probe(_) => operation::HEALTH,
            Target::Call(_, call) => call.operation,
            // The response only explains what to use instead.
            Target::Unknown(_) => operation::DOCUMENTATION,
        }
    }

    fn format(self) -> Format {
        match self {
            Target::Probe(_) => Format::Json,
            Target::Call(format, _) | Target::Unknown(format) => format,
        }
    }

    /// Returns the response to a request that the pipeline has not admitted.
    pub(crate) fn rejected(self, error: ApiError) -> Response {
        let must_resume =
            error.code == ErrorCode::Overloaded && self.operation().shedding == Shedding::ByLongLivedCalls;
        self.format().error_response(if must_resume { long_lived::out_of_memory() } else { error.into() })
    }
}

impl EtcdApi {
    pub(crate) fn new(router: Arc<Router>, service: Arc<EtcdService>) -> Arc<EtcdApi> {
        let requests = RequestQueue::new(router.request_bytes.clone(), router.budgets.waiting_requests);
        Arc::new(EtcdApi { router, service, requests })
    }

    /// Returns the budget for what has arrived of waiting requests.
    pub(crate) fn waiting_budget(&self) -> &Arc<ByteBudget> {
        self.requests.waiting_budget()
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
        // A page can also send gRPC's content type after DNS rebinding, but the browser then adds `Origin`.
        if format == Format::Json || request.headers().contains_key(header::ORIGIN) {
            match rest::screen_origin(&self.router, &request) {
                Ok(None) => {}
                Ok(Some(preflight)) => return preflight.map(ResponseBody::small),
                Err(error) => return format.error_response(error.into()),
            }
        }
        let Target::Call(_, call) = target else {
            let rest_port = self.router.config.server.rest_port;
            return format.error_response(unsupported::explain(format, request.uri().path(), rest_port));
        };
        if request.method() != Method::POST {
            return method_not_allowed(format, "POST");
        }
        let exchange = Exchange::new(self, call, format, auth, CallOptions::of(request.headers()));
        let response = match call.handler {
            Handler::Unary(handler) => exchange.unary(handler, request).await.map(|body| exchange.response(body)),
            Handler::Waiting(handler) => Box::pin(exchange.waiting(handler, request, admitted)).await,
            Handler::Stream(handler) => Box::pin(exchange.stream(handler, request, admitted)).await,
        };
        response.unwrap_or_else(|error| format.error_response(error.for_caller(&exchange.auth.caller)))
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
        response.map_err(|error| error.for_caller(&exchange.auth.caller).into())
    }
}

fn method_not_allowed(format: Format, allowed: &'static str) -> Response {
    let error = EtcdError::Other(Code::Unimplemented, format!("this path accepts only {allowed} requests"));
    let mut response = format.error_response(error);
    *response.status_mut() = StatusCode::METHOD_NOT_ALLOWED;
    response.headers_mut().insert(header::ALLOW, HeaderValue::from_static(allowed));
    response
}
