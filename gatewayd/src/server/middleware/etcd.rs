//! The checks of the etcd port that depend on the connection: TLS, the browser's origin and pauses. [`EtcdApi`] applies
//! the limits, because they depend on the call.

use super::{Gate, RequestInfo, is_grpc};
use crate::etcd::{EtcdApi, Format, Probe};
use crate::limits::pauses;
use crate::limits::responses::{OpenRequest, ResponseBody};
use crate::rest;
use crate::tls::needs_tls;
use axum::body::Body;
use axum::extract::Request;
use futures::future::BoxFuture;
use http::{Response, Version};
use http_body_util::BodyExt;
use mareedb_api::ApiError;
use std::convert::Infallible;
use std::sync::Arc;

impl Gate {
    pub(super) fn serve_etcd(
        self,
        api: Arc<EtcdApi>,
        mut request: Request,
    ) -> BoxFuture<'static, Result<Response<ResponseBody>, Infallible>> {
        let format = if is_grpc(request.headers()) { Format::Grpc } else { Format::Json };
        let origin = rest::allowed_origin(&self.router, request.headers()).cloned();
        let request_info = RequestInfo { version: request.version(), origin };
        let http1_request = (request.version() < Version::HTTP_2).then(|| Arc::new(self.requests.open()));
        if let Some(guard) = http1_request.clone() {
            // A stream's body continues after the response has started, and must not start the header timeout.
            request = request.map(|body| holding(body, guard));
        }
        let open_request = OpenRequest::start();
        // ONCE-2
        Box::pin(pauses::serve(self.connected_at, async move {
            let response = match Probe::at(request.uri().path()) {
                Some(probe) => Box::pin(api.probe(probe, request)).await,
                None => match self.check_etcd(&request, format) {
                    Ok(None) => api.serve(request, format, self.client.clone()).await,
                    Ok(Some(preflight)) => preflight.map(ResponseBody::small),
                    Err(error) => format.error_response(error.into()),
                },
            };
            drop(http1_request);
            Ok(self.with_headers(response.map(|body| body.for_request(open_request)), request_info))
        }))
    }

    /// Checks a request's transport and origin. Returns the response if it is a CORS preflight request.
    fn check_etcd(&self, request: &Request, format: Format) -> Result<Option<Response<Body>>, ApiError> {
        if self.lacks_tls() {
            return Err(needs_tls());
        }
        self.client.count_if_plain(&self.router.peers().tls.plain);
        // A page can also send gRPC's content type after DNS rebinding, but the browser then adds `Origin`.
        if format == Format::Grpc && !request.headers().contains_key(http::header::ORIGIN) {
            return Ok(None);
        }
        rest::screen_origin(&self.router, request)
    }
}

/// Returns a body that holds `guard` until it is dropped.
fn holding(body: Body, guard: impl Send + 'static) -> Body {
    Body::new(body.map_err(move |error| {
        let _held = &guard;
        error
    }))
}
