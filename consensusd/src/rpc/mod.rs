//! Peer RPC: requests to other nodes' consensusd. Numbers calls, matches responses, and fails calls whose connection is lost.
//!
//! The numbers start at a random place in each run, so that a response to a call of the previous run matches none; and a response counts only
//! if it comes from the replica that was asked.
//!
//! Ordering: frames to one peer go out in the order of the calls, and its responses come in the order in which it sent them.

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
use down_nodes::GoneNodes;
use frame::{Frame, Request, Response, Route, UNANSWERED_MAX};
use mareedb_ipc::wire::lasting::hello::PeerHello;
use mareedb_ipc::wire::peer::{PeerOut, Way};
use mareedb_ipc::wire::{Encoded, RandomId, ReplicaId};
use mareedb_ipc::{Outbox, Refusal};
use parking_lot::Mutex;
use peers::PEERS_MAX;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Semaphore, mpsc, oneshot};

/// Responses of a stream that may wait to be taken: those to its requests, and some that were asked for again.
const RESPONSES_MAX: usize = 2 * UNANSWERED_MAX;

/// The bulk connection normally follows the peer connection within this time.
const BULK_CONNECT: Duration = Duration::from_secs(1);

/// Why a call has no response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RpcError {
    /// The peer is not connected.
    #[error("{0} is not connected")]
    Disconnected(String),
    /// The connection broke, or the peer's consensusd has restarted.
    #[error("the connection with {0} was lost")]
    Broken(String),
    /// The outbox to the peers is full.
    #[error("too much waits to be sent")]
    Full,
    /// The frame never fits its ring.
    #[error("a frame of {0} bytes is too large for its ring")]
    TooLarge(usize),
    /// The peer refused the request.
    #[error("refused: {0}")]
    Refused(String),
    /// The peer is connected, but no frame of its consensusd comes.
    #[error("consensusd behind {0} is silent")]
    Silent(String),
}

/// All open calls of this process.
pub struct PeerRpc {
    peer: Arc<Outbox>,
    bulk: Arc<Outbox>,
    inner: Mutex<Inner>,
    addresses: Addresses,
    gone_nodes: GoneNodes,
    command_limit: CommandLimit,
    /// Set in BFT mode, once this node has a configuration.
    link_keys: Mutex<Option<LinkKeys>>,
}

struct Inner {
    last_call: u64,
    calls: BTreeMap<u64, Call>,
    /// Addresses whose peer connection is down. Frames to an unknown address are sent: gatewayd reports what it could not send.
    down: BTreeSet<String>,
    runs: BTreeMap<String, u64>,
    snapshot_permits: BTreeMap<String, Arc<Semaphore>>,
    /// Addresses whose bulk connection is down, and since when it could have been up.
    bulk_down: BTreeMap<String, Instant>,
    /// Addresses of nodes that number the responses of streams (since 0.2).
    numbering: BTreeSet<String>,
    /// When the last frame came, or else when the first stream was opened.
    received: BTreeMap<String, Instant>,
}

impl Inner {
    fn is_silent(&self, addr: &str, limit: Duration) -> bool {
        let received = self.received.get(addr);
        received.is_some_and(|at| rt::now().saturating_duration_since(*at) > limit)
    }

    /// The lane for large frames: bulk, if that connection is up or about to be.
    fn bulk_way(&self, addr: &str) -> Way {
        let is_new = |since: &Instant| rt::now().saturating_duration_since(*since) < BULK_CONNECT;
        if self.bulk_down.get(addr).is_none_or(is_new) { Way::Bulk } else { Way::Peer }
    }
}

struct Call {
    addr: String,
    way: Way,
    route: Route,
    reply: Reply,
}

enum Reply {
    Once(oneshot::Sender<Result<Response, RpcError>>),
    Stream(mpsc::Sender<Result<Response, RpcError>>),
}

impl From<Refusal> for RpcError {
    fn from(refusal: Refusal) -> RpcError {
        match refusal {
            Refusal::Full => RpcError::Full,
            Refusal::TooLarge(bytes) => RpcError::TooLarge(bytes),
        }
    }
}

/// A frame as gatewayd takes it.
fn envelope(addr: &str, frame: &Frame) -> Encoded {
    let message = PeerOut::Frame {
        addr: addr.to_owned(),
        // Its last field, so that entries go from where they lie into the ring.
        frame: Bytes::new(),
    };
    Encoded::of(&message).with_last(Encoded::of(frame))
}

impl PeerRpc {
    /// RPC over the outboxes of the peer lane and the bulk lane.
    pub fn new(peer: Arc<Outbox>, bulk: Arc<Outbox>, command_limit: CommandLimit) -> Arc<PeerRpc> {
        Arc::new(PeerRpc {
            peer,
            bulk,
            addresses: Addresses::default(),
            gone_nodes: GoneNodes::default(),
            command_limit,
            link_keys: Mutex::default(),
            inner: Mutex::new(Inner {
                // Far from the numbers of the previous run, and from where numbers end.
                last_call: u64::try_from(RandomId::draw().0 >> 65).expect("63 bits"),
                calls: BTreeMap::new(),
                down: BTreeSet::new(),
                runs: BTreeMap::new(),
                bulk_down: BTreeMap::new(),
                snapshot_permits: BTreeMap::new(),
                numbering: BTreeSet::new(),
                received: BTreeMap::new(),
            }),
        })
    }

    /// Sends a frame that has no response; it is dropped when there is no connection or no room.
    pub fn send(&self, addr: &str, frame: &Frame) {
        self.send_on(Way::Peer, addr, frame);
    }

    /// [`PeerRpc::send`] on this lane.
    pub fn send_on(&self, way: Way, addr: &str, frame: &Frame) {
        let _ = self.push(way, addr, frame);
    }

    fn outbox(&self, way: Way) -> &Outbox {
        match way {
            Way::Peer => &self.peer,
            Way::Bulk => &self.bulk,
        }
    }

    fn push(&self, way: Way, addr: &str, frame: &Frame) -> Result<(), RpcError> {
        if !matches!(frame, Frame::BftBootstrap(_) | Frame::Founding(_))
            && self.link_keys.lock().is_some()
            && let Some(node) = self.addresses.node_at(addr)
        {
            return self.push_authenticated(way, [(node, addr.to_owned())].into_iter(), frame);
        }
        Ok(self.outbox(way).try_push_encoded(envelope(addr, frame))?)
    }

    /// Sends a request, and waits for its response.
    ///
    /// Cancellation: the response is dropped when it comes.
    ///
    /// # Errors
    /// There is no response, and will be none.
    pub async fn call(&self, way: Way, addr: &str, route: Route, request: Request) -> Result<Response, RpcError> {
        let (reply, response) = oneshot::channel();
        let call = self.add_call(way, addr, route, Reply::Once(reply))?;
        let guard = ForgetCall { rpc: self, call };
        self.push(way, addr, &Frame::Request { route, call, request })?;
        let response = response.await.unwrap_or_else(|_| Err(RpcError::Broken(addr.to_owned())));
        drop(guard);
        match response? {
            Response::Refused(why) => Err(RpcError::Refused(why)),
            response => Ok(response),
        }
    }

    /// The lane for a snapshot to `addr`: bulk, if there is such a connection.
    pub fn bulk_way(&self, addr: &str) -> Way {
        self.inner.lock().bulk_way(addr)
    }

    /// Where the members are.
    pub fn addresses(&self) -> &Addresses {
        &self.addresses
    }

    /// Nodes that refuse connections.
    pub fn gone_nodes(&self) -> &GoneNodes {
        &self.gone_nodes
    }

    /// Bytes of the largest message on the peer lane, what surrounds a frame included.
    pub fn message_max(&self) -> usize {
        self.peer.message_max()
    }

    /// The limit on the size of commands, by the rings of all members.
    pub fn command_limit(&self) -> &CommandLimit {
        &self.command_limit
    }

    /// Opens a call with many requests and responses. It ends when too many responses wait.
    ///
    /// Its requests take the bulk lane, so that heartbeats need not wait for them. Without a bulk connection, or to a release before 0.2, they
    /// take the peer lane.
    ///
    /// # Errors
    /// The peer is not connected, or its consensusd was silent for longer than `silence`.
    pub fn open_stream(
        self: &Arc<Self>,
        addr: &str,
        route: Route,
        silence: Duration,
    ) -> Result<(StreamCall, mpsc::Receiver<Result<Response, RpcError>>), RpcError> {
        let (reply, responses) = mpsc::channel(RESPONSES_MAX);
        let (is_numbered, way) = {
            let mut inner = self.inner.lock();
            if inner.is_silent(addr, silence) {
                return Err(RpcError::Silent(addr.to_owned()));
            }
            inner.received.entry(addr.to_owned()).or_insert_with(rt::now);
            let is_numbered = inner.numbering.contains(addr);
            let way = if is_numbered { inner.bulk_way(addr) } else { Way::Peer };
            (is_numbered, way)
        };
        let call = self.add_call(way, addr, route, Reply::Stream(reply))?;
        let stream = StreamCall { rpc: self.clone(), addr: addr.to_owned(), route, call, is_numbered, way };
        Ok((stream, responses))
    }

    fn add_call(&self, way: Way, addr: &str, route: Route, reply: Reply) -> Result<u64, RpcError> {
        let mut inner = self.inner.lock();
        if inner.down.contains(addr) {
            return Err(RpcError::Disconnected(addr.to_owned()));
        }
        inner.last_call += 1;
        let call = inner.last_call;
        inner.calls.insert(call, Call { addr: addr.to_owned(), way, route, reply });
        Ok(call)
    }

    /// Takes a response to the call of this number.
    pub fn response_received(&self, route: Route, call: u64, response: Response) {
        let mut inner = self.inner.lock();
        let expected = |call: &Call| {
            let asked = call.route;
            // FORM-2, RAFT-5: the replica that was asked, and none else.
            (asked.cluster, asked.group, asked.to, asked.from) == (route.cluster, route.group, route.from, route.to)
        };
        if inner.calls.get(&call).is_some_and(|call| !expected(call)) {
            tracing::warn!(?route, "a response of a replica that was not asked is dropped");
            return;
        }
        match inner.calls.get(&call).map(|call| &call.reply) {
            Some(Reply::Stream(reply)) => {
                let ended = matches!(response, Response::Refused(_));
                let result = match response {
                    Response::Refused(why) => Err(RpcError::Refused(why)),
                    response => Ok(response),
                };
                // There is room for the responses to all requests: a peer that sends more is faulty, and its stream ends.
                if reply.try_send(result).is_err() || ended {
                    inner.calls.remove(&call);
                }
            }
            Some(Reply::Once(_)) => {
                if let Some(Call { reply: Reply::Once(reply), .. }) = inner.calls.remove(&call) {
                    let _ = reply.send(Ok(response));
                }
            }
            // The call was given up, or is one of the previous run.
            None => {}
        }
    }

    /// The peer connection to `addr` is up, where `peer` answers.
    pub fn peer_up(&self, addr: &str, peer: &PeerHello) {
        let mut inner = self.inner.lock();
        inner.down.remove(addr);
        if let Some(since) = inner.bulk_down.get_mut(addr) {
            *since = rt::now();
        }
        if !peer.has_release(0, 2) {
            inner.numbering.remove(addr);
        } else if inner.numbering.len() < PEERS_MAX && inner.numbering.insert(addr.to_owned()) {
            drop(inner);
            self.end_streams_on_peer_lane(addr);
        }
    }

    /// Ends streams on the peer lane, so that new ones take the bulk lane: they would last as long as the
    /// connection.
    fn end_streams_on_peer_lane(&self, addr: &str) {
        let is_stream = |call: &Call| matches!(call.reply, Reply::Stream(_));
        self.fail_where(|call| call.addr == addr && call.way == Way::Peer && is_stream(call));
    }

    /// A frame of the member at `addr` came.
    pub fn frame_received(&self, addr: &str) {
        let received = &mut self.inner.lock().received;
        match received.get_mut(addr) {
            Some(at) => *at = rt::now(),
            None => drop(received.insert(addr.to_owned(), rt::now())),
        }
    }

    /// The peer connection to `addr` is down: its calls fail, and those on the bulk lane go on.
    pub fn peer_down(&self, addr: &str) {
        let mut inner = self.inner.lock();
        // Before there is a cluster anybody may have addresses dialled.
        if inner.down.len() < PEERS_MAX {
            inner.down.insert(addr.to_owned());
        }
        drop(inner);
        self.fail_calls(addr, Way::Peer);
    }

    /// The bulk connection to `addr` is up.
    pub fn bulk_up(&self, addr: &str) {
        let mut inner = self.inner.lock();
        if inner.bulk_down.remove(addr).is_some() && inner.numbering.contains(addr) {
            drop(inner);
            self.end_streams_on_peer_lane(addr);
        }
    }

    /// The bulk connection to `addr` is down: its calls fail.
    pub fn bulk_down(&self, addr: &str) {
        let mut inner = self.inner.lock();
        if inner.bulk_down.len() < PEERS_MAX {
            let since = inner.bulk_down.entry(addr.to_owned());
            since.or_insert_with(rt::now);
        }
        drop(inner);
        self.fail_calls(addr, Way::Bulk);
    }

    /// Bounds the snapshots that go to a node at once: each takes memory there.
    ///
    /// # Errors
    /// The connection is down.
    pub fn snapshot_permits(&self, addr: &str) -> Result<Arc<Semaphore>, RpcError> {
        const AT_ONCE: usize = 4;
        let mut inner = self.inner.lock();
        if inner.down.contains(addr) {
            return Err(RpcError::Disconnected(addr.to_owned()));
        }
        Ok(inner.snapshot_permits.entry(addr.to_owned()).or_insert_with(|| Arc::new(Semaphore::new(AT_ONCE))).clone())
    }

    /// Forgets all addresses but these, once the cluster is formed.
    pub fn retain(&self, targets: &BTreeSet<String>) {
        let mut inner = self.inner.lock();
        inner.down.retain(|addr| targets.contains(addr));
        inner.bulk_down.retain(|addr, _| targets.contains(addr));
        inner.numbering.retain(|addr| targets.contains(addr));
        inner.runs.retain(|addr, _| targets.contains(addr));
        inner.snapshot_permits.retain(|addr, _| targets.contains(addr));
        inner.received.retain(|addr, _| targets.contains(addr));
        drop(inner);
        self.gone_nodes.retain(targets);
    }

    /// Fails the calls to `addr` on one lane: a frame was dropped, or the connection broke.
    pub fn fail_calls(&self, addr: &str, way: Way) {
        self.fail_where(|call| call.addr == addr && call.way == way);
    }

    /// Fails all calls: a gatewayd that has restarted may have lost requests and responses.
    pub fn gateway_restarted(&self) {
        self.fail_where(|_| true);
    }

    /// Sets the run of a member's consensusd. A new one has forgotten the calls to the previous one, which fail.
    pub fn set_run(&self, addr: &str, run: u64) {
        let before = self.inner.lock().runs.insert(addr.to_owned(), run);
        if before.is_some_and(|before| before != run) {
            self.fail_where(|call| call.addr == addr);
        }
    }

    fn fail_where(&self, which: impl Fn(&Call) -> bool) {
        let failed: Vec<Call> = {
            let mut inner = self.inner.lock();
            let numbers: Vec<u64> =
                inner.calls.iter().filter(|(_, call)| which(call)).map(|(number, _)| *number).collect();
            numbers.into_iter().filter_map(|number| inner.calls.remove(&number)).collect()
        };
        for call in failed {
            let error = Err(RpcError::Broken(call.addr));
            match call.reply {
                Reply::Once(reply) => drop(reply.send(error)),
                // Without room the channel's end shows it.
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
    is_numbered: bool,
    way: Way,
}
impl StreamCall {
    /// The stream's id, which its requests carry.
    pub fn id(&self) -> u64 {
        self.call
    }
    /// The replica that gets the requests.
    pub fn receiver(&self) -> ReplicaId {
        self.route.to
    }
    /// Whether no frame at all has come from the receiver's consensusd for longer than `limit`.
    pub fn is_silent(&self, limit: Duration) -> bool {
        self.rpc.inner.lock().is_silent(&self.addr, limit)
    }
    /// Whether the responses are numbered, so that the last one can be asked for again.
    pub fn is_numbered(&self) -> bool {
        self.is_numbered
    }
    /// Sends the next request.
    ///
    /// # Errors
    /// The connection was lost, or the outbox is full.
    pub fn send(&self, request: Request) -> Result<(), RpcError> {
        if !self.rpc.inner.lock().calls.contains_key(&self.call) {
            return Err(RpcError::Broken(self.addr.clone()));
        }
        let (route, call) = (self.route, self.call);
        self.rpc.push(self.way, &self.addr, &Frame::Request { route, call, request })
    }
}
impl Drop for StreamCall {
    fn drop(&mut self) {
        self.rpc.inner.lock().calls.remove(&self.call);
    }
}

/// Removes a call that was answered or cancelled.
struct ForgetCall<'a> {
    rpc: &'a PeerRpc,
    call: u64,
}
impl Drop for ForgetCall<'_> {
    fn drop(&mut self) {
        self.rpc.inner.lock().calls.remove(&self.call);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing;
    use mareedb_ipc::testing::NodeInProcess;

    /// A stream on the peer lane would last as long as the connection.
    #[test]
    fn streams_take_the_bulk_lane_as_soon_as_it_is_connected() {
        let node = NodeInProcess::small("{}");
        let (rpc, route) = testing::rpc(&node);
        let open = || rpc.open_stream("a", route, Duration::MAX).unwrap();
        let peer = testing::hello("a", "0.2.0");
        let (early, mut responses) = open();
        assert_eq!((early.way, early.is_numbered), (Way::Peer, false));
        rpc.peer_up("a", &peer);
        let end = responses.try_recv().expect("it ends when more is known");
        assert_eq!(end.err(), Some(RpcError::Broken("a".into())));
        rpc.bulk_down("a");
        let (soon, _responses) = open();
        assert_eq!((soon.way, soon.is_numbered), (Way::Bulk, true));
        let long_ago = rt::now().checked_sub(BULK_CONNECT);
        let since = |at| rpc.inner.lock().bulk_down.insert("a".into(), at);
        since(long_ago.expect("this machine runs for longer"));
        let (meanwhile, mut responses) = open();
        assert_eq!(meanwhile.way, Way::Peer, "there is no bulk connection");
        rpc.bulk_up("a");
        assert!(responses.try_recv().is_ok(), "there is one now");
        since(long_ago.unwrap());
        rpc.peer_up("a", &peer);
        assert_eq!(open().0.way, Way::Bulk, "the peer connection is new, too");
    }

    #[test]
    fn a_peer_that_sends_too_many_responses_ends_its_stream() {
        let node = NodeInProcess::small("{}");
        let (rpc, route) = testing::rpc(&node);
        let (call, mut responses) = rpc.open_stream("a", route, Duration::MAX).unwrap();
        let respond = || rpc.response_received(route.back(), call.id(), Response::Taken);
        (0..RESPONSES_MAX).for_each(|_| respond());
        assert!(responses.try_recv().is_ok());
        respond();
        assert_eq!(responses.len(), RESPONSES_MAX, "one was taken");
        respond();
        (0..RESPONSES_MAX).for_each(|_| assert!(responses.try_recv().is_ok()));
        let end = responses.try_recv().err();
        assert_eq!(end, Some(mpsc::error::TryRecvError::Disconnected));
    }
}
