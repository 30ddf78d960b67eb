//! Runs each node in a network namespace with two links: one to the host for clients, and one to an in-process switch
//! for peers.
//!
//! The switch can drop or delay packets and reset connections, separately for each direction. It needs no firewall or
//! queueing discipline, which the kernel may not support. Retransmissions, refused connections and timeouts come from
//! the kernel's real TCP stack.
//!
//! Invariant: dropping a [`Network`] deletes its namespaces. Creating one deletes any namespaces that killed runs left
//! behind.
//!
//! Faults between clients and nodes are out of scope.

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

/// Subnet for peer traffic, which is the same in every cluster.
const PEER_SUBNET: [u8; 3] = [172, 31, 77];

/// The namespaces of a cluster's nodes, and the switch between them.
pub struct Network {
    /// The switch that forwards packets between nodes and injects link faults.
    pub switch: Switch,
    placements: Vec<Placement>,
    _namespaces: Vec<Namespace>,
    _claim: TcpListener,
}

impl Network {
    /// Returns whether this process can create a [`Network`], which requires root, `/dev/net/tun`, `ip` and `nsenter`.
    pub fn is_available() -> bool {
        nix::unistd::geteuid().is_root() && PathBuf::from("/dev/net/tun").exists() && namespace::tools_exist()
    }

    /// Creates and connects the namespaces of `count` nodes (at most 60).
    ///
    /// # Errors
    /// Returns an error if permission is denied or a tool is missing. If a command fails, the message names it.
    pub fn new(count: u8) -> io::Result<Network> {
        namespace::remove_stale();
        let (claim, [_, a, b, _]) = crate::cluster::claim_subnet()?;
        let mut namespaces = Vec::new();
        let mut placements = Vec::new();
        let mut tuns = Vec::new();
        for at in 0..count {
            let peer = Ipv4Addr::new(PEER_SUBNET[0], PEER_SUBNET[1], PEER_SUBNET[2], at + 1);
            // Each /30 subnet holds the network, host, node and broadcast addresses, in that order.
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

    /// Returns the node placements for [`crate::cluster::Cluster::prepare_at`].
    pub fn placements(&self) -> &[Placement] {
        &self.placements
    }
}
