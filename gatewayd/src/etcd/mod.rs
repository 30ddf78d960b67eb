//! The protocols of the etcd port: gRPC, and etcd's JSON gateway. Both carry the same protobuf messages, so a call is
//! implemented once, and only its framing depends on the [`Format`].
//!
//! tonic's generated servers are not used. They would retain two buffers per stream, report errors in words that etcd
//! clients do not know, and be compiled once for every call.

mod admission;
mod calls;
pub mod decoder;
mod format;
pub mod json;
mod long_lived;
mod probes;
mod streamed;
mod unary;
mod unsupported;

pub use format::Format;
pub(crate) use probes::Probe;

use crate::auth::{Caller, Client, Credential};
use crate::limits::request_queue::RequestQueue;
use crate::limits::responses::ResponseBody;
use crate::router::Router;
use crate::service::etcd::{EtcdError, EtcdService};
use axum::extract::Request;
use calls::{Call, Handler};
use decoder::Decoder;
use http::{HeaderValue, Method, StatusCode, header};
use std::sync::Arc;
use tokio::sync::Semaphore;
use tonic::Code;

/// The number of long-lived calls that a node accepts in addition to one for each watch.
const OTHER_LONG_LIVED_CALLS_MAX: usize = 1 << 16;

type Response = http::Response<ResponseBody>;

/// Serves the requests on the etcd port.
pub(crate) struct EtcdApi {
    router: Arc<Router>,
    service: Arc<EtcdService>,
    requests: RequestQueue,
    /// Bounds the memory of long-lived calls, which hold neither an admission slot nor body capacity.
    long_lived_calls: Arc<Semaphore>,
    /// Bounds the memory of the unary calls that wait for an admission slot.
    unary_calls: Semaphore,
}

/// One request for a known call.
struct Exchange<'a> {
    api: &'a EtcdApi,
    call: &'static Call,
    format: Format,
    caller: Caller,
}

impl EtcdApi {
    pub(crate) fn new(router: Arc<Router>, service: Arc<EtcdService>) -> Arc<EtcdApi> {
        let watches = usize::try_from(router.config.limits.watches_max).unwrap_or(usize::MAX);
        let calls = watches.saturating_add(OTHER_LONG_LIVED_CALLS_MAX).min(Semaphore::MAX_PERMITS);
        Arc::new(EtcdApi {
            unary_calls: admission::unary_places(&router.config),
            requests: RequestQueue::new(router.request_bytes.clone(), router.budgets.waiting_requests),
            router,
            service,
            long_lived_calls: Arc::new(Semaphore::new(calls)),
        })
    }

    /// Serves any request other than a [`Probe`]. The service authorizes each call.
    pub(crate) async fn serve(&self, request: Request, format: Format, client: Arc<Client>) -> Response {
        let path = request.uri().path();
        let Some(call) = Call::find(format, path) else {
            return format.error_response(unsupported::explain(format, path, self.router.config.server.rest_port));
        };
        if request.method() != Method::POST {
            return method_not_allowed(format, "POST");
        }
        let caller = Caller::new(client, Credential::from_etcd_headers(request.headers()));
        let exchange = Exchange { api: self, call, format, caller };
        let response = match call.handler {
            Handler::Unary(kind, handler) => exchange.unary(kind, handler, request).await,
            // Boxed, so that they do not enlarge the future of every unary call.
            Handler::Waiting(handler) => Box::pin(exchange.waiting(handler, request)).await,
            Handler::Stream(handler) => Box::pin(exchange.stream(handler, request)).await,
        };
        response.unwrap_or_else(|error| format.error_response(error.for_caller(&exchange.caller)))
    }
}

impl Exchange<'_> {
    fn decoder(&self, request: &mut Request) -> Decoder {
        let encoding = crate::grpc::decompression::Encoding::take(request.headers_mut());
        Decoder::new(self.format, self.call.method, encoding, self.api.router.body_bytes_max())
    }
}

fn method_not_allowed(format: Format, allowed: &'static str) -> Response {
    let error = EtcdError::Other(Code::Unimplemented, format!("this path accepts only {allowed} requests"));
    let mut response = format.error_response(error);
    *response.status_mut() = StatusCode::METHOD_NOT_ALLOWED;
    response.headers_mut().insert(header::ALLOW, HeaderValue::from_static(allowed));
    response
}
