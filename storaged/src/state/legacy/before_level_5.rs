//! The rules that level 5 (release 0.4.0) has replaced, apart from those of the etcd group alone.

use super::Legacy;
use mareedb_ipc::wire::stable::command::SCALE_LEVEL;
use mareedb_ipc::wire::stable::ticket::TICKET_LEVEL;

/// The format level from which the idempotency keys of a slot share one record.
const SLOT_LEVEL: u32 = 5;

impl Legacy {
    /// Below level 5, each partition takes its revisions from its leader's clock and adopts leases with `AdoptLease`,
    /// because release 0.3.0 has no tickets (ADR 55).
    pub(crate) fn has_no_tickets(self) -> bool {
        self.level < TICKET_LEVEL
    }

    /// Below level 5, the meta group decides no transactions across partitions, because they need tickets (ADR 70).
    pub(crate) fn rejects_rounds(self) -> bool {
        self.level < TICKET_LEVEL
    }

    /// Below level 5, a lease does not list the partitions that have adopted it, because its record ends before that
    /// field.
    pub(crate) fn ignores_adopters(self) -> bool {
        self.level < TICKET_LEVEL
    }

    /// Below level 5, a recovery outdates no leases, because the state record cannot store it (LEASE-10).
    pub(crate) fn ignores_recoveries(self) -> bool {
        self.level < TICKET_LEVEL
    }

    /// Below level 5, a native lease whose keys need several entries does not record the revision at which it ended,
    /// because its record ends before that field.
    pub(crate) fn omits_end_revision_of_leases(self) -> bool {
        self.level < TICKET_LEVEL
    }

    /// Below level 5, a native lease starts to end even if the entry has no capacity left for all its keys, because
    /// release 0.3.0 fills each entry.
    pub(crate) fn divides_leases_to_fill_entries(self) -> bool {
        self.level < TICKET_LEVEL
    }

    /// Below level 5, the leased keys whose expiry writes another key have no `j` pairs, because release 0.3.0 does not
    /// know that keyspace.
    pub(crate) fn has_no_expiry_target_index(self) -> bool {
        self.level < TICKET_LEVEL
    }

    /// Below level 5, a split must not separate a key from the one that its expiry writes, because no write can span
    /// two partitions.
    pub(crate) fn rejects_splits_across_expiry_puts(self) -> bool {
        self.level < TICKET_LEVEL
    }

    /// Below level 5, even a restore without records prevents a split, because release 0.3.0 cannot continue it in both
    /// halves (ADR 57).
    pub(crate) fn rejects_splits_during_restores(self) -> bool {
        self.level < SCALE_LEVEL
    }

    /// Below level 5, a restore cannot replace existing data, because release 0.3.0 cannot decode `Replace`.
    pub(crate) fn rejects_replacements(self) -> bool {
        self.level < SCALE_LEVEL
    }

    /// Below level 5, a native lease without time left is restored as live, and a restored key attaches only to a live
    /// lease, because a lease cannot record that it has ended.
    pub(crate) fn restores_ended_leases_as_live(self) -> bool {
        self.level < SCALE_LEVEL
    }

    /// A raise to level 3 or 4 treats a group with any logged time as written, because a session may have expired in
    /// that time. A raise to level 5 allows for the shortest session TTL.
    pub(crate) fn counts_logged_time_as_use(self) -> bool {
        self.level < SCALE_LEVEL
    }

    /// Below level 5, each idempotency key has a record of its own, because that record has no sequence number.
    pub(crate) fn has_no_slots(self) -> bool {
        self.level < SLOT_LEVEL
    }

    /// Below level 5, an `ExpireDue` entry removes no more idempotency keys than any other, because release 0.3.0 has
    /// one limit for all entries.
    pub(crate) fn expires_few_keys_when_idle(self) -> bool {
        self.level < SCALE_LEVEL
    }

    /// Below level 5, a restore that erases an `i` pair leaves its `e` pair to expire, and the digest covers that pair
    /// until then.
    pub(crate) fn keeps_expiry_of_erased_keys(self) -> bool {
        self.level < SCALE_LEVEL
    }

    /// Below level 5, a large value of another partition is moved to the history when it is swept, because release
    /// 0.3.0 has no other way to free it, and all replicas must have the same history.
    pub(crate) fn frees_large_values_through_history(self) -> bool {
        self.level < SCALE_LEVEL
    }

    /// Below level 5, a value pointer has no summary of its version, because release 0.3.0 cannot decode one.
    pub(crate) fn omits_value_summaries(self) -> bool {
        self.level < SCALE_LEVEL
    }
}
