//! The supervisor's side of IPC: creates all shared memory and doorbells, and holds them across daemon restarts.

use crate::inherit::{CONFIG_BYTES_MAX, DoorbellFds, Manifest, RingFd};
use crate::mapping::{Mapping, frozen_memfd, read_only, sealed_memfd};
use crate::ring::{AT_HEAD, AT_TAIL, HEADER_BYTES, Ring};
use crate::samples;
use crate::status::LinkUsage;
use crate::status_page::{STATUS_PAGE_BYTES, StatusPageReader, StatusPageWriter};
use crate::topology::{LinkId, Role, Topology, Waiter};
use crate::wire::RandomId;
use nix::sys::eventfd::{EfdFlags, EventFd};
use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::sync::atomic::Ordering;

/// All shared memory of a node.
pub struct NodeMemory {
    pub(crate) topology: Topology,
    pub(crate) start: RandomId,
    pub(crate) config: OwnedFd,
    pub(crate) config_bytes: u64,
    pub(crate) rings: BTreeMap<LinkId, SharedRing>,
    /// The waiting end and the ringing end of each doorbell. For an eventfd, both refer to the same object.
    pub(crate) doorbells: BTreeMap<Waiter, (OwnedFd, OwnedFd)>,
    pub(crate) status_pages: BTreeMap<Role, SharedStatusPage>,
    samples: OwnedFd,
    status_page: StatusPageWriter,
}

pub(crate) struct SharedRing {
    pub(crate) fd: OwnedFd,
    generation: RandomId,
    pub(crate) map: Mapping,
}

pub(crate) struct SharedStatusPage {
    pub(crate) fd: OwnedFd,
    pub(crate) read_only: OwnedFd,
}

/// Descriptors that a daemon inherits in addition to links, doorbells and status pages.
#[derive(Clone, Copy, Debug, Default)]
pub struct ExtraFds {
    /// Listening socket of the REST port.
    pub rest: Option<RawFd>,
    /// Listening socket of the gRPC port.
    pub grpc: Option<RawFd>,
    /// Listening socket of the etcd port.
    pub etcd: Option<RawFd>,
    /// The lock on the data directory.
    pub lock: Option<RawFd>,
}

/// Instructions for passing descriptors to a daemon at exec.
#[derive(Clone, Debug)]
pub struct InheritPlan {
    /// Descriptors whose close-on-exec flag the child clears.
    pub fds: Vec<RawFd>,
    /// Name and value of the environment variable that describes the descriptors.
    pub env: (String, String),
}

impl NodeMemory {
    /// Creates the rings, doorbells and status pages for a topology.
    ///
    /// # Errors
    /// Returns an error if the topology is invalid, the configuration is too large, or memory or descriptors cannot be
    /// allocated.
    pub fn create(topology: Topology, config_json: &str, start: RandomId) -> io::Result<NodeMemory> {
        if let Some(problem) = topology.problem() {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, problem));
        }
        let mut rings = BTreeMap::new();
        for link in topology.links() {
            rings.insert(link, SharedRing::create(&topology, link)?);
        }
        let mut doorbells = BTreeMap::new();
        for waiter in topology.waiters() {
            doorbells.insert(waiter, create_doorbell()?);
        }
        let mut status_pages = BTreeMap::new();
        for role in [Role::Supervisor].into_iter().chain(Role::DAEMONS) {
            let fd = sealed_memfd(c"mareedb-board", STATUS_PAGE_BYTES as u64)?;
            let read_only = read_only(&fd)?;
            status_pages.insert(role, SharedStatusPage { fd, read_only });
        }
        let status_page =
            StatusPageWriter::new(Mapping::new(&status_pages[&Role::Supervisor].fd, STATUS_PAGE_BYTES, true)?);
        if config_json.len() as u64 > CONFIG_BYTES_MAX {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                format!("the configuration is too large: {} bytes", config_json.len()),
            ));
        }
        let config = frozen_memfd(c"mareedb-config", config_json.as_bytes())?;
        Ok(NodeMemory {
            topology,
            start,
            config,
            config_bytes: config_json.len() as u64,
            rings,
            doorbells,
            status_pages,
            samples: sealed_memfd(c"mareedb-samples", samples::memory_bytes())?,
            status_page,
        })
    }

    /// Returns the node's topology.
    pub fn topology(&self) -> &Topology {
        &self.topology
    }

    /// Returns the random id of the supervisor's run.
    pub fn start(&self) -> RandomId {
        self.start
    }

    /// Returns a writer for the supervisor's status page.
    pub fn status_page(&self) -> StatusPageWriter {
        self.status_page.clone()
    }

    /// Returns a reader for the status page of `role`.
    ///
    /// # Panics
    /// Panics if the page cannot be mapped.
    pub fn status_page_reader(&self, role: Role) -> StatusPageReader {
        let map = Mapping::new(&self.status_pages[&role].read_only, STATUS_PAGE_BYTES, false)
            .expect("an existing status page should be mappable");
        StatusPageReader::new(map)
    }

    /// Replaces all rings between two daemons with empty rings of new generations. Both daemons must then be restarted.
    ///
    /// # Errors
    /// Returns an error, and changes nothing, if the memory cannot be allocated.
    pub fn renew_links(&mut self, a: Role, b: Role) -> io::Result<()> {
        let mut fresh = Vec::new();
        for link in self.rings.keys() {
            if (link.from, link.to) == (a, b) || (link.from, link.to) == (b, a) {
                fresh.push((*link, SharedRing::create(&self.topology, *link)?));
            }
        }
        self.rings.extend(fresh);
        Ok(())
    }

    /// Returns the usage of each ring, computed from its head and tail. A corrupt ring is reported as full.
    pub fn usage(&self) -> Vec<LinkUsage> {
        self.rings
            .iter()
            .map(|(link, ring)| {
                let capacity = self.topology.capacity(link.channel);
                // Load the head first. In the opposite order, an advancing head could appear to be past the tail.
                let head = ring.map.word(AT_HEAD).load(Ordering::Acquire);
                let tail = ring.map.word(AT_TAIL).load(Ordering::Acquire);
                LinkUsage { link: *link, capacity, used: tail.checked_sub(head).unwrap_or(capacity).min(capacity) }
            })
            .collect()
    }

    /// Returns the descriptors and the environment variable to pass to a daemon.
    pub fn plan(&self, role: Role, extras: &ExtraFds) -> InheritPlan {
        let manifest = self.manifest(role, extras);
        InheritPlan { fds: manifest.fds(), env: (crate::inherit::ENV.to_owned(), manifest.to_text()) }
    }

    pub(crate) fn manifest(&self, role: Role, extras: &ExtraFds) -> Manifest {
        let rings = self
            .rings
            .iter()
            .filter(|(link, _)| link.from == role || link.to == role)
            .map(|(link, ring)| RingFd { link: *link, generation: ring.generation, fd: ring.fd.as_raw_fd() })
            .collect();
        let doorbells = self
            .doorbells
            .iter()
            .map(|(waiter, (wait, ring))| DoorbellFds {
                waiter: *waiter,
                ring: ring.as_raw_fd(),
                wait: (waiter.role() == role).then(|| wait.as_raw_fd()),
            })
            .collect();
        let status_pages = self
            .status_pages
            .iter()
            .filter(|(owner, _)| **owner != role)
            .map(|(owner, status_page)| (*owner, status_page.read_only.as_raw_fd()))
            .collect();
        Manifest {
            role,
            start: self.start,
            topology: self.topology,
            config: self.config.as_raw_fd(),
            config_bytes: self.config_bytes,
            rings,
            doorbells,
            status_page: self.status_pages[&role].fd.as_raw_fd(),
            status_pages,
            samples: (role == Role::Gateway).then(|| self.samples.as_raw_fd()),
            rest: extras.rest,
            grpc: extras.grpc,
            etcd: extras.etcd,
            lock: extras.lock,
        }
    }
}

impl SharedRing {
    fn create(topology: &Topology, link: LinkId) -> io::Result<SharedRing> {
        let bytes = HEADER_BYTES as u64 + topology.capacity(link.channel);
        let fd = sealed_memfd(c"mareedb-ring", bytes)?;
        let len = usize::try_from(bytes).map_err(io::Error::other)?;
        let map = Mapping::new(&fd, len, true)?;
        map.exclude_from_core_dumps();
        // RING-4: each generation belongs to exactly one memory region.
        let generation = RandomId::generate();
        Ring::format(&map, generation);
        Ok(SharedRing { fd, generation, map })
    }
}

fn create_doorbell() -> io::Result<(OwnedFd, OwnedFd)> {
    let wait: OwnedFd = EventFd::from_value_and_flags(0, EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK)?.into();
    let ring = wait.try_clone()?;
    Ok((wait, ring))
}
