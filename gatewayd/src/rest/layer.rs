//! The layer around every REST route. [`super::direct`] bypasses it, and must apply the same rules.
//! It implements [`Service`] directly, because axum's function middleware clones and
//! boxes the route several times per request.

use super::origin::screen_origin;
use super::reply::Failure;
use crate::router::Router;
use axum::extract::Request;
use axum::http::{HeaderValue, header};
use axum::response::{IntoResponse, Response};
use futures::future::{Either, MapOk, Ready, TryFutureExt, ready};
use std::sync::Arc;
use std::task::{Context, Poll};
use tower::Service;

/// Rejects requests from web pages whose origin is not allowed, and disables caching of the route's responses.
#[derive(Clone)]
pub(super) struct BrowserRules<S> {
    pub(super) router: Arc<Router>,
    pub(super) route: S,
}

type MapResponse = fn(Response) -> Response;

impl<S: Service<Request, Response = Response>> Service<Request> for BrowserRules<S> {
    type Response = Response;
    type Error = S::Error;
    type Future = Either<MapOk<S::Future, MapResponse>, Ready<Result<Response, S::Error>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.route.poll_ready(context)
    }

    fn call(&mut self, request: Request) -> Self::Future {
        match screen_origin(&self.router, &request) {
            Ok(None) => Either::Left(self.route.call(request).map_ok(no_store as MapResponse)),
            Ok(Some(preflight)) => Either::Right(ready(Ok(preflight))),
            Err(error) => Either::Right(ready(Ok(Failure::from(error).into_response()))),
        }
    }
}

/// Disables caching by default, because responses quickly become stale.
pub(super) fn no_store(mut response: Response) -> Response {
    response.headers_mut().entry(header::CACHE_CONTROL).or_insert(HeaderValue::from_static("no-store"));
    response
}
