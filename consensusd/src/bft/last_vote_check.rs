//! BFT-3: at startup, a validator queries its peers for the last vote that they received from it. It votes only after a
//! quorum has responded.
//!
//! The data directory may be an outdated copy whose journal is missing votes that were already sent. The validator then
//! abstains up to their height. A vote that only unresponsive or Byzantine nodes hold goes undetected, in which case
//! this node counts as one of the f faulty nodes.

use crate::bft_types::config::ClusterConfig;
use mareedb_ipc::wire::{NodeId, RandomId};
use mareedb_ipc::world::{Failpoint, failpoint};
use std::collections::BTreeSet;

pub(super) struct Doubt {
    /// The id of this run's query. A response to an earlier run's query would not cover that run's votes.
    number: u64,
    /// The nodes that have responded, including this one.
    answered: BTreeSet<NodeId>,
    /// Whether a quorum has responded. It remains set when the validator set changes.
    is_cleared: bool,
    /// This node signs nothing up to this height.
    pub(super) abstains_until: u64,
}

impl Doubt {
    pub(super) fn new(me: NodeId, abstains_until: u64) -> Doubt {
        let number = u64::try_from(RandomId::draw().0 >> 64).expect("the value fits in 64 bits");
        Doubt { number, answered: BTreeSet::from([me]), is_cleared: failpoint(Failpoint::NotAsked), abstains_until }
    }

    pub(super) fn is_cleared(&self) -> bool {
        self.is_cleared
    }

    /// Returns the query id if `node` has not responded yet. Nodes are queried even after a quorum has responded,
    /// because any response may prevent a double vote.
    pub(super) fn question_for(&self, node: NodeId) -> Option<u64> {
        (!self.answered.contains(&node) && !failpoint(Failpoint::NotAsked)).then_some(self.number)
    }

    /// Records a response. Returns `false` if it belongs to another query or is a duplicate.
    pub(super) fn answered(&mut self, from: NodeId, number: u64) -> bool {
        number == self.number && self.answered.insert(from)
    }

    /// Completes the check if a quorum of validators has responded.
    pub(super) fn count(&mut self, config: &ClusterConfig) {
        let answers = self.answered.iter().filter(|node| config.is_validator(**node));
        self.is_cleared |= answers.count() >= config.quorum();
    }
}
