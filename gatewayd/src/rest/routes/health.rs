//! The routes for health checks, metrics, the console and documentation.

use super::common::NOT_READY;
use crate::pipeline::operation;
use crate::rest::openapi::schemas::STRING;
use crate::rest::route::{JSON, Route, content, route};
use crate::rest::{console, openapi, status};
use axum::http::Method;
use axum::response::Redirect;
use serde_json::json;

pub(super) fn routes() -> Vec<Route> {
    vec![
        route(Method::GET, "/healthz", operation::HEALTH, async || "ok\n")
            .summary("healthz", "Check liveness")
            .response("The process is alive.", &[content("text/plain", STRING).example("ok\n")]),
        route(Method::GET, "/readyz", operation::HEALTH, status::ready)
            .summary("readyz", "Check readiness")
            .description("A node is ready when its replicas are running and it knows the leader of each group.")
            .response("The node is ready to serve requests.", &[content("text/plain", STRING).example("ready\n")])
            .statuses(&[NOT_READY]),
        route(Method::GET, "/metrics", operation::MONITORING, status::metrics)
            .summary("metrics", "Get Prometheus metrics")
            .response(
                "Metrics in the Prometheus text format.",
                &[content("text/plain", STRING).example(
                    "# HELP mareedb_peers_connected Peers with a live stream.\n# TYPE mareedb_peers_connected \
                     gauge\nmareedb_peers_connected 2\n",
                )],
            ),
        route(Method::GET, "/openapi.json", operation::DOCUMENTATION, openapi::serve)
            .summary("openapi", "Get this OpenAPI document")
            .response("An OpenAPI 3.1 document.", &[content(JSON, |_| json!({ "type": "object" }))]),
        route(Method::GET, "/cluster", operation::DOCUMENTATION, console::page)
            .summary("dashboard", "Open the console")
            .description("A dashboard page that refreshes automatically and loads no external resources.")
            .response("The HTML page.", &[content("text/html", STRING)]),
        route(Method::GET, "/", operation::DOCUMENTATION, async || Redirect::temporary("/cluster")),
        route(Method::GET, "/docs/{*page}", operation::DOCUMENTATION, status::manual),
    ]
}
