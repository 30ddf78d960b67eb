//! The routes for members and partitions.

use super::common::{NO_MEMBER, WRONG_STATE};
use crate::pipeline::operation;
use crate::rest::openapi::schemas::{BOOLEAN, INTEGER, STRING, named};
use crate::rest::route::{JSON, Parameter, Route, Status, content, document, path, query, route};
use crate::rest::{members, partitions};
use axum::http::Method;
use mareedb_api::{rest, v1};

const JOB_STARTED: &str = "The change has started or was already in progress. A change that is no longer listed is \
    complete. GET /v1/cluster lists the members.";
const NODE_NAME: Parameter = path("name", STRING, "Name of the node.").example("node3");
const NO_LEADER: Status = Status(
    503,
    "NO_QUORUM: there is no leader, or it is unreachable. NOT_READY: no single node currently leads all groups.",
);
const PARTITION_BUSY: Status =
    Status(503, "NOT_READY: the node is not serving yet, or an earlier change to the partition is still in progress.");
const CHANGE_UNKNOWN: Status =
    Status(504, "OUTCOME_UNKNOWN: the leader did not respond in time. The request is safe to retry.");

pub(super) fn routes() -> Vec<Route> {
    vec![
        route(Method::POST, "/v1/cluster/nodes", operation::ADD_NODE, members::add)
            .summary("addNode", "Add a node")
            .description("The node must be running and waiting to join a cluster. The request has no body.")
            .parameters(&[
                query("addr", STRING, "The node's peer address, as HOST:PORT.").example("192.168.1.13:7001"),
                query("replace", STRING, "Name of a permanently lost member that the node replaces."),
                query("reads_only", BOOLEAN, "Adds the node as a permanent non-voting member."),
            ])
            .response(JOB_STARTED, &[document::<rest::Jobs>()])
            .statuses(&[NO_MEMBER, WRONG_STATE, NO_LEADER, CHANGE_UNKNOWN]),
        route(Method::DELETE, "/v1/cluster/nodes/{name}", operation::REMOVE_NODE, members::remove)
            .summary("removeNode", "Remove a member")
            .description("The member first transfers its leadership and replicas.")
            .parameters(&[
                NODE_NAME,
                query("force", BOOLEAN, "Removes a permanently lost member without waiting for it."),
            ])
            .response(JOB_STARTED, &[document::<rest::Jobs>()])
            .statuses(&[
                NO_MEMBER,
                WRONG_STATE,
                Status(
                    503,
                    "NO_QUORUM: the removal would break the quorum, or there is no leader. NOT_READY: no single node \
                     currently leads all groups.",
                ),
                CHANGE_UNKNOWN,
            ]),
        route(Method::POST, "/v1/cluster/nodes/{name}/drain", operation::DRAIN_NODE, members::drain)
            .summary("drainNode", "Drain a node")
            .description(
                "Moves leadership and new clients away from the node, and returns when it no longer leads any group. \
                 The request has no body.",
            )
            .parameters(&[
                NODE_NAME,
                query("dry_run", BOOLEAN, "Only checks whether the node can be drained."),
                query("move_replicas", BOOLEAN, "Also starts moving the node's spread replicas to other nodes."),
            ])
            .response("The node is drained.", &[content(JSON, |_| named("Empty"))])
            .statuses(&[
                NO_MEMBER,
                WRONG_STATE,
                Status(
                    503,
                    "NOT_READY: the target node is unreachable or still a leader, or the responding node is not \
                     serving yet.",
                ),
            ]),
        route(Method::POST, "/v1/cluster/nodes/{name}/undrain", operation::DRAIN_NODE, members::undrain)
            .summary("undrainNode", "Return a drained node to service")
            .description("The request has no body.")
            .parameters(&[NODE_NAME])
            .response("The node is serving again.", &[content(JSON, |_| named("Empty"))])
            .statuses(&[
                NO_MEMBER,
                Status(503, "NOT_READY: the target node is unreachable, or the responding node is not serving yet."),
            ]),
        route(Method::GET, "/v1/cluster/jobs", operation::JOBS, members::jobs)
            .summary("jobs", "List membership changes in progress")
            .description("The cluster's leader serves this request.")
            .response("The jobs in progress.", &[document::<rest::Jobs>()])
            .statuses(&[NO_LEADER, CHANGE_UNKNOWN]),
        route(Method::DELETE, "/v1/cluster/jobs/{name}", operation::CANCEL_JOB, members::cancel)
            .summary("cancelJob", "Cancel a node's membership change")
            .description("A change cannot be cancelled after the node has lost its vote.")
            .parameters(&[NODE_NAME])
            .response("The remaining jobs.", &[document::<rest::Jobs>()])
            .statuses(&[WRONG_STATE, NO_LEADER, CHANGE_UNKNOWN]),
        route(Method::GET, "/v1/cluster/partitions", operation::LIST_PARTITIONS, partitions::list)
            .summary("listPartitions", "List partitions with their key ranges, leaders and nodes")
            .response("The partitions.", &[document::<v1::PartitionList>()])
            .statuses(&[PARTITION_BUSY]),
        route(Method::POST, "/v1/cluster/partitions/split", operation::SPLIT_PARTITION, partitions::split)
            .summary("splitPartition", "Split a partition at a key")
            .description("Returns when the new partition has a leader. The request is idempotent and has no body.")
            .parameters(&[query(
                "key",
                STRING,
                "First key of the new partition, 1 to 256 bytes long. The key does not have to exist.",
            )
            .required()
            .example("users/m")])
            .response("The partition was split.", &[document::<v1::PartitionList>()])
            .statuses(&[WRONG_STATE, PARTITION_BUSY]),
        route(Method::POST, "/v1/cluster/partitions/move", operation::MOVE_PARTITION, partitions::move_one)
            .summary("movePartition", "Start moving a partition's replica or leadership")
            .description("Specify either from and to, or leader, or unpin, or recover. The request has no body.")
            .parameters(&[
                query("id", INTEGER, "Id of the partition.").required().example("1"),
                query("from", STRING, "Name of the node that currently hosts the replica."),
                query("to", STRING, "Name of the destination node."),
                query("leader", STRING, "Name of the node that should lead the partition.").example("node1"),
                query("unpin", BOOLEAN, "Lets the planner choose the replicas and the leader again."),
                query(
                    "recover",
                    BOOLEAN,
                    "Continues a partition that has lost its majority, or the meta group (id 0), from its best \
                     surviving replica.",
                ),
                query(
                    "lost",
                    STRING,
                    "With recover, the comma-separated names of the permanently lost nodes. Without them, the error \
                     describes what may be lost.",
                ),
            ])
            .response("The move has started.", &[document::<v1::PartitionList>()])
            .statuses(&[NO_MEMBER, WRONG_STATE, PARTITION_BUSY]),
        route(Method::POST, "/v1/cluster/finalize", operation::FINALIZE, members::finalize)
            .summary("finalize", "Finalize an upgrade")
            .description(
                "After this request, no node can be downgraded to the previous release. The request has no body.",
            )
            .parameters(&[query(
                "stay_open",
                BOOLEAN,
                "Confirms that an open cluster may remain open to anonymous clients.",
            )])
            .response(JOB_STARTED, &[document::<rest::Jobs>()])
            .statuses(&[WRONG_STATE, NO_LEADER, CHANGE_UNKNOWN]),
        route(Method::PUT, "/v1/cluster/licence", operation::INSTALL_LICENCE, members::install_licence)
            .summary("installLicence", "Install a licence")
            .description(
                "The licence applies to the whole cluster. It is only displayed and does not affect behaviour.",
            )
            .body("The unmodified licence file, of up to 4,096 bytes.", content("text/plain", STRING))
            .response("The installed licence.", &[document::<rest::Licence>()])
            .statuses(&[WRONG_STATE, NO_LEADER, CHANGE_UNKNOWN]),
    ]
}
