//! The REST handlers for status, leadership, readiness, metrics and the manual.

use super::query::Params;
use super::reply::{Failure, json};
use super::{App, Context, body, failure, metrics_page};
use crate::pipeline::operation;
use crate::status;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::response::{IntoResponse, Response};
use mareedb_api::rest::{ClusterStatus, Elections, FullNodeStatus, TransferAnswer};
use mareedb_api::{ApiError, ErrorCode};

pub(super) async fn cluster(Context(app, caller): Context, params: Params) -> Result<Response, Failure> {
    params.finish()?;
    let status = app.router.redacted(&caller, app.console.status().await).await;
    let document = ClusterStatus::from_proto(&status, params.encoding())
        .map_err(|error| ApiError::bad_request(error.to_string()))?;
    Ok(json(&document))
}

pub(super) async fn elections(State(app): State<App>, params: Params) -> Result<Response, Failure> {
    params.finish()?;
    let deadline = app.router.deadline(params.timeout_ms())?;
    let response = app.measure_call(&operation::ELECTIONS, status::elections::elections(&app.router, deadline)).await?;
    Ok(json(&Elections::from(&response)))
}

pub(super) async fn transfer(State(app): State<App>, params: Params, body: Body) -> Result<Response, Failure> {
    let to = params.text("to");
    let deadline = app.router.deadline(params.timeout_ms())?;
    params.finish()?;
    // An ignored `{"to": ...}` would make the wrong node the leader. Any other body is ignored, as in every release.
    let body = body::read_short_body(body, 1 << 10, deadline).await?.unwrap_or_default();
    let to = to.or_else(|| Some(serde_json::from_slice::<serde_json::Value>(&body).ok()?["to"].as_str()?.to_owned()));
    let transfer = app.services.cluster.transfer_to(to.as_deref().unwrap_or_default(), deadline);
    let leader = app.measure_call(&operation::TRANSFER_LEADERSHIP, transfer).await?;
    Ok(json(&TransferAnswer { leader }))
}

pub(super) async fn node(Context(app, caller): Context, params: Params) -> Result<Response, Failure> {
    params.finish()?;
    let status = app.router.redacted(&caller, status::node(&app.router, &app.status_pages)?).await;
    Ok(json(&FullNodeStatus::from(&status)))
}

/// Serves a page of the manual as unrendered text.
pub(super) async fn manual(State(app): State<App>, Path(page): Path<String>) -> Response {
    match app.manual.iter().find(|(path, _)| *path == page) {
        Some((_, text)) => text.into_response(),
        None => failure(
            ApiError::new(ErrorCode::NotFound, format!("page docs/{page} was not found on this node"))
                .with_remedy("A node serves only part of the manual. Look in docs/ in the source repository."),
        ),
    }
}

pub(super) async fn ready(State(app): State<App>) -> Response {
    match app.router.check_ready() {
        Ok(()) => "ready\n".into_response(),
        Err(error) => failure(error),
    }
}

pub(super) async fn metrics(State(app): State<App>) -> String {
    metrics_page::text(&app.router, &app.services.watches, &app.status_pages)
}
