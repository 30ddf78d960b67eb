//! Keeps a snapshot from replacing committed entries that it lacks (ADR 82).
//!
//! TL-9: if a majority is rolled back to an older state, the remaining replica holds the only copy of the later writes.
//! To TamperLock it looks like a replica that applied an entry wrongly. The difference is that the two sides applied
//! different logs, which shows in their leaders: a log can only branch where a new leader starts.

use super::IncomingSnapshot;
use crate::state::apply::elections;
use crate::state::chain::{ChainReader, Leaves};
use crate::state::error::StoreError;
use crate::state::store::{Store, quarantine};
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::command::Election;
use mareedb_ipc::wire::stable::tamperlock::{Head, QuarantineCause};
use mareedb_ipc::wire::tamperlock::{ChainQuery, ChainQueryResponse};
use mareedb_planted::planted;
use mareedb_trust::leaf::{Kind, Leaf};
use mareedb_trust::tiles::whole_tiles;

/// Returns the head of the first `size` leaves, unless they are pruned or unreadable.
fn head(chain: &ChainReader, size: u64) -> Option<Head> {
    match chain.query(ChainQuery::Head { size }) {
        Ok(Ok(ChainQueryResponse::Head(head))) => Some(head),
        _ => None,
    }
}

/// Returns whether a leaf is a new leader's first entry, unless it is pruned or unreadable.
fn starts_term(chain: &ChainReader, leaf: u64) -> Option<bool> {
    match chain.query(ChainQuery::Inclusion { leaf, size: leaf + 1 }) {
        Ok(Ok(ChainQueryResponse::Inclusion(found))) => Some(Leaf::decode(&found.data)?.kind == Kind::Blank),
        _ => None,
    }
}

/// Returns the first of `size` leaves at which the chains are known to differ. If it is pruned in either, this is the
/// last leaf of its tile instead, because the roots of whole tiles are never pruned.
fn first_difference(own: &ChainReader, other: &ChainReader, size: u64) -> Option<u64> {
    let oldest = own.leaves.oldest().max(other.leaves.oldest());
    let differ = |size: u64| {
        let size = if size < oldest { whole_tiles(size) } else { size };
        head(own, size).zip(head(other, size)).is_some_and(|(own, other)| own != other)
    };
    let (mut equal, mut different) = (0, size);
    while different - equal > 1 {
        let middle = equal.midpoint(different);
        *if differ(middle) { &mut different } else { &mut equal } = middle;
    }
    differ(size).then_some(equal)
}

/// Returns each state's elections, newest first, from the first term that both still record.
fn recent_elections(own: &ChainReader, other: &ChainReader) -> Option<[Vec<(Revision, Election)>; 2]> {
    let mut lists = [elections::read_all(&own.pin).ok()?, elections::read_all(&other.pin).ok()?];
    let first_term = lists[0].last()?.1.term.max(lists[1].last()?.1.term);
    for list in &mut lists {
        list.retain(|(_, election)| election.term >= first_term);
    }
    Some(lists)
}

/// Whether two states result, or may result, from different logs.
fn are_forked(own: &ChainReader, other: &ChainReader) -> bool {
    planted!(ForkReplaced => return false);
    let size = own.chain.head().size.min(other.chain.head().size);
    if head(own, size).is_some_and(|own| Some(own) == head(other, size)) {
        return false;
    }
    let elections = recent_elections(own, other);
    if elections.as_ref().is_some_and(|[own, other]| !own.ends_with(other) && !other.ends_with(own)) {
        return true;
    }
    match first_difference(own, other, size) {
        None => false,
        // Any election that only one side has seen may have started the difference.
        Some(leaf) if leaf < own.leaves.oldest().max(other.leaves.oldest()) => {
            elections.is_none_or(|[own, other]| own != other)
        }
        Some(leaf) => starts_term(own, leaf).zip(starts_term(other, leaf)).is_some_and(|(own, other)| own != other),
    }
}

impl Store {
    /// Quarantines the replica and fails if it has committed entries that a complete snapshot lacks, unless an operator
    /// who knows of them has ordered the rebuild.
    pub(super) fn check_not_forked(&self, received: &IncomingSnapshot) -> Result<(), StoreError> {
        let replica = self.replica(received.group)?;
        let (Some(own), Some(chain)) = (replica.chain_reader(), received.check()?.chain) else {
            return Ok(());
        };
        let known = replica.integrity.get().quarantine.filter(|it| it.cause == QuarantineCause::Forked);
        if known.is_some_and(|it| it.order.is_some()) {
            return Ok(());
        }
        let pin = received.tree.pin();
        let leaves = Leaves::read(&pin, Some(&chain))?;
        if !are_forked(&own, &ChainReader { chain, leaves, pin }) {
            return Ok(());
        }
        replica.integrity.change(|it| quarantine::quarantine(replica.group, it, QuarantineCause::Forked));
        self.mark_chain_changed(replica.group);
        self.save_integrity()?;
        Err(StoreError::Quarantined(QuarantineCause::Forked.to_string()))
    }
}
