//! etcd's version and health endpoints. They need neither TLS nor credentials.

use super::format::json_response;
use super::{EtcdApi, Format, Response, method_not_allowed};
use crate::auth::ReadConsistency;
use crate::limits::byte_budget::no_capacity;
use crate::limits::responses::ResponseBody;
use axum::extract::Request;
use axum::response::IntoResponse;
use http::StatusCode;
use mareedb_api::ApiError;
use mareedb_api::etcd::{CLUSTER_VERSION, SERVER_VERSION};
use serde_json::json;
use std::time::Duration;
use tokio::time::Instant;

/// A node is unhealthy if it cannot read within this time, which allows for the restart of a daemon.
const READ_LIMIT: Duration = Duration::from_secs(2);

/// An endpoint that describes the node.
#[derive(Clone, Copy)]
pub(crate) enum Probe {
    Version,
    Health,
    /// Always succeeds, because the supervisor restarts failed daemons.
    Live,
    Ready,
}

impl Probe {
    pub(super) fn at(path: &str) -> Option<Probe> {
        match path {
            "/version" => Some(Probe::Version),
            "/health" => Some(Probe::Health),
            "/livez" => Some(Probe::Live),
            "/readyz" => Some(Probe::Ready),
            _ => None,
        }
    }
}

fn text_response(status: StatusCode, line: &str) -> Response {
    (status, format!("{line}\n")).into_response().map(ResponseBody::small)
}

impl EtcdApi {
    pub(super) async fn probe(&self, probe: Probe, request: Request) -> Response {
        if !request.method().is_safe() {
            return method_not_allowed(Format::Json, "GET");
        }
        let is_local = request.uri().query().is_some_and(|query| query.split('&').any(|it| it == "serializable=true"));
        let fresh = if is_local { ReadConsistency::Local } else { ReadConsistency::Linearizable };
        let (ok, unavailable) = (StatusCode::OK, StatusCode::SERVICE_UNAVAILABLE);
        match probe {
            Probe::Version => {
                json_response(ok, &json!({ "etcdserver": SERVER_VERSION, "etcdcluster": CLUSTER_VERSION }))
            }
            Probe::Health => match self.check_health(fresh).await {
                Ok(()) => json_response(ok, &json!({ "health": "true", "reason": "" })),
                Err(error) => json_response(unavailable, &json!({ "health": "false", "reason": error.message })),
            },
            Probe::Live => text_response(ok, "ok"),
            Probe::Ready => match self.check_health(fresh).await {
                Ok(()) => text_response(ok, "ok"),
                Err(error) => text_response(unavailable, &error.message),
            },
        }
    }

    async fn check_health(&self, fresh: ReadConsistency) -> Result<(), ApiError> {
        // Health checks use no admission slot, so this bounds their number.
        let _capacity = self.router.request_bytes.reserve_request().ok_or_else(no_capacity)?;
        self.service.check_health(fresh, Instant::now() + READ_LIMIT).await
    }
}
