//! A network namespace for each node, with a link to this machine for clients, and one to a switch in this process for the other nodes.
//!
//! The switch can drop, delay or reset packets between nodes, in each direction, without a firewall or a queueing discipline that the kernel may
//! lack. Retransmissions, refusals and timeouts are those of the kernel's TCP.
//!
//! Invariant: dropping a [`Network`] deletes its namespaces; the next one deletes those of killed processes.
//!
//! Non-goal: faults between clients and nodes.

mod namespace;
mod packet;
mod segment;
mod switch;
mod tun;

pub use segment::Segment;
pub use switch::{Link, Switch};

use crate::cluster::Placement;
use namespace::Namespace;
use std::io;
use std::net::{Ipv4Addr, TcpListener};
use std::path::PathBuf;

/// Subnet of the nodes among each other, the same in every cluster.
const PEER_SUBNET: [u8; 3] = [172, 31, 77];

/// The namespaces of a cluster's nodes, and the switch between them.
pub struct Network {
    /// Forwards packets between the nodes, and has their faults.
    pub switch: Switch,
    placements: Vec<Placement>,
    _namespaces: Vec<Namespace>,
    _claim: TcpListener,
}

impl Network {
    /// Whether this process can create one: it needs root, `/dev/net/tun`, `ip` and `nsenter`.
    pub fn is_available() -> bool {
        nix::unistd::geteuid().is_root() && PathBuf::from("/dev/net/tun").exists() && namespace::tools_exist()
    }

    /// Creates the namespaces of `count` nodes (at most 60) and connects them.
    ///
    /// # Errors
    /// A permission or a tool is missing; the message names the command.
    pub fn new(count: u8) -> io::Result<Network> {
        namespace::remove_stale();
        let (claim, [_, a, b, _]) = crate::cluster::claim_subnet()?;
        let mut namespaces = Vec::new();
        let mut placements = Vec::new();
        let mut tuns = Vec::new();
        for at in 0..count {
            let peer = Ipv4Addr::new(PEER_SUBNET[0], PEER_SUBNET[1], PEER_SUBNET[2], at + 1);
            // A /30 net: its own address, this machine's, the node's, broadcast.
            let client = [1, 2].map(|end| Ipv4Addr::new(10, a, b, at * 4 + end));
            let namespace = Namespace::new(at, client)?;
            tuns.push((peer, tun::open(&namespace, peer)?));
            placements.push(Placement {
                host: client[1],
                advertised: peer,
                listen: Ipv4Addr::UNSPECIFIED,
                launcher: namespace.launcher(),
            });
            namespaces.push(namespace);
        }
        Ok(Network { switch: Switch::start(tuns)?, placements, _namespaces: namespaces, _claim: claim })
    }

    /// Where the nodes run, for [`crate::cluster::Cluster::prepare_at`].
    pub fn placements(&self) -> &[Placement] {
        &self.placements
    }
}
