//! The permission that each REST route and gRPC method requires. While authentication is enabled, anything not listed
//! here is rejected (SEC-3).

use crate::auth::{ReadConsistency, Requirement};
use crate::rest;
use http::Method;
use mareedb_api::values::Power;

/// The access rule of a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rule {
    /// A health check, which is served even without TLS.
    Health,
    /// The route is public, or its handler checks the caller itself.
    Open,
    /// The route requires a permission. Holds a display name, the requirement and how fresh the policy must be.
    Needs(&'static str, Requirement<'static>, ReadConsistency),
    /// The route does not exist.
    Unlisted,
}

const KEYS: Rule = Rule::Needs("keys", Requirement::AnyKey, ReadConsistency::Linearizable);
/// Any permission is sufficient, because clients use the status to discover the members.
const STATUS: Rule = Rule::Needs("status", Requirement::AnyPermission, ReadConsistency::Local);
/// Partition boundaries are key prefixes, which not every user may read.
const PARTITIONS: Rule = Rule::Needs("partitions", Requirement::AnyPrivilege, ReadConsistency::Local);
const PROOF: Rule = Rule::Needs("proof", Requirement::Privilege(Power::Proofs), ReadConsistency::Local);
const MONITOR: Rule = Rule::Needs("monitor", Requirement::Privilege(Power::Monitor), ReadConsistency::Local);
const OPERATOR: Rule = Rule::Needs("operator", Requirement::Privilege(Power::Operator), ReadConsistency::Linearizable);
/// Repair commands use the local policy, because the cluster may have no quorum.
const REPAIR: Rule = Rule::Needs("operator", Requirement::Privilege(Power::Operator), ReadConsistency::Local);
const BACKUP: Rule = Rule::Needs("backup", Requirement::Privilege(Power::Backup), ReadConsistency::Linearizable);
/// Only an admin may change users (SEC-10).
const ADMIN: Rule = Rule::Needs("admin", Requirement::Privilege(Power::Admin), ReadConsistency::Linearizable);

/// Returns the rule for a gRPC method.
pub(crate) fn for_grpc(path: &str) -> Rule {
    let (service, call) = path.get(1..).and_then(|path| path.split_once('/')).unwrap_or_default();
    match (service.strip_prefix("mareedb.v1.").unwrap_or(service), call) {
        ("grpc.health.v1.Health", _) => Rule::Health,
        ("grpc.reflection.v1.ServerReflection" | "grpc.reflection.v1alpha.ServerReflection", _)
        | ("Auth", "WhoAmI") => Rule::Open,
        (
            "Kv",
            "Put" | "Get" | "Delete" | "Range" | "Txn" | "Watch" | "Count" | "DeleteRange" | "Versions" | "Retention",
        ) => KEYS,
        ("Leases", "Grant" | "Renew" | "Revoke" | "Look" | "List")
        | ("Locks", "Lock" | "Holders")
        | ("Trust", "Attest") => KEYS,
        ("Cluster", "Status" | "Bft") | ("Trust", "Status") => STATUS,
        ("Partitioning", "List") => PARTITIONS,
        ("Trust", "Checkpoint" | "Receipt" | "Proof" | "Consistency" | "Tile") => PROOF,
        ("Cluster", "Overview" | "History" | "Elections" | "Jobs") | ("Node", "Status") => MONITOR,
        ("Vitals", "Read") => Rule::Needs("monitor", Requirement::Stats, ReadConsistency::Local),
        ("Cluster", "TransferLeadership" | "AddNode" | "RemoveNode" | "CancelJob" | "Finalize") => OPERATOR,
        ("Cluster", "InstallLicence" | "DrainNode" | "SetGuard") | ("Trust", "Seal") => OPERATOR,
        ("Partitioning", "Split") => OPERATOR,
        ("Trust", "Rebuild" | "Release") | ("Partitioning", "Move") => REPAIR,
        ("Backups", "Begin" | "Read" | "Restore" | "AbandonRestore") => BACKUP,
        ("Auth", "Get" | "Change" | "Acts") => ADMIN,
        _ => Rule::Unlisted,
    }
}

/// Returns the rule for a REST request.
pub(crate) fn for_rest(method: &Method, path: &str) -> Rule {
    if path == rest::KEYS || path.strip_prefix(rest::KEYS).is_some_and(|key| key.starts_with('/')) {
        return if method == Method::OPTIONS { Rule::Open } else { KEYS };
    }
    let parts: Vec<&str> = path.split('/').skip(1).take(5).collect();
    match parts[..] {
        ["healthz" | "readyz"] => Rule::Health,
        // Browsers send preflight requests without credentials.
        _ if method == Method::OPTIONS => Rule::Open,
        ["" | "openapi.json"] | ["docs", ..] | ["v1", "auth", "whoami"] => Rule::Open,
        ["v1", "txn" | "watch" | "retention"] | ["v1", "leases" | "locks", ..] => KEYS,
        ["v1", "cluster" | "bft" | "tamperlock"] => STATUS,
        ["v1", "cluster", "partitions"] => PARTITIONS,
        ["v1", "cluster", "partitions", "split"] => OPERATOR,
        ["v1", "cluster", "partitions", "move"] => REPAIR,
        ["v1", "tamperlock", _, "checkpoint" | "receipt" | "proof" | "consistency" | "tile", ..]
        | ["v1", "tamperlock", "receipt"] => PROOF,
        ["cluster" | "metrics"]
        | ["v1", "node"]
        | ["v1", "cluster", "overview" | "history" | "events" | "elections" | "jobs"] => MONITOR,
        ["v1", "cluster", "transfer-leadership" | "jobs" | "nodes" | "finalize" | "licence" | "guards", ..]
        | ["v1", "tamperlock", "seal"] => OPERATOR,
        ["v1", "tamperlock", "rebuild" | "release"] => REPAIR,
        ["v1", "auth"] | ["v1", "auth", "acts"] => ADMIN,
        _ => Rule::Unlisted,
    }
}
