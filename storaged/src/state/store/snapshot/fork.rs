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
use mareedb_ipc::wire::stable::tamperlock::{Head, QuarantineCause};
use mareedb_ipc::wire::tamperlock::{ChainQuery, ChainQueryResponse};
use mareedb_planted::planted;
use mareedb_trust::leaf::{Kind, Leaf};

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

/// Whether a term starts in only one of the chains at the first of `size` leaves where they are known to differ.
fn differ_at_new_term(own: &ChainReader, other: &ChainReader, size: u64) -> bool {
    let (mut equal, mut different) = (0, size);
    while different - equal > 1 {
        let middle = equal.midpoint(different);
        match head(own, middle).zip(head(other, middle)) {
            Some((own, other)) if own != other => different = middle,
            _ => equal = middle,
        }
    }
    starts_term(own, equal).zip(starts_term(other, equal)).is_some_and(|(own, other)| own != other)
}

/// Whether the states record different elections in the terms that both cover. This needs no leaves.
fn differ_in_elections(own: &ChainReader, other: &ChainReader) -> Option<bool> {
    let mut lists = [elections::read_all(&own.pin).ok()?, elections::read_all(&other.pin).ok()?];
    let [own, other] = &lists;
    let terms = own.last()?.1.term.max(other.last()?.1.term)..=own.first()?.1.term.min(other.first()?.1.term);
    for list in &mut lists {
        list.retain(|(_, election)| terms.contains(&election.term));
    }
    Some(lists[0] != lists[1])
}

/// Whether two states result from different logs.
fn are_forked(own: &ChainReader, other: &ChainReader) -> bool {
    planted!(ForkReplaced => return false);
    let size = own.chain.head().size.min(other.chain.head().size);
    let is_prefix = head(own, size).is_some_and(|own| Some(own) == head(other, size));
    !is_prefix && (differ_in_elections(own, other) == Some(true) || differ_at_new_term(own, other, size))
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
