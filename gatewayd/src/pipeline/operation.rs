//! The operations of the API, each with its permission, its treatment under overload and its label in the metrics. A
//! gRPC method and its REST route share one entry. While authentication is enabled, anything not listed here is
//! rejected (SEC-3).

use super::GRPC_PATHS;
use crate::auth::{ReadConsistency, Requirement};
use crate::limits::responses::ResponseKind;
use Shedding::{ByLongLivedCalls, ByQueue, BySlots};
use mareedb_api::values::Power;

/// The access rule of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rule {
    /// A health check, which is served even without TLS.
    Health,
    /// The operation is public, or its handler checks the caller itself.
    Open,
    /// The operation requires a permission. Holds a display name, the requirement and how fresh the policy must be.
    Needs(&'static str, Requirement<'static>, ReadConsistency),
    /// The operation does not exist.
    Unlisted,
}

const KEYS: Rule = Rule::Needs("keys", Requirement::AnyKey, ReadConsistency::Linearizable);
/// Any permission is sufficient, because clients use the status to discover the members.
const STATUS: Rule = Rule::Needs("status", Requirement::Status, ReadConsistency::Local);
/// Partition boundaries are key prefixes, which not every user may read.
const PARTITIONS: Rule = Rule::Needs("partitions", Requirement::AnyPrivilege, ReadConsistency::Local);
const PROOF: Rule = Rule::Needs("proof", Requirement::Privilege(Power::Proofs), ReadConsistency::Local);
/// The handlers redact what needs the monitor privilege.
const MONITOR: Rule = Rule::Needs("monitor", Requirement::Privilege(Power::Status), ReadConsistency::Local);
const STATS: Rule = Rule::Needs("monitor", Requirement::Stats, ReadConsistency::Local);
const OPERATOR: Rule = Rule::Needs("operator", Requirement::Privilege(Power::Operator), ReadConsistency::Linearizable);
/// Repair commands use the local policy, because the cluster may have no quorum.
const REPAIR: Rule = Rule::Needs("operator", Requirement::Privilege(Power::Operator), ReadConsistency::Local);
const BACKUP: Rule = Rule::Needs("backup", Requirement::Privilege(Power::Backup), ReadConsistency::Linearizable);
/// The service checks for write permission or the backup privilege, depending on the kind of import.
const IMPORT: Rule = Rule::Needs("import", Requirement::AnyPermission, ReadConsistency::Linearizable);
/// A change is checked again, as a transaction.
const HISTORY: Rule = Rule::Needs("retention", Requirement::Retention, ReadConsistency::Linearizable);
/// Only an admin may change users (SEC-10).
const ADMIN: Rule = Rule::Needs("admin", Requirement::Privilege(Power::Admin), ReadConsistency::Linearizable);

/// Defines a constant for each operation, and the lookup by gRPC method.
macro_rules! operations {
    ($($methods:pat => $name:ident = $operation:expr;)*) => {
        $(pub(crate) const $name: Operation = $operation;)*

        fn for_native_method(method: &str) -> Operation {
            match method {
                $($methods => $name,)*
                _ => UNLISTED,
            }
        }
    };
}

operations! {
    "Kv/Put" => PUT = write(KEYS).measured("put").shed(BySlots);
    "Kv/Get" => GET = read(KEYS).measured("get").shed(BySlots);
    "Kv/Delete" => DELETE = write(KEYS).measured("delete").shed(BySlots);
    "Kv/Txn" => TXN = write(KEYS).measured("txn").shed(BySlots);
    "Kv/Range" | "Kv/Count" | "Kv/Versions" => RANGE = read(KEYS).measured("range").shed(BySlots);
    "Kv/DeleteRange" => DELETE_RANGE = write(KEYS).measured("delete").shed(BySlots);
    "Kv/Watch" => WATCH = watch(KEYS).measured("watch");
    "Kv/Retention" => RETENTION = write(HISTORY).measured("retention");

    // Leases and locks are never shed here, because clients would lose their locks.
    "Leases/Grant" => GRANT = write(KEYS).measured("grant");
    "Leases/Renew" => RENEW = write(KEYS).measured("renew");
    "Leases/Revoke" => REVOKE = write(KEYS).measured("revoke");
    "Leases/Look" | "Leases/List" => READ_LEASES = read(KEYS).measured("leases");
    "Locks/Lock" => LOCK = write(KEYS).measured("lock");
    "Locks/Holders" => HOLDERS = read(KEYS).measured("range");

    "Cluster/Status" | "Cluster/Bft" | "Trust/Status" => CLUSTER_STATUS = status(STATUS);
    "Cluster/Overview" | "Cluster/History" | "Node/Status" => MONITORING = status(MONITOR);
    "Vitals/Read" => NODE_STATISTICS = status(STATS);
    "Cluster/Elections" => ELECTIONS = status(MONITOR).measured("elections");
    "Cluster/Jobs" => JOBS = status(MONITOR).measured("jobs");
    "Cluster/TransferLeadership" => TRANSFER_LEADERSHIP = cluster_change(OPERATOR).measured("transfer_leadership");
    "Cluster/AddNode" => ADD_NODE = cluster_change(OPERATOR).measured("add_node");
    "Cluster/RemoveNode" => REMOVE_NODE = cluster_change(OPERATOR).measured("remove_node");
    "Cluster/DrainNode" => DRAIN_NODE = cluster_change(OPERATOR).measured("drain_node");
    "Cluster/CancelJob" => CANCEL_JOB = cluster_change(OPERATOR).measured("cancel_job");
    "Cluster/Finalize" => FINALIZE = cluster_change(OPERATOR).measured("finalize");
    "Cluster/InstallLicence" => INSTALL_LICENCE = cluster_change(OPERATOR).measured("install_licence");
    "Cluster/SetGuard" => SET_GUARD = cluster_change(OPERATOR).measured("set_guard");

    "Partitioning/List" => LIST_PARTITIONS = status(PARTITIONS);
    "Partitioning/Split" => SPLIT_PARTITION = cluster_change(OPERATOR).measured("split_partition");
    "Partitioning/Move" => MOVE_PARTITION = cluster_change(REPAIR).measured("move_partition");

    "Trust/Attest" => ATTEST = read(KEYS).measured("get");
    "Trust/Checkpoint" | "Trust/Receipt" | "Trust/Proof" | "Trust/Consistency" | "Trust/Tile" => PROVE = status(PROOF);
    "Trust/Seal" => SEAL = cluster_change(OPERATOR);
    "Trust/Rebuild" | "Trust/Release" => REPAIR_REPLICA = cluster_change(REPAIR);

    "Backups/Begin" => BEGIN_BACKUP = write(BACKUP).measured("backup");
    "Backups/Read" => READ_BACKUP = read(BACKUP).measured("backup");
    "Backups/Restore" | "Backups/AbandonRestore" => RESTORE = write(BACKUP).measured("restore");
    "Backups/CheckImport" => CHECK_IMPORT = write(IMPORT).measured("check_import");

    "Auth/Get" | "Auth/Acts" => READ_USERS = status(ADMIN);
    "Auth/Change" => CHANGE_USERS = write(ADMIN);
    "Auth/WhoAmI" => WHO_AM_I = status(Rule::Open);
}

/// Only REST distinguishes reading the retention from changing it.
pub(crate) const READ_RETENTION: Operation = Operation { response: ResponseKind::Read, ..RETENTION };
pub(crate) const HEALTH: Operation = status(Rule::Health);
/// The manual and the descriptions of the API.
pub(crate) const DOCUMENTATION: Operation = status(Rule::Open);
pub(crate) const UNLISTED: Operation = status(Rule::Unlisted);

/// The service checks the keys or leases of an etcd call after its arguments, as etcd does.
const ETCD_KEYS: Rule = Rule::Open;
const ETCD_MAINTENANCE: Rule = Rule::Needs("etcd_status", Requirement::AnyPermission, ReadConsistency::Local);
const ETCD_POLICY: Rule = Rule::Needs("etcd_auth_status", Requirement::AnyPermission, ReadConsistency::Linearizable);

// `etcd/calls.rs` gives the paths of these operations.
pub(crate) const ETCD_RANGE: Operation = read(ETCD_KEYS).measured("etcd_range").shed(ByQueue);
pub(crate) const ETCD_TXN: Operation = write(ETCD_KEYS).measured("etcd_txn").shed(ByQueue);
pub(crate) const ETCD_PUT: Operation = write(ETCD_KEYS).measured("etcd_put").shed(ByQueue);
pub(crate) const ETCD_DELETE: Operation = write(ETCD_KEYS).measured("etcd_delete").shed(ByQueue);
pub(crate) const ETCD_COMPACT: Operation = write(ETCD_KEYS).measured("etcd_compact").shed(ByQueue);
pub(crate) const ETCD_WATCH: Operation = watch(ETCD_KEYS).measured("etcd_watch").shed(ByLongLivedCalls);
pub(crate) const ETCD_RENEW: Operation = watch(ETCD_KEYS).measured("etcd_renew").shed(ByLongLivedCalls);
pub(crate) const ETCD_GRANT: Operation = write(ETCD_KEYS).measured("etcd_grant").shed(ByQueue);
pub(crate) const ETCD_REVOKE: Operation = write(ETCD_KEYS).measured("etcd_revoke").shed(ByQueue);
pub(crate) const ETCD_LEASES: Operation = read(ETCD_KEYS).measured("etcd_leases").shed(ByQueue);
pub(crate) const ETCD_LOCK: Operation = write(ETCD_KEYS).measured("etcd_lock").shed(ByLongLivedCalls);
pub(crate) const ETCD_UNLOCK: Operation = write(ETCD_KEYS).measured("etcd_lock").shed(ByQueue);
pub(crate) const ETCD_CAMPAIGN: Operation = write(ETCD_KEYS).measured("etcd_election").shed(ByLongLivedCalls);
pub(crate) const ETCD_OBSERVE: Operation = watch(ETCD_KEYS).measured("etcd_election").shed(ByLongLivedCalls);
pub(crate) const ETCD_LEADER: Operation = read(ETCD_KEYS).measured("etcd_election").shed(ByQueue);
pub(crate) const ETCD_CHANGE_LEADER: Operation = write(ETCD_KEYS).measured("etcd_election").shed(ByQueue);
pub(crate) const ETCD_SNAPSHOT: Operation = watch(Rule::Open).measured("etcd_snapshot").shed(ByLongLivedCalls);
pub(crate) const ETCD_HASH: Operation = status(Rule::Open).measured("etcd_hash").shed(ByQueue);
pub(crate) const ETCD_LOGIN: Operation = status(Rule::Open).measured("etcd_auth");
pub(crate) const ETCD_AUTH_STATUS: Operation = status(ETCD_POLICY).measured("etcd_auth");
/// Users may read their own record and roles, so the service checks these calls.
pub(crate) const ETCD_READ_USER: Operation = status(Rule::Open).measured("etcd_auth");
pub(crate) const ETCD_LIST_USERS: Operation = READ_USERS.measured("etcd_auth");
pub(crate) const ETCD_CHANGE_USERS: Operation = CHANGE_USERS.measured("etcd_auth");
pub(crate) const ETCD_CHANGE_CLUSTER: Operation = cluster_change(OPERATOR).measured("etcd_cluster");
pub(crate) const ETCD_METRICS: Operation = status(MONITOR);
pub(crate) const ETCD_MEMBERS: Operation = status(Rule::Open).measured("etcd_status");
pub(crate) const ETCD_STATUS: Operation = status(ETCD_MAINTENANCE).measured("etcd_status");

/// Returns the operation of a gRPC request.
pub(crate) fn for_grpc(path: &str) -> Operation {
    if let Some(method) = path.strip_prefix(GRPC_PATHS) {
        return for_native_method(method);
    }
    match path.get(1..).and_then(|path| path.split_once('/')).unwrap_or_default().0 {
        "grpc.health.v1.Health" => HEALTH,
        "grpc.reflection.v1.ServerReflection" | "grpc.reflection.v1alpha.ServerReflection" => DOCUMENTATION,
        _ => UNLISTED,
    }
}

/// When an operation is rejected before it is decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shedding {
    Never,
    /// While all slots are in use.
    BySlots,
    /// While too many calls wait for a slot. This is for etcd clients, which do not retry.
    ByQueue,
    /// While too many calls without a deadline are open.
    ByLongLivedCalls,
}

/// Everything that the pipeline needs to know about a kind of request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Operation {
    pub(crate) rule: Rule,
    /// How the response is charged to the memory budgets.
    pub(crate) response: ResponseKind,
    pub(crate) shedding: Shedding,
    /// Whether BFT mode accepts the operation only from the node's own machine (BFT-20).
    pub(super) changes_cluster: bool,
    label: Option<&'static str>,
}

const fn status(rule: Rule) -> Operation {
    Operation { rule, response: ResponseKind::Status, shedding: Shedding::Never, changes_cluster: false, label: None }
}

const fn read(rule: Rule) -> Operation {
    Operation { response: ResponseKind::Read, ..status(rule) }
}

const fn write(rule: Rule) -> Operation {
    Operation { response: ResponseKind::Written, ..status(rule) }
}

const fn watch(rule: Rule) -> Operation {
    Operation { response: ResponseKind::Watch, ..status(rule) }
}

const fn cluster_change(rule: Rule) -> Operation {
    Operation { changes_cluster: true, ..write(rule) }
}

impl Operation {
    const fn measured(self, label: &'static str) -> Operation {
        Operation { label: Some(label), ..self }
    }

    const fn shed(self, shedding: Shedding) -> Operation {
        assert!(self.label.is_some(), "rejections are counted under the label");
        Operation { shedding, ..self }
    }

    /// Returns the `operation` label in the request metrics.
    pub(crate) fn label(&self) -> &'static str {
        self.label.expect("only operations with a label are measured")
    }

    /// Returns an operation with the same access rules whose response has no data.
    pub(crate) fn without_data(self) -> Operation {
        Operation { response: ResponseKind::Status, shedding: Shedding::Never, ..self }
    }

    /// Returns the same operation without its need for a permission.
    pub(crate) fn without_credentials(self) -> Operation {
        if self.rule == Rule::Health { self } else { Operation { rule: Rule::Open, ..self } }
    }
}
