//! The routes for the status of the cluster and its nodes.

use super::common::{NO_MEMBER, NOT_READY};
use crate::pipeline::operation;
use crate::rest::openapi::schemas::STRING;
use crate::rest::route::{Route, Status, content, document, header, query, route};
use crate::rest::{console, status};
use axum::http::Method;
use mareedb_api::rest;
use serde_json::json;

const NO_OTHER_MEMBER: Status = Status(412, "PRECONDITION_FAILED: the cluster has no other member.");
const TRANSFER_UNKNOWN: Status = Status(
    504,
    "OUTCOME_UNKNOWN: the transfer did not complete in time, or one of several leaders rejected it. Leadership may \
     still move.",
);

pub(super) fn routes() -> Vec<Route> {
    vec![
        route(Method::GET, "/v1/cluster", operation::CLUSTER_STATUS, status::cluster)
            .summary("clusterStatus", "Get the cluster status")
            .description("Any node responds immediately, even without a quorum.")
            .response("The status, whether healthy or not.", &[document::<rest::ClusterStatus>()]),
        route(Method::GET, "/v1/cluster/overview", operation::MONITORING, console::overview)
            .summary("overview", "Get the cluster overview")
            .description(
                "Returns the current state that the console at /cluster shows: the verdict, remediation steps and the \
                 statistics of all nodes. Any node responds, even without a quorum.",
            )
            .response("The responding node's view of the cluster.", &[document::<rest::Overview>()]),
        route(Method::GET, "/v1/cluster/history", operation::MONITORING, console::history)
            .summary("history", "Get recent metrics and events")
            .description("Returns the request rates, latencies, leaders and incidents of all nodes on one timeline.")
            .parameters(&[query(
                "window",
                |_| json!({ "type": "string", "enum": ["10m", "1h", "6h", "7d"] }),
                "The time window. Defaults to 1h.",
            )])
            .response("The history known to the responding node.", &[document::<rest::History>()]),
        route(Method::GET, "/v1/cluster/events", operation::MONITORING, console::events)
            .summary("events", "Stream the cluster overview and history")
            .description(
                "Streams server-sent events. A `history` event with the last hour is sent at the start and every 20 s, \
                 and an `overview` event every second. Use `Last-Event-ID` to resume. Each node serves up to 64 \
                 streams.",
            )
            .parameters(&[header("Last-Event-ID", STRING, "Id of the last event received.")])
            .response("An event stream that stays open until the node stops.", &[content("text/event-stream", STRING)]),
        route(Method::GET, "/v1/cluster/elections", operation::ELECTIONS, status::elections)
            .summary("elections", "List recent leader elections")
            .description("Reads the responding node's applied state and returns within 2 s.")
            .response(
                "The elections, newest first.",
                &[document::<rest::Elections>().example(
                    r#"{"items": [{"at_unix_ms": 1795605890311, "group": "1", "term": "2", "leader": "node1",
                        "reason": "no leader was known"}]}"#,
                )],
            )
            .statuses(&[NOT_READY]),
        route(Method::POST, "/v1/cluster/transfer-leadership", operation::TRANSFER_LEADERSHIP, status::transfer)
            .summary("transferLeadership", "Transfer leadership to another node")
            .description(
                "Returns when the responding node observes the new leader, or immediately if the target already leads. \
                 The request has no body.",
            )
            .parameters(&[query(
                "to",
                STRING,
                "Name of the node that should lead all groups. If omitted or empty, the meta group's leader chooses a \
                 successor for the groups that it leads.",
            )
            .example("node2")])
            .response(
                "Leadership was transferred.",
                &[document::<rest::TransferAnswer>().example(r#"{"leader": "node2"}"#)],
            )
            .statuses(&[
                NO_MEMBER,
                NO_OTHER_MEMBER,
                Status(
                    503,
                    "NOT_READY: no other voter can take over, or the node is not serving yet. NO_QUORUM: there is no \
                     leader, or it is unreachable.",
                ),
                TRANSFER_UNKNOWN,
            ]),
        route(Method::GET, "/v1/node", operation::MONITORING, status::node)
            .summary("nodeStatus", "Get this node's status")
            .response("The status, whether healthy or not.", &[document::<rest::FullNodeStatus>()])
            .statuses(&[NOT_READY]),
    ]
}
