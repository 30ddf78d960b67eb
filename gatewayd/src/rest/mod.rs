//! The REST API, built on axum.

mod auth;
mod bft;
mod body;
mod condition;
mod console;
mod conversion;
pub(crate) mod direct;
mod kv;
mod layer;
mod lease;
mod members;
mod metrics_page;
mod origin;
mod pages;
mod partitions;
pub mod query;
mod reply;
mod tamperlock;
pub mod token;
mod watch;

pub(crate) use body::expects_continue;
pub(crate) use conversion::convert;
pub(crate) use origin::{add_cors_headers, allowed_origin, screen_origin};
pub use pages::Manual;

use crate::console::Console;
use crate::daemons::StatusPages;
use crate::router::Router;
use crate::service::Services;
use crate::status;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{Method, StatusCode, Uri};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::{Route, delete, get, post, put};
use layer::BrowserRules;
use mareedb_api::rest::{ClusterStatus, Elections, NodeStatus, TransferAnswer};
use mareedb_api::{ApiError, ErrorCode};
use query::Params;
use reply::{Failure, json};
use std::sync::Arc;
use tower::layer::layer_fn;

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
    /// Records a response in the metrics under `operation`. An `async fn` would store the large future twice.
    fn measure<T>(
        &self,
        operation: &'static str,
        response: impl Future<Output = Result<T, Failure>>,
    ) -> impl Future<Output = Result<T, Failure>> {
        self.router.metrics.measure(operation, response, Failure::code)
    }

    /// Records a call of a service in the metrics under `operation`.
    fn measure_call<T>(
        &self,
        operation: &'static str,
        call: impl Future<Output = Result<T, ApiError>>,
    ) -> impl Future<Output = Result<T, ApiError>> {
        self.router.metrics.measure(operation, call, |error: &ApiError| error.code.as_str())
    }
}

/// The path for range requests. Appending `/{key}` addresses a single key.
pub(crate) const KEYS: &str = "/v1/kv";
/// The path for transactions.
pub(crate) const TXN: &str = "/v1/txn";
/// The path for watches.
pub(crate) const WATCH: &str = "/v1/watch";
/// The path of the lease collection.
pub(crate) const LEASES: &str = "/v1/leases";
/// The path prefix for locks, followed by the lock name.
pub(crate) const LOCKS: &str = "/v1/locks/";
/// The read-only paths below `/v1/cluster/`.
const READS: [&str; 6] = ["partitions", "overview", "history", "events", "elections", "jobs"];

/// Returns whether requests to `path` modify the cluster.
pub(crate) fn changes_cluster(path: &str) -> bool {
    let suffix = path.strip_prefix("/v1/cluster/");
    suffix.is_some_and(|suffix| !READS.contains(&suffix)) || tamperlock::MUTATIONS.contains(&path)
}

/// Builds all REST routes.
pub fn routes(app: App) -> axum::Router {
    let router = app.router.clone();
    axum::Router::new()
        .route(KEYS, get(kv::list).delete(kv::delete_range))
        .route(&format!("{KEYS}/"), get(kv::list))
        .route(&format!("{KEYS}/{{*key}}"), get(kv::get).put(kv::put).delete(kv::delete))
        .route(TXN, post(kv::txn))
        .route(WATCH, get(watch::watch))
        .route("/v1/retention", get(kv::retention).put(kv::retention).delete(kv::retention))
        .merge(lease::routes())
        .merge(auth::routes())
        .route("/v1/cluster", get(cluster))
        .route("/v1/cluster/overview", get(console::overview))
        .route("/v1/cluster/history", get(console::history))
        .route("/v1/cluster/events", get(console::events))
        .route("/v1/cluster/elections", get(elections))
        .route("/v1/cluster/transfer-leadership", post(transfer))
        .route("/v1/cluster/jobs", get(members::jobs))
        .route("/v1/cluster/jobs/{name}", delete(members::cancel))
        .route("/v1/cluster/nodes", post(members::add))
        .route("/v1/cluster/nodes/{name}", delete(members::remove))
        .route("/v1/cluster/nodes/{name}/drain", post(members::drain))
        .route("/v1/cluster/nodes/{name}/undrain", post(members::undrain))
        .route("/v1/cluster/finalize", post(members::finalize))
        .route("/v1/cluster/partitions", get(partitions::list))
        .route("/v1/cluster/partitions/split", post(partitions::split))
        .route("/v1/cluster/partitions/move", post(partitions::move_one))
        .route("/v1/cluster/licence", put(members::install_licence))
        .route("/v1/cluster/guards", put(bft::set_guard).delete(bft::remove_guard))
        .route("/v1/bft", get(bft::status))
        .merge(tamperlock::routes())
        .route("/v1/node", get(node))
        .route("/healthz", get(async || "ok\n"))
        .route("/readyz", get(ready))
        .route("/metrics", get(metrics))
        .route("/openapi.json", get(async || pages::openapi()))
        .route("/", get(async || Redirect::temporary("/cluster")))
        .route("/cluster", get(console::page))
        .route("/docs/{*page}", get(manual))
        .fallback(not_found)
        .method_not_allowed_fallback(method_not_allowed)
        .with_state(app)
        .layer(layer_fn(move |route: Route| BrowserRules { router: router.clone(), route }))
}

async fn not_found(method: Method, uri: Uri) -> Response {
    // `OPTIONS *` refers to the server as a whole.
    if method == Method::OPTIONS && uri.path() == "*" {
        return StatusCode::NO_CONTENT.into_response();
    }
    let message = format!("unknown path {}", uri.path());
    failure(ApiError::new(ErrorCode::NotFound, message).with_remedy("See /openapi.json for the available paths."))
}

/// Handles an unsupported method. axum adds the `Allow` header.
async fn method_not_allowed(method: Method, uri: Uri) -> Response {
    if method == Method::OPTIONS {
        return StatusCode::NO_CONTENT.into_response();
    }
    let message = format!("{} does not support {method}", uri.path());
    Failure::with_status(
        StatusCode::METHOD_NOT_ALLOWED,
        ApiError::bad_request(message).with_remedy("See /openapi.json for the supported methods."),
    )
    .into_response()
}

async fn cluster(
    State(app): State<App>,
    caller: axum::Extension<crate::auth::Caller>,
    params: Params,
) -> Result<Response, Failure> {
    params.finish()?;
    let mut status = app.console.status();
    app.router.redact_boundaries(&caller, &mut status).await;
    let document = ClusterStatus::from_proto(&status, params.encoding())
        .map_err(|error| ApiError::bad_request(error.to_string()))?;
    Ok(json(&document))
}

async fn elections(State(app): State<App>, params: Params) -> Result<Response, Failure> {
    params.finish()?;
    let deadline = app.router.deadline(params.timeout_ms())?;
    let response = app.measure_call("elections", status::elections::elections(&app.router, deadline)).await?;
    Ok(json(&Elections::from(&response)))
}

async fn transfer(State(app): State<App>, params: Params, body: Body) -> Result<Response, Failure> {
    let to = params.text("to");
    let deadline = app.router.deadline(params.timeout_ms())?;
    params.finish()?;
    // An ignored `{"to": ...}` would make the wrong node the leader. Any other body is ignored, as in every release.
    let body = body::read_short_body(body, 1 << 10, deadline).await?.unwrap_or_default();
    let to = to.or_else(|| Some(serde_json::from_slice::<serde_json::Value>(&body).ok()?["to"].as_str()?.to_owned()));
    let transfer = app.services.cluster.transfer_to(to.as_deref().unwrap_or_default(), deadline);
    let leader = app.measure_call("transfer_leadership", transfer).await?;
    Ok(json(&TransferAnswer { leader }))
}

async fn node(State(app): State<App>, params: Params) -> Result<Response, Failure> {
    params.finish()?;
    let status = status::node(&app.router, &app.status_pages)?;
    Ok(json(&NodeStatus::from(&status)))
}

/// Serves a page of the manual as unrendered text.
async fn manual(State(app): State<App>, Path(page): Path<String>) -> Response {
    match app.manual.iter().find(|(path, _)| *path == page) {
        Some((_, text)) => text.into_response(),
        None => failure(
            ApiError::new(ErrorCode::NotFound, format!("page docs/{page} was not found on this node"))
                .with_remedy("A node serves only part of the manual. Look in docs/ in the source repository."),
        ),
    }
}

async fn ready(State(app): State<App>) -> Response {
    match app.router.check_ready() {
        Ok(()) => "ready\n".into_response(),
        Err(error) => failure(error),
    }
}

async fn metrics(State(app): State<App>) -> String {
    metrics_page::text(&app.router, &app.services.watches, &app.status_pages)
}

/// Converts an error into an HTTP response.
pub(crate) fn failure(error: ApiError) -> Response {
    Failure::from(error).into_response()
}
