//! Enumerated values in status documents. The documents store them as strings, so that clients can accept values that
//! later versions add.

use std::fmt;
use std::str::FromStr;

macro_rules! text_values {
    ($(#[$doc:meta])* $name:ident { $($(#[$vdoc:meta])* $variant:ident = $text:literal),+ $(,)? }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub enum $name { $($(#[$vdoc])* $variant),+ }
        impl $name {
            /// All values known to this version.
            pub const ALL: &'static [$name] = &[$($name::$variant),+];
            /// Returns the value as it appears in status documents.
            pub const fn as_str(self) -> &'static str {
                match self { $($name::$variant => $text),+ }
            }
        }
        crate::rest::schema::json_schema!(inline $name, _ => { "type": "string", "examples": [$($text),+] });
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(self.as_str())
            }
        }
        impl From<$name> for String {
            fn from(value: $name) -> String {
                value.as_str().to_owned()
            }
        }
        impl FromStr for $name {
            type Err = UnknownValue;
            fn from_str(text: &str) -> Result<Self, UnknownValue> {
                match text { $($text => Ok($name::$variant),)+ _ => Err(UnknownValue) }
            }
        }
    };
}

/// A value that this version does not know.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unknown value")]
pub struct UnknownValue;

text_values! {
    /// The overall health of the cluster.
    Verdict {
        /// All members are online and up to date.
        Healthy = "healthy",
        /// The cluster is available but needs attention.
        Degraded = "degraded",
        /// Writes and linearizable reads are not possible.
        NoQuorum = "no_quorum",
        /// The cluster is waiting for its initial members.
        Forming = "forming",
    }
}
text_values! {
    /// The state of the licence.
    LicenceState {
        /// No licence is installed.
        Evaluation = "evaluation",
        /// The licence is valid.
        Valid = "valid",
        /// The licence has expired.
        Expired = "expired",
        /// The cluster has more nodes than the licence covers.
        Exceeded = "exceeded",
        /// This release cannot verify the licence.
        Unknown = "unknown",
    }
}
text_values! {
    /// A member's role in the meta group.
    MemberRole {
        /// The member leads the meta group.
        Leader = "leader",
        /// The member votes but does not lead.
        Follower = "follower",
        /// The member receives the log but does not vote.
        Learner = "learner",
        /// The member votes in BFT mode, which has no leader.
        Validator = "validator",
    }
}
text_values! {
    /// A member's state.
    MemberStatus {
        /// The member is up to date.
        Ok = "ok",
        /// The member is unreachable.
        Down = "down",
        /// The member is reachable but behind.
        Lagging = "lagging",
        /// The member is transferring leadership away before maintenance.
        Draining = "draining",
        /// The member is receiving its initial copy of the data.
        Syncing = "syncing",
        /// The member is reachable, but one of its replicas is quarantined.
        Quarantined = "quarantined",
    }
}
text_values! {
    /// A daemon's state.
    DaemonState {
        /// The daemon is running and sending heartbeats.
        Running = "running",
        /// The daemon has exited and is being restarted.
        Restarting = "restarting",
        /// The daemon's heartbeat has timed out.
        Hung = "hung",
        /// The supervisor has stopped restarting the daemon.
        Failed = "failed",
    }
}
text_values! {
    /// A node's state.
    NodeState {
        /// The node is recovering its data from disk.
        Starting = "starting",
        /// The node is waiting for the cluster's initial members.
        Forming = "forming",
        /// The node is serving requests.
        Serving = "serving",
        /// The node is serving requests while a daemon restarts.
        Degraded = "degraded",
        /// The node is not participating in the cluster, and an operator must intervene.
        Refused = "refused",
        /// The node is shutting down.
        Stopping = "stopping",
        /// The node forwards requests and serves none from its own replica until that replica is rebuilt.
        Quarantined = "quarantined",
    }
}
text_values! {
    /// The authentication mode.
    AuthMode {
        /// Credentials are checked only for the admin privilege.
        Off = "off",
        /// Credentials are checked, and anonymous callers have every permission except admin.
        On = "on",
        /// Credentials are checked, and anonymous callers have only the permissions explicitly granted to them.
        Closed = "closed",
    }
}
text_values! {
    /// A cluster privilege, which is a permission that is not tied to keys.
    Power {
        /// Allows reading the status, metrics and console, without keys, users and client addresses.
        Status = "status",
        /// Allows reading the status, metrics and console in full. Includes `Status`.
        Monitor = "monitor",
        /// Allows managing members, leadership, the licence and TamperLock. Includes `Monitor`.
        Operator = "operator",
        /// Allows reading TamperLock receipts and proofs, from which short values can be guessed. Operators and users
        /// who can read all keys have it implicitly.
        Proofs = "proofs",
        /// Allows taking and restoring backups, which contain all keys.
        Backup = "backup",
        /// Allows managing users and permissions. Includes `Operator`.
        Admin = "admin",
    }
}
text_values! {
    /// The state of TamperLock.
    TrustState {
        /// There is no chain yet.
        Off = "off",
        /// No replica is known to have diverged.
        On = "on",
        /// Replicas have diverged, or one is quarantined.
        Alarm = "alarm",
    }
}
text_values! {
    /// The result of comparing a replica's chain with the other replicas.
    Agreement {
        /// The chains match over their common length.
        Equal = "equal",
        /// The chain matches but is missing entries that are several seconds old.
        Behind = "behind",
        /// The chain differs from the majority, or there is no majority.
        Differs = "differs",
        /// The replica is quarantined.
        Quarantined = "quarantined",
        /// The chain could not be compared recently.
        Unknown = "unknown",
    }
}
text_values! {
    /// The kind of divergence between replicas.
    DifferenceKind {
        /// The effect of a write differs.
        Chain = "chain",
        /// The data at a seal differs.
        Seal = "seal",
    }
}
text_values! {
    /// The reason why a replica is quarantined.
    QuarantineCause {
        /// The replica's files are corrupt.
        Damaged = "damaged",
        /// The replica differs from the majority.
        Outvoted = "outvoted",
        /// An operator requested a rebuild.
        Ordered = "ordered",
        /// The replica's outdated data was deleted to make room for a snapshot.
        Discarded = "discarded",
        /// The replica has committed entries that the others lack.
        Forked = "forked",
    }
}
text_values! {
    /// The repair state of a quarantined replica.
    Healing {
        /// The replica is being rebuilt from another one.
        Copying = "copying",
        /// The repair is waiting and will resume automatically.
        Waiting = "waiting",
        /// The repair requires an operator.
        NeedsOperator = "needs_operator",
    }
}
text_values! {
    /// The purpose of a replication group.
    GroupKind {
        /// The group stores members, ids, key ranges and settings.
        Meta = "meta",
        /// The group stores a range of keys.
        Data = "data",
        /// The group stores the keys of the etcd API.
        Etcd = "etcd",
    }
}
text_values! {
    /// The state of the etcd API.
    EtcdApiState {
        /// The etcd group has a leader, and at least one member has the API enabled.
        Serving = "serving",
        /// The etcd group has no leader.
        NoLeader = "no_leader",
        /// The etcd group is being created.
        Starting = "starting",
        /// The etcd group cannot be created until the cluster's upgrade is finalized.
        NeedsUpgrade = "needs_upgrade",
        /// The etcd group exists, but no member has the API enabled.
        Disabled = "disabled",
    }
}
text_values! {
    /// Whether a replica votes.
    ReplicaKind {
        /// The replica votes.
        Voter = "voter",
        /// The replica receives the log but does not vote.
        Learner = "learner",
    }
}

text_values! {
    /// The kind of a membership change.
    JobKind {
        /// A node is joining.
        Add = "add",
        /// A node is leaving.
        Remove = "remove",
        /// An upgrade is being finalized.
        Finalize = "finalize",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_values_parse() {
        for value in Verdict::ALL {
            assert_eq!(value.as_str().parse(), Ok(*value));
        }
        for value in MemberStatus::ALL {
            assert_eq!(value.as_str().parse(), Ok(*value));
        }
        assert_eq!("HEALTHY".parse::<Verdict>(), Err(UnknownValue));
    }
}

text_values! {
    /// A validator's state in BFT mode.
    ValidatorState {
        /// The validator's votes are arriving.
        Voting = "voting",
        /// The validator's votes are not arriving.
        Silent = "silent",
        /// The validator reports that it is not voting, and gives a reason.
        Abstains = "abstains",
        /// The validator recently sent a message that no honest node sends.
        Faulty = "faulty",
        /// The validator signed two conflicting votes for the same step.
        Lied = "lied",
    }
}
