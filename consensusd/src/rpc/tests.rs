use super::*;
use crate::testing;
use mareedb_ipc::testing::NodeInProcess;

/// Otherwise a stream would stay on the peer channel as long as the connection.
#[test]
fn streams_move_to_the_bulk_channel_once_it_connects() {
    let node = NodeInProcess::small("{}");
    let (rpc, route) = testing::rpc(&node);
    let open = || rpc.open_stream("a", route, Duration::MAX).unwrap();
    rpc.bulk_down("a");
    let (soon, _responses) = open();
    assert_eq!(soon.channel, PeerChannel::Bulk);
    let long_ago = rt::now().checked_sub(BULK_CONNECT_GRACE);
    let since = |at| rpc.inner.lock().bulk_down.insert("a".into(), at);
    since(long_ago.expect("the uptime should exceed the grace period"));
    let (meanwhile, mut responses) = open();
    assert_eq!(meanwhile.channel, PeerChannel::Peer, "there is no bulk connection");
    rpc.bulk_up("a");
    assert!(responses.try_recv().is_ok(), "the stream closes once the bulk connection is up");
    since(long_ago.unwrap());
    rpc.peer_up("a");
    assert_eq!(open().0.channel, PeerChannel::Bulk, "a new peer connection restarts the grace period");
}

#[test]
fn too_many_responses_close_the_stream() {
    let node = NodeInProcess::small("{}");
    let (rpc, route) = testing::rpc(&node);
    let (call, mut responses) = rpc.open_stream("a", route, Duration::MAX).unwrap();
    let respond = || rpc.response_received(route.reversed(), call.id(), Response::Accepted);
    (0..RESPONSES_MAX).for_each(|_| respond());
    assert!(responses.try_recv().is_ok());
    respond();
    assert_eq!(responses.len(), RESPONSES_MAX, "one response was consumed");
    respond();
    (0..RESPONSES_MAX).for_each(|_| assert!(responses.try_recv().is_ok()));
    let end = responses.try_recv().err();
    assert_eq!(end, Some(mpsc::error::TryRecvError::Disconnected));
}
