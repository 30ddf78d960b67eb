//! The REST handlers for listing, splitting and moving partitions.

use super::members::NoBody;
use super::query::Params;
use super::reply::{Failure, json};
use super::{App, Context};
use crate::pipeline::operation;
use crate::service::partitions;
use axum::extract::State;
use axum::response::Response;
use mareedb_api::{ApiError, v1};

pub(super) async fn list(State(app): State<App>, params: Params) -> Result<Response, Failure> {
    params.finish()?;
    Ok(json(&partitions::list(&app.router)?))
}

pub(super) async fn split(Context(app, caller): Context, NoBody(params): NoBody) -> Result<Response, Failure> {
    let request = v1::SplitRequest { key: params.bytes("key").unwrap_or_default(), timeout_ms: params.timeout_ms() };
    params.finish()?;
    let call = partitions::split(&app.services.cluster, &caller, request);
    Ok(json(&app.measure_call(&operation::SPLIT_PARTITION, call).await?))
}

pub(super) async fn move_one(Context(app, caller): Context, NoBody(params): NoBody) -> Result<Response, Failure> {
    let request = v1::MoveRequest {
        id: params
            .number("id")?
            .ok_or_else(|| ApiError::bad_request("id is missing: specify the partition to move"))?,
        from: params.text("from").unwrap_or_default(),
        to: params.text("to").unwrap_or_default(),
        leader: params.text("leader").unwrap_or_default(),
        unpin: params.flag("unpin")?,
        recover: params.flag("recover")?,
        lost: params.text("lost").iter().flat_map(|names| names.split_terminator(',')).map(String::from).collect(),
        timeout_ms: params.timeout_ms(),
    };
    params.finish()?;
    let call = partitions::move_partition(&app.services.cluster, &caller, request);
    Ok(json(&app.measure_call(&operation::MOVE_PARTITION, call).await?))
}
