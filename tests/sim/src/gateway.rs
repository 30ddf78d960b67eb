//! A model of gatewayd that forwards frames, maintains connections, and makes calls for clients.
//!
//! The real gatewayd is not simulated. The simulated clients run its sessions and its retries of writes (ONCE-1), which
//! are in `mareedb_ipc::once`.

use crate::bft::BftChecks;
use crate::cluster::Cluster;
use crate::discovery::Discovered;
use crate::executor::yield_now;
use crate::idle_partitions;
use crate::migration;
use crate::missed_split;
use crate::network::{ConnectionKey, Sent, down_reason};
use crate::node::Node;
use bytes::Bytes;
use futures::channel::oneshot;
use futures::future::select;
use mareedb_ipc::wire::gateway::{FromConsensus, Target, ToConsensus};
use mareedb_ipc::wire::peer::{DownReason, PeerIn, PeerOut};
use mareedb_ipc::wire::stable::hello::NodeIdentity;
use mareedb_ipc::wire::stable::hello::{PEER_PROTOCOL, PeerHello};
use mareedb_ipc::wire::stable::two_phase::TxnId;
use mareedb_ipc::wire::tamperlock::ChainView;
use mareedb_ipc::wire::view::ClusterView;
use mareedb_ipc::wire::{GroupId, NodeId, RandomId};
use mareedb_ipc::world::Timer;
use mareedb_ipc::{Channel, Receiver, RingError, Role, Sender, Waiter};
use serde::Serialize;
use std::collections::{BTreeMap, VecDeque};
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

/// The initial and maximum reconnection backoff, in nanoseconds, as in gatewayd.
const BACKOFF_NS: (u64, u64) = (5_000_000, 200_000_000);
/// The connect timeout, in nanoseconds.
const CONNECT_NS: u64 = 1_000_000_000;
/// The maximum interval between iterations of the main loop.
const TICK: Duration = Duration::from_millis(500);

/// The state of a node's gatewayd.
#[derive(Default)]
pub struct Gateway {
    start: Option<RandomId>,
    me: Option<NodeIdentity>,
    targets: Vec<Target>,
    /// Incremented for each `Targets` message from consensusd, which cancels earlier connection attempts.
    dial_generation: u64,
    to_client: VecDeque<ToConsensus>,
    to_peer: VecDeque<PeerIn>,
    to_bulk: VecDeque<PeerIn>,
    calls: BTreeMap<u64, oneshot::Sender<FromConsensus>>,
    next_call: u64,
    found: Discovered,
    /// The state of each connection as reported to consensusd, where `None` means that it is up.
    reported: BTreeMap<ConnectionKey, Option<DownReason>>,
    /// The last view that consensusd has sent.
    pub view: Option<ClusterView>,
    /// The latest view of each chain.
    pub chains: Vec<ChainView>,
}

impl Gateway {
    /// Returns the node's id, or `None` if the node is not in a cluster or is not running.
    pub fn id(&self) -> Option<NodeId> {
        self.me.as_ref()?.id
    }

    fn hello(&self) -> Option<Box<PeerHello>> {
        Some(Box::new(PeerHello {
            protocol: PEER_PROTOCOL,
            start: self.start?,
            identity: self.me.clone()?,
            expected: None,
        }))
    }

    fn is_target(&self, addr: &str) -> bool {
        self.targets.iter().any(|target| target.addr == addr)
    }

    fn queue(&mut self, bulk: bool, message: PeerIn) {
        let queue = if bulk { &mut self.to_bulk } else { &mut self.to_peer };
        queue.push_back(message);
    }
}

struct Rings {
    client: (Sender, Receiver),
    peer: (Sender, Receiver),
    bulk: (Sender, Receiver),
}

fn flush<T: Serialize>(sender: &mut Sender, queue: &mut VecDeque<T>) -> Result<bool, RingError> {
    loop {
        let seen = sender.head()?;
        while let Some(message) = queue.front() {
            if sender.try_send(message)?.is_none() {
                break;
            }
            queue.pop_front();
        }
        sender.publish();
        if queue.is_empty() || sender.arm_progress(seen)? {
            return Ok(true);
        }
    }
}

/// Runs gatewayd until it is killed.
pub async fn run(cluster: Rc<Cluster>, number: usize) {
    let mut inheritance = cluster.attach(number, Role::Gateway);
    let mut channel =
        |channel| (inheritance.sender(Role::Consensus, channel), inheritance.receiver(Role::Consensus, channel));
    let mut rings =
        Rings { client: channel(Channel::Client), peer: channel(Channel::Peer), bulk: channel(Channel::Bulk) };
    {
        let mut gateway = cluster.nodes[number].gateway.borrow_mut();
        gateway.start = Some(inheritance.start());
        let attachment = rings.client.0.attachment();
        gateway.to_client.push_back(ToConsensus::Hello { attachment });
    }
    inheritance.ring_all_doorbells();
    loop {
        match turn(&cluster, number, &mut rings) {
            Ok(true) => {
                let rung = cluster.world.wait_for_doorbell(number, Waiter::Gateway);
                select(pin!(rung), Timer::after(TICK)).await;
            }
            Ok(false) => yield_now().await,
            Err(error) => {
                cluster.report_violation("RING", format!("gatewayd of node{}: {error}", number + 1));
                return;
            }
        }
    }
}

fn turn(cluster: &Rc<Cluster>, number: usize, rings: &mut Rings) -> Result<bool, RingError> {
    while let Some((message, end)) = rings.client.1.try_recv::<FromConsensus>()? {
        rings.client.1.release(end);
        handle_message(cluster, number, message);
    }
    for bulk in [false, true] {
        let channel = if bulk { &mut rings.bulk } else { &mut rings.peer };
        while let Some((message, end)) = channel.1.try_recv::<PeerOut>()? {
            channel.1.release(end);
            let PeerOut::Frame { addr, frame, .. } = message;
            if !idle_partitions::is_lost_report(cluster, number, &frame)
                && !migration::is_unknown_frame(cluster, number, &frame)
                && !missed_split::is_lost(cluster, number, &addr, &frame)
                && !cluster.stage.is_lost(cluster, number, &addr, &frame)
            {
                send_or_report(cluster, number, addr, bulk, frame);
            }
        }
    }
    let gateway = &mut *cluster.nodes[number].gateway.borrow_mut();
    if cluster.plan.joins_ns.is_some()
        && let Some(addrs) = gateway.found.listen(cluster, number)
    {
        gateway.to_client.push_back(ToConsensus::Discovered { addrs, other_clusters: Vec::new() });
    }
    let mut quiet = flush(&mut rings.client.0, &mut gateway.to_client)?;
    quiet &= flush(&mut rings.peer.0, &mut gateway.to_peer)?;
    quiet &= flush(&mut rings.bulk.0, &mut gateway.to_bulk)?;
    quiet &= rings.client.1.arm()?;
    quiet &= rings.peer.1.arm()?;
    quiet &= rings.bulk.1.arm()?;
    Ok(quiet)
}

fn handle_message(cluster: &Rc<Cluster>, number: usize, message: FromConsensus) {
    let gateway = &mut *cluster.nodes[number].gateway.borrow_mut();
    let call = match &message {
        FromConsensus::Hello { .. } => {
            // A restarted consensusd has lost the connection states and the calls that were in flight.
            gateway.calls.clear();
            gateway.found.forget_sent();
            let reported = std::mem::take(&mut gateway.reported);
            for (key, reason) in reported {
                gateway.reported.insert(key, reason);
                let addr = cluster.nodes[key.to].addr();
                let message = match reason {
                    Some(reason) => PeerIn::Down { addr, reason },
                    None => match hello(cluster, key.to) {
                        Some(peer) => PeerIn::Up { addr, peer },
                        None => continue,
                    },
                };
                gateway.queue(key.bulk, message);
            }
            return;
        }
        FromConsensus::View(view) => {
            if let Some(bft) = &view.bft {
                cluster.report(BftChecks::check_view(&cluster.plan, number, bft));
            }
            gateway.view = Some((**view).clone());
            return;
        }
        FromConsensus::Targets { me, targets, .. } => {
            let redial = gateway.me.as_ref() != Some(me);
            gateway.me = Some((**me).clone());
            gateway.targets.clone_from(targets);
            if redial {
                // Reconnect after an identity change, so that peers receive the new identity in a hello.
                let own = |key: &ConnectionKey| key.from == number;
                for key in cluster.network.borrow().connections(own) {
                    cluster.world.after(0, {
                        let cluster = cluster.clone();
                        move || {
                            cluster.network.borrow_mut().disconnect(key);
                        }
                    });
                }
                gateway.reported.clear();
            }
            let is_target = |key: &ConnectionKey| {
                let addr = cluster.nodes[key.to].addr();
                targets.iter().any(|target| target.addr == addr)
            };
            gateway.reported.retain(|key, _| is_target(key));
            let dropped = |key: &ConnectionKey| key.from == number && !is_target(key);
            for key in cluster.network.borrow().connections(dropped) {
                let cluster = cluster.clone();
                cluster.world.clone().after(0, move || {
                    cluster.network.borrow_mut().disconnect(key);
                });
            }
            gateway.dial_generation += 1;
            let dial_generation = gateway.dial_generation;
            for target in targets {
                let Some(to) = cluster.node_at(&target.addr) else {
                    continue;
                };
                for bulk in [false, true] {
                    let key = ConnectionKey { from: number, to, bulk };
                    let cluster = cluster.clone();
                    cluster.world.clone().after(1, move || {
                        dial(&cluster, key, dial_generation, BACKOFF_NS.0);
                    });
                }
            }
            return;
        }
        FromConsensus::Chains(chains) => {
            gateway.chains.retain(|known| chains.iter().all(|new| new.group != known.group));
            gateway.chains.extend(chains.iter().cloned());
            gateway.chains.sort_by_key(|chain| chain.group);
            return;
        }
        FromConsensus::ChainsRetained(groups) => {
            return gateway.chains.retain(|chain| groups.contains(&chain.group));
        }
        FromConsensus::Appends(_) => return,
        FromConsensus::Proposed { call, .. }
        | FromConsensus::ReadIndex { call, .. }
        | FromConsensus::Ticket { call, .. }
        | FromConsensus::Admin { call, .. }
        | FromConsensus::Chain { call, .. }
        | FromConsensus::Attested { call, .. }
        | FromConsensus::Members { call, .. } => *call,
    };
    if let Some(reply) = gateway.calls.remove(&call) {
        // The client may have given up.
        let _ = reply.send(message);
    }
}

/// Returns the hello that a node sends.
fn hello(cluster: &Cluster, of: usize) -> Option<Box<PeerHello>> {
    let mut hello = cluster.nodes[of].gateway.try_borrow().ok()?.hello()?;
    if migration::is_old(cluster, of) {
        hello.identity.version = "0.1.0".into();
    }
    Some(hello)
}

/// Dials a peer, retrying until the connection is up.
fn dial(cluster: &Rc<Cluster>, key: ConnectionKey, dial_generation: u64, backoff: u64) {
    let node = &cluster.nodes[key.from];
    if node.gateway.borrow().dial_generation != dial_generation || node.daemon(Role::Gateway).is_none() {
        return;
    }
    if cluster.network.borrow_mut().connection(key).is_some() {
        return;
    }
    let target = &cluster.nodes[key.to];
    let addr = target.addr();
    if !node.gateway.borrow().is_target(&addr) {
        // The target has moved to another address.
        return;
    }
    let can_connect = cluster.network.borrow().can_connect(key.from, key.to);
    let retry = |after: u64, backoff: u64| {
        let cluster = cluster.clone();
        cluster.world.clone().after(after, move || dial(&cluster, key, dial_generation, backoff));
    };
    let next_backoff = (backoff * 2).min(BACKOFF_NS.1);
    match down_reason(target.is_up(), target.machine.get(), can_connect) {
        Some(DownReason::Refused) => {
            report_down(cluster, key, DownReason::Refused);
            retry(backoff, next_backoff);
        }
        Some(reason) => {
            // This failure is detected only when the attempt times out.
            let cluster = cluster.clone();
            cluster.world.clone().after(CONNECT_NS, move || {
                let node = &cluster.nodes[key.from];
                // Another attempt may have succeeded.
                let made = cluster.network.borrow_mut().connection(key).is_some();
                if node.gateway.borrow().dial_generation == dial_generation && node.is_up() && !made {
                    report_down(&cluster, key, reason);
                    dial(&cluster, key, dial_generation, next_backoff);
                }
            });
        }
        None => {
            let listener = target.daemon(Role::Gateway).filter(|gateway| !cluster.world.is_stopped(*gateway));
            let remote = listener.and_then(|_| hello(cluster, key.to));
            let local = hello(cluster, key.from);
            match (local, remote) {
                (Some(local), Some(remote)) => {
                    cluster.network.borrow_mut().connect(key, local);
                    let gateway = &mut *node.gateway.borrow_mut();
                    gateway.reported.insert(key, None);
                    gateway.queue(key.bulk, PeerIn::Up { addr, peer: remote });
                    cluster.world.ring_doorbell(key.from, Waiter::Gateway);
                    cluster.world.note(|| format!("{key} up"));
                }
                // The peer's gatewayd is not ready to accept the connection yet.
                _ => retry(20_000_000, backoff),
            }
        }
    }
}

/// Reports that a connection is down, unless that was already reported with the same reason.
fn report_down(cluster: &Cluster, key: ConnectionKey, reason: DownReason) {
    let gateway = &mut *cluster.nodes[key.from].gateway.borrow_mut();
    if gateway.reported.insert(key, Some(reason)) != Some(Some(reason)) {
        let addr = cluster.nodes[key.to].addr();
        gateway.queue(key.bulk, PeerIn::Down { addr, reason });
        cluster.world.ring_doorbell(key.from, Waiter::Gateway);
        cluster.world.note(|| format!("{key} down: {reason:?}"));
    }
}

/// Breaks the connections to a running node, and refuses the next attempt of each, as a firewall may.
pub fn refuse_once(cluster: &Rc<Cluster>, number: usize) {
    let connections = cluster.network.borrow().connections(|key| key.to == number);
    for key in connections {
        connection_broke(cluster, key);
        if cluster.nodes[key.from].daemon(Role::Gateway).is_some() {
            report_down(cluster, key, DownReason::Refused);
        }
    }
}

/// Closes the connections to a node that is about to move, and reports its old address as refusing connections.
pub fn leave_address(cluster: &Cluster, number: usize) {
    for from in (0..cluster.nodes.len()).filter(|from| *from != number) {
        for bulk in [false, true] {
            let to = number;
            let key = ConnectionKey { from, to, bulk };
            cluster.network.borrow_mut().disconnect(key);
            if cluster.nodes[from].daemon(Role::Gateway).is_some() {
                report_down(cluster, key, DownReason::Refused);
                let gateway = &mut *cluster.nodes[from].gateway.borrow_mut();
                gateway.reported.remove(&key);
            }
        }
    }
}

/// Breaks a connection. The node that dialled it notices, and dials again.
pub fn connection_broke(cluster: &Rc<Cluster>, key: ConnectionKey) {
    if !cluster.network.borrow_mut().disconnect(key) {
        return;
    }
    let node = &cluster.nodes[key.from];
    if node.daemon(Role::Gateway).is_none() {
        return;
    }
    report_down(cluster, key, DownReason::Closed);
    let dial_generation = node.gateway.borrow().dial_generation;
    let cluster = cluster.clone();
    cluster.world.clone().after(BACKOFF_NS.0, move || {
        dial(&cluster, key, dial_generation, BACKOFF_NS.0);
    });
}

/// Sends a frame for consensusd, or notifies consensusd that the frame was not sent.
fn send_or_report(cluster: &Rc<Cluster>, from: usize, addr: String, bulk: bool, frame: Bytes) {
    let key = cluster.node_at(&addr).map(|to| ConnectionKey { from, to, bulk });
    let sent = key.is_some_and(|key| send_frame(cluster, key, frame));
    if !sent {
        let gateway = &mut *cluster.nodes[from].gateway.borrow_mut();
        gateway.queue(bulk, PeerIn::Unsent { addr });
    }
}

/// Sends a frame over a connection. Returns `false` if the connection is down or its queue is full.
pub fn send_frame(cluster: &Rc<Cluster>, key: ConnectionKey, frame: Bytes) -> bool {
    let now = cluster.world.now_ns();
    let sent = cluster.network.borrow_mut().send(key, frame, now);
    if let Sent::Arrives(at, connection, number, frame) = sent {
        let cluster = cluster.clone();
        cluster.world.clone().after(at - now, move || {
            arrive(&cluster, key, connection, number, frame);
        });
        return true;
    }
    matches!(sent, Sent::Held)
}

fn arrive(cluster: &Rc<Cluster>, key: ConnectionKey, connection: u64, number: u64, frame: Bytes) {
    let mut network = cluster.network.borrow_mut();
    let arrived = network.arrive(key, connection, number, frame);
    drop(network);
    if let Some((from, frame)) = arrived {
        deliver(cluster, key, from, frame);
    }
}

/// Returns whether a frame contains the path of a damaged file. Such a path differs between runs.
fn contains_path(sender: &Node, frame: &[u8]) -> bool {
    let mark = crate::run::DIR_PREFIX.as_bytes();
    !sender.tampered.borrow().edited.is_empty() && frame.windows(mark.len()).any(|it| it == mark)
}

/// Delivers a frame to the receiving gatewayd.
pub fn deliver(cluster: &Cluster, key: ConnectionKey, from: Box<PeerHello>, frame: Bytes) {
    let target = &cluster.nodes[key.to];
    if target.daemon(Role::Gateway).is_some() {
        if !contains_path(&cluster.nodes[key.from], &frame) {
            cluster.world.trace.mix_bytes(&frame);
        }
        if cluster.plan.bft.is_some() {
            let checked = cluster.bft_checks.borrow_mut().check_frame(&cluster.plan, (key.from, key.to), &frame);
            cluster.report(checked);
        }
        let gateway = &mut *target.gateway.borrow_mut();
        gateway.queue(key.bulk, PeerIn::Frame { from, frame });
        cluster.world.ring_doorbell(key.to, Waiter::Gateway);
    }
}

/// Calls a node's consensusd. The reply never arrives if gatewayd or consensusd dies. Returns `None` if gatewayd is not
/// running.
pub fn call(
    cluster: &Cluster,
    node: usize,
    make: impl FnOnce(u64) -> ToConsensus,
) -> Option<oneshot::Receiver<FromConsensus>> {
    cluster.nodes[node].daemon(Role::Gateway)?;
    let gateway = &mut *cluster.nodes[node].gateway.borrow_mut();
    let (sender, reply) = oneshot::channel();
    gateway.next_call += 1;
    let call = gateway.next_call;
    gateway.calls.insert(call, sender);
    gateway.to_client.push_back(make(call));
    cluster.world.ring_doorbell(node, Waiter::Gateway);
    Some(reply)
}

/// Sends a coordinator's heartbeat from a node to the leader that it knows, as gatewayd does.
pub fn keep_hold(cluster: &Cluster, node: usize, group: GroupId, id: TxnId) -> Option<()> {
    cluster.nodes[node].daemon(Role::Gateway)?;
    let gateway = &mut *cluster.nodes[node].gateway.borrow_mut();
    let view = gateway.view.as_ref()?;
    let leader = view.group(group)?.leader?;
    let leader = if view.me.id == Some(leader) { None } else { Some(view.member(leader)?.addr.clone()) };
    gateway.to_client.push_back(ToConsensus::KeepHold { group, id, leader });
    cluster.world.ring_doorbell(node, Waiter::Gateway);
    Some(())
}
