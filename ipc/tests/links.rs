//! Tests links as daemons use them: ordering, restarts, wake-ups, back-pressure and status pages.

use mareedb_ipc::testing::NodeInProcess;
use mareedb_ipc::{
    Cell, Channel, ExitCode, Gauge, InheritError, Receiver, RingError, RingSizes, Role, Sender, Topology, Waiter,
};
use proptest::prelude::*;
use std::collections::VecDeque;
use std::time::Duration;

fn tiny() -> NodeInProcess {
    NodeInProcess::new(Topology { shards: 1, readers: 1, workers: 0, sizes: RingSizes::uniform(4096) }, "{}")
}

fn sender(node: &NodeInProcess) -> Sender {
    node.attach(Role::Consensus).sender(Role::Storage, Channel::Log(0))
}

fn receiver(node: &NodeInProcess) -> Receiver {
    node.attach(Role::Storage).receiver(Role::Consensus, Channel::Log(0))
}

#[derive(Clone, Debug)]
enum Step {
    Send(usize),
    Publish,
    Receive,
    Release(usize),
    RestartSender,
    RestartReceiver,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        8 => (0usize..900).prop_map(Step::Send),
        6 => Just(Step::Publish),
        10 => Just(Step::Receive),
        4 => (1usize..5).prop_map(Step::Release),
        1 => Just(Step::RestartSender),
        1 => Just(Step::RestartReceiver),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    /// RING-1, RING-2: published messages are received in order and at least once across any restarts. Unpublished
    /// messages are lost when the sender restarts.
    #[test]
    fn a_ring_is_a_queue_that_survives_both_ends(steps in prop::collection::vec(step(), 1..300)) {
        let node = tiny();
        let mut tx = sender(&node);
        let mut rx = receiver(&node);
        let mut unpublished: Vec<(u64, Vec<u8>)> = Vec::new();
        let mut queue: VecDeque<(u64, Vec<u8>)> = VecDeque::new();
        let mut received = 0;
        let mut number = 0u32;
        for step in steps {
            match step {
                Step::Send(len) => {
                    number += 1;
                    let mut bytes = number.to_le_bytes().to_vec();
                    bytes.resize(4 + len, u8::try_from(number % 251).unwrap());
                    if let Some(end) = tx.try_send_encoded(&bytes).unwrap() {
                        prop_assert_eq!(end, tx.written());
                        unpublished.push((end, bytes));
                    } else {
                        prop_assert!(tx.used().unwrap() + 16 + 8 + len as u64 + 8 > tx.capacity());
                    }
                }
                Step::Publish => {
                    tx.publish();
                    queue.extend(unpublished.drain(..));
                }
                Step::Receive => match rx.try_recv_encoded().unwrap() {
                    Some((bytes, end)) => {
                        let (expected_end, expected) = &queue[received];
                        prop_assert_eq!(&bytes[..], &expected[..]);
                        prop_assert_eq!(end, *expected_end);
                        received += 1;
                    }
                    None => prop_assert_eq!(received, queue.len()),
                },
                Step::Release(count) => {
                    let count = count.min(received);
                    if count > 0 {
                        rx.release(queue[count - 1].0);
                        queue.drain(..count);
                        received -= count;
                    }
                }
                Step::RestartSender => {
                    let before = tx.attachment();
                    tx = sender(&node);
                    prop_assert!(tx.attachment() > before);
                    unpublished.clear();
                }
                Step::RestartReceiver => {
                    rx = receiver(&node);
                    received = 0;
                }
            }
        }
    }

    /// Receiving a record with arbitrary content yields a message or an error, never a panic.
    #[test]
    fn arbitrary_messages_never_cause_a_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        let node = tiny();
        let mut tx = sender(&node);
        let mut rx = receiver(&node);
        tx.try_send_encoded(&bytes).unwrap();
        tx.publish();
        match rx.try_recv::<mareedb_ipc::wire::storage::ToStorage>() {
            Ok(Some(_)) | Err(RingError::Decode { .. }) => {}
            other => prop_assert!(false, "{other:?}"),
        }
    }
}

#[test]
fn a_message_larger_than_a_quarter_of_the_ring_is_rejected() {
    let node = tiny();
    let mut tx = sender(&node);
    let max = tx.max_message();
    assert!(tx.try_send_encoded(&vec![0; max]).unwrap().is_some());
    assert!(matches!(tx.try_send_encoded(&vec![0; max + 1]), Err(RingError::TooLarge { .. })));
}

#[test]
fn sleeping_consumers_and_waiting_producers_are_woken() {
    let node = tiny();
    let mut storage = node.attach(Role::Storage);
    let mut rx = storage.receiver(Role::Consensus, Channel::Log(0));
    let shard = storage.doorbell(Waiter::Shard(0));
    let mut consensus = node.attach(Role::Consensus);
    let mut tx = consensus.sender(Role::Storage, Channel::Log(0));
    let doorbell = consensus.doorbell(Waiter::Consensus);

    assert!(rx.arm().unwrap(), "the ring should be empty");
    assert!(!shard.wait(Some(Duration::ZERO)));
    tx.try_send_encoded(b"x").unwrap();
    tx.publish();
    assert!(shard.wait(Some(Duration::from_secs(10))), "RING-5");
    assert!(!rx.arm().unwrap(), "a message should be available");
    tx.try_send_encoded(b"y").unwrap();
    tx.publish();
    assert!(!shard.wait(Some(Duration::ZERO)), "an awake consumer should not be notified");

    let (_, end) = rx.try_recv_encoded().unwrap().unwrap();
    let seen = tx.head().unwrap();
    assert!(tx.arm_progress(seen).unwrap());
    rx.release(end);
    assert!(doorbell.wait(Some(Duration::from_secs(10))), "RING-5");
    assert!(!tx.arm_progress(seen).unwrap(), "the head has moved");
    assert_eq!(tx.head().unwrap(), end);
}

#[test]
fn an_attach_can_ring_all_doorbells() {
    let node = tiny();
    let mut storage = node.attach(Role::Storage);
    let shard = storage.doorbell(Waiter::Shard(0));
    let reader = storage.doorbell(Waiter::Reader(0));
    // RING-6
    node.attach(Role::Consensus).ring_all_doorbells();
    assert!(shard.wait(Some(Duration::ZERO)));
    assert!(reader.wait(Some(Duration::ZERO)));
}

#[test]
fn a_renewed_link_is_empty_and_has_a_new_generation() {
    let mut node = tiny();
    let mut tx = sender(&node);
    tx.try_send_encoded(b"x").unwrap();
    tx.publish();
    let generation = tx.generation();
    let client = node.attach(Role::Consensus).sender(Role::Gateway, Channel::Client).generation();
    node.renew_links(Role::Consensus, Role::Storage).unwrap();
    let mut rx = receiver(&node);
    assert_ne!(rx.generation(), generation, "RING-4");
    assert!(rx.try_recv_encoded().unwrap().is_none());
    let same = node.attach(Role::Consensus).sender(Role::Gateway, Channel::Client).generation();
    assert_eq!(client, same, "other links should be unchanged");
}

#[test]
fn status_pages_outlive_their_writers() {
    let node = tiny();
    let status_page = node.attach(Role::Storage).status_page();
    let gateway = node.attach(Role::Gateway);
    let reader = gateway.peer_status_page(Role::Storage);
    assert_eq!(reader.read::<String>(Cell::ExitReason), None);
    status_page.heartbeat();
    status_page.set(Gauge::DataBytes, 7);
    status_page.put(Cell::ExitReason, &"first".to_owned());
    status_page.put(Cell::ExitReason, &"second".to_owned());
    drop(status_page);
    assert_eq!(reader.read::<String>(Cell::ExitReason).as_deref(), Some("second"));
    assert_eq!((reader.heartbeats(), reader.get(Gauge::DataBytes)), (1, 7));
    let successor = node.attach(Role::Storage).status_page();
    successor.put(Cell::ExitReason, &"third".to_owned());
    assert_eq!(reader.read::<String>(Cell::ExitReason).as_deref(), Some("third"));
    successor.put(Cell::ExitReason, &"x".repeat(10_000));
    assert_eq!(
        reader.read::<String>(Cell::ExitReason).as_deref(),
        Some("third"),
        "an oversized record should be dropped"
    );
}

#[test]
fn exit_codes_round_trip() {
    for exit in ExitCode::ALL {
        assert_eq!(ExitCode::from_code(i32::from(exit.code())), Some(exit));
        assert!(!exit.meaning().is_empty() && !exit.remedy().is_empty());
    }
    assert_eq!(ExitCode::from_code(3), None);
}

#[test]
fn a_process_without_a_supervisor_gets_an_error() {
    assert!(matches!(mareedb_ipc::Inheritance::from_env(), Err(InheritError::Missing)));
}
