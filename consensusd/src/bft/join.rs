//! The first configuration of a node that was added. It believes one that more members have sent alike than can lie.

use crate::bft_types::config::ClusterConfig;
use mareedb_ipc::wire::RandomId;
use mareedb_trust::attested::tolerance;
use std::collections::BTreeMap;

/// The id of a cluster, and its configuration.
pub type Welcome = (RandomId, ClusterConfig);

/// The newest welcome of each member, by the id of its data directory.
#[derive(Default)]
pub struct Welcomes(BTreeMap<RandomId, Welcome>);

impl Welcomes {
    /// Takes a welcome that `sender` has signed. Anybody can pass one on: also an older one, or one for another node than `me`. These are dropped.
    pub fn take(&mut self, me: RandomId, sender: RandomId, welcome: Welcome) {
        let config = &welcome.1;
        let is_older = self.0.get(&sender).is_some_and(|known| known.1.number > config.number);
        if !is_older && config.nodes.values().any(|row| row.facts.incarnation == me) {
            self.0.insert(sender, welcome);
        }
    }

    /// Forgets the welcomes of all other senders.
    pub fn retain(&mut self, counts: impl Fn(RandomId) -> bool) {
        self.0.retain(|sender, _| counts(*sender));
    }

    /// BFT-18: the welcome that is believed. `peers`: how many nodes this one's file lists, since a forged configuration may have fewer.
    pub fn believed(&self, peers: usize) -> Option<&Welcome> {
        self.0.values().find(|welcome| {
            let liars = welcome.1.tolerance().max(tolerance(peers + 1));
            self.0.values().filter(|other| other == welcome).count() > liars
        })
    }
}
