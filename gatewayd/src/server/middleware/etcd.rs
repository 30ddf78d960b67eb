//! Admits the requests of the etcd port. [`EtcdApi`] then queues them for memory, where a native request would be
//! rejected.

use super::{Gate, Served, is_grpc};
use crate::auth::Client;
use crate::etcd::{EtcdApi, Format, Probe};
use crate::limits::responses::ResponseBody;
use crate::pipeline::{self, operation};
use crate::rest;
use crate::router::Router;
use axum::body::Body;
use axum::extract::Request;
use futures::future::BoxFuture;
use http::{Response, Version};
use http_body_util::BodyExt;
use mareedb_api::ApiError;
use std::sync::Arc;

impl Gate {
    pub(super) fn serve_etcd(&self, api: Arc<EtcdApi>, mut request: Request) -> BoxFuture<'static, Served> {
        let format = if is_grpc(request.headers()) { Format::Grpc } else { Format::Json };
        let headers = self.common_headers(&request, true);
        let http1_request = (request.version() < Version::HTTP_2).then(|| Arc::new(self.requests.open()));
        if let Some(guard) = http1_request.clone() {
            // A stream's body continues after the response has started, and must not start the header timeout.
            request = request.map(|body| holding(body, guard));
        }
        let (router, client) = (self.router.clone(), self.client.clone());
        let handler = async move {
            match Probe::at(request.uri().path()) {
                Some(probe) => Box::pin(api.probe(probe, request)).await,
                None => match admit(&router, &client, &request, format) {
                    Ok(None) => api.serve(request, format, client).await,
                    Ok(Some(preflight)) => preflight.map(ResponseBody::small),
                    Err(error) => format.error_response(error.into()),
                },
            }
        };
        self.run(handler, headers, http1_request)
    }
}

/// Admits a request and checks its origin. Returns the response if it is a CORS preflight request.
fn admit(
    router: &Router,
    client: &Client,
    request: &Request,
    format: Format,
) -> Result<Option<Response<Body>>, ApiError> {
    pipeline::admit(router, client, &operation::ETCD_CALL, false).map_err(|rejection| rejection.into_error(router))?;
    // A page can also send gRPC's content type after DNS rebinding, but the browser then adds `Origin`.
    if format == Format::Grpc && !request.headers().contains_key(http::header::ORIGIN) {
        return Ok(None);
    }
    rest::screen_origin(router, request)
}

/// Returns a body that holds `guard` until it is dropped.
fn holding(body: Body, guard: impl Send + 'static) -> Body {
    Body::new(body.map_err(move |error| {
        let _held = &guard;
        error
    }))
}
