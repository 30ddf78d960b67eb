//! The rules that format levels 0 to 4 had instead of today's (docs/formats/state.md).
//!
//! They cannot be deleted. A new node replays its log from level 0, and the first BFT block has level 3. Leaves, seals
//! and receipts hash the outcomes, so an entry must keep the exact effect that it had when it was committed (DET-1).
//!
//! Each difference has one predicate, which is true while the old rule applies and false at the current level. Only
//! this module and the decoders of stored data compare levels.

mod before_level_5;
mod before_level_6;
mod etcd_at_level_4;

use mareedb_ipc::wire::stable::command::{ETCD_LEVEL, MIN_LEVEL, MONOTONIC_LEVEL, PARTITION_LEVEL, WATCH_LEVEL};
use mareedb_ipc::wire::stable::tamperlock::CHAIN_LEVEL;

/// The old rules that apply at one format level. The default is level 0, at which every log starts.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Legacy {
    level: u32,
}

impl Legacy {
    /// Returns the rules of a format level.
    pub(super) fn at(level: u32) -> Legacy {
        Legacy { level }
    }

    /// Returns whether raising the group to `level` ends an old rule, so that its state has to be converted.
    pub(super) fn ends_at(self, level: u32, rule: fn(Legacy) -> bool) -> bool {
        rule(self) && !rule(Legacy::at(level))
    }

    /// Below the minimum level, clients' reads wait until the group is migrated (MIG-3).
    pub(super) fn awaits_migration(self) -> bool {
        self.level < MIN_LEVEL
    }

    /// At level 0, large values stay in the tree, because release 0.1.0 has no value files.
    pub(super) fn keeps_large_values_in_tree(self) -> bool {
        self.level == 0
    }

    /// At level 0, every old version has an empty garbage pair, because release 0.1.0 cannot drop one in a compaction.
    pub(super) fn removes_old_versions_individually(self) -> bool {
        self.level == 0
    }

    /// At level 0, a snapshot does not start with its level, because release 0.1.0 has no such pair.
    pub(super) fn omits_level_from_snapshots(self) -> bool {
        self.level == 0
    }

    /// Below level 2, entries have no leaves. The chain starts with the entry that raises the level.
    pub(super) fn has_no_chain(self) -> bool {
        self.level < CHAIN_LEVEL
    }

    /// Below level 2, tables are not scrubbed, because the manifest cannot record a quarantine without a chain.
    pub(super) fn skips_scrubbing(self) -> bool {
        self.level < CHAIN_LEVEL
    }

    /// Below level 3, there are no change lists, and the state record does not store since when there are any. Reads
    /// need this too, because a replica that replays its log is at an old level even though its cluster is not.
    pub(super) fn records_no_changes(self) -> bool {
        self.level < WATCH_LEVEL
    }

    /// Below level 3, the expiry clock stays at 0, because nothing expires and the state record does not store it.
    pub(super) fn has_no_expiry_clock(self) -> bool {
        self.level < WATCH_LEVEL
    }

    /// Below level 3, a transaction is `Unsupported` if it names a user, or has an operation or a comparison that
    /// release 0.1.0 cannot decode.
    pub(super) fn allows_only_basic_transactions(self) -> bool {
        self.level < WATCH_LEVEL
    }

    /// Below level 4, the commands for splits, `Advance` and `WriteAfter` are `Unsupported`, because release 0.2.0
    /// cannot decode them. Their entries take a revision like any other, and not the one that they request.
    pub(super) fn rejects_partition_commands(self) -> bool {
        self.level < PARTITION_LEVEL
    }

    /// Below level 4, nothing records whether a key's expiry writes another key, because only a split needs to know.
    pub(super) fn ignores_expiry_puts_to_other_keys(self) -> bool {
        self.level < PARTITION_LEVEL
    }

    /// Below level 4, a lock key keeps its creation revision when it leaves or enters the queue, because release 0.2.0
    /// predates LEASE-7.
    pub(super) fn keeps_lock_tokens(self) -> bool {
        self.level < PARTITION_LEVEL
    }

    /// Below level 4, no restore can follow an abandoned one, because the state record cannot mark its records for
    /// removal.
    pub(super) fn keeps_abandoned_restores(self) -> bool {
        self.level < PARTITION_LEVEL
    }

    /// Below level 4, a restored key is invalid without its lease, because no other partition could have that lease.
    pub(super) fn requires_leases_of_restored_keys(self) -> bool {
        self.level < PARTITION_LEVEL
    }

    /// Below level 4, the record of a signed write expires like any other, even if its signature is still valid,
    /// because release 0.2.0 predates BFT-19.
    pub(super) fn expires_signed_writes_early(self) -> bool {
        self.level < MONOTONIC_LEVEL
    }

    /// Below level 4, every write to the etcd group is `Unsupported`, because release 0.2.0 has no etcd API.
    pub(super) fn rejects_etcd_writes(self) -> bool {
        self.level < ETCD_LEVEL
    }
}
