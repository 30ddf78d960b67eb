//! Streams between nodes. Each node dials out to send its own frames and calls, and only replies return on the same
//! stream.
//!
//! Peer frames, bulk data and forwarded calls use separate connections, so that client load never delays a heartbeat.
//! The first two run on the main thread, and forwarded calls on the workers.

pub(crate) mod clock;
mod dial;
pub mod frame;

use crate::limits::pauses::Pauses;
use crate::tls::{Method, Proven};
use crate::workers::Workers;
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use frame::{Call, Frame, Purpose, Reply};
use mareedb_ipc::wire::gateway::Target;
use mareedb_ipc::wire::peer::{DownReason, PeerChannel, PeerIn, PeerOut};
use mareedb_ipc::wire::selector::item_bytes;
use mareedb_ipc::wire::stable::command::Item;
use mareedb_ipc::wire::stable::etcd::ScanPage;
use mareedb_ipc::wire::stable::hello::{NodeIdentity, PEER_PROTOCOL, PeerHello};
use mareedb_ipc::wire::stable::local_query::{Change, LocalQueryResponse};
use mareedb_ipc::wire::stable::restore::Record;
use mareedb_ipc::wire::{NodeId, RandomId, encoded_len};
use mareedb_ipc::{Outbox, PushError};
use mareedb_tls::Certificate;
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::AbortHandle;
use tokio::time::{Instant, timeout_at};

/// Maximum number of addresses to dial, each with one stream per purpose. consensusd also enforces this limit, but
/// untrusted nodes can influence its targets until a cluster is formed.
const TARGETS_MAX: usize = 256;
/// Prefix of the rejection sent to a node whose cluster was recovered without it.
const RECOVERED: &str = "RECOVERED";
/// Prefix of rejections caused by an invalid or missing key or certificate.
pub(crate) const TLS: &str = "TLS: ";
/// Maximum number of bytes queued for one stream.
pub(crate) const QUEUED_BYTES_MAX: usize = 32 << 20;

/// This node's streams to all other nodes.
pub struct Peers {
    start: RandomId,
    peer: Arc<Outbox>,
    bulk: Arc<Outbox>,
    inner: Mutex<Inner>,
    next_call: AtomicU64,
    /// Number of times consensusd has started. Each run needs the state of all streams.
    consensus_runs: AtomicU64,
    /// Number of identities that consensusd has reported for this node. It reports one at startup and another when a
    /// cluster is formed.
    identities: watch::Sender<u64>,
    /// The pause detector. Peers' clocks can reveal a pause that the local clock missed.
    pub(crate) pauses: Arc<Pauses>,
    pub(crate) tls: crate::tls::Tls,
    /// Notified when a stream for forwarded calls comes up.
    pub(crate) forwarding_resumed: tokio::sync::Notify,
    /// The threads for the streams of forwarded calls. Until this is set, they run on the thread that dials them.
    pub(crate) workers: OnceLock<Arc<Workers>>,
}

#[derive(Default)]
struct Inner {
    me: Option<NodeIdentity>,
    /// The clusters from which this cluster was recovered.
    recovered_from: Vec<RandomId>,
    /// Outbound streams, keyed by address because frames are routed by address.
    dialled: BTreeMap<String, BTreeMap<Purpose, DialledStream>>,
    /// Set in BFT mode, in which no call is forwarded and no peer's clock is trusted.
    is_forwarding_disabled: bool,
    /// Whether the targets exceed the limit, which has then already been logged.
    has_too_many: bool,
    targets: Vec<Target>,
    /// The last logged rejection reason and its time, by peer address.
    logged_rejections: BTreeMap<String, (String, Instant)>,
}

struct DialledStream {
    node: Option<NodeId>,
    queue: SendQueue,
    task: AbortHandle,
}

/// A stream that is up.
pub(crate) struct LiveStream {
    /// The peer's hello.
    pub(crate) hello: Box<PeerHello>,
    /// How the stream was set up.
    method: Method,
    /// Pending calls by number.
    pub(crate) calls: HashMap<u64, PendingCall>,
}

/// A call that awaits its reply.
pub(crate) struct PendingCall {
    /// When the call was written to the stream.
    sent_at: Option<Instant>,
    reply: oneshot::Sender<Reply>,
}

/// The queued frames and pending calls of a stream.
#[derive(Clone)]
pub(crate) struct SendQueue {
    frames: mpsc::UnboundedSender<Frame>,
    bytes: Arc<AtomicUsize>,
    /// The connected stream, or `None` while it is down.
    live: Arc<Mutex<Option<LiveStream>>>,
    /// The reason why the last connection attempt failed, if it did.
    down: Arc<Mutex<Option<DownReason>>>,
    /// The TLS error of the last attempt, unless the peer only lacks a method that is optional.
    tls_problem: Arc<Mutex<Option<String>>>,
}

/// The reason why a call received no reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallError {
    /// The call was not sent, so it has not been and will not be executed.
    NotSent,
    /// The stream was lost or the call timed out. It may have been executed.
    Lost,
}

/// Maximum number of addresses whose logged rejection is remembered.
const LOGGED_REJECTIONS_MAX: usize = 256;
/// Interval after which an identical rejection is logged again.
const REJECTION_LOG_INTERVAL: Duration = Duration::from_secs(3_600);

impl Peers {
    /// Returns whether to log a peer's rejection. Rejected peers retry constantly, so duplicates are suppressed.
    pub(crate) fn should_log_rejection(&self, addr: &str, reason: &str) -> bool {
        let mut inner = self.inner.lock();
        let known = inner.logged_rejections.get(addr);
        if known.is_some_and(|(known, at)| known == reason && at.elapsed() < REJECTION_LOG_INTERVAL) {
            return false;
        }
        if inner.logged_rejections.len() >= LOGGED_REJECTIONS_MAX {
            inner.logged_rejections.clear();
        }
        let logged = (reason.to_owned(), Instant::now());
        inner.logged_rejections.insert(addr.to_owned(), logged);
        true
    }

    /// Creates an instance without targets. Messages from peers are delivered to the given outboxes.
    pub fn new(start: RandomId, peer: Arc<Outbox>, bulk: Arc<Outbox>) -> Arc<Peers> {
        Arc::new(Peers {
            start,
            peer,
            bulk,
            inner: Mutex::default(),
            next_call: AtomicU64::new(1),
            consensus_runs: AtomicU64::new(0),
            identities: watch::Sender::new(0),
            pauses: Pauses::new(),
            tls: crate::tls::Tls::default(),
            forwarding_resumed: tokio::sync::Notify::new(),
            workers: OnceLock::new(),
        })
    }

    /// Returns this node's hello for the node `expected`, or `None` until consensusd has reported this node's identity.
    pub(crate) fn hello(&self, expected: Option<NodeId>) -> Option<PeerHello> {
        Some(PeerHello {
            protocol: PEER_PROTOCOL,
            start: self.start,
            identity: self.inner.lock().me.clone()?,
            expected,
        })
    }

    /// Disables the streams for forwarded calls. Call this before setting the first targets.
    pub fn disable_forwarding(&self) {
        self.inner.lock().is_forwarding_disabled = true;
    }

    /// Sets the clusters that lost their majority and were recovered as this one.
    pub fn set_recovered_from(&self, clusters: Vec<RandomId>) {
        self.inner.lock().recovered_from = clusters;
    }

    /// Returns a rejection reason if the peer's cluster was recovered without it (REC-1).
    pub(crate) fn recovered_without(&self, hello: &PeerHello) -> Option<String> {
        let theirs = hello.identity.cluster?;
        let is_recovered = self.inner.lock().recovered_from.contains(&theirs);
        is_recovered.then(|| format!("{RECOVERED}: cluster {theirs} was recovered without this node"))
    }

    /// REC-1: adds to the report of a recovery the reason to believe it, because the lost member may know none of the
    /// current members.
    pub(crate) fn with_introduction(&self, reason: String) -> String {
        match reason.starts_with(RECOVERED) {
            true => format!("{reason}\n{}", BASE64_STANDARD.encode(self.tls.introduction())),
            false => reason,
        }
    }

    /// Passes the introduction in a rejection on to consensusd, which verifies it.
    fn pass_on_introduction(&self, reason: &str) {
        let frame = reason.split_once('\n').and_then(|(_, text)| BASE64_STANDARD.decode(text).ok());
        if let Some(frame) = frame.filter(|frame| !frame.is_empty()) {
            self.send_to_consensus(&PeerIn::Introduction(frame.into()), PeerChannel::Peer);
        }
    }

    /// Waits until consensusd has reported this node's identity.
    pub(crate) async fn wait_for_identity(&self) {
        // The sender lives in `self`.
        let _ = self.identities.subscribe().wait_for(|identities| *identities > 0).await;
    }

    /// Subscribes to changes of this node's identity.
    pub(crate) fn identities(&self) -> watch::Receiver<u64> {
        self.identities.subscribe()
    }

    /// Maintains streams to the first `TARGETS_MAX` of these targets, and closes all others.
    pub fn set_targets(self: &Arc<Self>, me: &NodeIdentity, targets: &[Target]) {
        let mut inner = self.inner.lock();
        // The identity changes when a cluster is formed. Only a new stream's hello can announce it.
        let redial = inner.me.as_ref() != Some(me);
        inner.me = Some(me.clone());
        if redial {
            self.identities.send_modify(|identities| *identities += 1);
        }
        let has_too_many = targets.len() > TARGETS_MAX;
        if has_too_many && !inner.has_too_many {
            tracing::warn!(
                targets = targets.len(),
                dialled = TARGETS_MAX,
                "too many peer addresses: some are not dialled"
            );
        }
        inner.has_too_many = has_too_many;
        inner.targets = targets.to_vec();
        let targets = &targets[..targets.len().min(TARGETS_MAX)];
        inner.dialled.retain(|addr, streams| {
            streams.retain(|_, dialled| {
                let kept = !redial && targets.iter().any(|target| target.addr == *addr && target.node == dialled.node);
                if !kept {
                    dialled.task.abort();
                    self.tls.set_dialled(addr, None);
                }
                kept
            });
            !streams.is_empty()
        });
        let calls = (!inner.is_forwarding_disabled).then_some(Purpose::Client);
        for target in targets {
            let streams = inner.dialled.entry(target.addr.clone()).or_default();
            for purpose in [Purpose::Peer, Purpose::Bulk].into_iter().chain(calls) {
                streams.entry(purpose).or_insert_with(|| self.dial(target, purpose));
            }
        }
    }

    fn dial(self: &Arc<Self>, target: &Target, purpose: Purpose) -> DialledStream {
        let (frames, queued) = mpsc::unbounded_channel();
        let queue = SendQueue {
            frames,
            bytes: Arc::default(),
            live: Arc::default(),
            down: Arc::default(),
            tls_problem: Arc::default(),
        };
        let dial = dial::Dial {
            peers: self.clone(),
            addr: target.addr.clone(),
            node: target.node,
            purpose,
            queue: queue.clone(),
            clock: Mutex::default(),
        };
        let task = match self.workers.get().filter(|_| purpose == Purpose::Client) {
            Some(workers) => workers.next().spawn(dial.run(queued)),
            None => tokio::spawn(dial.run(queued)),
        };
        DialledStream { node: target.node, queue, task: task.abort_handle() }
    }

    fn queue(&self, addr: &str, purpose: Purpose) -> Option<SendQueue> {
        let inner = self.inner.lock();
        let dialled = inner.dialled.get(addr)?.get(&purpose)?;
        Some(dialled.queue.clone())
    }

    /// Sends a consensusd frame to a peer, or reports that it was not sent.
    pub fn send(&self, message: PeerOut, way: PeerChannel) {
        let PeerOut::Frame { addr, is_public, frame } = message;
        let inner = self.inner.lock();
        let dialled = inner.dialled.get(&addr).and_then(|streams| streams.get(&Purpose::from(way)));
        let is_sent =
            dialled.is_some_and(|it| it.queue.push(Frame::Peer(frame), |node| is_public || self.tls.is_trusted(node)));
        drop(inner);
        if !is_sent {
            self.send_to_consensus(&PeerIn::Unsent { addr }, way);
        }
    }

    /// Delivers a peer's frame or a stream event to consensusd.
    pub(crate) fn send_to_consensus(&self, message: &PeerIn, way: PeerChannel) {
        let outbox = match way {
            PeerChannel::Peer => &self.peer,
            PeerChannel::Bulk => &self.bulk,
        };
        deliver(outbox, message);
    }

    /// Whether the stream for forwarded calls to a node is up.
    pub(crate) fn can_call(&self, addr: &str) -> bool {
        self.queue(addr, Purpose::Client).is_some_and(|queue| queue.live.lock().is_some())
    }

    /// Calls another node's gateway. The timeout `within` starts once the call has been sent, which can take a long
    /// time on a slow link. `deadline` bounds the total time.
    ///
    /// # Errors
    /// Returns an error if the stream is down, full or lost before the reply, or if the call times out.
    pub async fn call(&self, addr: &str, deadline: Instant, within: Duration, call: Call) -> Result<Reply, CallError> {
        let queue = self.queue(addr, Purpose::Client).ok_or(CallError::NotSent)?;
        let number = self.next_call.fetch_add(1, Ordering::Relaxed);
        let (reply, mut response) = oneshot::channel();
        let sent_at = None;
        match queue.live.lock().as_mut() {
            Some(live) => live.calls.insert(number, PendingCall { sent_at, reply }),
            None => return Err(CallError::NotSent),
        };
        let _remove = OnDrop(|| {
            if let Some(live) = queue.live.lock().as_mut() {
                live.calls.remove(&number);
            }
        });
        let ms = u32::try_from(within.as_millis()).unwrap_or(u32::MAX);
        if !queue.push(Frame::Call(number, ms, Box::new(call)), |node| self.tls.is_trusted(node)) {
            return Err(CallError::NotSent);
        }
        let mut until = deadline.min(Instant::now() + within);
        loop {
            match timeout_at(until, &mut response).await {
                Ok(Ok(reply)) => return Ok(reply),
                // The stream is lost, and the reply with it.
                Ok(Err(_)) => return Err(CallError::Lost),
                Err(_) => {}
            }
            let now = Instant::now();
            until = deadline.min(queue.sent_at(number).unwrap_or(now) + within);
            if until <= now {
                return Err(CallError::Lost);
            }
        }
    }

    /// Reports to a restarted consensusd which streams are up. The others are reported at their next connection
    /// attempt.
    pub fn announce_streams(&self) {
        self.consensus_runs.fetch_add(1, Ordering::Relaxed);
        let mut events = Vec::new();
        for (addr, streams) in &self.inner.lock().dialled {
            for (purpose, dialled) in streams {
                if let Some(way) = purpose.way()
                    && let Some(live) = &*dialled.queue.live.lock()
                {
                    let message = PeerIn::Up { addr: addr.clone(), peer: live.hello.clone() };
                    events.push((message, way));
                }
            }
        }
        for (message, way) in events {
            self.send_to_consensus(&message, way);
        }
    }

    /// Returns the addresses of unreachable peers, each with the reason.
    pub fn unreachable(&self) -> BTreeMap<String, DownReason> {
        let inner = self.inner.lock();
        let streams = inner.dialled.iter();
        let down = streams.filter_map(|(addr, streams)| {
            let reason = *streams.get(&Purpose::Peer)?.queue.down.lock();
            Some((addr.clone(), reason?))
        });
        down.collect()
    }

    /// Describes each peer with which TLS fails, including the cause.
    pub(crate) fn tls_problems(&self) -> Vec<String> {
        let inner = self.inner.lock();
        let problems = inner.dialled.iter().filter_map(|(addr, streams)| {
            let reason = streams.get(&Purpose::Peer)?.queue.tls_problem.lock().clone()?;
            Some(format!("{addr}: {reason}"))
        });
        problems.collect()
    }

    /// SEC-4: returns a reason if a dialled node is not the one that its certificate names. A node that has a member's
    /// address or incarnation must have a certificate for that member's name.
    fn identity_mismatch(&self, addr: &str, identity: &NodeIdentity, certificate: &Certificate) -> Option<String> {
        let inner = self.inner.lock();
        let members = inner.targets.iter().filter_map(|target| {
            let (name, incarnation) = target.member.as_ref()?;
            (*incarnation == identity.incarnation || (target.addr == addr && target.node.is_some())).then_some(name)
        });
        members.chain([&identity.name]).find_map(|name| self.tls.node_certificate_problem(certificate, name))
    }

    /// Returns whether a connection is known to come from a member, or to lead to one.
    pub(crate) fn is_member(&self, proven: &Proven) -> bool {
        let inner = self.inner.lock();
        self.tls.is_member(proven, inner.targets.iter().filter_map(|target| Some(&target.member.as_ref()?.0)))
    }

    /// Returns how to contact a node, based on its peer stream.
    pub(crate) fn method(&self, addr: &str) -> Method {
        let live = self.queue(addr, Purpose::Peer).and_then(|queue| Some(queue.live.lock().as_ref()?.method));
        live.unwrap_or_else(|| self.tls.methods()[0])
    }

    /// Number of peers with a live stream.
    pub fn connected(&self) -> usize {
        let inner = self.inner.lock();
        let streams = inner.dialled.values();
        streams
            .filter_map(|streams| streams.get(&Purpose::Peer))
            .filter(|dialled| dialled.queue.live.lock().is_some())
            .count()
    }
}

impl SendQueue {
    /// Queues a frame. Returns `false` if the stream is down, the queue is full, or the peer may not receive it.
    fn push(&self, frame: Frame, may_receive: impl FnOnce(&NodeIdentity) -> bool) -> bool {
        self.bytes.load(Ordering::Relaxed) <= QUEUED_BYTES_MAX && self.force_push(frame, may_receive)
    }

    /// Like [`SendQueue::push`], but ignores the queue limit.
    fn force_push(&self, frame: Frame, may_receive: impl FnOnce(&NodeIdentity) -> bool) -> bool {
        // The lock keeps the stream from being replaced, which resets the queue and its size.
        let live = self.live.lock();
        if !live.as_ref().is_some_and(|live| may_receive(&live.hello.identity)) {
            return false;
        }
        self.bytes.fetch_add(approximate_bytes(&frame), Ordering::Relaxed);
        self.frames.send(frame).is_ok()
    }

    /// Returns whether a call still awaits its reply.
    fn is_pending(&self, number: u64) -> bool {
        let live = self.live.lock();
        live.as_ref().is_some_and(|live| live.calls.contains_key(&number))
    }

    /// Records that a call was written to the stream.
    fn on_sent(&self, number: u64) {
        if let Some(live) = self.live.lock().as_mut()
            && let Some(open) = live.calls.get_mut(&number)
        {
            open.sent_at = Some(Instant::now());
        }
    }

    /// Returns the time at which a call was written to the stream, or `None` if it is still queued.
    fn sent_at(&self, number: u64) -> Option<Instant> {
        self.live.lock().as_ref()?.calls.get(&number)?.sent_at
    }
}

/// Approximate size of a frame, in bytes.
pub(crate) fn approximate_bytes(frame: &Frame) -> usize {
    let bytes = |bytes: &Bytes| bytes.len();
    64 + match frame {
        Frame::Peer(frame) => bytes(frame),
        Frame::Call(_, _, call) => match &**call {
            Call::Propose { command, .. } => bytes(command),
            call => encoded_len(call),
        },
        Frame::Reply(_, reply) => match &**reply {
            Reply::Proposed(Ok(outcome)) => bytes(outcome),
            Reply::LocalQuery(Ok(Ok(LocalQueryResponse::Changes(page)))) => {
                page.changes.iter().map(Change::bytes).sum()
            }
            Reply::LocalQuery(Ok(Ok(LocalQueryResponse::Backup(records, _)))) => {
                records.iter().map(Record::bytes).sum()
            }
            Reply::LocalQuery(Ok(Ok(
                LocalQueryResponse::EtcdPage(page) | LocalQueryResponse::EtcdScan(ScanPage { page, .. }),
            ))) => page.items.iter().map(item_bytes).sum::<usize>() + page.next.as_ref().map_or(0, bytes),
            Reply::Read(Ok(Ok(response))) => {
                let items = response.items.iter();
                items.map(|item| size_of::<Item>() + item.key.len() + item.value.len()).sum::<usize>()
            }
            reply => encoded_len(reply),
        },
        _ => 64,
    }
}

/// Validates a peer's hello and returns the reason for rejecting it, if any.
pub(crate) fn rejection(me: &NodeIdentity, hello: &PeerHello) -> Option<String> {
    if hello.protocol != PEER_PROTOCOL {
        return Some(format!("the peer uses protocol version {}, but this node uses {PEER_PROTOCOL}", hello.protocol));
    }
    // FORM-2
    if let (Some(mine), Some(theirs)) = (me.cluster, hello.identity.cluster)
        && mine != theirs
    {
        return Some(format!("this node belongs to cluster {mine}, not {theirs}"));
    }
    if let (Some(mine), Some(expected)) = (me.id, hello.expected)
        && mine != expected
    {
        return Some(format!("this is node {mine}, not {expected}"));
    }
    None
}

/// Describes a TLS failure that was detected locally or reported by the peer. Returns `None` for other errors.
fn tls_problem(error: &std::io::Error) -> Option<String> {
    let reported = || Some(crate::text::sanitize(error.to_string().strip_prefix(TLS)?));
    mareedb_tls::tls_error(error).map(mareedb_tls::explain).or_else(reported)
}

/// Classifies a connection error for consensusd.
pub(crate) fn down_reason(error: &std::io::Error) -> DownReason {
    match error.kind() {
        _ if tls_problem(error).is_some() => DownReason::Tls,
        std::io::ErrorKind::ConnectionRefused => DownReason::Refused,
        std::io::ErrorKind::ConnectionReset | std::io::ErrorKind::UnexpectedEof => DownReason::Closed,
        std::io::ErrorKind::PermissionDenied if error.to_string().starts_with(RECOVERED) => DownReason::Recovered,
        std::io::ErrorKind::PermissionDenied => DownReason::Rejected,
        _ => DownReason::Unreachable,
    }
}

/// Delivers a peer's frame or a stream event to consensusd.
fn deliver(outbox: &Outbox, message: &PeerIn) {
    let pushed = match message {
        // If the outbox is full, the frame is lost as on a broken stream, and its sender retries.
        PeerIn::Frame { .. } => outbox.try_push(message),
        // Stream events are small and never resent, so they bypass the limit.
        _ => outbox.push(message),
    };
    match pushed {
        Ok(()) => {}
        // Retries will never fit either, because the sender's rings are larger than this node's.
        Err(rejection @ PushError::TooLarge(_)) => tracing::error!(
            %rejection,
            "dropped a peer frame: increase ipc.peer_ring_bytes on this node to match the other nodes"
        ),
        Err(rejection @ PushError::Full) => {
            tracing::debug!(%rejection, "dropped a peer frame");
        }
    }
}

/// Runs a closure on drop.
pub(crate) struct OnDrop<F: FnMut()>(pub(crate) F);

impl<F: FnMut()> Drop for OnDrop<F> {
    fn drop(&mut self) {
        (self.0)();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mareedb_ipc::testing::NodeInProcess;
    use mareedb_ipc::{Channel, Role};

    #[tokio::test]
    async fn a_repeated_rejection_is_not_logged_again() {
        let node = NodeInProcess::small("{}");
        let mut gateway = node.attach(Role::Gateway);
        let channel = gateway.sender(Role::Consensus, Channel::Peer);
        let outbox = Outbox::for_sender(&channel, || {});
        let peers = Peers::new(RandomId(1), outbox.clone(), outbox);
        assert!(peers.should_log_rejection("a", "why"));
        assert!(!peers.should_log_rejection("a", "why"));
        assert!(peers.should_log_rejection("a", "another reason"));
        assert!(peers.should_log_rejection("b", "why"));
    }
}
