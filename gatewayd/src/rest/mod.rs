//! The REST API, built on axum. `routes/` declares the routes, and most other modules contain their handlers.

mod auth;
mod bft;
mod body;
mod condition;
mod console;
mod dispatch;
mod kv;
mod lease;
mod members;
mod metrics_page;
mod openapi;
mod origin;
mod partitions;
pub mod query;
mod reply;
mod route;
mod routes;
mod status;
mod tamperlock;
pub mod token;
mod watch;

pub(crate) use crate::limits::offloading::convert;
pub(crate) use body::expects_continue;
pub(crate) use dispatch::RestApi;
pub(crate) use metrics_page::text::Text;
pub(crate) use origin::{
    add_cors_headers, allowed_origin, is_proxy_header, is_relayed, preflight_response, screen_origin,
};

use crate::auth::Caller;
use crate::console::Console;
use crate::daemons::StatusPages;
use crate::pipeline::Operation;
use crate::router::Router;
use crate::service::Services;
use axum::Extension;
use axum::extract::FromRequestParts;
use axum::extract::rejection::ExtensionRejection;
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use mareedb_api::ApiError;
use reply::Failure;
use std::sync::Arc;

/// The pages of the manual, as pairs of the path below `docs/` and the text.
pub type Manual = &'static [(&'static str, &'static str)];

/// The state shared by all handlers.
#[derive(Clone)]
pub struct App {
    /// Routes and executes requests.
    pub router: Arc<Router>,
    pub(crate) services: Arc<Services>,
    /// The status pages of the other processes.
    pub status_pages: Arc<StatusPages>,
    /// Provides the cluster status and the console's data.
    pub console: Arc<Console>,
    /// The pages that are served at `/docs/`.
    pub manual: Manual,
}

impl App {
    /// Records a response in the metrics of `operation`. An `async fn` would store the large future twice.
    fn measure<T>(
        &self,
        operation: &'static Operation,
        response: impl Future<Output = Result<T, Failure>>,
    ) -> impl Future<Output = Result<T, Failure>> {
        self.router.metrics.measure(operation.label(), response, Failure::code)
    }

    /// Records a call of a service in the metrics of `operation`.
    fn measure_call<T>(
        &self,
        operation: &'static Operation,
        call: impl Future<Output = Result<T, ApiError>>,
    ) -> impl Future<Output = Result<T, ApiError>> {
        self.router.metrics.measure(operation.label(), call, |error: &ApiError| error.code.as_str())
    }
}

/// Extracts the shared state, and the caller that the pipeline has authorized.
struct Context(App, Caller);

impl FromRequestParts<App> for Context {
    type Rejection = ExtensionRejection;
    async fn from_request_parts(parts: &mut Parts, app: &App) -> Result<Context, ExtensionRejection> {
        let Extension(caller) = Extension::<Caller>::from_request_parts(parts, app).await?;
        Ok(Context(app.clone(), caller))
    }
}

/// The path for range requests. Appending `/{key}` addresses a single key.
const KEYS: &str = "/v1/kv";
/// The path prefix for locks, followed by the lock name.
const LOCKS: &str = "/v1/locks/";

/// Converts an error into an HTTP response.
pub(crate) fn failure(error: ApiError) -> Response {
    Failure::from(error).into_response()
}
