//! The resources that a daemon inherits from the supervisor at exec: rings, doorbells, status pages and the
//! configuration. Each is claimed once.

use crate::doorbell::Doorbell;
use crate::mapping::Mapping;
use crate::receiver::Receiver;
use crate::ring::{HEADER_BYTES, Ring, RingError};
use crate::samples::SampleStore;
use crate::sender::Sender;
use crate::status_page::{Gauge, STATUS_PAGE_BYTES, StatusPageReader, StatusPageWriter};
use crate::topology::{Channel, LinkId, Role, Topology, Waiter};
use crate::wire::{RandomId, decode, encode};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::fs::FileExt;
use std::sync::Arc;

/// The environment variable whose presence makes the executable run as a daemon.
pub const ENV: &str = "MAREEDB_INHERIT";
/// Maximum size of an inherited configuration, in bytes.
pub(crate) const CONFIG_BYTES_MAX: u64 = 1 << 20;

/// An error while claiming inherited resources.
#[derive(Debug, thiserror::Error)]
pub enum InheritError {
    /// The variable is not set: this process was not started by a supervisor.
    #[error("{ENV} is not set: daemons must be started by maree-db-server, not manually")]
    Missing,
    /// The variable's value is malformed.
    #[error("{ENV} is malformed: {0}")]
    Malformed(String),
    /// A descriptor does not match its description in the variable.
    #[error("{resource}: {source}")]
    Descriptor {
        /// The expected ring, status page or file.
        resource: String,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// A ring is corrupt.
    #[error(transparent)]
    Ring(#[from] RingError),
}

/// The content of the [`ENV`] variable. Descriptor numbers are those of the child process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Manifest {
    pub(crate) role: Role,
    pub(crate) start: RandomId,
    pub(crate) topology: Topology,
    pub(crate) config: RawFd,
    pub(crate) config_bytes: u64,
    pub(crate) rings: Vec<RingFd>,
    pub(crate) doorbells: Vec<DoorbellFds>,
    pub(crate) status_page: RawFd,
    pub(crate) status_pages: Vec<(Role, RawFd)>,
    /// The memfd in which gatewayd stores its samples.
    pub(crate) samples: Option<RawFd>,
    pub(crate) rest: Option<RawFd>,
    pub(crate) grpc: Option<RawFd>,
    pub(crate) etcd: Option<RawFd>,
    pub(crate) lock: Option<RawFd>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RingFd {
    pub(crate) link: LinkId,
    pub(crate) generation: RandomId,
    pub(crate) fd: RawFd,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DoorbellFds {
    pub(crate) waiter: Waiter,
    pub(crate) ring: RawFd,
    pub(crate) wait: Option<RawFd>,
}

impl Manifest {
    /// Returns the postcard encoding in hexadecimal.
    pub(crate) fn to_text(&self) -> String {
        encode(self).iter().map(|byte| format!("{byte:02x}")).collect()
    }

    pub(crate) fn from_text(text: &str) -> Result<Manifest, InheritError> {
        let malformed = |reason: &str| InheritError::Malformed(reason.to_owned());
        if !text.len().is_multiple_of(2) || !text.is_ascii() {
            return Err(malformed("expected pairs of hexadecimal digits"));
        }
        let bytes: Option<Vec<u8>> =
            (0..text.len()).step_by(2).map(|at| u8::from_str_radix(&text[at..at + 2], 16).ok()).collect();
        let bytes = bytes.ok_or_else(|| malformed("expected pairs of hexadecimal digits"))?;
        let manifest: Manifest = decode(&bytes).map_err(|error| InheritError::Malformed(error.to_string()))?;
        manifest.check()?;
        Ok(manifest)
    }

    /// Checks that the manifest lists exactly the resources that the topology assigns to this role, so that the daemon
    /// cannot find one missing later.
    fn check(&self) -> Result<(), InheritError> {
        let malformed = |reason: String| Err(InheritError::Malformed(reason));
        if let Some(problem) = self.topology.problem() {
            return malformed(problem);
        }
        if self.role == Role::Supervisor {
            return malformed("the supervisor is not a daemon role".into());
        }
        if self.config_bytes > CONFIG_BYTES_MAX {
            return malformed(format!("the configuration is too large: {} bytes", self.config_bytes));
        }
        let of_role = |link: &LinkId| link.from == self.role || link.to == self.role;
        let expected: BTreeSet<LinkId> = self.topology.links().into_iter().collect();
        let actual: Vec<LinkId> = self.rings.iter().map(|ring| ring.link).collect();
        if !is_exactly(actual, expected.into_iter().filter(of_role).collect()) {
            return malformed("the rings do not match the role and topology".into());
        }
        let actual = self.doorbells.iter().map(|doorbell| doorbell.waiter).collect();
        let waiting = |doorbell: &DoorbellFds| doorbell.wait.is_some() == (doorbell.waiter.role() == self.role);
        if !is_exactly(actual, self.topology.waiters().into_iter().collect()) || !self.doorbells.iter().all(waiting) {
            return malformed("the doorbells do not match the role and topology".into());
        }
        let actual = self.status_pages.iter().map(|(owner, _)| *owner).collect();
        let mut others: BTreeSet<Role> = Role::DAEMONS.into_iter().collect();
        others.insert(Role::Supervisor);
        others.remove(&self.role);
        if !is_exactly(actual, others) {
            return malformed("expected one status page for each other process".into());
        }
        let has_listener = self.rest.or(self.grpc).or(self.etcd).is_some();
        if has_listener && (self.rest.is_none() || self.grpc.is_none() || self.role != Role::Gateway) {
            return malformed("listening sockets must be passed together, and only to gatewayd".into());
        }
        if self.samples.is_some() != (self.role == Role::Gateway) {
            return malformed("the sample store must be passed to gatewayd and to no other daemon".into());
        }
        let mut fds = self.fds();
        let count = fds.len();
        fds.sort_unstable();
        fds.dedup();
        if fds.len() != count || fds.first().is_some_and(|fd| *fd <= 2) {
            return malformed("a descriptor is listed twice or is below 3".into());
        }
        Ok(())
    }

    /// Returns all descriptors in the manifest.
    pub(crate) fn fds(&self) -> Vec<RawFd> {
        let mut fds = vec![self.config, self.status_page];
        fds.extend(self.rings.iter().map(|ring| ring.fd));
        fds.extend(
            self.doorbells.iter().flat_map(|doorbell| [Some(doorbell.ring), doorbell.wait].into_iter().flatten()),
        );
        fds.extend(self.status_pages.iter().map(|(_, fd)| *fd));
        fds.extend([self.samples, self.rest, self.grpc, self.etcd, self.lock].into_iter().flatten());
        fds
    }
}

/// Returns whether `actual` contains each element of `expected` exactly once, and nothing else.
fn is_exactly<T: Ord>(actual: Vec<T>, expected: BTreeSet<T>) -> bool {
    actual.len() == expected.len() && actual.into_iter().collect::<BTreeSet<T>>() == expected
}

/// The listening sockets.
pub struct Listeners {
    /// The REST socket.
    pub rest: OwnedFd,
    /// The gRPC socket, which also accepts peer connections.
    pub grpc: OwnedFd,
    /// The socket of the etcd API, if it is enabled.
    pub etcd: Option<OwnedFd>,
}

type Doorbells = BTreeMap<Waiter, Doorbell>;
type Ringers = BTreeMap<Waiter, Arc<Doorbell>>;
type Senders = BTreeMap<(Role, Channel), Sender>;
type Receivers = BTreeMap<(Role, Channel), Receiver>;

/// Everything that a daemon inherits.
pub struct Inheritance {
    role: Role,
    start: RandomId,
    topology: Topology,
    config: String,
    senders: Senders,
    receivers: Receivers,
    doorbells: Doorbells,
    ringers: Ringers,
    status_page: StatusPageWriter,
    status_pages: BTreeMap<Role, StatusPageReader>,
    samples: Option<SampleStore>,
    listeners: Option<Listeners>,
    /// Held for the lifetime of the process, so that the data directory stays locked even if the supervisor dies first.
    _lock: Option<OwnedFd>,
}

impl Inheritance {
    /// Returns whether this process was started as a daemon.
    pub fn present() -> bool {
        std::env::var_os(ENV).is_some()
    }

    /// Takes ownership of the resources that the supervisor passed to this process.
    ///
    /// Call this at the start of `main`, before spawning any thread. It removes the environment variable, so it
    /// succeeds only once.
    ///
    /// # Errors
    /// Returns an error if the variable is not set or does not match the descriptors, or if a ring is corrupt. A
    /// corrupt ring is also reported on this daemon's status page ([`crate::Cell::CorruptLink`]).
    pub fn from_env() -> Result<Inheritance, InheritError> {
        let text = std::env::var_os(ENV).ok_or(InheritError::Missing)?;
        // SAFETY: a daemon's `main` calls this first, so no other thread reads the environment yet. The allocator's own
        // thread does not read it.
        unsafe { std::env::remove_var(ENV) };
        let manifest = Manifest::from_text(&text.to_string_lossy())?;
        for fd in manifest.fds() {
            // SAFETY: `fcntl` only returns an error if `fd` is not open. The flag keeps the daemon from passing
            // inherited descriptors on.
            if unsafe { libc::fcntl(fd, libc::F_SETFD, libc::FD_CLOEXEC) } < 0 {
                return Err(InheritError::Descriptor {
                    resource: format!("descriptor {fd}"),
                    source: io::Error::last_os_error(),
                });
            }
        }
        // SAFETY: each descriptor is open, was passed to this process for this purpose and appears once in the
        // manifest. Nothing else owns it, because this function runs once and before any other code.
        let take_fd = |fd: RawFd| unsafe { OwnedFd::from_raw_fd(fd) };
        Inheritance::assemble(&manifest, take_fd)
    }

    pub(crate) fn assemble(
        manifest: &Manifest,
        mut take_fd: impl FnMut(RawFd) -> OwnedFd,
    ) -> Result<Inheritance, InheritError> {
        let status_page = take_fd(manifest.status_page);
        let status_page = Mapping::new(status_page.as_fd(), STATUS_PAGE_BYTES, true)
            .map_err(descriptor_error("own status page".into()))?;
        let status_page = StatusPageWriter::new(status_page);
        let (doorbells, ringers) = take_doorbells(manifest, &mut take_fd);
        let (senders, receivers) = take_rings(manifest, &ringers, &mut take_fd).inspect_err(|error| {
            if let InheritError::Ring(error) = error {
                report_corrupt_link(&status_page, error);
            }
        })?;
        let mut status_pages = BTreeMap::new();
        for (owner, fd) in &manifest.status_pages {
            let fd = take_fd(*fd);
            let map = Mapping::new(fd.as_fd(), STATUS_PAGE_BYTES, false)
                .map_err(descriptor_error(format!("status page of {owner}")))?;
            status_pages.insert(*owner, StatusPageReader::new(map));
        }
        let config = read_config(take_fd(manifest.config), manifest.config_bytes)?;
        let listeners = match (manifest.rest, manifest.grpc) {
            (Some(rest), Some(grpc)) => {
                Some(Listeners { rest: take_fd(rest), grpc: take_fd(grpc), etcd: manifest.etcd.map(&mut take_fd) })
            }
            _ => None,
        };
        let samples = manifest.samples.map(|fd| SampleStore::new(take_fd(fd)));
        Ok(Inheritance {
            role: manifest.role,
            start: manifest.start,
            topology: manifest.topology,
            config,
            senders,
            receivers,
            doorbells,
            ringers,
            status_page,
            status_pages,
            samples,
            listeners,
            _lock: manifest.lock.map(take_fd),
        })
    }

    /// Returns the role of this daemon.
    pub fn role(&self) -> Role {
        self.role
    }
    /// Returns the random id of the supervisor's run. It changes whenever the node restarts.
    pub fn start(&self) -> RandomId {
        self.start
    }
    /// Returns the node's topology.
    pub fn topology(&self) -> &Topology {
        &self.topology
    }
    /// Returns the configuration as JSON.
    pub fn config_json(&self) -> &str {
        &self.config
    }

    /// Takes the producer end of a ring.
    ///
    /// # Panics
    /// Panics if the ring does not exist or its sender was already taken.
    pub fn sender(&mut self, to: Role, channel: Channel) -> Sender {
        self.senders
            .remove(&(to, channel))
            .unwrap_or_else(|| panic!("the sender to {to} on {channel} does not exist or was already taken"))
    }

    /// Takes the consumer end of a ring.
    ///
    /// # Panics
    /// Panics if the ring does not exist or its receiver was already taken.
    pub fn receiver(&mut self, from: Role, channel: Channel) -> Receiver {
        self.receivers
            .remove(&(from, channel))
            .unwrap_or_else(|| panic!("the receiver from {from} on {channel} does not exist or was already taken"))
    }

    /// Takes the waiting end of one of this daemon's doorbells.
    ///
    /// # Panics
    /// Panics if the doorbell does not belong to this daemon or was already taken.
    pub fn doorbell(&mut self, waiter: Waiter) -> Doorbell {
        self.doorbells
            .remove(&waiter)
            .unwrap_or_else(|| panic!("the doorbell of {waiter:?} does not exist or was already taken"))
    }

    /// Returns the ringing end of a doorbell, which lets this daemon's threads wake each other.
    ///
    /// # Panics
    /// Panics if the waiter does not exist.
    pub fn ringer(&self, waiter: Waiter) -> Arc<Doorbell> {
        self.ringers.get(&waiter).unwrap_or_else(|| panic!("{waiter:?} has no doorbell")).clone()
    }

    /// Rings every doorbell once, in case the previous run crashed between publishing and ringing (RING-6).
    pub fn ring_all_doorbells(&self) {
        for doorbell in self.ringers.values() {
            doorbell.ring();
        }
    }

    /// Returns a writer for this daemon's status page.
    pub fn status_page(&self) -> StatusPageWriter {
        self.status_page.clone()
    }

    /// Returns a reader for another process's status page.
    ///
    /// # Panics
    /// Panics if `role` is this daemon's own role.
    pub fn peer_status_page(&self, role: Role) -> StatusPageReader {
        self.status_pages
            .get(&role)
            .unwrap_or_else(|| panic!("{role} requested its own status page as a peer's"))
            .clone()
    }

    /// Takes the sample store. Returns `None` if this daemon is not gatewayd or the store was already taken.
    pub fn samples(&mut self) -> Option<SampleStore> {
        self.samples.take()
    }

    /// Takes the listening sockets. Returns `None` if this daemon is not gatewayd or they were already taken.
    pub fn listeners(&mut self) -> Option<Listeners> {
        self.listeners.take()
    }
}

fn descriptor_error(resource: String) -> impl FnOnce(io::Error) -> InheritError {
    move |source| InheritError::Descriptor { resource, source }
}

/// Reports the corrupt link that prevents a daemon from attaching, so that the supervisor replaces it. The heartbeat
/// comes last because it signals that the status page describes this run and not the previous one.
fn report_corrupt_link(status_page: &StatusPageWriter, error: &RingError) {
    status_page.set(Gauge::Ready, 0);
    status_page.report_ring_error(error);
    status_page.heartbeat();
}

/// Returns the waiting ends of this role's doorbells and the ringing ends of all doorbells.
fn take_doorbells(manifest: &Manifest, take_fd: &mut impl FnMut(RawFd) -> OwnedFd) -> (Doorbells, Ringers) {
    let mut doorbells = BTreeMap::new();
    let mut ringers = BTreeMap::new();
    for fds in &manifest.doorbells {
        let ringer = Doorbell::inherited(take_fd(fds.ring), fds.waiter);
        ringers.insert(fds.waiter, Arc::new(ringer));
        if let Some(wait) = fds.wait {
            doorbells.insert(fds.waiter, Doorbell::new(take_fd(wait)));
        }
    }
    (doorbells, ringers)
}

fn take_rings(
    manifest: &Manifest,
    ringers: &Ringers,
    take_fd: &mut impl FnMut(RawFd) -> OwnedFd,
) -> Result<(Senders, Receivers), InheritError> {
    let role = manifest.role;
    let mut senders = BTreeMap::new();
    let mut receivers = BTreeMap::new();
    for ring_fd in &manifest.rings {
        let link = ring_fd.link;
        let fd = take_fd(ring_fd.fd);
        let capacity = manifest.topology.capacity(link.channel);
        let len = usize::try_from(capacity).unwrap_or(usize::MAX).saturating_add(HEADER_BYTES);
        let map = Mapping::new(fd.as_fd(), len, true).map_err(descriptor_error(format!("ring {link}")))?;
        map.exclude_from_core_dumps();
        let ring = Ring::open(map, link, capacity, ring_fd.generation)?;
        let sends = link.from == role;
        let other = if sends { link.to } else { link.from };
        let doorbell = ringers
            .get(&manifest.topology.waiter_of(other, link.channel))
            .cloned()
            .ok_or_else(|| InheritError::Malformed(format!("no doorbell for ring {link}")))?;
        if sends {
            let may_retain_memory = manifest.topology.sizes.may_retain_memory;
            senders.insert((other, link.channel), Sender::attach(ring, doorbell, may_retain_memory)?);
        } else {
            receivers.insert((other, link.channel), Receiver::attach(ring, doorbell)?);
        }
    }
    Ok((senders, receivers))
}

fn read_config(fd: OwnedFd, bytes: u64) -> Result<String, InheritError> {
    let len = usize::try_from(bytes).expect("bounded by `check`");
    let mut text = vec![0; len];
    File::from(fd).read_exact_at(&mut text, 0).map_err(descriptor_error("configuration".into()))?;
    String::from_utf8(text).map_err(|_| InheritError::Malformed("the configuration is not valid UTF-8".into()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::ExtraFds;
    use crate::ring::AT_MAGIC;
    use crate::status::CorruptLink;
    use crate::status_page::Cell;
    use crate::testing::NodeInProcess;
    use std::sync::atomic::Ordering;

    /// Without the heartbeat, the supervisor would treat the report as stale and replace all links instead of only the
    /// corrupt one.
    #[test]
    fn a_failed_attach_replaces_the_old_status_and_sends_a_heartbeat() {
        let node = NodeInProcess::small("{}");
        let reader = node.memory().status_page_reader(Role::Consensus);
        let status_page = node.attach(Role::Consensus).status_page();
        status_page.set(Gauge::Ready, 1);
        status_page.set_exit_reason("of the previous run");
        let link = LinkId { from: Role::Storage, to: Role::Consensus, channel: Channel::Log(0) };
        let magic = node.memory().rings[&link].map.word(AT_MAGIC);
        magic.store(3, Ordering::Release);
        let before = reader.heartbeats();
        let Err(InheritError::Ring(error)) = node.try_attach(Role::Consensus, &ExtraFds::default()) else {
            panic!("attaching should fail with a ring error");
        };
        assert!(reader.heartbeats() > before);
        assert_eq!(reader.get(Gauge::Ready), 0, "the previous run's value should be cleared");
        let reason: String = reader.read(Cell::ExitReason).unwrap();
        assert_eq!(reason, error.to_string());
        let report: CorruptLink = reader.read(Cell::CorruptLink).unwrap();
        assert_eq!((report.link, report.blame), (link, Role::Supervisor));
    }
}
