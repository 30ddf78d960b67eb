//! Values of text fields in status documents. Documents hold them as text, so that a client accepts a value that a later version
//! adds.

use std::fmt;
use std::str::FromStr;

macro_rules! text_values {
    ($(#[$doc:meta])* $name:ident { $($(#[$vdoc:meta])* $variant:ident = $text:literal),+ $(,)? }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub enum $name { $($(#[$vdoc])* $variant),+ }
        impl $name {
            /// All values of this version.
            pub const ALL: &'static [$name] = &[$($name::$variant),+];
            /// The value as documents have it.
            pub const fn as_str(self) -> &'static str {
                match self { $($name::$variant => $text),+ }
            }
        }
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
#[error("not a value of this version")]
pub struct UnknownValue;

text_values! {
    /// The cluster's state.
    Verdict {
        /// All members are online and up to date.
        Healthy = "healthy",
        /// It serves, but something needs attention.
        Degraded = "degraded",
        /// Writes and linearizable reads are not possible.
        NoQuorum = "no_quorum",
        /// Bootstrap waits for members.
        Forming = "forming",
    }
}
text_values! {
    /// What there is to say of a licence.
    LicenceState {
        /// There is none.
        Evaluation = "evaluation",
        /// It holds.
        Valid = "valid",
        /// Its last day is over.
        Expired = "expired",
        /// There are more nodes than it names.
        Exceeded = "exceeded",
        /// This release cannot check it.
        Unknown = "unknown",
    }
}
text_values! {
    /// A member's role in the meta group.
    MemberRole {
        /// Leads it.
        Leader = "leader",
        /// Votes in it.
        Follower = "follower",
        /// Receives its log without a vote.
        Learner = "learner",
        /// Votes in BFT mode, where nobody leads.
        Validator = "validator",
    }
}
text_values! {
    /// A member's state.
    MemberStatus {
        /// Up to date.
        Ok = "ok",
        /// Not reachable.
        Down = "down",
        /// Reachable, and behind.
        Lagging = "lagging",
        /// Hands its leaderships over before maintenance.
        Draining = "draining",
        /// Receives its first copy of the data.
        Syncing = "syncing",
        /// Reachable, and one of its copies is in quarantine.
        Quarantined = "quarantined",
    }
}
text_values! {
    /// A daemon's state.
    DaemonState {
        /// Runs, with heartbeats.
        Running = "running",
        /// Ended, and is being started again.
        Restarting = "restarting",
        /// Without heartbeats for too long.
        Hung = "hung",
        /// Given up.
        Failed = "failed",
    }
}
text_values! {
    /// A node's state.
    NodeState {
        /// Recovers its data from disk.
        Starting = "starting",
        /// Waits for the members of its first cluster.
        Forming = "forming",
        /// Serves.
        Serving = "serving",
        /// Serves, while a daemon restarts.
        Degraded = "degraded",
        /// Does not take part; an operator must act.
        Refused = "refused",
        /// Stops.
        Stopping = "stopping",
        /// Forwards requests, and answers none from its own copy until that is replaced.
        Quarantined = "quarantined",
    }
}
text_values! {
    /// Whether credentials count.
    AuthMode {
        /// Only for the power admin.
        Off = "off",
        /// They do, and who has none may do all but that.
        On = "on",
        /// They do, and who has none has only the rights that are named.
        Closed = "closed",
    }
}
text_values! {
    /// A right that is not about keys.
    Power {
        /// Status, metrics and the console.
        Monitor = "monitor",
        /// Members, leadership, the licence and TamperLock's orders. It includes monitor.
        Operator = "operator",
        /// TamperLock's receipts and proofs, by which short values can be guessed. Operators have it, and who may read all keys.
        Proofs = "proofs",
        /// Backups, which have all keys, and restores.
        Backup = "backup",
        /// Users and their rights. It includes operator.
        Admin = "admin",
    }
}
text_values! {
    /// The state of TamperLock.
    TrustState {
        /// There is no chain yet.
        Off = "off",
        /// No copy is known to differ.
        On = "on",
        /// Copies differ, or one is in quarantine.
        Alarm = "alarm",
    }
}
text_values! {
    /// How a copy's chain compares with the others.
    Agreement {
        /// Equal, as far as both have come.
        Equal = "equal",
        /// Equal, but it lacks entries that are some seconds old.
        Behind = "behind",
        /// It differs from the majority, or there is none.
        Differs = "differs",
        /// It is in quarantine.
        Quarantined = "quarantined",
        /// It could not be compared lately.
        Unknown = "unknown",
    }
}
text_values! {
    /// Where copies differ.
    DifferenceKind {
        /// In what a write did.
        Chain = "chain",
        /// In their data at a seal.
        Seal = "seal",
    }
}
text_values! {
    /// Why a copy is in quarantine.
    QuarantineCause {
        /// Its files are not what it wrote.
        Damaged = "damaged",
        /// A majority agrees on something else.
        Outvoted = "outvoted",
        /// An operator has asked for a rebuild.
        Ordered = "ordered",
    }
}
text_values! {
    /// What a copy in quarantine does about it.
    Healing {
        /// It gets a new copy.
        Copying = "copying",
        /// It waits, and goes on by itself.
        Waiting = "waiting",
        /// It waits for an operator.
        NeedsOperator = "needs_operator",
    }
}
text_values! {
    /// What a group is for.
    GroupKind {
        /// Members, ids, ranges, settings.
        Meta = "meta",
        /// A range of keys.
        Data = "data",
    }
}
text_values! {
    /// Whether a replica votes.
    ReplicaKind {
        /// It does.
        Voter = "voter",
        /// It receives the log only.
        Learner = "learner",
    }
}

text_values! {
    /// A change of the members.
    JobKind {
        /// A node joins.
        Add = "add",
        /// A node leaves.
        Remove = "remove",
        /// An upgrade is being finished.
        Finalize = "finalize",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_parse_back_and_nothing_else_does() {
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
        /// Its votes come.
        Voting = "voting",
        /// They do not.
        Silent = "silent",
        /// It says that it does not vote, and why.
        Abstains = "abstains",
        /// It has lately sent what no honest node does.
        Faulty = "faulty",
        /// It has signed two votes for one step.
        Lied = "lied",
    }
}
