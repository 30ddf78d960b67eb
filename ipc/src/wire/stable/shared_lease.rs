//! Leases whose keys lie in several partitions (ADR 58). Since level 5.
//!
//! The first partition stores every lease, together with the key ranges that may have *adopted* it. Such a lease is
//! *closed* in all of those ranges before a transaction deletes its keys and ends it.

use super::command::Item;
use crate::wire::Revision;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The time after which a [`LeaseStep::Share`] no longer permits an adoption, and for which an adopter remembers an
/// ended lease. Both are measured in revisions, which follow real time, so no adoption can outlast that memory.
pub const ADOPTION_MS: u64 = 10_000;
/// Maximum number of separate ranges that are recorded for a lease. Every renewal rewrites them.
pub const ADOPTER_RANGES_MAX: usize = 16;
/// The TTL that a recovered partition reports for a lease that it must adopt again.
pub const RECOVERED_TTL_MS: u64 = u64::MAX;
/// The reason with which a partition rejects its part of the end of leases, so that it is repeated with fewer keys.
pub const REPLACES_TOO_MUCH: &str = "the expiry replaces more values than fit in memory";

/// A step in the life of shared leases. Each step is idempotent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaseStep {
    /// Records in the first partition that a range is about to adopt a live lease.
    Share {
        /// The lease id.
        lease: u64,
        /// The start and end of the range.
        range: (Bytes, Bytes),
    },
    /// Allows the keys of another partition to attach to a lease.
    Adopt {
        /// The lease id.
        lease: u64,
        /// The revision of the [`LeaseStep::Share`] for this partition.
        shared_at: Revision,
    },
    /// Stops keys from attaching to leases that the first partition has closed, and lists those that they have. It
    /// deletes nothing.
    Close {
        /// The lease ids, in ascending order.
        leases: Vec<u64>,
    },
    /// Undoes the adoption of those leases that have no keys in this partition, unless it is recent.
    Release {
        /// The lease ids.
        leases: Vec<u64>,
    },
    /// Removes a range from the adopters of leases that it has released, unless it may have adopted them again.
    Narrow {
        /// The lease ids.
        leases: Vec<u64>,
        /// The start and end of the range.
        range: (Bytes, Bytes),
        /// The revision of the [`LeaseStep::Release`].
        released_at: Revision,
    },
}

/// The reason why a lease is ending.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Ending {
    /// It was not renewed in time.
    Expired,
    /// It was revoked by this user, who is empty if unknown.
    RevokedBy(String),
}

/// A lease that may have keys, as the first partition knows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedLease {
    /// The lease id.
    pub id: u64,
    /// The end of the first partition's own range, or empty if it holds all keys.
    pub first_end: Bytes,
    /// The sorted ranges beyond the first partition in which the lease may have keys.
    pub adopters: Vec<(Bytes, Bytes)>,
    /// Set if the lease accepts no more renewals, and ends as soon as its adopters have closed it.
    pub ending: Option<Ending>,
}

/// What partitions report about closed leases.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClosedKeys {
    /// Their keys. A key has its value only if its `on_expiry` put needs that.
    pub items: Vec<Item>,
    /// The first lease whose keys have not all fitted. A partition lists the keys that have a
    /// [target](super::expiry::Expiry::target) before the others of their lease.
    pub unlisted_from: Option<u64>,
    /// The leases that have already ended, each with the revision of its end, or a later one if that is forgotten. Only
    /// the first partition reports them.
    pub ended: Vec<(u64, Revision)>,
}
