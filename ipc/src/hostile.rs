//! Tests with shared memory that a faulty peer has overwritten. The other end must return `Corrupt` and must never
//! panic, loop forever or read out of bounds.

use crate::doorbell::Doorbell;
use crate::inherit::Manifest;
use crate::mapping::{Mapping, read_only, sealed_memfd};
use crate::memory::{ExtraFds, NodeMemory};
use crate::receiver::Receiver;
use crate::ring::{AT_GENERATION, AT_HEAD, AT_MAGIC, AT_TAIL, HEADER_BYTES, Ring, RingError};
use crate::sender::Sender;
use crate::status_page::{Cell, SLOT_BYTES, STATUS_PAGE_BYTES, StatusPageReader, StatusPageWriter};
use crate::testing::{NodeInProcess, parse_inheritance, receive_from_image};
use crate::topology::{Channel, LinkId, RingSizes, Role, Topology};
use crate::wire::RandomId;
use nix::sys::eventfd::{EfdFlags, EventFd};
use proptest::prelude::*;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::Ordering;

const CAPACITY: u64 = 4096;
const BYTES: usize = HEADER_BYTES + 4096;
const LINK: LinkId = LinkId { from: Role::Consensus, to: Role::Storage, channel: Channel::Log(0) };

/// A ring whose memory a test can overwrite, as a faulty peer would.
struct TestRing {
    fd: OwnedFd,
    map: Mapping,
    generation: RandomId,
}
impl TestRing {
    fn new() -> TestRing {
        let fd = sealed_memfd(c"test-ring", BYTES as u64).unwrap();
        let map = Mapping::new(&fd, BYTES, true).unwrap();
        let generation = RandomId::generate();
        Ring::format(&map, generation);
        TestRing { fd, map, generation }
    }
    fn open(&self) -> Result<Ring, RingError> {
        let map = Mapping::new(&self.fd, BYTES, true).unwrap();
        Ring::open(map, LINK, CAPACITY, self.generation)
    }
    fn doorbell() -> Arc<Doorbell> {
        let event = EventFd::from_value_and_flags(0, EfdFlags::EFD_NONBLOCK).unwrap();
        Arc::new(Doorbell::new(event.into()))
    }
    fn sender(&self) -> Result<Sender, RingError> {
        Sender::attach(self.open()?, TestRing::doorbell(), true)
    }
    fn receiver(&self) -> Result<Receiver, RingError> {
        Receiver::attach(self.open()?, TestRing::doorbell())
    }
    fn overwrite(&self, at: usize, value: u64) {
        self.map.word(at).store(value, Ordering::Release);
    }
}

/// Asserts that `result` reports a corrupt link and attributes it to `role`.
fn assert_blames<T: std::fmt::Debug>(result: Result<T, RingError>, role: Role) {
    match result {
        Err(RingError::Corrupt { link, blame, .. }) => assert_eq!((link, blame), (LINK, role)),
        other => panic!("RING-3: {other:?}"),
    }
}

fn word() -> impl Strategy<Value = u64> {
    prop_oneof![
        any::<u64>(),
        0u64..10_000,
        (0u64..1300).prop_map(|n| n * 8),
        (0u64..5000).prop_map(|n| u64::MAX - n),
        (0u64..5000).prop_map(|n| (1 << 62) + n),
    ]
}

/// A regular ring operation, or a corruption by a faulty peer.
#[derive(Clone, Debug)]
enum Step {
    Overwrite(usize, u64),
    Scribble(usize, Vec<u8>),
    Send(usize),
    Publish,
    Receive,
    Release,
    Arm,
    Progress,
    Sender,
    Receiver,
}

fn step() -> impl Strategy<Value = Step> {
    let at = prop_oneof![Just(AT_TAIL), Just(AT_HEAD), (0usize..1024).prop_map(|n| n * 8)];
    let bytes = prop::collection::vec(any::<u8>(), 1..40);
    prop_oneof![
        2 => (at, word()).prop_map(|(at, value)| Step::Overwrite(at, value)),
        1 => (HEADER_BYTES..BYTES - 40, bytes).prop_map(|(at, bytes)| Step::Scribble(at, bytes)),
        6 => (0usize..1100).prop_map(Step::Send),
        4 => Just(Step::Publish),
        6 => Just(Step::Receive),
        3 => Just(Step::Release),
        2 => Just(Step::Arm),
        2 => Just(Step::Progress),
        1 => Just(Step::Sender),
        1 => Just(Step::Receiver),
    ]
}

/// Converts `result` to an `Option`, and panics on errors that a corrupt ring must not produce.
fn ok_or_typed_error<T>(result: Result<T, RingError>) -> Option<T> {
    match result {
        Ok(value) => Some(value),
        Err(RingError::Corrupt { link, blame, .. }) => {
            assert_eq!(link, LINK);
            assert!([Role::Consensus, Role::Storage, Role::Supervisor].contains(&blame));
            None
        }
        Err(RingError::TooLarge { .. }) => None,
        Err(other) => panic!("{other}"),
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    fn ring_3_scribbled_memory_is_an_error_and_never_a_panic(steps in prop::collection::vec(step(), 1..80)) {
        let ring = TestRing::new();
        let mut tx = ring.sender().ok();
        let mut rx = ring.receiver().ok();
        for step in steps {
            match step {
                Step::Overwrite(at, value) => ring.overwrite(at, value),
                Step::Scribble(at, bytes) => ring.map.write(at, &bytes),
                Step::Sender => tx = ok_or_typed_error(ring.sender()),
                Step::Receiver => rx = ok_or_typed_error(ring.receiver()),
                Step::Send(len) => if let Some(tx) = &mut tx {
                    ok_or_typed_error(tx.try_send_encoded(&vec![7; len]));
                    ok_or_typed_error(tx.used());
                },
                Step::Publish => if let Some(tx) = &mut tx {
                    tx.publish();
                },
                Step::Progress => if let Some(tx) = &mut tx {
                    let seen = ok_or_typed_error(tx.head()).unwrap_or(0);
                    ok_or_typed_error(tx.arm_progress(seen));
                },
                Step::Receive => if let Some(rx) = &mut rx
                    && let Some(Some((bytes, end))) = ok_or_typed_error(rx.try_recv_encoded())
                {
                    prop_assert!(bytes.len() <= 1024 && end == rx.cursor());
                },
                Step::Release => if let Some(rx) = &mut rx {
                    let upto = rx.cursor();
                    rx.release(upto);
                },
                Step::Arm => if let Some(rx) = &mut rx {
                    ok_or_typed_error(rx.arm());
                },
            }
        }
    }

    /// Receives from an arbitrary memory image, as the fuzzer does.
    #[test]
    fn ring_3_any_memory_image_yields_records_or_an_error(
        tail in word(), head in word(), data in prop::collection::vec(any::<u8>(), 0..6000),
    ) {
        let _records_or_error = receive_from_image(tail, head, &data);
    }

    /// A change to any byte of a record is detected.
    #[test]
    fn ring_3_a_changed_byte_is_detected(len in 0usize..1000, at in 0usize..1016, flip in 1u8..=255) {
        let ring = TestRing::new();
        let mut tx = ring.sender().unwrap();
        tx.try_send_encoded(&vec![0x5a; len]).unwrap();
        tx.publish();
        let at = HEADER_BYTES + at % (16 + len);
        let mut byte = [0];
        ring.map.read(at, &mut byte);
        ring.map.write(at, &[byte[0] ^ flip]);
        assert_blames(ring.receiver().unwrap().try_recv_encoded(), Role::Consensus);
    }

    /// Parses arbitrary values of the environment variable.
    #[test]
    fn arbitrary_text_is_rejected_as_a_manifest(text in ".*", bytes in prop::collection::vec(any::<u8>(), 0..300)) {
        let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        prop_assert!(parse_inheritance(&text).is_err());
        prop_assert!(parse_inheritance(&hex).is_err());
    }

    /// Parses a valid manifest after truncating it or changing one digit.
    #[test]
    fn parsing_a_corrupt_manifest_never_panics(at in any::<prop::sample::Index>(), digit in 0u8..16, truncate in any::<bool>()) {
        let mut text = manifest().to_text();
        let at = at.index(text.len());
        if truncate {
            text.truncate(at);
        } else {
            text.replace_range(at..=at, &format!("{digit:x}"));
        }
        let _result = parse_inheritance(&text);
    }

    /// BOARD-2: whichever byte of the newest slot is corrupted, the reader gets the previous or the newest value.
    #[test]
    fn board_2_a_torn_slot_preserves_the_previous_value(at in 0usize..120, value in any::<u8>()) {
        let fd = sealed_memfd(c"test-board", STATUS_PAGE_BYTES as u64).unwrap();
        let map = Mapping::new(&fd, STATUS_PAGE_BYTES, true).unwrap();
        let writer = StatusPageWriter::new(Mapping::new(&fd, STATUS_PAGE_BYTES, true).unwrap());
        let reader = StatusPageReader::new(Mapping::new(read_only(&fd).unwrap(), STATUS_PAGE_BYTES, false).unwrap());
        let (old, new, next) = ("o".repeat(100), "n".repeat(100), "x".repeat(100));
        writer.put(Cell::ExitReason, &old);
        writer.put(Cell::ExitReason, &new);
        // Sequence number 1 is in the second slot, and 2 is in the first.
        map.write(4096 + at, &[value]);
        let seen: String = reader.read(Cell::ExitReason).unwrap();
        prop_assert!(seen == old || seen == new);
        // A restarted writer does not overwrite the surviving value.
        let successor = StatusPageWriter::new(Mapping::new(&fd, STATUS_PAGE_BYTES, true).unwrap());
        prop_assert_eq!(reader.read::<String>(Cell::ExitReason).unwrap(), seen);
        successor.put(Cell::ExitReason, &next);
        let seen: String = reader.read(Cell::ExitReason).unwrap();
        let huge = at < 8 && seen != next;
        prop_assert!(seen == next || huge);
    }
}

fn manifest() -> Manifest {
    memory().manifest(Role::Gateway, &ExtraFds::default())
}

fn memory() -> NodeMemory {
    let topology = Topology { shards: 2, readers: 2, workers: 0, sizes: RingSizes::uniform(CAPACITY) };
    NodeMemory::create(topology, "{}", RandomId::generate()).unwrap()
}

#[test]
fn ring_3_corruption_is_attributed_to_the_writer() {
    for tail in [8u64, 4096 + 8, 1 << 40, 4, u64::MAX, (1 << 62) + 8] {
        let ring = TestRing::new();
        let mut rx = ring.receiver().unwrap();
        ring.overwrite(AT_TAIL, tail);
        if tail == 8 {
            assert_blames(rx.try_recv_encoded(), Role::Consensus); // half a record header
        } else {
            assert_blames(rx.try_recv_encoded(), Role::Consensus);
            assert_blames(rx.arm(), Role::Consensus);
            assert_blames(ring.receiver().map(|_| ()), Role::Consensus);
        }
    }
    for head in [8u64, 4, u64::MAX] {
        let ring = TestRing::new();
        let mut tx = ring.sender().unwrap();
        ring.overwrite(AT_HEAD, head);
        assert_blames(tx.head(), Role::Storage);
        assert_blames(tx.arm_progress(0), Role::Storage);
        assert_blames(ring.sender().map(|_| ()), Role::Storage);
    }
    // A position that moves backwards also counts as corruption.
    let ring = TestRing::new();
    let mut tx = ring.sender().unwrap();
    let mut rx = ring.receiver().unwrap();
    tx.try_send_encoded(b"message").unwrap();
    tx.publish();
    let (_, end) = rx.try_recv_encoded().unwrap().unwrap();
    rx.release(end);
    tx.head().unwrap();
    ring.overwrite(AT_HEAD, 0);
    assert_blames(tx.head(), Role::Storage);
    ring.overwrite(AT_TAIL, 0);
    assert_blames(rx.tail(), Role::Consensus);
}

#[test]
fn ring_3_a_record_from_an_earlier_lap_is_rejected() {
    let ring = TestRing::new();
    let mut tx = ring.sender().unwrap();
    let mut rx = ring.receiver().unwrap();
    for _ in 0..4 {
        tx.try_send_encoded(&[1; 1008]).unwrap();
    }
    tx.publish();
    while let Some((_, end)) = rx.try_recv_encoded().unwrap() {
        rx.release(end);
    }
    // Advance the tail by one lap without writing new records.
    ring.overwrite(AT_TAIL, 2 * CAPACITY);
    assert_blames(rx.try_recv_encoded(), Role::Consensus);
}

#[test]
fn ring_4_memory_of_another_generation_is_rejected() {
    let ring = TestRing::new();
    ring.overwrite(AT_GENERATION, 0);
    assert_blames(ring.open().map(|_| ()), Role::Supervisor);
    let ring = TestRing::new();
    ring.overwrite(AT_MAGIC, 0);
    assert_blames(ring.open().map(|_| ()), Role::Supervisor);
}

#[test]
fn positions_near_the_maximum_are_valid() {
    let ring = TestRing::new();
    let at = (1 << 62) - CAPACITY * 2;
    ring.overwrite(AT_HEAD, at);
    ring.overwrite(AT_TAIL, at);
    let mut tx = ring.sender().unwrap();
    let mut rx = ring.receiver().unwrap();
    for _ in 0..8 {
        tx.try_send_encoded(&[3; 100]).unwrap().unwrap();
        tx.publish();
        let (bytes, end) = rx.try_recv_encoded().unwrap().unwrap();
        assert_eq!(bytes[..], [3; 100]);
        rx.release(end);
    }
}

#[test]
fn ring_7_attach_increments_the_counter_even_if_it_is_corrupt() {
    let ring = TestRing::new();
    assert_eq!(ring.sender().unwrap().attachment(), 1);
    assert_eq!(ring.sender().unwrap().attachment(), 2);
    assert_eq!(ring.receiver().unwrap().attachment(), 1);
    ring.overwrite(crate::ring::AT_SENDER_ATTACHMENT, u64::MAX);
    ring.sender().unwrap();
}

#[test]
fn unsealed_or_wrongly_sized_memory_is_rejected() {
    use nix::sys::memfd::{MFdFlags, memfd_create};
    let open = std::fs::File::from(memfd_create(c"open", MFdFlags::MFD_ALLOW_SEALING).unwrap());
    open.set_len(BYTES as u64).unwrap();
    assert!(Mapping::new(&open, BYTES, true).is_err());
    let sealed = sealed_memfd(c"sealed", BYTES as u64).unwrap();
    assert!(Mapping::new(&sealed, BYTES * 2, true).is_err());
    assert!(Mapping::new(&sealed, BYTES / 2, true).is_err());
}

#[test]
fn board_1_only_the_owner_can_write() {
    let fd = sealed_memfd(c"test-board", STATUS_PAGE_BYTES as u64).unwrap();
    let others = read_only(&fd).unwrap();
    assert!(Mapping::new(&others, STATUS_PAGE_BYTES, true).is_err());
    assert!(nix::unistd::write(&others, b"x").is_err());
}

#[test]
fn board_2_a_crash_during_put_preserves_the_previous_value() {
    let fd = sealed_memfd(c"test-board", STATUS_PAGE_BYTES as u64).unwrap();
    let map = Mapping::new(&fd, STATUS_PAGE_BYTES, true).unwrap();
    let writer = || StatusPageWriter::new(Mapping::new(&fd, STATUS_PAGE_BYTES, true).unwrap());
    let reader = StatusPageReader::new(Mapping::new(&fd, STATUS_PAGE_BYTES, false).unwrap());
    writer().put(Cell::ExitReason, "first");
    writer().put(Cell::ExitReason, "second");
    let read = || reader.read::<String>(Cell::ExitReason);
    assert_eq!(read().as_deref(), Some("second"));
    // The third put uses the second slot. Simulate a writer that invalidates it, fills part of it and crashes.
    let slot = 4096 + SLOT_BYTES;
    map.word(slot).store(0, Ordering::Release);
    assert_eq!(read().as_deref(), Some("second"));
    map.write(slot + 8, &[200, 0, 0, 0, 1, 2, 3, 4, 5]);
    assert_eq!(read().as_deref(), Some("second"));
    writer().put(Cell::ExitReason, "third");
    assert_eq!(read().as_deref(), Some("third"));
    // With the maximum sequence number, later values may be lost, but nothing panics.
    map.word(slot).store(u64::MAX, Ordering::Release);
    writer().put(Cell::ExitReason, "fourth");
    assert!(read().is_some());
}

#[test]
fn a_long_exit_reason_is_truncated() {
    let node = NodeInProcess::small("{}");
    let storage = node.attach(Role::Storage);
    // A two-byte character straddles the size limit.
    let long = format!("x{}", "é".repeat(5000));
    storage.status_page().set_exit_reason(&long);
    let gateway = node.attach(Role::Gateway);
    let reason: String = gateway.peer_status_page(Role::Storage).read(Cell::ExitReason).unwrap();
    assert!(reason.len() > 4000 && long.starts_with(&reason));
}

#[test]
fn attaching_to_a_corrupt_ring_is_reported_on_the_status_page() {
    let node = NodeInProcess::small("{}");
    let manifest = node.memory().manifest(Role::Consensus, &ExtraFds::default());
    let ring = manifest.rings.iter().find(|ring| ring.link == LINK).unwrap();
    node.memory().rings[&ring.link].map.word(AT_TAIL).store(3, Ordering::Release);
    assert!(node.try_attach(Role::Consensus, &ExtraFds::default()).is_err());
    let report: crate::CorruptLink = node.memory().status_page_reader(Role::Consensus).read(Cell::CorruptLink).unwrap();
    assert_eq!((report.link, report.blame), (LINK, Role::Consensus));
}

#[test]
fn an_inconsistent_manifest_is_rejected() {
    let valid = manifest();
    assert_eq!(Manifest::from_text(&valid.to_text()).unwrap(), valid);
    let corruptions: [fn(&mut Manifest); 14] = [
        |m| m.role = Role::Supervisor,
        |m| m.role = Role::Storage,
        |m| m.topology.shards = 0,
        |m| m.topology.readers = 9999,
        |m| m.topology.sizes.log = 5000,
        |m| m.config_bytes = u64::MAX,
        |m| m.config = 2,
        |m| m.status_page = -1,
        |m| m.rings.truncate(1),
        |m| m.rings[0] = m.rings[1].clone(),
        |m| m.doorbells.truncate(1),
        |m| m.doorbells[1].wait = m.doorbells[0].wait,
        |m| m.status_pages.truncate(2),
        |m| m.rest = Some(900),
    ];
    for (number, corrupt) in corruptions.into_iter().enumerate() {
        let mut manifest = valid.clone();
        corrupt(&mut manifest);
        assert!(matches!(Manifest::from_text(&manifest.to_text()), Err(crate::InheritError::Malformed(_))), "{number}");
    }
    assert!(parse_inheritance("").is_err());
    assert!(parse_inheritance("é").is_err());
    assert!(parse_inheritance("+1").is_err());
}

/// The manifest of the largest topology fits within the kernel's size limit for one environment variable.
#[test]
fn the_largest_manifest_fits_into_the_environment() {
    use crate::inherit::{DoorbellFds, RingFd};
    let topology =
        Topology { shards: crate::topology::SHARDS_MAX, readers: crate::topology::SHARDS_MAX, ..memory().topology };
    let fd = i32::MAX;
    for role in Role::DAEMONS {
        let of_role = |link: &LinkId| link.from == role || link.to == role;
        let manifest = Manifest {
            role,
            start: RandomId(u128::MAX),
            topology,
            config: fd,
            config_bytes: u64::MAX,
            rings: topology
                .links()
                .into_iter()
                .filter(of_role)
                .map(|link| RingFd { link, generation: RandomId(u128::MAX), fd })
                .collect(),
            doorbells: topology
                .waiters()
                .into_iter()
                .map(|waiter| DoorbellFds { waiter, ring: fd, wait: (waiter.role() == role).then_some(fd) })
                .collect(),
            status_page: fd,
            status_pages: vec![(role, fd); 3],
            samples: Some(fd),
            rest: Some(fd),
            grpc: Some(fd),
            etcd: Some(fd),
            lock: Some(fd),
        };
        let bytes = manifest.to_text().len();
        assert!(bytes < 128 << 10, "{role}: {bytes}");
    }
}
