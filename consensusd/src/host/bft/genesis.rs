//! Obtains a node's initial configuration, from the genesis or from the members that added it. Until then the node has
//! no authenticated links, so each of these messages is signed.

use super::Stage;
use crate::bft::join::Welcome;
use crate::bft_types::genesis::{Founding, SignedFounding};
use crate::bootstrap::Bootstrap;
use crate::host::Host;
use crate::rpc::frame::Frame;

impl Host {
    fn send_founding(&self, addrs: impl IntoIterator<Item = String>, message: Founding) {
        if let Some(secret) = self.cluster.bootstrap().and_then(Bootstrap::signing_key) {
            let frame = Frame::Founding(Box::new(message.signed(&secret)));
            for addr in addrs {
                self.rpc.send(&addr, &frame);
            }
        }
    }

    pub(super) fn continue_founding(&mut self) {
        let Some(founder) = self.bft.as_mut().and_then(|bft| bft.founder.as_mut()) else {
            return;
        };
        let (record, message) = (founder.save(), founder.message());
        if let Some(record) = record {
            self.save_record(record);
        }
        if let Some(message) = message {
            self.send_founding(self.member_addrs(), message);
        }
    }

    /// Sends the configuration to members that have none yet.
    pub(super) fn welcome_joiners(&self) {
        let (Some(validator), Some(formed)) = (self.validator(), self.cluster.formed()) else {
            return;
        };
        let config = validator.config();
        let silent = config.members().filter(|node| !config.is_validator(*node) && validator.lag_ms(*node).is_none());
        for addr in silent.filter_map(|node| self.rpc.addresses().get(node)) {
            self.send_founding([addr], Founding::Welcome(formed.cluster, config.clone()));
        }
    }

    /// Returns the cluster id and configuration with which f + 1 nodes have welcomed this node.
    pub(super) fn welcomed(&self) -> Option<&Welcome> {
        self.bft.as_ref()?.welcomes.believed(self.config.cluster.peers.len())
    }

    /// Handles a genesis message from a member or, before this node has a cluster, from a node in `cluster.peers`.
    pub(super) fn founding_heard(&mut self, signed: SignedFounding) {
        let (Some(bootstrap), Some(bft), sender) = (self.cluster.bootstrap(), &mut self.bft, signed.sender()) else {
            return;
        };
        let member = bootstrap.formed().and_then(|formed| formed.member(sender)).map(|member| member.id);
        let is_known = member.is_some() || bootstrap.formed().is_none() && bootstrap.is_peer(sender);
        match (is_known.then(|| signed.verified()).flatten(), &mut bft.founder, member) {
            (Some(Founding::Terms(terms, signatures)), Some(founder), Some(from)) => {
                founder.take(from, terms, &signatures);
                if founder.genesis().is_some()
                    && !founder.is_complete(&signatures)
                    && let Some(answer) = founder.message()
                {
                    self.send_founding(self.rpc.addresses().get(from), answer);
                }
            }
            (Some(Founding::Welcome(cluster, config)), None, _) if matches!(bft.stage, Stage::Waiting) => {
                let own = bootstrap.incarnation();
                // Drop former peers, because one address could present a series of nodes, each with a new key.
                bft.welcomes.retain(|sender| bootstrap.formed().is_some() || bootstrap.is_peer(sender));
                bft.welcomes.take(own, sender, (cluster, config));
                let invitation = self.welcomed().and_then(|(cluster, config)| {
                    let rows = config.rows();
                    Some((rows.invitation(*cluster, rows.with_directory(own)?.0), config.level()))
                });
                if let Some((cluster, level)) = invitation {
                    self.save_in_bootstrap(|bootstrap| bootstrap.welcomed(cluster, level));
                }
            }
            _ => {}
        }
    }
}
