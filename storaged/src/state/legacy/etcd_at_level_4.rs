//! The rules of the etcd group at level 4 (release 0.3.0), which gave it the limits of the native API.
//!
//! These predicates test only the level. Code that also runs in other groups must test the group itself.

use super::Legacy;
use mareedb_ipc::wire::stable::command::SCALE_LEVEL;

impl Legacy {
    /// Below level 5, packed steps, the updates of an import and limited ends of leases are `Unsupported`, because
    /// release 0.3.0 cannot decode them.
    pub(crate) fn allows_only_basic_etcd_requests(self) -> bool {
        self.level < SCALE_LEVEL
    }

    /// Below level 5, a write is rejected if it compares or reads more keys than a native transaction may.
    pub(crate) fn limits_etcd_scans(self) -> bool {
        self.level < SCALE_LEVEL
    }

    /// Below level 5, there are no bulk deletes. A delete is therefore rejected if it exceeds the writes of one entry,
    /// and a large lease ends in several revisions.
    pub(crate) fn limits_etcd_deletes(self) -> bool {
        self.level < SCALE_LEVEL
    }

    /// Below level 5, a write is rejected if its items do not fit in the outcome, because there is no result
    /// `Deferred`.
    pub(crate) fn rejects_large_etcd_outcomes(self) -> bool {
        self.level < SCALE_LEVEL
    }

    /// Below level 5, a write holds all versions that it replaces or copies in memory, instead of reading them again
    /// when its entry is committed, because release 0.3.0 predates ETCD-32.
    pub(crate) fn holds_etcd_values_in_memory(self) -> bool {
        self.level < SCALE_LEVEL
    }

    /// Below level 5, a write cannot both put and delete a key, because a change list has one change per key and
    /// revision.
    pub(crate) fn rejects_second_change_of_etcd_key(self) -> bool {
        self.level < SCALE_LEVEL
    }

    /// Below level 5, the changes of a revision are in key order, as in other groups, and not in the order of the
    /// steps. The leaf hashes them in that order.
    pub(crate) fn sorts_etcd_changes_by_key(self) -> bool {
        self.level < SCALE_LEVEL
    }

    /// Below level 5, keys and range bounds are no longer than native ones, because tables cannot store long keys (ADR
    /// 65).
    pub(crate) fn limits_etcd_key_length(self) -> bool {
        self.level < SCALE_LEVEL
    }

    /// Below level 5, the etcd group has no more leases than a native group may have.
    pub(crate) fn limits_etcd_lease_count(self) -> bool {
        self.level < SCALE_LEVEL
    }

    /// Below level 5, the TTL of an etcd lease is no longer than a native one.
    pub(crate) fn limits_etcd_ttls(self) -> bool {
        self.level < SCALE_LEVEL
    }

    /// Below level 5, only the user who has granted a lease may use it, as in the native API. In etcd, only its keys
    /// decide.
    pub(crate) fn reserves_etcd_leases_for_their_owner(self) -> bool {
        self.level < SCALE_LEVEL
    }

    /// Below level 5, the leases that are due end in one revision, because release 0.3.0 predates ETCD-13.
    pub(crate) fn ends_etcd_leases_together(self) -> bool {
        self.level < SCALE_LEVEL
    }

    /// Below level 5, an outage or an election does not restart the TTL of an etcd lease, and the expiry clock takes
    /// steps as long as in other groups, because release 0.3.0 predates ETCD-15.
    pub(crate) fn ignores_etcd_interruptions(self) -> bool {
        self.level < SCALE_LEVEL
    }
}
