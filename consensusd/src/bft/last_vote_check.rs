//! BFT-3: at startup, a validator queries its peers for the last vote that they received from it. It votes only after a
//! quorum has responded.
//!
//! The data directory may be an outdated copy whose journal is missing votes that were already sent. The validator then
//! abstains up to their height. A vote that only unresponsive or Byzantine nodes hold goes undetected, in which case
//! this node counts as one of the f faulty nodes.

use crate::bft_types::config::ClusterConfig;
use mareedb_ipc::wire::{NodeId, RandomId};
use mareedb_planted::planted;
use std::collections::BTreeSet;

pub(super) struct LastVoteCheck {
    /// The id of this run's query. A response to an earlier run's query would not cover that run's votes.
    query_id: u64,
    /// The nodes that have responded, including this one.
    responded: BTreeSet<NodeId>,
    /// Whether a quorum has responded. It remains set when the validator set changes.
    is_complete: bool,
    /// This node signs nothing up to this height.
    pub(super) abstains_until: u64,
}

impl LastVoteCheck {
    pub(super) fn new(me: NodeId, abstains_until: u64) -> LastVoteCheck {
        let query_id = u64::try_from(RandomId::generate().0 >> 64).expect("the value fits in 64 bits");
        let check = LastVoteCheck { query_id, responded: BTreeSet::from([me]), is_complete: false, abstains_until };
        planted!(NotAsked => return LastVoteCheck { is_complete: true, ..check });
        check
    }

    pub(super) fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Returns the query id if `node` has not responded yet. Nodes are queried even after a quorum has responded,
    /// because any response may prevent a double vote.
    pub(super) fn query_for(&self, node: NodeId) -> Option<u64> {
        planted!(NotAsked => return None);
        (!self.responded.contains(&node)).then_some(self.query_id)
    }

    /// Records a response. Returns `false` if it belongs to another query or is a duplicate.
    pub(super) fn on_response(&mut self, from: NodeId, query_id: u64) -> bool {
        query_id == self.query_id && self.responded.insert(from)
    }

    /// Completes the check if a quorum of validators has responded.
    pub(super) fn check_quorum(&mut self, config: &ClusterConfig) {
        let responses = self.responded.iter().filter(|node| config.is_validator(**node));
        self.is_complete |= responses.count() >= config.quorum();
    }
}
