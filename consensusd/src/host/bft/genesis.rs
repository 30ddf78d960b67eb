//! Obtains a node's initial configuration, from the genesis or from the members that added it. Until then the node has
//! no authenticated links, so each of these messages is signed.

use super::Stage;
use crate::bft::join::Welcome;
use crate::bft_types::genesis::{GenesisMessage, SignedGenesisMessage};
use crate::bootstrap::Bootstrap;
use crate::host::Host;
use crate::rpc::frame::Frame;

impl Host {
    fn send_genesis_message(&self, addrs: impl IntoIterator<Item = String>, message: GenesisMessage) {
        if let Some(secret) = self.cluster.bootstrap().and_then(Bootstrap::signing_key) {
            let frame = Frame::Founding(Box::new(message.signed(&secret)));
            for addr in addrs {
                self.rpc.send(&addr, &frame);
            }
        }
    }

    pub(super) fn advance_genesis(&mut self) {
        let Some(genesis_builder) = self.bft.as_mut().and_then(|bft| bft.genesis_builder.as_mut()) else {
            return;
        };
        let (record, message) = (genesis_builder.save(), genesis_builder.message());
        if let Some(record) = record {
            self.save_record(record);
        }
        if let Some(message) = message {
            self.send_genesis_message(self.member_addrs(), message);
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
            self.send_genesis_message([addr], GenesisMessage::Welcome(formed.cluster, config.clone()));
        }
    }

    /// Returns the cluster id and configuration with which f + 1 nodes have welcomed this node.
    pub(super) fn welcomed(&self) -> Option<&Welcome> {
        self.bft.as_ref()?.welcomes.trusted(self.config.cluster.peers.len())
    }

    /// Handles a genesis message from a member or, before this node has a cluster, from a node in `cluster.peers`.
    pub(super) fn on_genesis_message(&mut self, signed: SignedGenesisMessage) {
        let (Some(bootstrap), Some(bft), sender) = (self.cluster.bootstrap(), &mut self.bft, signed.sender()) else {
            return;
        };
        let member = bootstrap.formed().and_then(|formed| formed.member(sender)).map(|member| member.id);
        let is_known = member.is_some() || bootstrap.formed().is_none() && bootstrap.is_peer(sender);
        match (is_known.then(|| signed.verified()).flatten(), &mut bft.genesis_builder, member) {
            (Some(GenesisMessage::Params(params, signatures)), Some(genesis_builder), Some(from)) => {
                genesis_builder.receive(from, params, &signatures);
                if genesis_builder.genesis().is_some()
                    && !genesis_builder.is_complete(&signatures)
                    && let Some(response) = genesis_builder.message()
                {
                    self.send_genesis_message(self.rpc.addresses().get(from), response);
                }
            }
            (Some(GenesisMessage::Welcome(cluster, config)), None, _) if matches!(bft.stage, Stage::Waiting) => {
                let own = bootstrap.incarnation();
                // Drop former peers, because one address could present a series of nodes, each with a new key.
                bft.welcomes.retain(|sender| bootstrap.formed().is_some() || bootstrap.is_peer(sender));
                bft.welcomes.receive(own, sender, (cluster, config));
                let invitation = self.welcomed().and_then(|(cluster, config)| {
                    let rows = config.rows();
                    Some((rows.invitation(*cluster, rows.by_incarnation(own)?.0), config.level()))
                });
                if let Some((cluster, level)) = invitation {
                    self.save_in_bootstrap(|bootstrap| bootstrap.join_bft(cluster, level));
                }
            }
            _ => {}
        }
    }
}
