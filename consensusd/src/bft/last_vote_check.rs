//! BFT-3: a validator that starts asks the others for the last vote that they have of it, and votes only when a quorum has answered.
//!
//! Its disk may be an older copy, whose journal lacks votes that it has sent. Then it abstains up to their height. A vote that only silent or lying
//! nodes hold stays unknown: then this node is one of those that may fail.

use crate::bft_types::config::ClusterConfig;
use mareedb_ipc::wire::{NodeId, RandomId};
use mareedb_ipc::world::{Failpoint, failpoint};
use std::collections::BTreeSet;

pub(super) struct Doubt {
    /// Of the question. An answer to an earlier run knows nothing of that run's votes.
    number: u64,
    /// Who has answered; this node, too.
    answered: BTreeSet<NodeId>,
    /// Whether a quorum has. It stays so when the validators change.
    is_cleared: bool,
    /// This node signs nothing up to this height.
    pub(super) abstains_until: u64,
}

impl Doubt {
    pub(super) fn new(me: NodeId, abstains_until: u64) -> Doubt {
        let number = u64::try_from(RandomId::draw().0 >> 64).expect("64 bits");
        Doubt { number, answered: BTreeSet::from([me]), is_cleared: failpoint(Failpoint::NotAsked), abstains_until }
    }

    pub(super) fn is_cleared(&self) -> bool {
        self.is_cleared
    }

    /// The number of the question, if this node has not answered it. All are asked in the end: each answer can only prevent a double vote.
    pub(super) fn question_for(&self, node: NodeId) -> Option<u64> {
        (!self.answered.contains(&node) && !failpoint(Failpoint::NotAsked)).then_some(self.number)
    }

    /// Takes an answer. `false`: it is none to this question, or not the first one.
    pub(super) fn answered(&mut self, from: NodeId, number: u64) -> bool {
        number == self.number && self.answered.insert(from)
    }

    /// Counts the answers.
    pub(super) fn count(&mut self, config: &ClusterConfig) {
        let answers = self.answered.iter().filter(|node| config.is_validator(**node));
        self.is_cleared |= answers.count() >= config.quorum();
    }
}
