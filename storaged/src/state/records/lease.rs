//! The record of a lease.

use bytes::Bytes;
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::local_query::Filter;
use mareedb_ipc::wire::stable::shared_lease::Ending;
use serde::{Deserialize, Deserializer, Serialize};

/// Maximum number of separate ranges in [`Adopters`]. Every renewal rewrites them.
const RANGES_MAX: usize = 16;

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
    /// The lease is live in the first partition.
    Live(Adopters),
    /// The first partition closed the lease at this revision, and waits for the adopters to do the same.
    Ending(Revision, Adopters, Ending),
    /// Another partition closed the lease at this revision.
    Closed(Revision),
    /// The lease has ended for the cluster, no earlier than this revision. An adopter keeps the record for a while
    /// after the keys are gone, so that a delayed adoption cannot revive the lease.
    Ended(Revision),
}

/// Sorted key ranges that include every key of a lease outside the first partition.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Adopters(pub(crate) Vec<(Bytes, Bytes)>);

impl Adopters {
    /// Adds a range. If there are too many, the two closest ones are joined, including the keys between them.
    pub(crate) fn add(&mut self, range: (Bytes, Bytes)) {
        self.0.push(range);
        self.0 = Filter::new(std::mem::take(&mut self.0), None).ranges().to_vec();
        let closeness = |at: &usize| {
            let (end, start) = (&self.0[at - 1].1, &self.0[*at].0);
            (end == start, end.iter().zip(start).take_while(|(a, b)| a == b).count())
        };
        if let Some(at) = (1..self.0.len()).max_by_key(closeness).filter(|_| self.0.len() > RANGES_MAX) {
            self.0[at - 1].1 = self.0.remove(at).1;
        }
    }
}

impl Lease {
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
        assert_eq!(adopters.0.len(), RANGES_MAX);
        assert!(added.iter().all(|start| covered.matches(start.as_bytes(), Default::default())));
        assert!(!covered.matches(b"m", Default::default()), "distant ranges stay apart");
    }
}
