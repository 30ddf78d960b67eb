//! Serves inbound peer streams.

use super::ServerContext;
use crate::auth::{Client, ReadConsistency, Transport, etcd_accounts};
use crate::daemons::ProposalResult;
use crate::limits::pauses::ConnectedAt;
use crate::peer::frame::{Call, Codec, Frame, Reply};
use crate::peer::{Peers, QUEUED_BYTES_MAX, TLS, approximate_bytes, clock, rejection};
use crate::router::Router;
use crate::router::trace::leader_steps;
use crate::telemetry::metrics::Metrics;
use crate::telemetry::slow_log::{Part, WriteId};
use crate::tls::{PlaintextKind, Renewals, Socket};
use bytes::Bytes;
use futures::{SinkExt, StreamExt};
use mareedb_ipc::wire::gateway::{AdminRequest, Deadline, WriteSteps};
use mareedb_ipc::wire::peer::{PeerChannel, PeerIn};
use mareedb_ipc::wire::stable::command::{Command, as_commits};
use mareedb_ipc::wire::stable::forwarded::ConsensusError;
use mareedb_ipc::wire::stable::hello::{NodeIdentity, PeerHello};
use mareedb_ipc::wire::stable::members::{MembersAction, MembersError, MembersErrorKind, MembersRequest};
use mareedb_ipc::wire::tamperlock::ChainError;
use mareedb_ipc::wire::{GroupId, NodeId, decode_record};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::codec::{Framed, FramedRead, FramedWrite};

/// A connection is closed if its hello does not arrive within this time.
const HELLO_LIMIT: Duration = Duration::from_secs(2);
/// The maximum number of forwarded calls in flight per stream.
const CALLS_MAX: usize = 4096;
/// A reply of up to this size is always queued.
const SMALL_REPLY_BYTES: usize = 1 << 10;
/// The capacity required to admit a read, roughly the largest configurable page. A single value can be larger.
const PAGE_BYTES: usize = 2 << 20;

/// Serves a peer stream until it closes. The caller has already read [`MAGIC`](crate::peer::frame::MAGIC).
///
/// # Errors
/// Returns an error if the connection fails or carries invalid frames.
pub(crate) async fn serve(
    context: &ServerContext,
    stream: Socket,
    client: Client,
    renewals: Renewals,
) -> io::Result<()> {
    let ServerContext { router, peers, workers, .. } = context;
    let from = client.address.ok_or(io::ErrorKind::NotConnected)?;
    let mut framed = Framed::new(stream, Codec::HELLOS);
    let first = timeout(HELLO_LIMIT, framed.next()).await.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?;
    let Some(Frame::Open(open)) = first.transpose()? else {
        return Err(io::Error::other("a peer stream must start with a hello"));
    };
    let (purpose, hello) = *open;
    let proven = client.proven();
    let certificate = proven.certificate.as_ref();
    // The port was listening before this process started, and consensusd may not have reported this node's identity
    // yet. A rejection would look like a cluster mismatch and make the peer back off for longer.
    let _ = timeout(HELLO_LIMIT, peers.wait_for_identity()).await;
    let mut identities = peers.identities();
    let Some(own_hello) = peers.hello(hello.identity.id) else {
        return Err(io::Error::other("consensusd has not reported this node's identity yet"));
    };
    let tls_problem = || match client.transport {
        Transport::Node | Transport::Plain => peers.tls.peer_problem(&hello.identity, &proven),
        // SEC-4: a client's certificate does not identify a peer.
        _ => Some("a peer connection requires a node's key or certificate".into()),
    };
    let reason = peers.recovered_without(&hello).or_else(|| rejection(&own_hello.identity, &hello));
    if let Some(reason) = reason.or_else(|| tls_problem().map(|reason| format!("{TLS}{reason}"))) {
        if peers.should_log_rejection(&hello.identity.addr, &reason) {
            router.audit.peer_rejected(from, &format!("{}: {reason}", hello.identity.name));
            tracing::warn!(
                peer = hello.identity.name,
                addr = hello.identity.addr,
                reason,
                "rejected a peer connection; its retries are not logged for an hour"
            );
        }
        return framed.send(Frame::Reject(peers.with_introduction(reason))).await;
    }
    let _plain = (client.transport == Transport::Plain).then(|| peers.tls.plain.open(PlaintextKind::Peer, from));
    let identity = hello.identity.clone();
    // Take the timestamp before accepting the peer, so that all of its calls are newer.
    let connected_at = router.pauses.connected_now();
    framed.send(Frame::Accept(Box::new(own_hello))).await?;
    // Dropping the set ends the task.
    let mut task = JoinSet::new();
    match purpose.way() {
        // LIVE-13: Raft's traffic runs on the main thread, and nothing else does.
        Some(way) => task.spawn_on(serve_frames(peers.clone(), hello, way, framed), workers.main()),
        None => {
            let (router, has_tls) = (router.clone(), certificate.is_some());
            let serve = async move {
                if router.is_bft() {
                    // BFT-10: discard forwarded calls, because this node would sign them as its own.
                    return tokio::io::copy(framed.get_mut(), &mut tokio::io::sink()).await.map(drop);
                }
                serve_calls(router, connected_at, (&hello.identity, has_tls), framed).await
            };
            task.spawn_on(serve, workers.next())
        }
    };
    tokio::select! {
        Some(served) = task.join_next() => served?,
        // FORM-2: the peer reconnects and learns the new identity, which may belong to a different cluster.
        _ = identities.changed() => Ok(()),
        () = peers.tls.outdated(renewals, certificate) => Ok(()),
        () = peers.tls.distrusted(&identity, &proven) => Ok(()),
    }
}

async fn serve_frames(
    peers: Arc<Peers>,
    hello: PeerHello,
    way: PeerChannel,
    mut framed: Framed<Socket, Codec>,
) -> io::Result<()> {
    *framed.codec_mut() = Codec::PEER_FRAMES;
    // The hello is moved into each message and back out to avoid cloning it.
    let mut from = Box::new(hello);
    while let Some(frame) = framed.next().await {
        let Frame::Peer(frame) = frame? else {
            return Err(io::Error::other("unexpected frame type on a consensus stream"));
        };
        let message = PeerIn::Frame { from, frame };
        peers.send_to_consensus(&message, way);
        let PeerIn::Frame { from: back, .. } = message else {
            unreachable!("the message was constructed as a frame");
        };
        from = back;
    }
    Ok(())
}

/// The approximate size in bytes of the replies queued for a stream.
#[derive(Clone, Default)]
struct ReplyBacklog(Arc<AtomicUsize>);

impl ReplyBacklog {
    /// Accounts for a reply and returns its frame. Above the limit, a large reply is replaced with an error after which
    /// the peer retries. It then gets the stored outcome of a write (ONCE-1).
    fn add(&self, number: u64, reply: Reply) -> Frame {
        let replacement: Option<fn() -> Reply> = match reply {
            Reply::Read(_) => Some(|| Reply::Read(Err(ConsensusError::Overloaded))),
            Reply::LocalQuery(_) => Some(|| Reply::LocalQuery(Err(ConsensusError::Overloaded))),
            Reply::Proposed(_) => Some(|| Reply::Proposed(Err(ConsensusError::Uncertain))),
            Reply::Chain(_) => Some(|| Reply::Chain(Err(ChainError::Overloaded))),
            _ => None,
        };
        let mut frame = Frame::Reply(number, Box::new(reply));
        let mut bytes = approximate_bytes(&frame);
        if let Some(replacement) = replacement
            && bytes > SMALL_REPLY_BYTES
            && self.0.load(Ordering::Relaxed) + bytes > QUEUED_BYTES_MAX
        {
            frame = Frame::Reply(number, Box::new(replacement()));
            bytes = approximate_bytes(&frame);
        }
        self.0.fetch_add(bytes, Ordering::Relaxed);
        frame
    }

    /// Returns whether the backlog has no capacity for another page.
    fn is_full(&self) -> bool {
        self.0.load(Ordering::Relaxed) + PAGE_BYTES > QUEUED_BYTES_MAX
    }

    fn remove(&self, frame: &Frame) {
        self.0.fetch_sub(approximate_bytes(frame), Ordering::Relaxed);
    }
}

/// Returns the rejection for a call that the peer may not make, or `None` if the call is allowed (SEC-4). Membership
/// must be checked because a removed node still has its key.
fn deny_call(router: &Router, (caller, has_tls): (&NodeIdentity, bool), call: &Call) -> Option<Reply> {
    let is_member = router.view().is_some_and(|view| {
        let member = caller.id.filter(|id| Some(*id) != view.me.id).and_then(|id| view.member(id));
        caller.cluster == view.me.cluster && member.is_some_and(|member| member.name == caller.name)
    }) && router.peers().tls.is_trusted(caller);
    // ACCESS-3: only an authenticated peer may change the policy, except as any etcd client may (ACCESS-11).
    let needs_tls = || match call {
        Call::Members(MembersRequest { action: MembersAction::SetPolicy { policy: next, .. }, .. }) => {
            let current = router.access.policy(ReadConsistency::Local);
            !current.is_some_and(|current| etcd_accounts::are_only_change(&current.document, next))
        }
        _ => false,
    };
    if is_member && (has_tls || !router.peers().tls.is_upgrading() || !needs_tls()) {
        return None;
    }
    // Reply as if not ready, because this node may be about to learn that the caller is a member.
    Some(match call {
        Call::Clock => return None,
        Call::Propose { .. } | Call::ProposeSoon { .. } | Call::Command(_) => {
            Reply::Proposed(Err(ConsensusError::NotReady))
        }
        Call::Read(_) | Call::ReadStale(_) => Reply::Read(Err(ConsensusError::NotReady)),
        Call::ReadIndex { .. } | Call::Close { .. } => Reply::Index(Err(ConsensusError::NotReady)),
        Call::LocalQuery { .. } => Reply::LocalQuery(Err(ConsensusError::NotReady)),
        Call::Chain { .. } => {
            Reply::Chain(Err(ChainError::NotReady("the remote node does not recognise this node as a member".into())))
        }
        Call::Chains(_) => Reply::Chains(Vec::new()),
        Call::Alarm(_) => Reply::Alarm,
        Call::Transfer { .. } | Call::Drain(_) | Call::Evacuate => Reply::Transferred(Err(ConsensusError::NotReady)),
        Call::Members(_) => Reply::Members(Err(MembersError::new(
            MembersErrorKind::NotReady,
            "the leader does not recognise this node as a member",
            "Send the request to another node.",
        ))),
    })
}

/// Serves forwarded calls. `caller` holds the peer's identity and whether it has a certificate.
async fn serve_calls(
    router: Arc<Router>,
    connected_at: ConnectedAt,
    caller: (&NodeIdentity, bool),
    framed: Framed<Socket, Codec>,
) -> io::Result<()> {
    let pauses = router.pauses.clone();
    let (read, write) = tokio::io::split(framed.into_inner());
    let (mut source, mut sink) = (FramedRead::new(read, Codec::default()), FramedWrite::new(write, Codec::default()));
    let (replies, mut queue) = mpsc::channel::<Frame>(CALLS_MAX);
    let backlog = ReplyBacklog::default();
    let writer = async {
        let mut batch = Vec::with_capacity(64);
        while queue.recv_many(&mut batch, 64).await > 0 {
            for frame in batch.drain(..) {
                backlog.remove(&frame);
                sink.feed(frame).await?;
            }
            sink.flush().await?;
        }
        Ok(())
    };
    let reader = async {
        let mut large = Bytes::new();
        while let Some(frame) = source.next().await {
            let Frame::Call(number, ms, call) = frame? else {
                return Err(io::Error::other("unexpected frame type on a stream of forwarded calls"));
            };
            let Some(call) = complete(*call, &mut large) else {
                continue;
            };
            // Reserve the reply slot first, so that at most [`CALLS_MAX`] calls are in flight.
            let Ok(slot) = replies.clone().reserve_owned().await else {
                return Ok(());
            };
            if let Some(denial) = deny_call(&router, caller, &call) {
                slot.send(backlog.add(number, denial));
                continue;
            }
            // ONCE-2: calls queued during a pause are dropped with their stream. The peer resends those whose clients
            // are still waiting.
            let Some(propose_until) = router.pauses.permit(connected_at) else {
                return Err(io::Error::other("this node was paused"));
            };
            let time = Duration::from_millis(u64::from(ms));
            let propose_until = propose_until.min(Deadline::after(router.pauses.check(), time));
            let started = Instant::now();
            let until = started + time;
            let (router, backlog) = (router.clone(), backlog.clone());
            let call = match proposal(call, propose_until) {
                Ok((group, command, propose_until)) => {
                    let respond = move |result| {
                        slot.send(backlog.add(number, Reply::Proposed(result)));
                    };
                    match check(group, &command) {
                        Ok(write) => {
                            let calls = router.clone();
                            let then = move |written: ProposalResult| {
                                if let Some(steps) = written.steps {
                                    record_steps(&router.metrics, group, write, started, &steps);
                                }
                                respond(written.result);
                            };
                            calls.calls().propose_then(group, command, propose_until, until, then);
                        }
                        Err(rejected) => respond(Err(rejected)),
                    }
                    continue;
                }
                Err(call) => call,
            };
            tokio::spawn(async move {
                let served = serve_call(&router, &backlog, call, until);
                // The peer stops waiting for the reply at the deadline.
                if let Ok(reply) = timeout_at(until, served).await {
                    slot.send(backlog.add(number, reply));
                }
            });
        }
        Ok(())
    };
    tokio::select! {
        ended = writer => ended,
        ended = reader => ended,
        () = pauses.wait_for_pause(connected_at) => Ok(()),
    }
}

/// Reassembles a proposal whose large command was sent ahead of it. If `call` is such a command, stores it in `large`
/// and returns `None`.
fn complete(call: Call, large: &mut Bytes) -> Option<Call> {
    match call {
        Call::Command(command) => {
            *large = command;
            None
        }
        Call::ProposeSoon { group, command, clock_us_min } if command.is_empty() => {
            Some(Call::ProposeSoon { group, command: std::mem::take(large), clock_us_min })
        }
        call => Some(call),
    }
}

/// Serves a call, but rejects a read if there is no capacity for its reply.
async fn serve_call(router: &Router, backlog: &ReplyBacklog, call: Call, until: Instant) -> Reply {
    if matches!(call, Call::Read(_) | Call::ReadStale(_)) && backlog.is_full() {
        return Reply::Read(Err(ConsensusError::Overloaded));
    }
    if matches!(call, Call::LocalQuery { .. }) && backlog.is_full() {
        return Reply::LocalQuery(Err(ConsensusError::Overloaded));
    }
    execute(router, call, until).await
}

/// Extracts the group, command and deadline of a proposal. Any other call is returned as `Err`.
fn proposal(call: Call, until: Deadline) -> Result<(GroupId, Bytes, Deadline), Call> {
    match call {
        Call::ProposeSoon { group, command, clock_us_min } => {
            Ok((group, command, until.min(clock::propose_until(clock_us_min))))
        }
        call => Err(call),
    }
}

/// Executes a call that is not a valid proposal.
async fn execute(router: &Router, call: Call, until: Instant) -> Reply {
    match call {
        Call::Clock => Reply::Clock(router.pauses.check()),
        Call::Command(_) | Call::Propose { .. } | Call::ProposeSoon { .. } => {
            let reason = "received a command without a timestamp";
            Reply::Proposed(Err(ConsensusError::Rejected(reason.into())))
        }
        Call::Read(read) => Reply::Read(router.read_as_leader(read, until).await).truncate_to_frame(),
        Call::ReadStale(read) => Reply::Read(router.read_as_survivor(read, until).await).truncate_to_frame(),
        Call::ReadIndex { group } => Reply::Index(router.calls().read_index(group).await),
        Call::Close { group, revision } => Reply::Index(router.calls().close(group, revision).await),
        Call::LocalQuery { query, waits } => {
            // Stop waiting early, so that an empty result still reaches the caller before its deadline.
            let left = until.saturating_duration_since(Instant::now());
            Reply::LocalQuery(router.calls().local_query(*query, until - left / 5, waits).await)
        }
        Call::Chain { group, call } => Reply::Chain(router.calls().chain(group, call).await.map(Box::new)),
        Call::Chains(groups) => {
            let mut chains = router.calls().chains().to_vec();
            chains.retain(|chain| groups.contains(&chain.group));
            Reply::Chains(chains)
        }
        Call::Members(request) => Reply::Members(router.calls().members(request).await),
        Call::Drain(drains) => {
            // The drain takes effect immediately, and the cluster view reports the result.
            let _ = router.calls().admin(AdminRequest::Drain { drains }).await;
            Reply::Drained
        }
        Call::Evacuate => {
            let _ = router.calls().admin(AdminRequest::Evacuate).await;
            Reply::Drained
        }
        Call::Alarm(rejected) => {
            *router.disk_space.rejected_put.lock() = rejected;
            Reply::Alarm
        }
        Call::Transfer { to } => {
            let to = to.map(NodeId);
            Reply::Transferred(router.calls().admin(AdminRequest::TransferLeadership { to }).await)
        }
    }
}

/// Records the step timings of a forwarded write, and retains its trace if it is among the slowest.
fn record_steps(metrics: &Metrics, group: GroupId, write: Option<WriteId>, started: Instant, steps: &WriteSteps) {
    metrics.record_steps(steps);
    let ended = Instant::now();
    let elapsed = ended.saturating_duration_since(started);
    metrics.slow.record_forwarded(ended.into_std(), elapsed, || Part {
        write,
        group: Some(group),
        steps: leader_steps(steps, Duration::ZERO, elapsed),
        ..Part::default()
    });
}

/// Validates a command forwarded by another gateway. Returns its ID if it is a write.
fn check(group: GroupId, command: &Bytes) -> Result<Option<WriteId>, ConsensusError> {
    match decode_record(command) {
        Ok(Command::Seal | Command::OpenSession { .. }) => Ok(None),
        Ok(Command::Commit(commit)) if group.is_meta() => Ok(Some(commit.origin.into())),
        Ok(Command::CommitSeries(_))
            if group.is_meta()
                && let Some(series) = as_commits(command) =>
        {
            Ok(Some(series[0].origin.into()))
        }
        _ if group.is_meta() => {
            let reason = "only the meta group's leader may change the metadata";
            Err(ConsensusError::Rejected(reason.into()))
        }
        // Every replica applies the log, so admit only commands that decode and that gateways are meant to send.
        Ok(Command::Write { origin, .. } | Command::WriteBy { origin, .. } | Command::WriteAfter { origin, .. }) => {
            Ok(Some(origin.into()))
        }
        Ok(Command::Hold(hold)) => Ok(Some(hold.origin.into())),
        Ok(Command::HoldSeries(series)) => Ok(Some(series.origin.into())),
        Ok(Command::Release { .. } | Command::Advance { .. }) => Ok(None),
        Ok(_) => Err(ConsensusError::Rejected("gateways may not send this command".into())),
        Err(error) => Err(ConsensusError::Rejected(error.to_string())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::daemons::tests::later;
    use crate::router::tests::TestNode;
    use futures::poll;
    use mareedb_config::Config;
    use mareedb_ipc::wire::gateway::ToConsensus;
    use mareedb_ipc::wire::stable::command::{Item, encode_command};
    use mareedb_ipc::wire::stable::forwarded::{Query, ReadRequest, ReadResponse};
    use mareedb_ipc::wire::stable::local_query::LocalQueryResponse;
    use mareedb_ipc::wire::stable::two_phase::{Decision, TxnId};
    use mareedb_ipc::wire::{FIRST_DATA_GROUP, META_GROUP, RandomId, Revision};
    use std::pin::pin;
    use std::task::Poll;

    /// Returns a read reply with a 1 MiB page.
    fn page() -> Reply {
        Reply::Read(Ok(Ok(ReadResponse {
            items: vec![Item {
                key: Bytes::from_static(b"k"),
                value: Bytes::from(vec![0; 1 << 20]),
                create_revision: Revision(1),
                mod_revision: Revision(1),
                version: 1,
                expiry: None,
                by: String::new(),
            }],
            elections: Vec::new(),
            more: false,
            revision: Revision(1),
            applied_index: 1,
        })))
    }

    fn overloaded() -> Reply {
        Reply::Read(Err(ConsensusError::Overloaded))
    }

    /// Fills the backlog with pages, and returns them.
    fn fill(backlog: &ReplyBacklog) -> Vec<Frame> {
        let mut queued = Vec::new();
        loop {
            let frame = backlog.add(7, page());
            if frame == Frame::Reply(7, Box::new(overloaded())) {
                backlog.remove(&frame);
                return queued;
            }
            queued.push(frame);
            assert!(queued.len() < 1_000, "the backlog is unbounded");
        }
    }

    #[test]
    fn reply_backlog_is_bounded_by_replacing_large_replies() {
        let backlog = ReplyBacklog::default();
        let mut queued = fill(&backlog);
        assert!(queued.len() > 16);
        let large = Bytes::from(vec![0; 2 << 20]);
        let keys = LocalQueryResponse::LeaseKeys(vec![large.clone()], false);
        for (reply, replacement) in [
            (Reply::Proposed(Ok(large)), Reply::Proposed(Err(ConsensusError::Uncertain))),
            (Reply::LocalQuery(Ok(Ok(keys))), Reply::LocalQuery(Err(ConsensusError::Overloaded))),
        ] {
            queued.push(backlog.add(7, reply));
            assert!(queued.last() == Some(&Frame::Reply(7, Box::new(replacement))), "a large reply was queued");
        }
        let outcome = Reply::Proposed(Ok(Bytes::from_static(b"small")));
        let written = backlog.add(7, outcome.clone());
        assert_eq!(written, Frame::Reply(7, Box::new(outcome)));
        queued.push(written);
        for frame in &queued {
            backlog.remove(frame);
        }
        assert_eq!(backlog.0.load(Ordering::Relaxed), 0);
        let again = Frame::Reply(7, Box::new(page()));
        assert_eq!(backlog.add(7, page()), again);
    }

    #[test]
    fn live_6_a_large_command_goes_with_the_call_after_it() {
        let soon = |command| Call::ProposeSoon { group: FIRST_DATA_GROUP, command, clock_us_min: 7 };
        let (large, small) = (Bytes::from_static(b"large"), Bytes::from_static(b"s"));
        let mut held = Bytes::new();
        assert_eq!(complete(Call::Command(large.clone()), &mut held), None);
        assert_eq!(complete(soon(small.clone()), &mut held), Some(soon(small)));
        let call = complete(soon(Bytes::new()), &mut held);
        assert_eq!(call, Some(soon(large)));
        assert_eq!(held, Bytes::new());
    }

    #[test]
    fn a_gateway_may_seal_the_meta_group_but_not_change_it() {
        let is_accepted = |command| check(META_GROUP, &encode_command(&command)).is_ok();
        assert!(is_accepted(Command::Seal));
        assert!(!is_accepted(Command::Tick));
    }

    #[test]
    fn a_gateway_may_release_a_hold_but_not_decide_or_finish_a_transaction() {
        let id = TxnId(RandomId(1));
        let decision = Decision { revision: Revision(1), id, succeeded: true, writers: Vec::new(), result: None };
        let accepted = |command: Command| {
            [META_GROUP, FIRST_DATA_GROUP].map(|group| check(group, &encode_command(&command)).is_ok())
        };
        assert_eq!(accepted(Command::Release { id }), [false, true]);
        assert_eq!(accepted(Command::Round(Box::default())), [false, false]);
        assert_eq!(accepted(Command::CommitSeries(Vec::new())), [false, false]);
        assert_eq!(accepted(Command::Finish { decision: Box::new(decision), after: Revision(0) }), [false, false]);
    }

    #[tokio::test]
    async fn no_read_is_executed_while_the_backlog_is_full() {
        let mut node = TestNode::new(Config::default());
        node.set_leaders(1, 1);
        let router = node.router.clone();
        let read =
            || Call::Read(ReadRequest { group: FIRST_DATA_GROUP, epoch: 1, min_index: 0, query: Query::Elections });
        let (full, free) = (ReplyBacklog::default(), ReplyBacklog::default());
        fill(&full);
        let served = poll!(pin!(serve_call(&router, &full, read(), later())));
        assert_eq!(served, Poll::Ready(overloaded()));
        assert!(node.has_no_call());
        let mut served = pin!(serve_call(&router, &free, read(), later()));
        let request = node.next_call(served.as_mut()).await;
        assert!(matches!(request, ToConsensus::ReadIndex { .. }), "{request:?}");
    }
}
