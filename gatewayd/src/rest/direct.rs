//! Calls the handlers for gets and puts without axum's router, which clones and boxes a route for every request.

use super::layer::no_store;
use super::query::Params;
use super::reply::Failure;
use super::{App, KEYS, kv, screen_origin};
use crate::auth::Caller;
use axum::extract::Request;
use axum::http::Method;
use axum::response::{IntoResponse, Response};

/// Returns whether [`serve`] can serve a request.
pub(crate) fn matches(request: &Request) -> bool {
    let key = request.uri().path().strip_prefix(KEYS).and_then(|rest| rest.strip_prefix('/'));
    matches!(*request.method(), Method::GET | Method::PUT) && key.is_some_and(|key| !key.is_empty())
}

/// Returns the same response as [`super::routes`] would.
pub(crate) async fn serve(app: &App, caller: &Caller, request: Request) -> Response {
    if let Err(error) = screen_origin(&app.router, &request) {
        return Failure::from(error).into_response();
    }
    let response = match Params::of(request.uri(), app) {
        Ok(params) if request.method() == Method::GET => Box::pin(kv::get_key(app, caller, params, request)).await,
        Ok(params) => Box::pin(kv::put_key(app, caller, params, request)).await,
        Err(failure) => Err(failure),
    };
    no_store(response.into_response())
}
