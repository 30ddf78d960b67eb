//! What each route and each call needs. SEC-3: once credentials count, nothing is served that is not listed here.

use crate::auth::{Fresh, Need};
use crate::rest;
use http::Method;
use mareedb_api::values::Power;

/// How a request is let in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rule {
    /// A health check, which is answered without TLS, too.
    Health,
    /// Anybody may ask, or the call itself says who.
    Open,
    /// By a name for people, and how new the policy has to be.
    Needs(&'static str, Need<'static>, Fresh),
    /// There is no such route.
    Unlisted,
}

const KEYS: Rule = Rule::Needs("keys", Need::AnyKey, Fresh::Linearizable);
/// Clients find the members by it.
const STATUS: Rule = Rule::Needs("status", Need::AnyRight, Fresh::Local);
/// Borders are beginnings of keys, which not every user may read.
const PARTITIONS: Rule = Rule::Needs("partitions", Need::AnyPower, Fresh::Local);
const PROOF: Rule = Rule::Needs("proof", Need::Power(Power::Proofs), Fresh::Local);
const MONITOR: Rule = Rule::Needs("monitor", Need::Power(Power::Monitor), Fresh::Local);
const OPERATOR: Rule = Rule::Needs("operator", Need::Power(Power::Operator), Fresh::Linearizable);
/// These repair a cluster that may have no quorum.
const ORDER: Rule = Rule::Needs("operator", Need::Power(Power::Operator), Fresh::Local);
const BACKUP: Rule = Rule::Needs("backup", Need::Power(Power::Backup), Fresh::Linearizable);
/// SEC-10
const ADMIN: Rule = Rule::Needs("admin", Need::Power(Power::Admin), Fresh::Linearizable);

/// The rule of a call of gRPC.
pub(crate) fn of_call(path: &str) -> Rule {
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
        ("Vitals", "Read") => Rule::Needs("monitor", Need::Vitals, Fresh::Local),
        ("Cluster", "TransferLeadership" | "AddNode" | "RemoveNode" | "CancelJob" | "Finalize") => OPERATOR,
        ("Cluster", "InstallLicence" | "DrainNode" | "SetGuard") | ("Trust", "Seal") => OPERATOR,
        ("Partitioning", "Split" | "Move") => OPERATOR,
        ("Trust", "Rebuild" | "Release") => ORDER,
        ("Backups", "Begin" | "Read" | "Restore" | "AbandonRestore") => BACKUP,
        ("Auth", "Get" | "Change" | "Acts") => ADMIN,
        _ => Rule::Unlisted,
    }
}

/// The rule of a request of REST.
pub(crate) fn of_route(method: &Method, path: &str) -> Rule {
    if path == rest::KEYS || path.strip_prefix(rest::KEYS).is_some_and(|key| key.starts_with('/')) {
        return if method == Method::OPTIONS { Rule::Open } else { KEYS };
    }
    let parts: Vec<&str> = path.split('/').skip(1).take(5).collect();
    match parts[..] {
        ["healthz" | "readyz"] => Rule::Health,
        // A browser asks first, without credentials.
        _ if method == Method::OPTIONS => Rule::Open,
        ["" | "openapi.json"] | ["docs", ..] | ["v1", "auth", "whoami"] => Rule::Open,
        ["v1", "txn" | "watch" | "retention"] | ["v1", "leases" | "locks", ..] => KEYS,
        ["v1", "cluster" | "bft" | "tamperlock"] => STATUS,
        ["v1", "cluster", "partitions"] => PARTITIONS,
        ["v1", "cluster", "partitions", "split" | "move"] => OPERATOR,
        ["v1", "tamperlock", _, "checkpoint" | "receipt" | "proof" | "consistency" | "tile", ..]
        | ["v1", "tamperlock", "receipt"] => PROOF,
        ["cluster" | "metrics"]
        | ["v1", "node"]
        | ["v1", "cluster", "overview" | "history" | "events" | "elections" | "jobs"] => MONITOR,
        ["v1", "cluster", "transfer-leadership" | "jobs" | "nodes" | "finalize" | "licence" | "guards", ..]
        | ["v1", "tamperlock", "seal"] => OPERATOR,
        ["v1", "tamperlock", "rebuild" | "release"] => ORDER,
        ["v1", "auth"] | ["v1", "auth", "acts"] => ADMIN,
        _ => Rule::Unlisted,
    }
}
