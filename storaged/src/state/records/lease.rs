//! The record of a lease.

use bytes::Bytes;
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::local_query::Filter;
use mareedb_ipc::wire::stable::shared_lease::{ADOPTER_RANGES_MAX, Ending};
use serde::{Deserialize, Deserializer, Serialize};

/// A lease. Times are on the expiry clock unless stated otherwise.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Lease {
    /// The time that each renewal grants, or 0 if this partition has adopted the lease.
    pub(crate) ttl_ms: u64,
    /// The deadline at which the lease expires unless it is renewed.
    pub(crate) due_ms: u64,
    /// The deadline on the leader's wall clock.
    pub(crate) unix_ms: u64,
    /// The time of the lease's `x` pair, which a renewal does not move. It is [`NEVER`](super::NEVER) for an adopted
    /// lease, which has no such pair.
    pub(crate) check_ms: u64,
    /// `None` until the lease has ended. While its keys are being removed, `Some(true)` if it expired and `Some(false)`
    /// if it was revoked.
    pub(crate) has_expired: Option<bool>,
    /// The user who granted the lease, or empty if unknown.
    pub(crate) user: String,
    /// Since format level 5. Earlier records end before this field.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "absent_at_end")]
    pub(crate) sharing: Option<Sharing>,
}

fn absent_at_end<'de, D: Deserializer<'de>>(input: D) -> Result<Option<Sharing>, D::Error> {
    Ok(Option::deserialize(input).unwrap_or_default())
}

/// How a lease relates to other partitions (ADR 58). If the first partition records nothing, any partition may have
/// adopted the lease.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Sharing {
    /// The lease is live, and was last shared at this revision. Only the first partition records adopters.
    Live(Revision, Adopters),
    /// The first partition closed the lease at this revision, and waits for the adopters to do the same.
    Ending(Revision, Adopters, Ending),
    /// Another partition closed the lease at this revision.
    Closed(Revision),
    /// The lease has ended for the cluster, no earlier than this revision. An adopter keeps the record for a while
    /// after the keys are gone, so that a delayed adoption cannot revive the lease.
    Ended(Revision),
    /// A transaction ended the lease at this revision, in all partitions. If it was revoked, the first partition keeps
    /// the record for a while, so that the revocation can return the revision.
    Committed(Revision),
}

/// The events that change the meaning of a partition's earlier lease records. They are stored in the state record,
/// because one entry cannot rewrite all leases.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LeaseMarks {
    /// The partition's last revision before each of its recoveries, in ascending order.
    pub(crate) recoveries: Vec<Revision>,
    /// The revision of the first `Adopt` after the last recovery. It is higher than those of all lost entries.
    pub(crate) resumed_at: Option<Revision>,
    /// Leases up to this id may have keys with `on_expiry` that predate format level 5, and so have no `j` pair.
    pub(crate) unindexed_max: u64,
    /// The id at which a sweep resumes among the leases, or 0.
    pub(crate) unswept_from: u64,
}

impl LeaseMarks {
    /// Returns the first recovery since a live lease was last shared. If there is one, the record may be outdated,
    /// because others may have acted on lost entries (LEASE-10). The first partition may lack a `Share`, and any other
    /// a `Release` or `Close`.
    pub(crate) fn recovery_of(&self, lease: &Lease) -> Option<Revision> {
        self.recoveries.iter().copied().find(|at| lease.is_live() && lease.shared_at() <= *at)
    }

    /// Returns whether the partition may have lost the entries that followed a revision. The raise to format level 5 is
    /// listed as a recovery too, but has lost nothing.
    pub(crate) fn is_recovered_since(&self, revision: Revision) -> bool {
        self.recoveries.last().is_some_and(|at| *at >= revision && at.0 > self.unindexed_max)
    }
}

/// A key that the `on_expiry` puts of ended leases will write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ExpiryTarget {
    /// The number of keys with such a put.
    pub(crate) sources: u64,
    /// The revision of the last change that has left no version, or 0 if there was none.
    pub(crate) changed_at: Revision,
}

/// Sorted key ranges that include every key of a lease outside the first partition.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Adopters(pub(crate) Vec<(Bytes, Bytes)>);

impl Adopters {
    /// Adds a range.
    pub(crate) fn add(&mut self, range: (Bytes, Bytes)) {
        self.0.push(range);
        self.normalize();
    }

    /// Removes a range, as far as the limit on their number allows.
    pub(crate) fn remove(&mut self, (from, to): &(Bytes, Bytes)) {
        for (start, end) in std::mem::take(&mut self.0) {
            if start < *from {
                self.0.push((start.clone(), if end.is_empty() { from } else { from.min(&end) }.clone()));
            }
            if !to.is_empty() {
                self.0.push((start.max(to.clone()), end));
            }
        }
        self.normalize();
    }

    /// Joins adjacent ranges. If too many remain, the two closest ones are joined, including the keys between them.
    fn normalize(&mut self) {
        self.0 = Filter::new(std::mem::take(&mut self.0), None).ranges().to_vec();
        let closeness = |(_, end): &(Bytes, Bytes), (start, _): &(Bytes, Bytes)| {
            (end == start, end.iter().zip(start).take_while(|(a, b)| a == b).count())
        };
        while let Some(((is_adjacent, _), at)) =
            (1..self.0.len()).map(|at| (closeness(&self.0[at - 1], &self.0[at]), at)).max()
            && (is_adjacent || self.0.len() > ADOPTER_RANGES_MAX)
        {
            self.0[at - 1].1 = self.0.remove(at).1;
        }
    }
}

impl Lease {
    /// Returns whether the lease is neither closed nor ended.
    pub(crate) fn is_live(&self) -> bool {
        self.has_expired.is_none() && self.closed_at().is_none()
    }

    /// Returns the revision at which a live lease was last shared, or 0 if it never was.
    pub(crate) fn shared_at(&self) -> Revision {
        if let Some(Sharing::Live(at, _)) = self.sharing { at } else { Revision(0) }
    }

    /// Returns the revision at which the lease has ended, if that is recorded.
    pub(crate) fn ended_at(&self) -> Option<Revision> {
        match self.sharing {
            Some(Sharing::Ended(at) | Sharing::Committed(at)) => Some(at),
            _ => None,
        }
    }

    /// Returns the revision at which this partition closed the lease, if it has and the lease has not ended yet.
    pub(crate) fn closed_at(&self) -> Option<Revision> {
        match self.sharing {
            Some(Sharing::Ending(at, ..) | Sharing::Closed(at)) => Some(at),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bounded_number_of_ranges_covers_every_adopter() {
        let (mut adopters, key) = (Adopters::default(), |text: String| Bytes::from(text));
        let added: Vec<_> = (0..200).map(|n| n * 37 % 200).map(|n| format!("{}/{n:03}", ["a", "z"][n % 2])).collect();
        for start in &added {
            adopters.add((key(start.clone()), key(format!("{start}0"))));
        }
        let covered = Filter::new(adopters.0.clone(), None);
        assert_eq!(adopters.0.len(), ADOPTER_RANGES_MAX);
        assert!(added.iter().all(|start| covered.matches(start.as_bytes(), Default::default())));
        assert!(!covered.matches(b"m", Default::default()), "distant ranges stay apart");
    }
}
