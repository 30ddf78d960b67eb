use super::*;
use crate::limits::pauses::Pauses;
use crate::peer::{QUEUED_BYTES_MAX, TARGETS_MAX, clock};
use bytes::{Bytes, BytesMut};
use mareedb_ipc::testing::NodeInProcess;
use mareedb_ipc::wire::gateway::Target;
use mareedb_ipc::wire::keyring::{Keyring, Phase};
use mareedb_ipc::wire::peer::{PeerChannel, PeerOut};
use mareedb_ipc::wire::stable::forwarded::ConsensusError;
use mareedb_ipc::wire::stable::hello::NodeIdentity;
use mareedb_ipc::wire::{FIRST_DATA_GROUP, RandomId};
use mareedb_ipc::world::uptime_us;
use mareedb_ipc::{Channel, Outbox, Receiver, Role, Sender};
use std::collections::BTreeMap;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket};
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::Instant;
use tokio_util::codec::{Decoder, Encoder};

fn me() -> NodeIdentity {
    NodeIdentity {
        name: "node1".into(),
        id: None,
        incarnation: RandomId(1),
        cluster: None,
        addr: "127.0.0.1:7001".into(),
        rest_addr: String::new(),
        version: String::new(),
    }
}

/// A `Peers` instance for which the test acts as consensusd on the peer channel.
struct Fixture {
    peers: Arc<Peers>,
    outbox: Arc<Outbox>,
    channel: Sender,
    receiver: Receiver,
    _node: NodeInProcess,
}

impl Fixture {
    fn new() -> Fixture {
        let node = NodeInProcess::small("{}");
        let mut gateway = node.attach(Role::Gateway);
        let mut consensus = node.attach(Role::Consensus);
        let channel = gateway.sender(Role::Consensus, Channel::Peer);
        let outbox = Outbox::for_sender(&channel, || {});
        let bulk = gateway.sender(Role::Consensus, Channel::Bulk);
        let bulk = Outbox::for_sender(&bulk, || {});
        let peers = Peers::new(RandomId(1), outbox.clone(), bulk);
        peers.tls.use_plaintext();
        Fixture { peers, outbox, channel, receiver: consensus.receiver(Role::Gateway, Channel::Peer), _node: node }
    }

    fn dial(&self, addr: &str) {
        let target = Target { addr: addr.to_owned(), node: None, member: None };
        self.peers.set_targets(&me(), &[target]);
    }

    async fn next(&mut self) -> PeerIn {
        let next = async {
            loop {
                self.outbox.flush(&mut self.channel).unwrap();
                if let Some((message, end)) = self.receiver.try_recv::<PeerIn>().unwrap() {
                    self.receiver.release(end);
                    return message;
                }
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        timeout(Duration::from_secs(20), next).await.unwrap()
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        self.peers.set_targets(&me(), &[]);
    }
}

#[tokio::test]
async fn a_refused_connection_is_reported_at_each_attempt() {
    let mut fixture = Fixture::new();
    // Nothing listens on a port that was just released.
    let port = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = port.local_addr().unwrap().to_string();
    drop(port);
    fixture.dial(&addr);
    let reason = DownReason::Refused;
    let down = PeerIn::Down { addr, reason };
    for _ in 0..3 {
        assert_eq!(fixture.next().await, down);
    }
}

#[tokio::test]
async fn a_restarted_consensusd_gets_the_reasons_why_streams_are_down() {
    let mut fixture = Fixture::new();
    let peer = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = peer.local_addr().unwrap().to_string();
    let rejecting_peer = tokio::spawn(async move {
        loop {
            let (mut stream, _) = peer.accept().await.unwrap();
            stream.read_exact(&mut [0; MAGIC.len()]).await.unwrap();
            let mut framed = Framed::new(stream, Codec::default());
            let hello = framed.next().await;
            assert!(matches!(hello, Some(Ok(Frame::Open(_)))), "{hello:?}");
            // The dialling task may have been aborted.
            let _ = framed.send(Frame::Reject("another cluster".into())).await;
        }
    });
    fixture.dial(&addr);
    let reason = DownReason::Rejected;
    let rejected = PeerIn::Down { addr, reason };
    assert_eq!(fixture.next().await, rejected);
    fixture.peers.announce_streams();
    assert_eq!(fixture.next().await, rejected);
    assert!(!rejecting_peer.is_finished());
    rejecting_peer.abort();
}

/// A fake leader behind a link that takes `delay` to carry 64 KiB.
struct Leader {
    port: TcpListener,
    delay: Duration,
    /// Number of clock requests received.
    clock_requests: watch::Sender<u32>,
}

impl Leader {
    fn with_link_delay(delay: Duration) -> Leader {
        let port = TcpSocket::new_v4().unwrap();
        port.set_recv_buffer_size(64 << 10).unwrap();
        port.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let port = port.listen(8).unwrap();
        Leader { port, delay, clock_requests: watch::Sender::new(0) }
    }

    fn addr(&self) -> String {
        self.port.local_addr().unwrap().to_string()
    }

    /// Serves client streams, one at a time.
    async fn serve(&self) {
        loop {
            let (mut stream, _) = self.port.accept().await.unwrap();
            stream.read_exact(&mut [0; MAGIC.len()]).await.unwrap();
            let mut bytes = BytesMut::new();
            while let Some(response) = self.next_response(&mut stream, &mut bytes).await {
                let mut out = BytesMut::new();
                Codec::default().encode(response, &mut out).unwrap();
                if stream.write_all_buf(&mut out).await.is_err() {
                    break;
                }
            }
        }
    }

    /// Returns the next response, or `None` once the stream has closed.
    async fn next_response(&self, stream: &mut TcpStream, bytes: &mut BytesMut) -> Option<Frame> {
        let mut part = vec![0; 64 << 10];
        loop {
            match Codec::default().decode(bytes).unwrap() {
                Some(Frame::Open(open)) if open.0 == Purpose::Client => {
                    return Some(Frame::Accept(Box::new(open.1)));
                }
                Some(Frame::Call(number, _, call)) => {
                    let reply = match *call {
                        Call::Clock => {
                            self.clock_requests.send_modify(|clock_requests| *clock_requests += 1);
                            Reply::Clock(uptime_us())
                        }
                        Call::Command(_) => continue,
                        Call::ProposeSoon { clock_us_min, .. } if clock::propose_until(clock_us_min).has_passed() => {
                            Reply::Proposed(Err(ConsensusError::NotReady))
                        }
                        Call::ProposeSoon { .. } => Reply::Proposed(Ok(Bytes::new())),
                        other => panic!("{other:?}"),
                    };
                    return Some(Frame::Reply(number, Box::new(reply)));
                }
                Some(_) => return None,
                None => {}
            }
            sleep(self.delay).await;
            let read = stream.read(&mut part).await.ok().filter(|read| *read > 0)?;
            bytes.extend_from_slice(&part[..read]);
        }
    }
}

/// Checks for pauses periodically, as the main loop does.
async fn check_pauses(pauses: &Pauses) {
    loop {
        pauses.check();
        sleep(Duration::from_millis(40)).await;
    }
}

/// Each command takes longer to send than the maximum command age, and one is queued behind the other.
#[tokio::test]
async fn live_6_large_commands_cross_a_slow_link() {
    let fixture = Fixture::new();
    let leader = Leader::with_link_delay(Duration::from_millis(60));
    let addr = leader.addr();
    fixture.dial(&addr);
    let command = Bytes::from(vec![7; 2_500_000]);
    let deadline = Instant::now() + Duration::from_secs(30);
    let put = || async {
        loop {
            let (group, command) = (FIRST_DATA_GROUP, command.clone());
            let call = Call::Propose { group, command };
            let within = Duration::from_secs(5);
            let reply = fixture.peers.call(&addr, deadline, within, call).await;
            if matches!(reply, Ok(Reply::Proposed(Ok(_)))) {
                return;
            }
            assert!(Instant::now() < deadline, "{reply:?}");
            sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::select! {
        _ = async { tokio::join!(put(), put()) } => {}
        () = leader.serve() => unreachable!("the leader serves forever"),
        () = check_pauses(&fixture.peers.pauses) => unreachable!("the pause check runs forever"),
    }
}

#[tokio::test]
async fn the_clock_is_polled_even_if_the_send_queue_is_full() {
    let fixture = Fixture::new();
    let leader = Leader::with_link_delay(Duration::ZERO);
    fixture.dial(&leader.addr());
    let mut clock_requests = leader.clock_requests.subscribe();
    let full = async {
        // The first call does not go through the queue.
        clock_requests.wait_for(|clock_requests| *clock_requests == 2).await.unwrap();
        let queue = fixture.peers.queue(&leader.addr(), Purpose::Client).unwrap();
        queue.bytes.store(2 * QUEUED_BYTES_MAX, Ordering::Relaxed);
        assert!(!queue.push(Frame::Peer(Bytes::new()), |_| true));
        clock_requests.wait_for(|clock_requests| *clock_requests == 4).await.unwrap();
    };
    tokio::select! {
        result = timeout(Duration::from_secs(20), full) => result.expect("the clock is still polled"),
        () = leader.serve() => unreachable!("the leader serves forever"),
        () = check_pauses(&fixture.peers.pauses) => unreachable!("the pause check runs forever"),
    }
}

#[tokio::test]
async fn sec_21_only_a_member_receives_data() {
    let (fixture, leader) = (Fixture::new(), Leader::with_link_delay(Duration::ZERO));
    let (addr, peer) = (leader.addr(), NodeIdentity { id: Some(NodeId(2)), ..me() });
    fixture.dial(&addr);
    let hello = Box::new(PeerHello { identity: peer.clone(), ..fixture.peers.hello(None).unwrap() });
    let queue = fixture.peers.queue(&addr, Purpose::Peer).unwrap();
    *queue.live.lock() = Some(LiveStream { hello, method: Method::Key, calls: HashMap::new() });
    let is_sent = |member: RandomId, is_public| {
        let members = [(member, NodeId(2))].into();
        fixture.peers.tls.set_keyring(Keyring { phase: Phase::Enforced, members, ..Keyring::default() });
        let frame = PeerOut::Frame { addr: addr.clone(), is_public, frame: "frame".into() };
        fixture.peers.send(frame, PeerChannel::Peer);
        queue.bytes.swap(0, Ordering::Relaxed) > 0
    };
    assert!(is_sent(peer.incarnation, false) && is_sent(RandomId(9), true));
    assert!(!is_sent(RandomId(9), false), "SEC-21");
}

#[tokio::test]
async fn excess_and_removed_targets_are_not_dialled() {
    let node = NodeInProcess::small("{}");
    let mut gateway = node.attach(Role::Gateway);
    let channel = gateway.sender(Role::Consensus, Channel::Peer);
    let outbox = Outbox::for_sender(&channel, || {});
    let peers = Peers::new(RandomId(1), outbox.clone(), outbox);
    let tasks = || -> Vec<AbortHandle> {
        let inner = peers.inner.lock();
        let dialled = inner.dialled.values().flat_map(BTreeMap::values);
        dialled.map(|dialled| dialled.task.clone()).collect()
    };
    // Loopback addresses on which nothing listens.
    let target = |n: usize| Target { addr: format!("127.1.{}.{}:1", n / 250, n % 250 + 1), node: None, member: None };
    let targets: Vec<Target> = (0..1_000).map(target).collect();
    peers.set_targets(&me(), &targets);
    let all = tasks();
    assert_eq!(all.len(), 3 * TARGETS_MAX);
    // Let some of the tasks start.
    tokio::task::yield_now().await;
    peers.set_targets(&me(), &targets[..1]);
    assert_eq!(tasks().len(), 3);
    let left = || all.iter().filter(|task| !task.is_finished()).count();
    for _ in 0..1_000 {
        if left() == 3 {
            break;
        }
        tokio::task::yield_now().await;
    }
    assert_eq!(left(), 3);
    assert!(tasks().iter().all(|task| !task.is_finished()));
    peers.set_targets(&me(), &[]);
}
