//! Obtains a node's initial configuration, from the genesis or from the members that added it. Until then the node has
//! no authenticated links, so each of these messages is signed.

use crate::bft::Validator;
use crate::bft::genesis::{GenesisBuilder, GenesisRecord};
use crate::bft::join::{Welcome, Welcomes};
use crate::bft_types::genesis::{GenesisMessage, SignedGenesisMessage};
use crate::bootstrap::Bootstrap;
use crate::host::cluster::Cluster;
use crate::host::io::Io;
use crate::rpc::frame::Frame;

fn send_genesis_message(io: &Io, cluster: &Cluster, addrs: impl IntoIterator<Item = String>, message: GenesisMessage) {
    if let Some(secret) = cluster.bootstrap().and_then(Bootstrap::signing_key) {
        let frame = Frame::Founding(Box::new(message.signed(&secret)));
        for addr in addrs {
            io.rpc.send(&addr, &frame);
        }
    }
}

/// Sends the configuration to members that have none yet.
pub(super) fn welcome_joiners(io: &Io, cluster: &Cluster, validator: &Validator) {
    let Some(formed) = cluster.formed() else {
        return;
    };
    let config = validator.config();
    let silent = config.members().filter(|node| !config.is_validator(*node) && validator.lag_ms(*node).is_none());
    for addr in silent.filter_map(|node| io.rpc.addresses().get(node)) {
        send_genesis_message(io, cluster, [addr], GenesisMessage::Welcome(formed.cluster, config.clone()));
    }
}

/// The sources of this node's initial configuration.
#[derive(Default)]
pub(super) struct FirstConfig {
    /// The record read at startup, until the genesis builder is created from it.
    pub saved: Option<GenesisRecord>,
    /// The genesis state of an initial member. It is retained to serve members that are missing signatures.
    pub genesis_builder: Option<GenesisBuilder>,
    /// The welcomes received by a joining node.
    welcomes: Welcomes,
}

impl FirstConfig {
    pub(super) fn advance_genesis(&mut self, io: &Io, cluster: &Cluster) {
        let Some(genesis_builder) = &mut self.genesis_builder else {
            return;
        };
        let (record, message) = (genesis_builder.save(), genesis_builder.message());
        if let Some(record) = record {
            io.save_record(record);
        }
        if let Some(message) = message {
            send_genesis_message(io, cluster, cluster.member_addrs(), message);
        }
    }

    pub(super) fn genesis_saved(&mut self) {
        if let Some(genesis_builder) = &mut self.genesis_builder {
            genesis_builder.on_saved();
        }
    }

    /// Returns the cluster id and configuration with which f + 1 nodes have welcomed this node.
    pub(super) fn welcomed(&self, io: &Io) -> Option<&Welcome> {
        self.welcomes.trusted(io.config.cluster.peers.len())
    }

    /// Handles a genesis message from a member or, before this node has a cluster, from a node in `cluster.peers`.
    pub(super) fn on_message(
        &mut self,
        io: &Io,
        cluster: &mut Cluster,
        signed: SignedGenesisMessage,
        needs_config: bool,
    ) {
        let (Some(bootstrap), sender) = (cluster.bootstrap(), signed.sender()) else {
            return;
        };
        let member = bootstrap.formed().and_then(|formed| formed.member(sender)).map(|member| member.id);
        let is_known = member.is_some() || bootstrap.formed().is_none() && bootstrap.is_peer(sender);
        match (is_known.then(|| signed.verified()).flatten(), &mut self.genesis_builder, member) {
            (Some(GenesisMessage::Params(params, signatures)), Some(genesis_builder), Some(from)) => {
                genesis_builder.receive(from, params, &signatures);
                if genesis_builder.genesis().is_some()
                    && !genesis_builder.is_complete(&signatures)
                    && let Some(response) = genesis_builder.message()
                {
                    send_genesis_message(io, cluster, io.rpc.addresses().get(from), response);
                }
            }
            (Some(GenesisMessage::Welcome(id, config)), None, _) if needs_config => {
                let own = bootstrap.incarnation();
                // Drop former peers, because one address could present a series of nodes, each with a new key.
                self.welcomes.retain(|sender| bootstrap.formed().is_some() || bootstrap.is_peer(sender));
                self.welcomes.receive(own, sender, (id, config));
                let invitation = self.welcomed(io).and_then(|(id, config)| {
                    let rows = config.rows();
                    Some((rows.invitation(*id, rows.by_incarnation(own)?.0), config.level()))
                });
                if let Some((id, level)) = invitation {
                    cluster.save_in_bootstrap(|bootstrap| bootstrap.join_bft(id, level, io.now()));
                }
            }
            _ => {}
        }
    }
}
