//! A model of the gateways and the network between them. It forwards frames, makes client calls and records each node's
//! cluster view.

use crate::cluster::{TIMEOUT, lock};
use mareedb_consensusd::rpc::frame::Frame;
use mareedb_ipc::wire::gateway::{FromConsensus, Target, ToConsensus};
use mareedb_ipc::wire::peer::{DownReason, PeerChannel, PeerIn, PeerOut};
use mareedb_ipc::wire::stable::hello::{NodeIdentity, PEER_PROTOCOL, PeerHello};
use mareedb_ipc::wire::view::ClusterView;
use mareedb_ipc::wire::{RandomId, decode};
use mareedb_ipc::{Channel, Doorbell, Inheritance, Receiver, Role, Sender, Waiter};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver as ReplyReceiver, Sender as ReplySender, channel};
use std::sync::{Arc, Condvar, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

#[derive(Default)]
pub struct Shared {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    calls: VecDeque<(usize, ToConsensus, u64, ReplySender<FromConsensus>)>,
    next_call: u64,
    views: BTreeMap<usize, ClusterView>,
    /// The (sender, receiver) pairs between which frames are dropped.
    cut: BTreeSet<(usize, usize)>,
    delays: BTreeMap<usize, Delay>,
    injected: Vec<(usize, Origin, Vec<u8>)>,
}

/// Decides whether to delay a frame, given its destination address and content.
type FrameFilter = Box<dyn Fn(&str, &Frame) -> bool + Send>;

/// A rule that delays some of a node's outgoing frames.
struct Delay {
    filter: FrameFilter,
    release_one: bool,
}

/// The apparent sender of an injected frame.
enum Origin {
    Node(usize),
    Identity(Box<NodeIdentity>),
}

pub struct Network {
    shared: Arc<Shared>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

struct Port {
    addr: String,
    doorbell: Doorbell,
    start: RandomId,
    me: Option<NodeIdentity>,
    targets: Vec<Target>,
    up: BTreeSet<String>,
    client: (Sender, Receiver, VecDeque<ToConsensus>),
    peer: PeerEndpoint,
    bulk: PeerEndpoint,
    /// Delayed frames, per channel.
    delayed: [VecDeque<PeerOut>; 2],
    pending_calls: BTreeMap<u64, ReplySender<FromConsensus>>,
}

type PeerEndpoint = (Sender, Receiver, VecDeque<PeerIn>);

impl Port {
    fn endpoint(&mut self, channel: PeerChannel) -> &mut PeerEndpoint {
        match channel {
            PeerChannel::Peer => &mut self.peer,
            PeerChannel::Bulk => &mut self.bulk,
        }
    }
}

impl Network {
    /// Attaches as the gatewayd of every node.
    pub fn start(nodes: Vec<(String, Inheritance)>) -> Network {
        let shared = Arc::new(Shared::default());
        let stop = Arc::new(AtomicBool::new(false));
        let (own, stopped) = (shared.clone(), stop.clone());
        let thread = std::thread::spawn(move || {
            let mut ports: Vec<Port> = nodes.into_iter().map(port).collect();
            while !stopped.load(Ordering::SeqCst) {
                turn(&mut ports, &own);
            }
        });
        Network { shared, stop, thread: Some(thread) }
    }

    pub fn call(&self, node: usize, make: impl FnOnce(u64) -> ToConsensus) -> ReplyReceiver<FromConsensus> {
        let (reply, replies) = channel();
        let mut state = lock(&self.shared.state);
        state.next_call += 1;
        let call = state.next_call;
        state.calls.push_back((node, make(call), call, reply));
        replies
    }

    /// Puts a frame into a node's ring, as if another node had sent it.
    pub fn inject(&self, to: usize, from: usize, frame: Vec<u8>) {
        let sender = Origin::Node(from);
        lock(&self.shared.state).injected.push((to, sender, frame));
    }

    /// Like [`Network::inject`], but with an arbitrary sender identity.
    pub fn inject_as(&self, to: usize, from: NodeIdentity, frame: Vec<u8>) {
        let sender = Origin::Identity(Box::new(from));
        lock(&self.shared.state).injected.push((to, sender, frame));
    }

    pub fn cut(&self, a: usize, b: usize) {
        lock(&self.shared.state).cut.extend([(a, b), (b, a)]);
    }

    /// Delays a node's outgoing frames that match `filter`, until they are released or the network heals. Other frames
    /// overtake them.
    pub fn delay(&self, from: usize, filter: impl Fn(&str, &Frame) -> bool + Send + 'static) {
        let delay = Delay { filter: Box::new(filter), release_one: false };
        lock(&self.shared.state).delays.insert(from, delay);
    }

    /// Releases the oldest delayed frame of a node, or the next one if none is queued.
    pub fn release_one(&self, from: usize) {
        if let Some(delay) = lock(&self.shared.state).delays.get_mut(&from) {
            delay.release_one = true;
        }
    }

    /// Restores all cut connections. Delays stay in effect.
    pub fn restore_connections(&self) {
        lock(&self.shared.state).cut.clear();
    }

    /// Restores all cut connections and releases all delayed frames.
    pub fn heal(&self) {
        let mut state = lock(&self.shared.state);
        state.cut.clear();
        state.delays.clear();
    }

    /// Waits until `check` returns a value for the nodes' views. Panics on timeout.
    pub fn wait<T>(&self, description: &str, mut check: impl FnMut(&BTreeMap<usize, ClusterView>) -> Option<T>) -> T {
        let deadline = Instant::now() + TIMEOUT;
        let mut state = lock(&self.shared.state);
        loop {
            if let Some(found) = check(&state.views) {
                return found;
            }
            assert!(Instant::now() < deadline, "timed out waiting for {description}: {:#?}", state.views);
            state = self
                .shared
                .changed
                .wait_timeout(state, Duration::from_millis(100))
                .expect("the mutex should not be poisoned")
                .0;
        }
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::SeqCst);
        if let Some(thread) = self.thread.take() {
            thread.join().expect("the network thread panicked");
        }
    }
}

fn port((addr, mut inheritance): (String, Inheritance)) -> Port {
    let mut channel =
        |channel| (inheritance.sender(Role::Consensus, channel), inheritance.receiver(Role::Consensus, channel));
    let (client, peer, bulk) = (channel(Channel::Client), channel(Channel::Peer), channel(Channel::Bulk));
    let attachment = client.0.attachment();
    let port = Port {
        addr,
        start: inheritance.start(),
        doorbell: inheritance.doorbell(Waiter::Gateway),
        me: None,
        targets: Vec::new(),
        up: BTreeSet::new(),
        client: (client.0, client.1, VecDeque::from([ToConsensus::Hello { attachment }])),
        peer: (peer.0, peer.1, VecDeque::new()),
        bulk: (bulk.0, bulk.1, VecDeque::new()),
        delayed: [VecDeque::new(), VecDeque::new()],
        pending_calls: BTreeMap::new(),
    };
    inheritance.ring_all_doorbells();
    port
}

fn flush<T: Serialize>(endpoint: &mut (Sender, Receiver, VecDeque<T>)) {
    while let Some(message) = endpoint.2.front() {
        if endpoint.0.try_send(message).expect("the ring should be intact").is_none() {
            break;
        }
        endpoint.2.pop_front();
    }
    endpoint.0.publish();
}

fn turn(ports: &mut [Port], shared: &Shared) {
    let cut = {
        let mut state = lock(&shared.state);
        while let Some((node, message, call, reply)) = state.calls.pop_front() {
            ports[node].pending_calls.insert(call, reply);
            ports[node].client.2.push_back(message);
        }
        for (to, from, frame) in state.injected.drain(..) {
            let from = match from {
                Origin::Node(from) => {
                    let me = ports[from].me.clone().expect("the sender should have reported its identity");
                    hello(&ports[from], &me)
                }
                Origin::Identity(identity) => hello(&ports[to], &identity),
            };
            let frame = frame.into();
            ports[to].peer.2.push_back(PeerIn::Frame { from, frame });
        }
        state.cut.clone()
    };
    for (node, port) in ports.iter_mut().enumerate() {
        receive_client_messages(node, port, shared);
    }
    for from in 0..ports.len() {
        connect(ports, from, &cut);
        for channel in [PeerChannel::Peer, PeerChannel::Bulk] {
            forward(ports, from, channel, &cut, shared);
        }
    }
    let mut is_idle = true;
    for port in ports.iter_mut() {
        flush(&mut port.client);
        flush(&mut port.peer);
        flush(&mut port.bulk);
        for receiver in [&mut port.client.1, &mut port.peer.1, &mut port.bulk.1] {
            is_idle &= receiver.arm().expect("the ring should be intact");
        }
    }
    if is_idle {
        let mut doorbells: Vec<PollFd<'_>> =
            ports.iter().map(|port| PollFd::new(port.doorbell.as_fd(), PollFlags::POLLIN)).collect();
        poll(&mut doorbells, PollTimeout::from(2u8)).expect("poll");
        for port in ports.iter() {
            port.doorbell.drain();
        }
    }
}

fn receive_client_messages(node: usize, port: &mut Port, shared: &Shared) {
    while let Some((message, end)) = port.client.1.try_recv::<FromConsensus>().expect("the ring should be intact") {
        port.client.1.release(end);
        let call = match &message {
            // A restarted consensusd must be notified of all connections again.
            FromConsensus::Hello { .. } => {
                port.up.clear();
                continue;
            }
            FromConsensus::View(view) => {
                lock(&shared.state).views.insert(node, (**view).clone());
                shared.changed.notify_all();
                continue;
            }
            FromConsensus::Targets { me, targets, .. } => {
                port.me = Some((**me).clone());
                port.targets.clone_from(targets);
                continue;
            }
            FromConsensus::Appends(_)
            | FromConsensus::Chain { .. }
            | FromConsensus::Chains(_)
            | FromConsensus::ChainsRetained(_) => {
                continue;
            }
            FromConsensus::Proposed { call, .. }
            | FromConsensus::ReadIndex { call, .. }
            | FromConsensus::Ticket { call, .. }
            | FromConsensus::Admin { call, .. }
            | FromConsensus::Attested { call, .. }
            | FromConsensus::Members { call, .. } => *call,
        };
        if let Some(reply) = port.pending_calls.remove(&call) {
            // The test may have dropped the receiver.
            let _ = reply.send(message);
        }
    }
}

fn hello(port: &Port, identity: &NodeIdentity) -> Box<PeerHello> {
    Box::new(PeerHello { protocol: PEER_PROTOCOL, start: port.start, identity: identity.clone(), expected: None })
}

fn connect(ports: &mut [Port], from: usize, cut: &BTreeSet<(usize, usize)>) {
    for target in ports[from].targets.clone() {
        let target_port = ports.iter().position(|port| port.addr == target.addr);
        let peer = target_port
            .filter(|to| !cut.contains(&(from, *to)))
            .and_then(|to| Some(hello(&ports[to], ports[to].me.as_ref()?)));
        let (addr, port) = (target.addr, &mut ports[from]);
        match peer {
            Some(peer) if port.up.insert(addr.clone()) => {
                port.peer.2.push_back(PeerIn::Up { addr, peer });
            }
            None if port.up.remove(&addr) => {
                let reason = DownReason::Unreachable;
                port.peer.2.push_back(PeerIn::Down { addr, reason });
            }
            _ => {}
        }
    }
}

/// Returns a node's next outgoing frame on a channel, skipping those that are delayed.
fn next_sent(port: &mut Port, from: usize, channel: PeerChannel, shared: &Shared) -> Option<PeerOut> {
    let mut state = lock(&shared.state);
    let mut delay = state.delays.get_mut(&from);
    let may_pass = delay.as_ref().is_none_or(|delay| delay.release_one);
    if may_pass && let Some(message) = port.delayed[channel as usize].pop_front() {
        if let Some(delay) = &mut delay {
            delay.release_one = false;
        }
        return Some(message);
    }
    loop {
        let endpoint = port.endpoint(channel);
        let (message, end) = endpoint.1.try_recv::<PeerOut>().expect("the ring should be intact")?;
        endpoint.1.release(end);
        let PeerOut::Frame { addr, frame, .. } = &message;
        let frame = decode::<Frame>(frame);
        if let (Some(delay), Ok(frame)) = (&delay, &frame)
            && (delay.filter)(addr, frame)
        {
            port.delayed[channel as usize].push_back(message);
        } else {
            return Some(message);
        }
    }
}

fn forward(ports: &mut [Port], from: usize, channel: PeerChannel, cut: &BTreeSet<(usize, usize)>, shared: &Shared) {
    loop {
        let port = &mut ports[from];
        let Some(PeerOut::Frame { addr, frame, .. }) = next_sent(port, from, channel, shared) else {
            return;
        };
        let me = port.me.clone();
        let to = ports.iter().position(|port| port.addr == addr);
        match (to, me) {
            (Some(to), Some(me)) if !cut.contains(&(from, to)) => {
                let from = hello(&ports[from], &me);
                let endpoint = ports[to].endpoint(channel);
                endpoint.2.push_back(PeerIn::Frame { from, frame });
            }
            _ => {
                let endpoint = ports[from].endpoint(channel);
                endpoint.2.push_back(PeerIn::Unsent { addr });
            }
        }
    }
}
