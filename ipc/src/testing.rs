//! A node's shared memory within a single process, for daemon tests. Attaching a role again simulates a restart of that
//! daemon on the same memory.

use crate::doorbell::Doorbell;
use crate::inherit::Manifest;
use crate::inherit::{InheritError, Inheritance};
use crate::mapping::{Mapping, sealed_memfd};
use crate::memory::{ExtraFds, NodeMemory};
use crate::receiver::Receiver;
use crate::ring::{AT_HEAD, AT_TAIL, HEADER_BYTES, Ring, RingError};
use crate::status::LinkUsage;
use crate::status_page::{Cell, SLOT_BYTES, STATUS_PAGE_BYTES, StatusPageReader, StatusPageWriter, slot_at};
use crate::topology::{Channel, LinkId, RingSizes, Role, Topology};
use crate::wire::RandomId;
use bytes::Bytes;
use nix::sys::eventfd::{EfdFlags, EventFd};
use std::io;
use std::os::fd::{BorrowedFd, RawFd};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The links, status pages and doorbells of a node, without its processes.
pub struct NodeInProcess {
    memory: NodeMemory,
}

impl NodeInProcess {
    /// Creates the shared memory for a topology.
    ///
    /// # Panics
    /// Panics if the topology is invalid or the memory cannot be allocated.
    pub fn new(topology: Topology, config_json: &str) -> NodeInProcess {
        NodeInProcess {
            memory: NodeMemory::create(topology, config_json, RandomId::generate())
                .expect("cannot create shared memory"),
        }
    }

    /// Creates a node with one shard, one reader and small rings.
    pub fn small(config_json: &str) -> NodeInProcess {
        NodeInProcess::new(
            Topology { shards: 1, readers: 1, workers: 0, sizes: RingSizes::uniform(1 << 20) },
            config_json,
        )
    }

    /// Attaches as a daemon. Drop the resources from any earlier attach of the same role first.
    ///
    /// # Panics
    /// Panics if a ring is corrupt. See [`NodeInProcess::try_attach`].
    pub fn attach(&self, role: Role) -> Inheritance {
        self.try_attach(role, &ExtraFds::default()).unwrap_or_else(|error| panic!("{error}"))
    }

    /// Attaches as a daemon, duplicating any listening sockets or lock in `extras`.
    ///
    /// # Errors
    /// Returns an error if a ring is corrupt.
    pub fn try_attach(&self, role: Role, extras: &ExtraFds) -> Result<Inheritance, InheritError> {
        let manifest = self.memory.manifest(role, extras);
        let duplicate = |fd: RawFd| {
            // SAFETY: the descriptors come from `self.memory` and the caller's `extras`, and stay open during this
            // call.
            let borrowed = unsafe { BorrowedFd::borrow_raw(fd) };
            borrowed.try_clone_to_owned().expect("cannot duplicate descriptor")
        };
        Inheritance::assemble(&manifest, duplicate)
    }

    /// See [`NodeMemory::renew_links`].
    ///
    /// # Errors
    /// Returns an error if the memory cannot be allocated.
    pub fn renew_links(&mut self, a: Role, b: Role) -> io::Result<()> {
        self.memory.renew_links(a, b)
    }

    /// See [`NodeMemory::usage`].
    pub fn usage(&self) -> Vec<LinkUsage> {
        self.memory.usage()
    }

    /// Returns the supervisor's side of the shared memory.
    pub fn memory(&self) -> &NodeMemory {
        &self.memory
    }
}

/// Parses the environment variable that a daemon inherits, without touching any descriptor. Used for fuzzing.
///
/// # Errors
/// Returns an error if `text` is not a valid manifest.
pub fn parse_inheritance(text: &str) -> Result<(), InheritError> {
    Manifest::from_text(text).map(|_| ())
}

/// Receives all records from a 4 KiB ring with the given tail, head and data. Used for fuzzing.
///
/// # Errors
/// Returns an error if the ring is corrupt.
///
/// # Panics
/// Panics if the memory cannot be allocated.
pub fn receive_from_image(tail: u64, head: u64, data: &[u8]) -> Result<Vec<Bytes>, RingError> {
    const CAPACITY: usize = 4096;
    let len = HEADER_BYTES + CAPACITY;
    let fd = sealed_memfd(c"image", len as u64).expect("cannot create shared memory");
    let map = || Mapping::new(&fd, len, true).expect("cannot map shared memory");
    let generation = RandomId(1);
    let image = map();
    Ring::format(&image, generation);
    image.write(HEADER_BYTES, &data[..data.len().min(CAPACITY)]);
    image.word(AT_TAIL).store(tail, Ordering::Release);
    image.word(AT_HEAD).store(head, Ordering::Release);
    let link = LinkId { from: Role::Consensus, to: Role::Storage, channel: Channel::Log(0) };
    let event = EventFd::from_value_and_flags(0, EfdFlags::EFD_NONBLOCK | EfdFlags::EFD_CLOEXEC)
        .expect("cannot create eventfd");
    let doorbell = Arc::new(Doorbell::new(event.into()));
    let ring = Ring::open(map(), link, CAPACITY as u64, generation)?;
    let mut receiver = Receiver::attach(ring, doorbell)?;
    let mut records = Vec::new();
    while let Some((bytes, end)) = receiver.try_recv_encoded()? {
        records.push(bytes);
        receiver.release(end);
    }
    Ok(records)
}

/// Reads a status page cell whose two slots hold the given sequence numbers and bytes, then writes to the cell as its
/// owner would. Used for fuzzing.
///
/// # Panics
/// Panics if the memory cannot be allocated.
pub fn read_from_slots(slots: [(u64, &[u8]); 2]) -> Option<String> {
    let fd = sealed_memfd(c"image", STATUS_PAGE_BYTES as u64).expect("cannot create shared memory");
    let map = || Mapping::new(&fd, STATUS_PAGE_BYTES, true).expect("cannot map shared memory");
    let image = map();
    for (slot, (sequence, bytes)) in (0..).zip(slots) {
        // The exit reason is the first cell.
        let at = slot_at(0, slot);
        image.write(at + 8, &bytes[..bytes.len().min(SLOT_BYTES - 8)]);
        image.word(at).store(sequence, Ordering::Release);
    }
    let value = StatusPageReader::new(map()).read(Cell::ExitReason);
    StatusPageWriter::new(map()).put(Cell::ExitReason, "next");
    value
}

/// Decodes hexadecimal digits, ignoring all other characters.
///
/// # Panics
/// Panics if the number of digits is odd.
pub fn hex(text: &str) -> Vec<u8> {
    let digits: Vec<u32> = text.chars().filter_map(|c| c.to_digit(16)).collect();
    assert!(digits.len().is_multiple_of(2), "{text}");
    let byte = |pair: &[u32]| u8::try_from(pair[0] << 4 | pair[1]).expect("two hex digits should fit into a byte");
    digits.chunks(2).map(byte).collect()
}
