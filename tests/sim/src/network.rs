//! The simulated network, with one connection per pair of nodes, direction and channel. Frames are ordered only within
//! a connection.
//!
//! Like a real connection, one in a cut direction queues its frames. It delivers them when the cut heals, and loses
//! them if either end times out first. A closed direction keeps its existing connections but accepts no new ones.

use bytes::Bytes;
use mareedb_history::Random;
use mareedb_ipc::wire::peer::DownReason;
use mareedb_ipc::wire::stable::hello::PeerHello;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// The timeout after which an unresponsive connection is closed, in nanoseconds, as in gatewayd.
const TIMEOUT_NS: u64 = 1_500_000_000;
/// Maximum number of frames that a connection queues. Further frames are dropped.
const HELD_MAX: usize = 4096;

/// Identifies a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConnectionKey {
    /// The node that dialled the connection and sends on it.
    pub from: usize,
    /// The node that was dialled.
    pub to: usize,
    /// Whether the connection carries the bulk channel.
    pub bulk: bool,
}

impl fmt::Display for ConnectionKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let channel = if self.bulk { ", bulk" } else { "" };
        write!(f, "node{} -> node{}{channel}:", self.from + 1, self.to + 1)
    }
}

/// An established connection.
#[derive(Debug)]
pub struct Connection {
    /// A unique number that distinguishes this connection from later ones with the same key.
    pub number: u64,
    /// The time at which the last frame leaves the sender.
    left_ns: u64,
    last_ns: u64,
    sent: u64,
    /// The frames queued during a cut, by sequence number.
    held: BTreeMap<u64, Bytes>,
    /// The hello of the node that dialled.
    pub hello: Box<PeerHello>,
}

/// The result of sending a frame.
#[derive(Debug)]
pub enum Sent {
    /// The frame is lost, because the connection is down or its queue is full.
    Dropped,
    /// The frame is queued until the cut heals.
    Held,
    /// The frame is in flight. The fields are the arrival time, the connection number, the sequence number and the
    /// frame.
    Arrives(u64, u64, u64, Bytes),
}

/// The state of the network. A direction is a (sender, receiver) pair of nodes.
pub struct Network {
    rng: Random,
    /// The directions in which all traffic is blocked.
    cut: BTreeSet<(usize, usize)>,
    /// The directions in which new connections are blocked.
    closed: BTreeSet<(usize, usize)>,
    connections: BTreeMap<ConnectionKey, Connection>,
    numbers: u64,
    /// Mean delay of a frame, in nanoseconds.
    pub delay_ns: u64,
    /// A constant that is added to the delay of every frame, in nanoseconds.
    pub fixed_delay_ns: u64,
    /// The transmission time per byte, in nanoseconds.
    byte_ns: u64,
    /// Additional delay of slow directions.
    slow: BTreeMap<(usize, usize), u64>,
}

impl Network {
    /// Creates a network without faults.
    pub fn new(seed: u64, delay_ns: u64, byte_ns: u64) -> Network {
        Network {
            rng: Random::of(seed, 3),
            cut: BTreeSet::new(),
            closed: BTreeSet::new(),
            byte_ns,
            connections: BTreeMap::new(),
            numbers: 0,
            delay_ns,
            fixed_delay_ns: 0,
            slow: BTreeMap::new(),
        }
    }

    /// Returns whether frames are delivered in this direction.
    pub fn passes(&self, from: usize, to: usize) -> bool {
        !self.cut.contains(&(from, to))
    }

    /// Returns whether frames are delivered in both directions.
    pub fn passes_both(&self, a: usize, b: usize) -> bool {
        self.passes(a, b) && self.passes(b, a)
    }

    /// Returns whether `from` can connect to `to`, which requires both directions to work.
    pub fn can_connect(&self, from: usize, to: usize) -> bool {
        self.passes_both(from, to) && !self.closed.contains(&(from, to))
    }

    /// Blocks new connections to a node, as a firewall would. The node can still dial others.
    pub fn close_to(&mut self, node: usize, nodes: usize) {
        let others = (0..nodes).filter(|other| *other != node);
        self.closed.extend(others.map(|other| (other, node)));
    }

    /// Allows new connections to a node again.
    pub fn open_to(&mut self, node: usize) {
        self.closed.retain(|(_, to)| *to != node);
    }

    /// Cuts these directions. Returns the key, number and timeout in nanoseconds of each affected connection.
    pub fn cut(&mut self, directions: impl IntoIterator<Item = (usize, usize)>) -> Vec<(ConnectionKey, u64, u64)> {
        let directions: BTreeSet<(usize, usize)> = directions.into_iter().collect();
        self.cut.extend(&directions);
        let needs = |key: &ConnectionKey| {
            // Acknowledgements need the opposite direction.
            directions.contains(&(key.from, key.to)) || directions.contains(&(key.to, key.from))
        };
        let mut limits = Vec::new();
        for (key, connection) in &self.connections {
            if needs(key) {
                let timeout = TIMEOUT_NS + self.rng.below(500_000_000);
                limits.push((*key, connection.number, timeout));
            }
        }
        limits
    }

    /// Restores these directions. Returns the queued frames.
    pub fn heal(&mut self, directions: impl IntoIterator<Item = (usize, usize)>) -> Vec<(ConnectionKey, Bytes)> {
        for direction in directions {
            self.cut.remove(&direction);
        }
        let mut free = Vec::new();
        for (key, connection) in &mut self.connections {
            if !self.cut.contains(&(key.from, key.to)) {
                let held = std::mem::take(&mut connection.held);
                free.extend(held.into_values().map(|frame| (*key, frame)));
            }
        }
        free
    }

    /// Heals all network faults. Returns the queued frames.
    pub fn heal_all(&mut self) -> Vec<(ConnectionKey, Bytes)> {
        self.slow.clear();
        self.closed.clear();
        let directions: Vec<(usize, usize)> = self.cut.iter().copied().collect();
        self.heal(directions)
    }

    /// Sets the additional delay of a direction, in nanoseconds.
    pub fn slow(&mut self, from: usize, to: usize, by_ns: u64) {
        self.slow.insert((from, to), by_ns);
    }

    /// Returns whether a slow link will still be transmitting queued entries or snapshot chunks to `node` at `at_ns`.
    pub fn has_backlog_for(&self, node: usize, at_ns: u64) -> bool {
        self.connections.iter().any(|(key, connection)| key.bulk && key.to == node && connection.left_ns > at_ns)
    }

    /// Sends a frame over a connection.
    pub fn send(&mut self, key: ConnectionKey, frame: Bytes, now: u64) -> Sent {
        let passes = self.passes(key.from, key.to);
        let delay = self.delay(key.from, key.to);
        let byte_ns = self.byte_ns;
        let Some(connection) = self.connections.get_mut(&key) else {
            return Sent::Dropped;
        };
        if connection.held.len() >= HELD_MAX {
            return Sent::Dropped;
        }
        connection.sent += 1;
        let number = connection.sent;
        if !passes || !connection.held.is_empty() {
            connection.held.insert(number, frame);
            return Sent::Held;
        }
        connection.left_ns = connection.left_ns.max(now) + frame.len() as u64 * byte_ns;
        connection.last_ns = (connection.left_ns + delay).max(connection.last_ns + 1);
        Sent::Arrives(connection.last_ns, connection.number, number, frame)
    }

    /// Handles the arrival of a frame. Returns the sender's hello and the frame, or `None` if the direction is cut or
    /// the connection has broken.
    pub fn arrive(
        &mut self,
        key: ConnectionKey,
        connection: u64,
        number: u64,
        frame: Bytes,
    ) -> Option<(Box<PeerHello>, Bytes)> {
        let passes = self.passes(key.from, key.to);
        let open = self.connections.get_mut(&key);
        let open = open.filter(|open| open.number == connection)?;
        if !passes {
            open.held.insert(number, frame);
            return None;
        }
        Some((open.hello.clone(), frame))
    }

    /// Releases the first frame that was queued during a cut.
    pub fn let_through(&mut self, key: ConnectionKey) -> Option<(Box<PeerHello>, Bytes)> {
        let open = self.connections.get_mut(&key)?;
        let (_, frame) = open.held.pop_first()?;
        Some((open.hello.clone(), frame))
    }

    /// Samples the delay of a frame, in nanoseconds.
    pub fn delay(&mut self, from: usize, to: usize) -> u64 {
        let slow = self.slow.get(&(from, to)).copied().unwrap_or(0);
        let slow = if slow == 0 { 0 } else { self.rng.around(slow) };
        20_000 + self.fixed_delay_ns + self.rng.around(self.delay_ns) + slow
    }

    /// Establishes a connection, given the hello of the dialling node.
    pub fn connect(&mut self, key: ConnectionKey, hello: Box<PeerHello>) {
        self.numbers += 1;
        let connection =
            Connection { number: self.numbers, left_ns: 0, last_ns: 0, sent: 0, held: BTreeMap::new(), hello };
        self.connections.insert(key, connection);
    }

    /// Returns the connection with this key, if it is up.
    pub fn connection(&mut self, key: ConnectionKey) -> Option<&mut Connection> {
        self.connections.get_mut(&key)
    }

    /// Closes a connection and drops its frames. Returns `false` if it did not exist.
    pub fn disconnect(&mut self, key: ConnectionKey) -> bool {
        self.connections.remove(&key).is_some()
    }

    /// Returns the established connections that satisfy `predicate`.
    pub fn connections(&self, predicate: impl Fn(&ConnectionKey) -> bool) -> Vec<ConnectionKey> {
        self.connections.keys().filter(|key| predicate(key)).copied().collect()
    }
}

/// Returns the reason why a connection attempt fails, or `None` if it can succeed.
pub fn down_reason(node_up: bool, machine_up: bool, can_connect: bool) -> Option<DownReason> {
    if !can_connect || !machine_up {
        Some(DownReason::Unreachable)
    } else if !node_up {
        Some(DownReason::Refused)
    } else {
        None
    }
}
