//! The routes for TamperLock.

use super::common::{NO_MEMBER, NOT_READY, WRONG_STATE};
use crate::pipeline::operation;
use crate::rest::openapi::schemas::{POSITIVE, REVISION, STRING, UNSIGNED};
use crate::rest::route::{Parameter, Route, Status, content, document, path, query, route};
use crate::rest::tamperlock;
use axum::http::Method;
use mareedb_api::v1;
use serde_json::json;

const CHAIN_GROUP: Parameter = path(
    "group",
    UNSIGNED,
    "Group id. Group 0 stores the membership, and group 1 stores the keys or their first partition.",
)
.example("1");
const WRITE_REVISION: Parameter = query("revision", REVISION, "The revision that the write returned.").required();
const NODE: Parameter = query("node", STRING, "Name of the node.").required().example("node3");
const NOT_IN_CHAIN: Status =
    Status(404, "NOT_FOUND: the group, write or tile does not exist, or the chain is shorter than requested.");
const PRUNED: Status = Status(
    410,
    "REVISION_COMPACTED: the leaves were pruned (see storage.proofs_bytes), or the write predates the chain.",
);
const CHAIN_UNAVAILABLE: Status = Status(
    503,
    "NO_QUORUM: there is no leader, or no majority has signed. NOT_READY: the node is starting, lagging or \
     quarantined.",
);
const COMMAND_UNKNOWN: Status = Status(
    504,
    "OUTCOME_UNKNOWN: the request timed out, but the operation may have started. The request is safe to retry.",
);

pub(super) fn routes() -> Vec<Route> {
    vec![
        route(Method::GET, "/v1/tamperlock", operation::CLUSTER_STATUS, tamperlock::status)
            .summary("tamperlock", "Check whether all replicas have the same history")
            .description("Any node responds, even without a quorum.")
            .response("The responding node's view of TamperLock.", &[document::<v1::TrustStatus>()])
            .statuses(&[NOT_READY]),
        route(Method::GET, "/v1/tamperlock/{group}/checkpoint", operation::PROVE, tamperlock::checkpoint)
            .summary("checkpoint", "Get a signed checkpoint")
            .description("The checkpoint covers all acknowledged writes and is signed by a majority of the voters.")
            .parameters(&[
                CHAIN_GROUP,
                query(
                    "format",
                    |_| json!({ "type": "string", "enum": ["text", "json"] }),
                    "Use json to include the verifier keys. This is equivalent to Accept: application/json.",
                ),
            ])
            .response(
                "A signed note (C2SP tlog-checkpoint), or a JSON document with the note and the verifier keys.",
                &[content("text/plain", STRING), document::<v1::Checkpoint>()],
            )
            .statuses(&[NOT_IN_CHAIN, WRONG_STATE, CHAIN_UNAVAILABLE]),
        route(Method::GET, "/v1/tamperlock/{group}/receipt", operation::PROVE, tamperlock::receipt)
            .summary("receipt", "Get the receipt for a write")
            .description(
                "A receipt proves that a write is in the history. It includes a checkpoint, so it can be stored and \
                 verified offline.",
            )
            .parameters(&[CHAIN_GROUP, WRITE_REVISION])
            .response("The receipt.", &[document::<v1::Receipt>()])
            .statuses(&[NOT_IN_CHAIN, PRUNED, WRONG_STATE, CHAIN_UNAVAILABLE]),
        route(Method::GET, "/v1/tamperlock/receipt", operation::PROVE, tamperlock::receipt_by_key)
            .summary("receiptByKey", "Get the receipt for a write by key")
            .description("The receipt comes from the partition that contains the key.")
            .parameters(&[query("key", STRING, "A key that the write put or deleted.").required(), WRITE_REVISION])
            .response("The receipt.", &[document::<v1::Receipt>()])
            .statuses(&[NOT_IN_CHAIN, PRUNED, WRONG_STATE, CHAIN_UNAVAILABLE]),
        route(Method::GET, "/v1/tamperlock/{group}/proof", operation::PROVE, tamperlock::proof)
            .summary("proof", "Get an inclusion proof for a leaf")
            .description("The proof follows RFC 6962. The responding node computes it locally.")
            .parameters(&[
                CHAIN_GROUP,
                query("index", UNSIGNED, "Zero-based index of the leaf.").required().example("0"),
                query("size", POSITIVE, "Size of the tree.").required().example("1"),
            ])
            .response("The proof.", &[document::<v1::InclusionProof>()])
            .statuses(&[NOT_IN_CHAIN, PRUNED, WRONG_STATE, CHAIN_UNAVAILABLE]),
        route(Method::GET, "/v1/tamperlock/{group}/consistency", operation::PROVE, tamperlock::consistency)
            .summary("consistency", "Get a consistency proof between two tree sizes")
            .description("The proof follows RFC 6962. The responding node computes it locally.")
            .parameters(&[
                CHAIN_GROUP,
                query("from", POSITIVE, "Size of the older tree.").required().example("1"),
                query("to", POSITIVE, "Size of the newer tree.").required().example("2"),
            ])
            .response("The proof, with both roots.", &[document::<v1::ConsistencyProof>()])
            .statuses(&[NOT_IN_CHAIN, PRUNED, WRONG_STATE, CHAIN_UNAVAILABLE]),
        route(Method::GET, "/v1/tamperlock/{group}/tile/{*tile}", operation::PROVE, tamperlock::tile)
            .summary("tile", "Get a tile of up to 256 hashes or leaves")
            .documented_path("/v1/tamperlock/{group}/tile/{level}/{index}")
            .description("Paths and bodies follow C2SP tlog-tiles.")
            .parameters(&[
                CHAIN_GROUP,
                path("level", STRING, "A level from 0 to 63 for hashes, or \"entries\" for the leaves.").example("0"),
                path(
                    "index",
                    STRING,
                    "Tile index in groups of three digits, such as 005 or x001/x234/067. Append .p/W to get only the \
                     first W items, where W is 1 to 255.",
                )
                .example("000.p/1"),
            ])
            .response(
                "Either 32-byte hashes, or leaves that are each prefixed with their length as a big-endian u16.",
                &[content(
                    "application/octet-stream",
                    |_| json!({ "type": "string", "contentMediaType": "application/octet-stream" }),
                )],
            )
            .statuses(&[NOT_IN_CHAIN, PRUNED, WRONG_STATE, CHAIN_UNAVAILABLE]),
        route(Method::POST, "/v1/tamperlock/seal", operation::SEAL, tamperlock::seal)
            .summary("seal", "Start a seal, which hashes and compares the data of all replicas")
            .description("GET /v1/tamperlock reports the result. The request has no body.")
            .response("The seals have started.", &[document::<v1::SealResponse>()])
            .statuses(&[WRONG_STATE, CHAIN_UNAVAILABLE, COMMAND_UNKNOWN]),
        route(Method::POST, "/v1/tamperlock/rebuild", operation::REPAIR_REPLICA, tamperlock::rebuild)
            .summary("rebuild", "Rebuild a node's replica")
            .description("GET /v1/tamperlock reports the result. The request has no body.")
            .parameters(&[
                NODE,
                query(
                    "from",
                    STRING,
                    "Name of the node whose replica you trust. Defaults to a node in the agreeing majority.",
                ),
                query(
                    "group",
                    UNSIGNED,
                    "Group id. Defaults to the groups in which the node is quarantined or has diverged, or to all of \
                     its partitions if there are none.",
                ),
            ])
            .response("The node has accepted the request.", &[document::<v1::OrderResponse>()])
            .statuses(&[NO_MEMBER, WRONG_STATE, CHAIN_UNAVAILABLE, COMMAND_UNKNOWN]),
        route(Method::POST, "/v1/tamperlock/release", operation::REPAIR_REPLICA, tamperlock::release)
            .summary("release", "Release a replica from quarantine without rebuilding it")
            .description("The request has no body.")
            .parameters(&[
                NODE,
                query("group", UNSIGNED, "Group id. Defaults to the groups in which the node is quarantined."),
            ])
            .response("The node has accepted the request.", &[document::<v1::OrderResponse>()])
            .statuses(&[NO_MEMBER, WRONG_STATE, CHAIN_UNAVAILABLE, COMMAND_UNKNOWN]),
    ]
}
