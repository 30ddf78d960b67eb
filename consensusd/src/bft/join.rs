//! Determines the initial configuration of a joining node, which trusts a configuration once f + 1 members have sent
//! the same one.

use crate::bft_types::config::ClusterConfig;
use mareedb_ipc::wire::RandomId;
use mareedb_trust::attested::tolerance;
use std::collections::BTreeMap;

/// The id of a cluster, and its configuration.
pub type Welcome = (RandomId, ClusterConfig);

/// The newest welcome from each member, by incarnation.
#[derive(Default)]
pub struct Welcomes(BTreeMap<RandomId, Welcome>);

impl Welcomes {
    /// Records a welcome signed by `sender`. Any node can replay a welcome, so outdated ones and those that do not list
    /// `me` are dropped.
    pub fn receive(&mut self, me: RandomId, sender: RandomId, welcome: Welcome) {
        let config = &welcome.1;
        let is_older = self.0.get(&sender).is_some_and(|known| known.1.number > config.number);
        if !is_older && config.nodes.values().any(|record| record.info.incarnation == me) {
            self.0.insert(sender, welcome);
        }
    }

    /// Keeps only the welcomes whose sender matches `predicate`.
    pub fn retain(&mut self, predicate: impl Fn(RandomId) -> bool) {
        self.0.retain(|sender, _| predicate(*sender));
    }

    /// BFT-18: returns the welcome that f + 1 members have sent. `peers` is the length of `cluster.peers`. It sets a
    /// lower bound on f, because a forged configuration may list fewer nodes.
    pub fn trusted(&self, peers: usize) -> Option<&Welcome> {
        self.0.values().find(|welcome| {
            let max_faulty = welcome.1.tolerance().max(tolerance(peers + 1));
            self.0.values().filter(|other| other == welcome).count() > max_faulty
        })
    }
}
