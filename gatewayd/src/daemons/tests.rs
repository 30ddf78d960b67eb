//! Tests calls over real rings. The tests act as consensusd and as a reader, and simulate restarts.

use super::*;
use mareedb_ipc::testing::NodeInProcess;
use mareedb_ipc::wire::peer::{PeerChannel, PeerIn};
use mareedb_ipc::wire::stable::forwarded::Query;
use mareedb_ipc::wire::{FIRST_DATA_GROUP, encode};
use mareedb_ipc::{Channel, Inheritance, Receiver, Role, Sender};
use std::time::Duration;

/// A proposal deadline that never expires.
const NEVER: Deadline = Deadline(u64::MAX);

pub(crate) fn later() -> Instant {
    Instant::now() + Duration::from_secs(60)
}

pub(crate) fn gateway(node: &NodeInProcess) -> Pump {
    Pump::attach(&mut node.attach(Role::Gateway)).0
}

/// A fake consensusd, driven by the test.
pub(crate) struct Consensus {
    sender: Sender,
    receiver: Receiver,
}

impl Consensus {
    /// Attaches to the rings and sends a hello.
    pub(crate) fn new(node: &NodeInProcess) -> Consensus {
        let mut own: Inheritance = node.attach(Role::Consensus);
        let mut consensus = Consensus {
            sender: own.sender(Role::Gateway, Channel::Client),
            receiver: own.receiver(Role::Gateway, Channel::Client),
        };
        let attachment = consensus.sender.attachment();
        consensus.send(&FromConsensus::Hello { attachment });
        consensus
    }
    pub(crate) fn send(&mut self, message: &FromConsensus) {
        self.sender.try_send(message).unwrap().expect("the ring has free space");
        self.sender.publish();
    }
    /// Receives the next message from gatewayd.
    pub(crate) fn receive(&mut self) -> Option<ToConsensus> {
        let (message, end) = self.receiver.try_recv::<ToConsensus>().unwrap()?;
        self.receiver.release(end);
        Some(message)
    }
    /// Returns the call number of the next proposal.
    fn next_proposal(&mut self) -> Option<u64> {
        match self.receive()? {
            ToConsensus::Propose { call, .. } => Some(call),
            other => panic!("{other:?}"),
        }
    }
}

/// Proposes on behalf of another node. The receiver fails once the call is dropped.
fn propose_for_peer(calls: &Calls, deadline: Instant) -> oneshot::Receiver<Result<Bytes, ConsensusError>> {
    let (sender, receiver) = oneshot::channel();
    let command = Bytes::from_static(b"command");
    calls.propose_then(FIRST_DATA_GROUP, command, NEVER, deadline, |written| {
        sender.send(written.result).unwrap();
    });
    receiver
}

/// Makes one proposal for a client and one for a peer, and restarts consensusd after it has received both. The new
/// consensusd replies with `response`. Returns the result, which must be the same for both proposals.
async fn proposed_twice(response: Result<Bytes, ConsensusError>) -> Result<Bytes, ConsensusError> {
    let node = NodeInProcess::small("{}");
    let mut pump = gateway(&node);
    let calls = pump.calls.clone();
    let command = Bytes::from_static(b"command");
    let proposal = calls.propose(FIRST_DATA_GROUP, command, NEVER);
    tokio::pin!(proposal);
    assert!(futures::poll!(&mut proposal).is_pending());
    let for_peer = propose_for_peer(&calls, later());
    pump.turn().unwrap();
    let mut first = Consensus::new(&node);
    let sent = [first.next_proposal(), first.next_proposal()];
    assert!(sent.iter().all(Option::is_some));
    let mut second = Consensus::new(&node);
    pump.turn().unwrap();
    assert_eq!([second.next_proposal(), second.next_proposal()], sent);
    for call in sent.into_iter().flatten() {
        let result = response.clone();
        second.send(&FromConsensus::Proposed { call, result, steps: None });
    }
    pump.turn().unwrap();
    let result = proposal.await.result;
    assert_eq!(for_peer.await.unwrap(), result);
    result
}

/// Calls that a peer has abandoned must not block other callers.
#[tokio::test]
async fn a_forwarded_proposal_is_dropped_at_its_deadline() {
    let node = NodeInProcess::small("{}");
    let mut pump = gateway(&node);
    let mut consensus = Consensus::new(&node);
    let expired = propose_for_peer(&pump.calls, Instant::now());
    let mut pending = propose_for_peer(&pump.calls, later());
    pump.calls.drop_expired();
    assert!(expired.await.is_err());
    assert!(pending.try_recv().is_err());
    pump.turn().unwrap();
    let outcome = Bytes::from(encode(&Outcome::Ticked));
    while let Some(call) = consensus.next_proposal() {
        let result = Ok(outcome.clone());
        consensus.send(&FromConsensus::Proposed { call, result, steps: None });
    }
    pump.turn().unwrap();
    assert_eq!(pending.await.unwrap(), Ok(outcome));
}

#[tokio::test]
async fn once_1_a_rejection_after_a_restart_is_uncertain() {
    let rejections = [
        ConsensusError::NotReady,
        ConsensusError::Overloaded,
        ConsensusError::NotLeader { leader: None },
        ConsensusError::Rejected("no".into()),
    ];
    for rejection in rejections {
        let result = proposed_twice(Err(rejection)).await;
        assert_eq!(result, Err(ConsensusError::Uncertain));
    }
    let lost = encode(&Outcome::SessionUnknown).into();
    assert_eq!(proposed_twice(Ok(lost)).await, Err(ConsensusError::Uncertain));
    let outcome = Bytes::from(encode(&Outcome::Ticked));
    assert_eq!(proposed_twice(Ok(outcome.clone())).await, Ok(outcome));
}

#[tokio::test]
async fn a_response_to_the_previous_gatewayd_is_ignored() {
    let node = NodeInProcess::small("{}");
    let read = || ReadRequest { group: FIRST_DATA_GROUP, epoch: 0, min_index: 0, query: Query::Elections };
    let reply = |applied_index| ReadResponse {
        items: Vec::new(),
        elections: Vec::new(),
        more: false,
        revision: mareedb_ipc::wire::Revision(0),
        applied_index,
    };
    let mut storage = node.attach(Role::Storage);
    let mut sender = storage.sender(Role::Gateway, Channel::Read(0));
    let mut receiver = storage.receiver(Role::Gateway, Channel::Read(0));
    let mut next_call = || {
        let (sent, end) = receiver.try_recv::<SentReadCall>().unwrap().expect("a call");
        receiver.release(end);
        sent.call.call
    };
    let before = {
        let mut pump = gateway(&node);
        let calls = pump.calls.clone();
        let waiting = calls.read(read(), later());
        tokio::pin!(waiting);
        assert!(futures::poll!(&mut waiting).is_pending());
        pump.turn().unwrap();
        next_call()
    };
    let mut pump = gateway(&node);
    let calls = pump.calls.clone();
    let waiting = calls.read(read(), later());
    tokio::pin!(waiting);
    assert!(futures::poll!(&mut waiting).is_pending());
    pump.turn().unwrap();
    let now = next_call();
    for (call, index) in [(before, 1), (now, 2)] {
        let result = Ok(reply(index));
        let message = ReadReply::Keys { call, result };
        sender.try_send(&message).unwrap().expect("the ring has free space");
    }
    sender.publish();
    pump.turn().unwrap();
    assert_eq!(waiting.await.unwrap().unwrap().applied_index, 2);
}

#[tokio::test]
async fn a_reader_call_carries_the_remaining_time() {
    let node = NodeInProcess::small("{}");
    let mut pump = gateway(&node);
    let calls = pump.calls.clone();
    let read = ReadRequest { group: FIRST_DATA_GROUP, epoch: 0, min_index: 0, query: Query::Elections };
    let waiting = calls.read(read, Instant::now() + Duration::from_millis(50));
    assert!(futures::poll!(std::pin::pin!(waiting)).is_pending());
    pump.turn().unwrap();
    let mut storage = node.attach(Role::Storage);
    let mut receiver = storage.receiver(Role::Gateway, Channel::Read(0));
    let (sent, _) = receiver.try_recv::<SentReadCall>().unwrap().expect("a call");
    assert!(sent.call.wait_ms <= 51, "{sent:?}");
}

#[tokio::test]
async fn calls_too_large_for_a_ring_are_rejected() {
    let node = NodeInProcess::small("{}");
    let mut pump = gateway(&node);
    let large = Bytes::from(vec![0; 1 << 20]);
    let rejected = pump.calls.propose(FIRST_DATA_GROUP, large.clone(), NEVER);
    let rejected = rejected.await.result;
    assert!(matches!(rejected, Err(ConsensusError::TooLarge(_))));
    let read = ReadRequest {
        group: FIRST_DATA_GROUP,
        epoch: 0,
        min_index: 0,
        query: Query::Get { key: large, revision: None },
    };
    let rejected = pump.calls.read(read, later()).await;
    assert!(matches!(rejected, Err(ConsensusError::TooLarge(_))));
    pump.turn().unwrap();
}

#[tokio::test]
async fn calls_beyond_capacity_are_rejected_and_the_rest_are_sent() {
    let node = NodeInProcess::small("{}");
    let mut pump = gateway(&node);
    let calls = pump.calls.clone();
    let read = || ReadRequest {
        group: FIRST_DATA_GROUP,
        epoch: 0,
        min_index: 0,
        query: Query::Get { key: Bytes::from(vec![b'k'; 4 << 10]), revision: None },
    };
    // Nothing consumes the ring, and each caller gives up immediately.
    let mut accepted = 0;
    loop {
        let call = calls.read(read(), Instant::now() + Duration::from_millis(1));
        match futures::poll!(std::pin::pin!(call)) {
            std::task::Poll::Pending => accepted += 1,
            std::task::Poll::Ready(response) => {
                assert_eq!(response, Err(ConsensusError::Overloaded));
                break;
            }
        }
        assert!(accepted < 10_000, "the queue is unbounded");
    }
    let command = Bytes::from(vec![0; 64 << 10]);
    let mut proposals = Vec::new();
    loop {
        let mut proposal = Box::pin(calls.propose(FIRST_DATA_GROUP, command.clone(), NEVER));
        match futures::poll!(&mut proposal) {
            std::task::Poll::Pending => proposals.push(proposal),
            std::task::Poll::Ready(response) => {
                assert_eq!(response.result, Err(ConsensusError::Overloaded));
                break;
            }
        }
        assert!(proposals.len() < 1_000, "the queue is unbounded");
    }
    assert!(accepted > 100 && proposals.len() > 10);
    let mut storage = node.attach(Role::Storage);
    let mut reader = storage.receiver(Role::Gateway, Channel::Read(0));
    let mut arrived = 0;
    while arrived < accepted {
        pump.turn().unwrap();
        while let Some((_, end)) = reader.try_recv::<SentReadCall>().unwrap() {
            reader.release(end);
            arrived += 1;
        }
    }
    // There is capacity again.
    let call = calls.read(read(), later());
    assert!(futures::poll!(std::pin::pin!(call)).is_pending());
}

#[tokio::test]
async fn a_call_without_a_stream_fails_as_not_sent() {
    use crate::peer::CallError;
    use crate::peer::frame::Call;
    use mareedb_ipc::wire::gateway::Target;
    let node = NodeInProcess::small("{}");
    let peers = gateway(&node).peers;
    let target = Target {
        // Nothing listens on this port.
        addr: "127.0.0.1:1".into(),
        node: None,
        member: None,
    };
    let call = || Call::Transfer { to: None };
    for _ in 0..2 {
        let reply = peers.call(&target.addr, later(), Duration::from_secs(60), call());
        assert_eq!(reply.await, Err(CallError::NotSent));
        peers.set_targets(&hello().identity, std::slice::from_ref(&target));
    }
}

#[test]
fn stream_events_are_delivered_even_if_the_ring_is_full() {
    let node = NodeInProcess::small("{}");
    let mut pump = gateway(&node);
    let frame = || PeerIn::Frame { from: Box::new(hello()), frame: Bytes::from(vec![0; 64 << 10]) };
    for _ in 0..200 {
        pump.peers.send_to_consensus(&frame(), PeerChannel::Peer);
    }
    let up = PeerIn::Up { addr: "a".into(), peer: Box::new(hello()) };
    pump.peers.send_to_consensus(&up, PeerChannel::Peer);
    let mut consensus = node.attach(Role::Consensus);
    let mut receiver = consensus.receiver(Role::Gateway, Channel::Peer);
    let mut last = None;
    loop {
        pump.turn().unwrap();
        let Some((message, end)) = receiver.try_recv::<PeerIn>().unwrap() else {
            break;
        };
        receiver.release(end);
        last = Some(message);
    }
    assert_eq!(last, Some(up));
}

fn hello() -> mareedb_ipc::wire::stable::hello::PeerHello {
    mareedb_ipc::wire::stable::hello::PeerHello {
        protocol: mareedb_ipc::wire::stable::hello::PEER_PROTOCOL,
        start: RandomId(1),
        identity: mareedb_ipc::wire::stable::hello::NodeIdentity {
            name: "node1".into(),
            id: None,
            incarnation: RandomId(1),
            cluster: None,
            addr: "a".into(),
            rest_addr: "b".into(),
            version: String::new(),
        },
        expected: None,
    }
}
