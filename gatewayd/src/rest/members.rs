//! The REST handlers for membership changes.

use super::body::read_short_body;
use super::query::Params;
use super::reply::{Failure, json};
use super::{App, Context};
use crate::auth::Caller;
use crate::pipeline::{Operation, operation};
use crate::service::licence;
use axum::body::Body;
use axum::extract::{FromRequest, FromRequestParts, Path, Request, State};
use axum::http::request::Parts;
use axum::response::Response;
use mareedb_api::ApiError;
use mareedb_api::rest::{Jobs, Licence};
use mareedb_ipc::wire::stable::members::MembersAction;
use mareedb_licence::BYTES_MAX;

/// Extracts the query parameters and rejects any request body. If the body were silently ignored, a request with
/// `{"dry_run": true}` would really drain a node.
pub(super) struct NoBody(pub(super) Params);

impl FromRequest<App> for NoBody {
    type Rejection = Failure;
    async fn from_request(request: Request, app: &App) -> Result<NoBody, Failure> {
        let (mut parts, body) = request.into_parts();
        let params = Params::from_request_parts(&mut parts, app).await?;
        let deadline = app.router.deadline(params.timeout_ms())?;
        match read_short_body(body, 0, deadline).await? {
            Some(_) => Ok(NoBody(params)),
            None => Err(ApiError::bad_request(format!(
                "{} takes no body: pass parameters in the query string, as in ?timeout_ms=1000",
                parts.uri.path()
            ))
            .into()),
        }
    }
}

/// The node name from the request path.
pub(super) struct Name(String);

impl FromRequestParts<App> for Name {
    type Rejection = Failure;
    async fn from_request_parts(parts: &mut Parts, app: &App) -> Result<Name, Failure> {
        match Path::from_request_parts(parts, app).await {
            Ok(Path(name)) => Ok(Name(name)),
            Err(_) => Err(ApiError::bad_request("the node name in the path is not valid UTF-8").into()),
        }
    }
}

async fn change(
    app: &App,
    caller: &Caller,
    operation: &'static Operation,
    params: Params,
    action: MembersAction,
) -> Result<Response, Failure> {
    let deadline = app.router.deadline(params.timeout_ms())?;
    params.finish()?;
    let jobs = app.measure_call(operation, app.services.cluster.change_members(caller, action, deadline)).await?;
    Ok(json(&Jobs::from(&jobs)))
}

pub(super) async fn jobs(Context(app, caller): Context, params: Params) -> Result<Response, Failure> {
    change(&app, &caller, &operation::JOBS, params, MembersAction::Jobs).await
}

pub(super) async fn add(Context(app, caller): Context, NoBody(params): NoBody) -> Result<Response, Failure> {
    let action = MembersAction::Add {
        addr: params.text("addr").unwrap_or_default(),
        replaces: params.text("replace").unwrap_or_default(),
        reads_only: params.flag("reads_only")?,
    };
    change(&app, &caller, &operation::ADD_NODE, params, action).await
}

pub(super) async fn remove(
    Context(app, caller): Context,
    Name(name): Name,
    NoBody(params): NoBody,
) -> Result<Response, Failure> {
    let force = params.flag("force")?;
    change(&app, &caller, &operation::REMOVE_NODE, params, MembersAction::Remove { name, force }).await
}

pub(super) async fn cancel(
    Context(app, caller): Context,
    Name(name): Name,
    NoBody(params): NoBody,
) -> Result<Response, Failure> {
    change(&app, &caller, &operation::CANCEL_JOB, params, MembersAction::Cancel { name }).await
}

pub(super) async fn finalize(Context(app, caller): Context, NoBody(params): NoBody) -> Result<Response, Failure> {
    let (stay_open, deadline) = (params.flag("stay_open")?, app.router.deadline(params.timeout_ms())?);
    params.finish()?;
    let started = app.services.cluster.finalize(&caller, stay_open, deadline);
    Ok(json(&Jobs::from(&app.measure_call(&operation::FINALIZE, started).await?)))
}

/// Installs a licence. The request body is the unmodified licence file.
pub(super) async fn install_licence(
    Context(app, caller): Context,
    params: Params,
    body: Body,
) -> Result<Response, Failure> {
    let deadline = app.router.deadline(params.timeout_ms())?;
    params.finish()?;
    let file = read_short_body(body, BYTES_MAX, deadline).await?;
    let file =
        file.ok_or_else(|| ApiError::bad_request(format!("a licence file must be at most {BYTES_MAX} bytes")))?;
    let licence = app
        .measure_call(&operation::INSTALL_LICENCE, licence::install(&app.services.cluster, &caller, &file, deadline))
        .await?;
    Ok(json(&Licence::from(&licence)))
}

async fn set_drained(app: &App, name: &str, params: Params, drains: bool) -> Result<Response, Failure> {
    let request = mareedb_api::v1::DrainNodeRequest {
        name: name.into(),
        undrain: !drains,
        dry_run: params.flag("dry_run")?,
        move_replicas: drains && params.flag("move_replicas")?,
        timeout_ms: params.timeout_ms(),
    };
    let deadline = app.router.deadline(request.timeout_ms)?;
    params.finish()?;
    app.measure_call(&operation::DRAIN_NODE, app.services.cluster.drain(&request, deadline)).await?;
    Ok(json(&serde_json::json!({})))
}

pub(super) async fn drain(
    State(app): State<App>,
    Name(name): Name,
    NoBody(params): NoBody,
) -> Result<Response, Failure> {
    set_drained(&app, &name, params, true).await
}

pub(super) async fn undrain(
    State(app): State<App>,
    Name(name): Name,
    NoBody(params): NoBody,
) -> Result<Response, Failure> {
    set_drained(&app, &name, params, false).await
}
