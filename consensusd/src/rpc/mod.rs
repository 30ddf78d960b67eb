//! Peer RPC, which sends requests to the consensusd of other nodes. It numbers calls, matches responses to them, and
//! fails calls whose connection is lost.
//!
//! Call numbers start at a random value in each run, so that a response to a call from the previous run matches
//! nothing. A response is accepted only from the replica to which the request was sent.
//!
//! Frames to a peer are sent in call order, and its responses arrive in the order in which it sent them.

pub mod addresses;
mod authenticated;
pub mod clock_offsets;
pub mod command_limit;
pub mod down_nodes;
pub mod frame;
pub mod peers;
pub mod round_trips;

use crate::bft_types::link_keys::LinkKeys;
use crate::rt;
use addresses::Addresses;
use bytes::Bytes;
use command_limit::CommandLimit;
use down_nodes::DownNodes;
use frame::{Frame, IN_FLIGHT_MAX, Request, Response, Route};
use mareedb_ipc::wire::peer::{PeerChannel, PeerOut};
use mareedb_ipc::wire::{Encoded, RandomId, ReplicaId};
use mareedb_ipc::{Outbox, PushError};
use parking_lot::Mutex;
use peers::PEERS_MAX;
use round_trips::Distance;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Semaphore, mpsc, oneshot};

/// The capacity of a stream's response queue: one response per in-flight request, plus space for resent responses.
const RESPONSES_MAX: usize = 2 * IN_FLIGHT_MAX;

/// The time within which the bulk connection is normally established after the peer connection.
const BULK_CONNECT_GRACE: Duration = Duration::from_secs(1);

/// The delay before [`PeerRpc::call_idempotent`] first repeats a request, within a region and beyond it.
const REPEAT_DELAY: Duration = Duration::from_millis(50);
const REMOTE_REPEAT_DELAY: Duration = Duration::from_millis(400);

/// The reasons with which a node rejects requests until it has started its replicas and loaded the members. Their text
/// must not change, because other nodes compare it.
pub const GROUP_NOT_READY: &str = "the group is not ready";
/// See [`GROUP_NOT_READY`].
pub const SENDER_UNKNOWN: &str = "the sender is not a member, or is not reachable at the member's address";

/// The reason a call failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RpcError {
    /// The peer is not connected.
    #[error("{0} is not connected")]
    Disconnected(String),
    /// The connection broke, or the peer's consensusd has restarted.
    #[error("the connection to {0} was lost")]
    Broken(String),
    /// The outbox to the peers is full.
    #[error("the send queue is full")]
    Full,
    /// The frame exceeds the maximum message size of its ring.
    #[error("a frame of {0} bytes is too large for its ring")]
    TooLarge(usize),
    /// The peer rejected the request.
    #[error("rejected: {0}")]
    Rejected(String),
    /// The peer is connected, but its consensusd is not sending frames.
    #[error("consensusd at {0} is not responding")]
    Silent(String),
}

impl RpcError {
    /// Returns whether the request may succeed once the peer has reconnected or finished starting.
    pub fn is_transient(&self) -> bool {
        match self {
            RpcError::Rejected(reason) => [GROUP_NOT_READY, SENDER_UNKNOWN].contains(&reason.as_str()),
            RpcError::TooLarge(_) => false,
            RpcError::Disconnected(_) | RpcError::Broken(_) | RpcError::Full | RpcError::Silent(_) => true,
        }
    }
}

/// The peer RPC client, which tracks all pending calls of this process.
pub struct PeerRpc {
    distance: Mutex<Distance>,
    peer: Arc<Outbox>,
    bulk: Arc<Outbox>,
    /// The addresses of the nodes whose release is too old (MIG-2).
    excluded: Mutex<BTreeSet<String>>,
    inner: Mutex<Inner>,
    addresses: Addresses,
    down_nodes: DownNodes,
    command_limit: CommandLimit,
    /// Set in BFT mode, once this node has a configuration.
    link_keys: Mutex<Option<LinkKeys>>,
}

struct Inner {
    last_call: u64,
    calls: BTreeMap<u64, Call>,
    /// Addresses whose peer connection is down. Frames to an unknown address are still sent, because gatewayd reports
    /// delivery failures.
    down: BTreeSet<String>,
    runs: BTreeMap<String, u64>,
    snapshot_permits: BTreeMap<String, Arc<Semaphore>>,
    /// Addresses whose bulk connection is down, each with the earliest time at which it could have connected.
    bulk_down: BTreeMap<String, Instant>,
    /// When the last frame arrived from each address or, if none has, when the first stream to it was opened.
    received: BTreeMap<String, Instant>,
}

impl Inner {
    fn add_call(&mut self, channel: PeerChannel, addr: &str, route: Route, reply: Reply) -> Result<u64, RpcError> {
        if self.down.contains(addr) {
            return Err(RpcError::Disconnected(addr.to_owned()));
        }
        self.last_call += 1;
        self.calls.insert(self.last_call, Call { addr: addr.to_owned(), channel, route, reply });
        Ok(self.last_call)
    }

    fn is_silent(&self, addr: &str, limit: Duration) -> bool {
        let received = self.received.get(addr);
        received.is_some_and(|at| rt::now().saturating_duration_since(*at) > limit)
    }

    /// Returns the channel for large frames: the bulk channel if it is connected or about to be, otherwise the peer
    /// channel.
    fn bulk_channel(&self, addr: &str) -> PeerChannel {
        let is_new = |since: &Instant| rt::now().saturating_duration_since(*since) < BULK_CONNECT_GRACE;
        if self.bulk_down.get(addr).is_none_or(is_new) { PeerChannel::Bulk } else { PeerChannel::Peer }
    }
}

struct Call {
    addr: String,
    channel: PeerChannel,
    route: Route,
    reply: Reply,
}

enum Reply {
    Once(oneshot::Sender<Result<Response, RpcError>>),
    Stream(mpsc::Sender<Result<Response, RpcError>>),
}

impl From<PushError> for RpcError {
    fn from(error: PushError) -> RpcError {
        match error {
            PushError::Full => RpcError::Full,
            PushError::TooLarge(bytes) => RpcError::TooLarge(bytes),
        }
    }
}

/// Wraps a frame in a message for gatewayd.
fn envelope(addr: &str, is_public: bool, frame: &Frame) -> Encoded {
    let message = PeerOut::Frame {
        addr: addr.to_owned(),
        is_public,
        // This last field is filled in below, so that entries are copied directly into the ring.
        frame: Bytes::new(),
    };
    Encoded::of(&message).with_last(Encoded::of(frame))
}

impl PeerRpc {
    /// Creates a client that sends through the outboxes of the peer channel and the bulk channel.
    pub fn new(peer: Arc<Outbox>, bulk: Arc<Outbox>, command_limit: CommandLimit) -> Arc<PeerRpc> {
        Arc::new(PeerRpc {
            distance: Mutex::default(),
            peer,
            bulk,
            addresses: Addresses::default(),
            down_nodes: DownNodes::default(),
            command_limit,
            link_keys: Mutex::default(),
            excluded: Mutex::default(),
            inner: Mutex::new(Inner {
                // Start far from the previous run's call numbers, and far from overflow.
                last_call: u64::try_from(RandomId::generate().0 >> 65).expect("a 63-bit value fits in u64"),
                calls: BTreeMap::new(),
                down: BTreeSet::new(),
                runs: BTreeMap::new(),
                bulk_down: BTreeMap::new(),
                snapshot_permits: BTreeMap::new(),
                received: BTreeMap::new(),
            }),
        })
    }

    /// Sends a one-way frame. The frame is dropped if there is no connection or the outbox is full.
    pub fn send(&self, addr: &str, frame: &Frame) {
        self.send_on(PeerChannel::Peer, addr, frame);
    }

    /// Like [`PeerRpc::send`], but uses the given channel.
    pub fn send_on(&self, channel: PeerChannel, addr: &str, frame: &Frame) {
        let _ = self.push(channel, addr, frame);
    }

    /// Replaces the addresses to which nothing is sent.
    pub fn set_excluded(&self, addrs: BTreeSet<String>) {
        *self.excluded.lock() = addrs;
    }

    fn is_excluded(&self, addr: &str) -> bool {
        self.excluded.lock().contains(addr)
    }

    fn outbox(&self, channel: PeerChannel) -> &Outbox {
        match channel {
            PeerChannel::Peer => &self.peer,
            PeerChannel::Bulk => &self.bulk,
        }
    }

    fn push(&self, channel: PeerChannel, addr: &str, frame: &Frame) -> Result<(), RpcError> {
        if self.is_excluded(addr) {
            return Err(RpcError::Disconnected(addr.to_owned()));
        }
        if !matches!(frame, Frame::BftBootstrap(_) | Frame::Founding(_))
            && self.link_keys.lock().is_some()
            && let Some(node) = self.addresses.node_at(addr)
        {
            return self.push_authenticated(channel, [(node, addr.to_owned())].into_iter(), frame);
        }
        Ok(self.outbox(channel).try_push_encoded(envelope(addr, frame.is_public(), frame))?)
    }

    /// Sends a request and waits for the response.
    ///
    /// If this future is cancelled, the response is discarded on arrival.
    ///
    /// # Errors
    /// Returns an error if the request cannot be sent, the connection is lost, or the peer rejects the request.
    pub async fn call(
        &self,
        channel: PeerChannel,
        addr: &str,
        route: Route,
        request: Request,
    ) -> Result<Response, RpcError> {
        let mut pending = self.start_call(channel, addr, route)?;
        self.push(channel, addr, &Frame::Request { route, call: pending.call, request })?;
        pending.response().await
    }

    /// Like [`PeerRpc::call`] on the peer channel, but repeats the request at growing intervals until the first response.
    ///
    /// LIVE-1: the response travels on the peer's own connection to this node. The peer drops it if that connection is
    /// not up yet, for example after a gatewayd has restarted, and nothing tells this node.
    ///
    /// # Errors
    /// See [`PeerRpc::call`].
    pub async fn call_idempotent(&self, addr: &str, route: Route, request: Request) -> Result<Response, RpcError> {
        let mut pending = self.start_call(PeerChannel::Peer, addr, route)?;
        let frame = Frame::Request { route, call: pending.call, request };
        let mut delay = if self.distance() == Distance::Remote { REMOTE_REPEAT_DELAY } else { REPEAT_DELAY };
        loop {
            self.push(PeerChannel::Peer, addr, &frame)?;
            if let Ok(result) = rt::timeout(delay, pending.response()).await {
                return result;
            }
            delay = delay.saturating_mul(2);
        }
    }

    fn start_call<'a>(&'a self, channel: PeerChannel, addr: &'a str, route: Route) -> Result<Pending<'a>, RpcError> {
        let (reply, response) = oneshot::channel();
        let call = self.inner.lock().add_call(channel, addr, route, Reply::Once(reply))?;
        Ok(Pending { rpc: self, addr, call, response })
    }

    /// Returns the channel for sending a snapshot to `addr`, which is the bulk channel if it is available.
    pub fn bulk_channel(&self, addr: &str) -> PeerChannel {
        self.inner.lock().bulk_channel(addr)
    }

    /// Returns the members' addresses.
    pub fn addresses(&self) -> &Addresses {
        &self.addresses
    }

    /// Returns the nodes that refuse connections.
    pub fn down_nodes(&self) -> &DownNodes {
        &self.down_nodes
    }

    /// Returns the maximum message size on the peer channel in bytes, including the frame's envelope.
    pub fn message_max(&self) -> usize {
        self.peer.message_max()
    }

    /// Returns the distance of the furthest node.
    pub fn distance(&self) -> Distance {
        *self.distance.lock()
    }

    /// Records the result of the latest round-trip measurements.
    pub fn set_distance(&self, distance: Distance) {
        *self.distance.lock() = distance;
    }

    /// Returns the command size limit, which depends on the rings of all members.
    pub fn command_limit(&self) -> &CommandLimit {
        &self.command_limit
    }

    /// Opens a streaming call. The stream is closed if too many responses are queued.
    ///
    /// Requests use the bulk channel so that they do not delay heartbeats. They fall back to the peer channel if there
    /// is no bulk connection.
    ///
    /// # Errors
    /// Returns an error if the peer is not connected or its consensusd has sent nothing for longer than `silence`.
    pub fn open_stream(
        self: &Arc<Self>,
        addr: &str,
        route: Route,
        silence: Duration,
    ) -> Result<(StreamCall, mpsc::Receiver<Result<Response, RpcError>>), RpcError> {
        let (reply, responses) = mpsc::channel(RESPONSES_MAX);
        // The call is added under the same lock, so that a change of the channel on another thread closes it.
        let (call, channel) = {
            let mut inner = self.inner.lock();
            if inner.is_silent(addr, silence) {
                return Err(RpcError::Silent(addr.to_owned()));
            }
            inner.received.entry(addr.to_owned()).or_insert_with(rt::now);
            let channel = inner.bulk_channel(addr);
            (inner.add_call(channel, addr, route, Reply::Stream(reply))?, channel)
        };
        let stream = StreamCall { rpc: self.clone(), addr: addr.to_owned(), route, call, channel };
        Ok((stream, responses))
    }

    /// Delivers a response to the call with the given number.
    pub fn response_received(&self, route: Route, call: u64, response: Response) {
        let mut inner = self.inner.lock();
        let expected = |call: &Call| {
            let requested = call.route;
            // FORM-2, RAFT-5: accept a response only from the replica to which the request was sent.
            (requested.cluster, requested.group, requested.to, requested.from)
                == (route.cluster, route.group, route.from, route.to)
        };
        if inner.calls.get(&call).is_some_and(|call| !expected(call)) {
            tracing::warn!(?route, "dropped a response from an unexpected replica");
            return;
        }
        match inner.calls.get(&call).map(|call| &call.reply) {
            Some(Reply::Stream(reply)) => {
                let is_rejected = matches!(response, Response::Rejected(_));
                let result = match response {
                    Response::Rejected(reason) => Err(RpcError::Rejected(reason)),
                    response => Ok(response),
                };
                // The queue can hold the responses to all requests. A peer that sends more is faulty, so its stream is
                // closed.
                if reply.try_send(result).is_err() || is_rejected {
                    inner.calls.remove(&call);
                }
            }
            Some(Reply::Once(_)) => {
                if let Some(Call { reply: Reply::Once(reply), .. }) = inner.calls.remove(&call) {
                    let _ = reply.send(Ok(response));
                }
            }
            // The call was cancelled or belongs to the previous run.
            None => {}
        }
    }

    /// Records that the peer connection to `addr` is up.
    pub fn peer_up(&self, addr: &str) {
        let mut inner = self.inner.lock();
        inner.down.remove(addr);
        if let Some(since) = inner.bulk_down.get_mut(addr) {
            *since = rt::now();
        }
    }

    /// Closes the streams on the peer channel, so that they are reopened on the bulk channel. Otherwise they would stay
    /// open as long as the connection.
    fn close_streams_on_peer_channel(&self, addr: &str) {
        let is_stream = |call: &Call| matches!(call.reply, Reply::Stream(_));
        self.fail_where(|call| call.addr == addr && call.channel == PeerChannel::Peer && is_stream(call));
    }

    /// Records that a frame arrived from the member at `addr`.
    pub fn frame_received(&self, addr: &str) {
        let received = &mut self.inner.lock().received;
        match received.get_mut(addr) {
            Some(at) => *at = rt::now(),
            None => drop(received.insert(addr.to_owned(), rt::now())),
        }
    }

    /// Records that the peer connection to `addr` is down, and fails its calls. Calls on the bulk channel continue.
    pub fn peer_down(&self, addr: &str) {
        let mut inner = self.inner.lock();
        // Bound the set, because any sender can cause addresses to be dialled before the cluster is formed.
        if inner.down.len() < PEERS_MAX {
            inner.down.insert(addr.to_owned());
        }
        drop(inner);
        self.fail_calls(addr, PeerChannel::Peer);
    }

    /// Records that the bulk connection to `addr` is up.
    pub fn bulk_up(&self, addr: &str) {
        let mut inner = self.inner.lock();
        if inner.bulk_down.remove(addr).is_some() {
            drop(inner);
            self.close_streams_on_peer_channel(addr);
        }
    }

    /// Records that the bulk connection to `addr` is down, and fails its calls.
    pub fn bulk_down(&self, addr: &str) {
        let mut inner = self.inner.lock();
        if inner.bulk_down.len() < PEERS_MAX {
            let since = inner.bulk_down.entry(addr.to_owned());
            since.or_insert_with(rt::now);
        }
        drop(inner);
        self.fail_calls(addr, PeerChannel::Bulk);
    }

    /// Returns the semaphore that limits concurrent snapshot transfers to a node. Each transfer uses memory on the
    /// receiver.
    ///
    /// # Errors
    /// Returns an error if the connection is down.
    pub fn snapshot_permits(&self, addr: &str) -> Result<Arc<Semaphore>, RpcError> {
        const CONCURRENT_MAX: usize = 4;
        let mut inner = self.inner.lock();
        if inner.down.contains(addr) {
            return Err(RpcError::Disconnected(addr.to_owned()));
        }
        Ok(inner
            .snapshot_permits
            .entry(addr.to_owned())
            .or_insert_with(|| Arc::new(Semaphore::new(CONCURRENT_MAX)))
            .clone())
    }

    /// Removes the state of all addresses except `targets`. Called once the cluster is formed.
    pub fn retain(&self, targets: &BTreeSet<String>) {
        let mut inner = self.inner.lock();
        inner.down.retain(|addr| targets.contains(addr));
        inner.bulk_down.retain(|addr, _| targets.contains(addr));
        inner.runs.retain(|addr, _| targets.contains(addr));
        inner.snapshot_permits.retain(|addr, _| targets.contains(addr));
        inner.received.retain(|addr, _| targets.contains(addr));
        drop(inner);
        self.down_nodes.retain(targets);
    }

    /// Fails the calls to `addr` on one channel, after a frame was dropped or the connection broke.
    pub fn fail_calls(&self, addr: &str, channel: PeerChannel) {
        self.fail_where(|call| call.addr == addr && call.channel == channel);
    }

    /// Fails all calls, because a restarted gatewayd may have lost requests and responses.
    pub fn gateway_restarted(&self) {
        self.fail_where(|_| true);
    }

    /// Records the run id of a member's consensusd. If the id has changed, pending calls fail, because the new run does
    /// not know about them.
    pub fn set_run(&self, addr: &str, run: u64) {
        let before = self.inner.lock().runs.insert(addr.to_owned(), run);
        if before.is_some_and(|before| before != run) {
            self.fail_where(|call| call.addr == addr);
        }
    }

    fn fail_where(&self, predicate: impl Fn(&Call) -> bool) {
        let failed: Vec<Call> = {
            let mut inner = self.inner.lock();
            let numbers: Vec<u64> =
                inner.calls.iter().filter(|(_, call)| predicate(call)).map(|(number, _)| *number).collect();
            numbers.into_iter().filter_map(|number| inner.calls.remove(&number)).collect()
        };
        for call in failed {
            let error = Err(RpcError::Broken(call.addr));
            match call.reply {
                Reply::Once(reply) => drop(reply.send(error)),
                // If the queue is full, closing it signals the failure instead.
                Reply::Stream(reply) => drop(reply.try_send(error)),
            }
        }
    }
}

/// An open stream: a call with many requests and responses. Dropping it closes the stream.
pub struct StreamCall {
    rpc: Arc<PeerRpc>,
    addr: String,
    route: Route,
    call: u64,
    channel: PeerChannel,
}
impl StreamCall {
    /// Returns the stream id, which every request carries.
    pub fn id(&self) -> u64 {
        self.call
    }
    /// Returns the replica that receives the requests.
    pub fn receiver(&self) -> ReplicaId {
        self.route.to
    }
    /// Returns whether the receiver's consensusd has sent no frame of any kind for longer than `limit`.
    pub fn is_silent(&self, limit: Duration) -> bool {
        self.rpc.inner.lock().is_silent(&self.addr, limit)
    }
    /// Sends the next request.
    ///
    /// # Errors
    /// Returns an error if the connection was lost or the outbox is full.
    pub fn send(&self, request: Request) -> Result<(), RpcError> {
        if !self.rpc.inner.lock().calls.contains_key(&self.call) {
            return Err(RpcError::Broken(self.addr.clone()));
        }
        let (route, call) = (self.route, self.call);
        self.rpc.push(self.channel, &self.addr, &Frame::Request { route, call, request })
    }
}
impl Drop for StreamCall {
    fn drop(&mut self) {
        self.rpc.inner.lock().calls.remove(&self.call);
    }
}

/// A call that awaits its only response. Dropping it removes the call.
struct Pending<'a> {
    rpc: &'a PeerRpc,
    addr: &'a str,
    call: u64,
    response: oneshot::Receiver<Result<Response, RpcError>>,
}
impl Pending<'_> {
    /// Waits for the response. Cancelling this future loses nothing.
    async fn response(&mut self) -> Result<Response, RpcError> {
        match (&mut self.response).await.map_err(|_| RpcError::Broken(self.addr.to_owned()))?? {
            Response::Rejected(reason) => Err(RpcError::Rejected(reason)),
            response => Ok(response),
        }
    }
}
impl Drop for Pending<'_> {
    fn drop(&mut self) {
        self.rpc.inner.lock().calls.remove(&self.call);
    }
}

#[cfg(test)]
mod tests;
