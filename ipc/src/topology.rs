//! The rings and doorbells of a node: which daemons they connect, and which threads they wake.

use serde::{Deserialize, Serialize};
use std::fmt;

/// The role of a process within a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Role {
    /// Spawns and monitors the daemons.
    Supervisor,
    /// consensusd: runs raft for the node's replicas.
    Consensus,
    /// storaged: stores logs and state machines on disk.
    Storage,
    /// gatewayd: serves clients and peers.
    Gateway,
}
impl Role {
    /// The three daemons that the supervisor runs.
    pub const DAEMONS: [Role; 3] = [Role::Consensus, Role::Storage, Role::Gateway];
    /// Returns the process name, which is also its `comm`.
    pub fn name(self) -> &'static str {
        match self {
            Role::Supervisor => "supervisor",
            Role::Consensus => "consensusd",
            Role::Storage => "storaged",
            Role::Gateway => "gatewayd",
        }
    }
}
impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// An IPC channel between two daemons, made of one ring in each direction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Channel {
    /// Log operations and requests for one storage shard, as a single ordered stream.
    Log(u16),
    /// Calls from gatewayd's main thread, and the cluster view.
    Client,
    /// The proposals and read index requests of one of gatewayd's workers.
    Worker(u16),
    /// Latency-sensitive peer frames, such as votes and heartbeats.
    Peer,
    /// Appends and snapshots exchanged with peers.
    Bulk,
    /// Reads served by one reader thread.
    Read(u16),
}
impl fmt::Display for Channel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Channel::Log(shard) => write!(f, "log-{shard}"),
            Channel::Client => f.write_str("client"),
            Channel::Worker(worker) => write!(f, "client-{worker}"),
            Channel::Peer => f.write_str("peer"),
            Channel::Bulk => f.write_str("bulk"),
            Channel::Read(reader) => write!(f, "read-{reader}"),
        }
    }
}

/// A thread that sleeps on its own doorbell.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Waiter {
    /// gatewayd's main thread.
    Gateway,
    /// One of gatewayd's workers.
    Worker(u16),
    /// consensusd's main loop, which also serves the groups of shard 0.
    Consensus,
    /// A shard's main loop.
    Shard(u16),
    /// A reader thread.
    Reader(u16),
    /// consensusd's thread for the groups of another shard.
    Groups(u16),
}
impl Waiter {
    /// Returns the process that the thread belongs to.
    pub fn role(self) -> Role {
        match self {
            Waiter::Gateway | Waiter::Worker(_) => Role::Gateway,
            Waiter::Consensus | Waiter::Groups(_) => Role::Consensus,
            Waiter::Shard(_) | Waiter::Reader(_) => Role::Storage,
        }
    }
}

/// Identifies a ring, which is one direction of a channel. Two daemons share several rings.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LinkId {
    /// The producer.
    pub from: Role,
    /// The consumer.
    pub to: Role,
    /// The channel that the ring belongs to.
    pub channel: Channel,
}
impl fmt::Display for LinkId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} -> {} ({})", self.from, self.to, self.channel)
    }
}

/// The ring capacity of each channel, and the memory retention policy. Capacities are in bytes and must be powers of
/// two.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RingSizes {
    /// Ring capacity for [`Channel::Log`].
    pub log: u64,
    /// Ring capacity for [`Channel::Client`] and [`Channel::Worker`].
    pub client: u64,
    /// Ring capacity for [`Channel::Peer`].
    pub peer: u64,
    /// Ring capacity for [`Channel::Bulk`].
    pub bulk: u64,
    /// Ring capacity for [`Channel::Read`].
    pub read: u64,
    /// Whether busy rings may retain all of their memory.
    pub may_retain_memory: bool,
}
impl RingSizes {
    /// Uses the same capacity for all channels.
    pub const fn uniform(bytes: u64) -> RingSizes {
        RingSizes { log: bytes, client: bytes, peer: bytes, bulk: bytes, read: bytes, may_retain_memory: true }
    }
}

/// A node's thread counts and ring sizes, which determine its links and doorbells.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Topology {
    /// Number of storage shards, each with its own log.
    pub shards: u16,
    /// Number of reader threads in storaged.
    pub readers: u16,
    /// Number of gatewayd's workers, among which the readers are divided. If there is none, as in the simulation, the
    /// main thread has all rings.
    pub workers: u16,
    /// The ring capacity of each channel.
    pub sizes: RingSizes,
}

/// Maximum number of shards, and of readers, per node. A single environment variable lists everything that a daemon
/// inherits, and the kernel limits it to 128 KiB.
pub const SHARDS_MAX: u16 = 256;

/// The supported ring capacities. The configuration allows a narrower range that excludes impractically small rings.
pub const RING_BYTES: std::ops::RangeInclusive<u64> = 4096..=1 << 32;

impl Topology {
    /// Returns all rings in a fixed order.
    pub fn links(&self) -> Vec<LinkId> {
        let mut links = Vec::new();
        let mut both = |a: Role, b: Role, channel: Channel| {
            links.push(LinkId { from: a, to: b, channel });
            links.push(LinkId { from: b, to: a, channel });
        };
        for shard in 0..self.shards {
            both(Role::Consensus, Role::Storage, Channel::Log(shard));
        }
        let workers = (0..self.workers).map(Channel::Worker);
        for channel in [Channel::Client, Channel::Peer, Channel::Bulk].into_iter().chain(workers) {
            both(Role::Gateway, Role::Consensus, channel);
        }
        for reader in 0..self.readers {
            both(Role::Gateway, Role::Storage, Channel::Read(reader));
        }
        links
    }

    /// Returns all waiters in a fixed order.
    pub fn waiters(&self) -> Vec<Waiter> {
        let mut waiters = vec![Waiter::Gateway, Waiter::Consensus];
        waiters.extend((0..self.shards).map(Waiter::Shard));
        waiters.extend((0..self.readers).map(Waiter::Reader));
        waiters.extend((0..self.workers).map(Waiter::Worker));
        waiters.extend((1..self.shards).map(Waiter::Groups));
        waiters
    }

    /// Returns the thread that waits on `role`'s end of a channel.
    pub fn waiter_of(&self, role: Role, channel: Channel) -> Waiter {
        match (role, channel) {
            (Role::Gateway, Channel::Worker(worker)) => Waiter::Worker(worker),
            (Role::Gateway, Channel::Read(reader)) if self.workers > 0 => Waiter::Worker(reader % self.workers),
            (Role::Gateway, _) => Waiter::Gateway,
            (Role::Storage, Channel::Read(reader)) => Waiter::Reader(reader),
            (Role::Storage, Channel::Log(shard)) => Waiter::Shard(shard),
            (_, Channel::Log(shard @ 1..)) => Waiter::Groups(shard),
            _ => Waiter::Consensus,
        }
    }

    /// Returns the capacity in bytes of each ring of a channel.
    pub fn capacity(&self, channel: Channel) -> u64 {
        match channel {
            Channel::Log(_) => self.sizes.log,
            Channel::Client | Channel::Worker(_) => self.sizes.client,
            Channel::Peer => self.sizes.peer,
            Channel::Bulk => self.sizes.bulk,
            Channel::Read(_) => self.sizes.read,
        }
    }

    /// Returns the reason why the topology is invalid, or `None` if it is valid.
    pub fn problem(&self) -> Option<String> {
        if self.shards == 0 || self.readers == 0 {
            return Some("a node needs at least one shard and one reader".into());
        }
        if self.shards > SHARDS_MAX || self.readers > SHARDS_MAX {
            return Some(format!(
                "{} shards and {} readers are configured, but a node supports at most {SHARDS_MAX} of each",
                self.shards, self.readers
            ));
        }
        if self.workers > self.readers {
            return Some("each worker needs a reader".into());
        }
        self.links().into_iter().find_map(|link| {
            let bytes = self.capacity(link.channel);
            (!bytes.is_power_of_two() || !RING_BYTES.contains(&bytes)).then(|| {
                format!("ring {link}: the size must be a power of two from 4 KiB to 4 GiB, but is {bytes} bytes")
            })
        })
    }
}
