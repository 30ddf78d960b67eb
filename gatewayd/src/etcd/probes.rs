//! etcd's version and health endpoints. They need neither TLS nor credentials.

use super::format::json_response;
use super::{EtcdApi, Format, Response, method_not_allowed};
use crate::auth::ReadConsistency;
use crate::limits::requests::no_capacity;
use crate::limits::responses::ResponseBody;
use crate::view::is_affected_by_quarantine;
use axum::extract::Request;
use axum::response::IntoResponse;
use http::StatusCode;
use mareedb_api::etcd::{CLUSTER_VERSION, SERVER_VERSION};
use mareedb_ipc::wire::ETCD_GROUP;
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
    Single(Check),
}

/// One of the conditions of `/readyz`.
#[derive(Clone, Copy)]
pub(crate) enum Check {
    DataCorruption,
    NonLearner,
    SerializableRead,
    LinearizableRead,
}

impl Check {
    const ALL: [Check; 4] =
        [Check::DataCorruption, Check::NonLearner, Check::SerializableRead, Check::LinearizableRead];

    fn name(self) -> &'static str {
        match self {
            Check::DataCorruption => "data_corruption",
            Check::NonLearner => "non_learner",
            Check::SerializableRead => "serializable_read",
            Check::LinearizableRead => "linearizable_read",
        }
    }
}

impl Probe {
    pub(super) fn at(path: &str) -> Option<Probe> {
        match path {
            "/version" => Some(Probe::Version),
            "/health" => Some(Probe::Health),
            "/livez" => Some(Probe::Live),
            "/livez/serializable_read" => Some(Probe::Single(Check::SerializableRead)),
            "/readyz" => Some(Probe::Ready),
            _ => {
                let name = path.strip_prefix("/readyz/")?;
                Check::ALL.into_iter().find(|check| check.name() == name).map(Probe::Single)
            }
        }
    }
}

/// The query string of a probe.
#[derive(Clone, Copy)]
struct Query<'a>(&'a str);

impl Query<'_> {
    fn has(self, name: &str, value: &str) -> bool {
        self.0.split('&').any(|pair| pair.split_once('=') == Some((name, value)))
    }

    fn is_verbose(self) -> bool {
        self.0.split('&').any(|pair| pair.split('=').next() == Some("verbose"))
    }
}

fn text_response(status: StatusCode, text: String) -> Response {
    (status, text).into_response().map(ResponseBody::small)
}

impl EtcdApi {
    pub(super) async fn probe(&self, probe: Probe, request: Request) -> Response {
        if !request.method().is_safe() {
            return method_not_allowed(Format::Json, "GET");
        }
        let query = Query(request.uri().query().unwrap_or_default());
        let is_local = query.has("serializable", "true");
        match probe {
            Probe::Version => {
                let versions =
                    json!({ "etcdserver": SERVER_VERSION, "etcdcluster": CLUSTER_VERSION, "storage": CLUSTER_VERSION });
                json_response(StatusCode::OK, &versions)
            }
            Probe::Health => {
                let check = if is_local { Check::SerializableRead } else { Check::LinearizableRead };
                let is_full = !query.has("exclude", "NOSPACE") && !self.service.members_without_space().is_empty();
                let problem = match is_full {
                    true => Some("ALARM NOSPACE".to_owned()),
                    false => self.problem(check, Instant::now() + READ_LIMIT).await,
                };
                let status = if problem.is_some() { StatusCode::SERVICE_UNAVAILABLE } else { StatusCode::OK };
                let health = problem.is_none().to_string();
                json_response(status, &json!({ "health": health, "reason": problem.unwrap_or_default() }))
            }
            Probe::Live => text_response(StatusCode::OK, "ok\n".into()),
            Probe::Ready if is_local => self.run_checks(&[Check::SerializableRead], query).await,
            Probe::Ready => {
                let checks = Vec::from_iter(Check::ALL.into_iter().filter(|check| !query.has("exclude", check.name())));
                self.run_checks(&checks, query).await
            }
            Probe::Single(check) => self.run_checks(&[check], query).await,
        }
    }

    /// Responds with the result of each check if one fails or the query asks for them, and otherwise only with `ok`.
    async fn run_checks(&self, checks: &[Check], query: Query<'_>) -> Response {
        let (deadline, mut report, mut has_failed) = (Instant::now() + READ_LIMIT, String::new(), false);
        for &check in checks {
            let problem = self.problem(check, deadline).await;
            has_failed |= problem.is_some();
            report += &match problem {
                None => format!("[+]{} ok\n", check.name()),
                Some(problem) => format!("[-]{} failed: {problem}\n", check.name()),
            };
        }
        match (has_failed, query.is_verbose()) {
            (true, _) => text_response(StatusCode::SERVICE_UNAVAILABLE, report),
            (false, true) => text_response(StatusCode::OK, report + "ok\n"),
            (false, false) => text_response(StatusCode::OK, "ok\n".into()),
        }
    }

    /// Returns the reason why a check fails, if it does.
    async fn problem(&self, check: Check, deadline: Instant) -> Option<String> {
        let fresh = match check {
            Check::DataCorruption => {
                return self
                    .router
                    .view()
                    .filter(|view| is_affected_by_quarantine(view, ETCD_GROUP))?
                    .quarantine
                    .clone();
            }
            // Unlike in etcd, a learner serves all calls once it has joined.
            Check::NonLearner => {
                let view = self.router.view()?;
                return view.member(view.me.id?)?.joining.then(|| "this node is still joining".to_owned());
            }
            Check::SerializableRead => ReadConsistency::Local,
            Check::LinearizableRead => ReadConsistency::Linearizable,
        };
        // Health checks use no admission slot, so this bounds their number.
        let Some(_capacity) = self.router.memory.reserve_request() else { return Some(no_capacity().message) };
        self.service.check_health(fresh, deadline).await.err().map(|error| error.message)
    }
}
