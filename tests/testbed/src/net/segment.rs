//! Simulates hosts on one Ethernet segment. Each has a hostname, one interface and one address, and multicast reaches
//! all of them.

use super::namespace::{self, Bridge, Namespace, ip};
use crate::cluster::Placement;
use std::ffi::OsString;
use std::io;
use std::net::{Ipv4Addr, TcpListener};
use std::ops::RangeInclusive;

/// The interface of each host.
const INTERFACE: &str = "eth0";

struct Host {
    placement: Placement,
    /// Name of the link's interface on the test machine.
    link: String,
    namespace: Namespace,
}

/// An Ethernet segment that can be split into two halves. The test machine is attached to the first half, so that it
/// can query the hosts.
pub struct Segment {
    hosts: Vec<Host>,
    halves: [Bridge; 2],
    /// The first three octets of every address.
    subnet: [u8; 3],
    _claim: TcpListener,
}

impl Segment {
    /// Creates hosts `host1`, `host2`, ... with addresses that end in 1, 2, ... Has the same requirements as
    /// [`super::Network`].
    ///
    /// # Errors
    /// Returns an error if permission is denied or a tool is missing. If a command fails, the message names it.
    pub fn new(count: u8) -> io::Result<Segment> {
        let mut segment = Segment::empty()?;
        let own = format!("{}/24", segment.address(254));
        ip(&["addr", "add", &own, "dev", &segment.halves[0].0])?;
        segment.add_hosts(1..=count)?;
        Ok(segment)
    }

    /// Creates hosts with the given addresses, which may be in use elsewhere. The test machine has no address on the
    /// segment and reaches the hosts only through their launchers.
    ///
    /// # Errors
    /// See [`Segment::new`].
    pub fn isolated(subnet: [u8; 3], numbers: RangeInclusive<u8>) -> io::Result<Segment> {
        let mut segment = Segment::empty()?;
        segment.subnet = subnet;
        segment.add_hosts(numbers)?;
        Ok(segment)
    }

    fn empty() -> io::Result<Segment> {
        namespace::remove_stale();
        let (claim, [_, a, b, _]) = crate::cluster::claim_subnet()?;
        Ok(Segment { hosts: Vec::new(), halves: [Bridge::new()?, Bridge::new()?], subnet: [10, a, b], _claim: claim })
    }

    fn add_hosts(&mut self, numbers: RangeInclusive<u8>) -> io::Result<()> {
        for number in numbers {
            let address = self.address(number);
            let (namespace, link) = Namespace::linked(INTERFACE, address, 24)?;
            ip(&["link", "set", &link, "master", &self.halves[0].0])?;
            ip(&["link", "set", &link, "up"])?;
            let script = format!("echo host{number} > /proc/sys/kernel/hostname; exec \"$0\" \"$@\"");
            let named = ["unshare", "--uts", "sh", "-c", &script].map(OsString::from);
            let launcher = namespace.launcher().into_iter().chain(named).collect();
            self.hosts.push(Host {
                placement: Placement { host: address, advertised: address, listen: Ipv4Addr::UNSPECIFIED, launcher },
                link,
                namespace,
            });
        }
        Ok(())
    }

    fn address(&self, number: u8) -> Ipv4Addr {
        let [one, two, three] = self.subnet;
        Ipv4Addr::new(one, two, three, number)
    }

    /// Returns the node placements for [`crate::cluster::Cluster::prepare_at`].
    pub fn placements(&self) -> Vec<Placement> {
        let hosts = self.hosts.iter();
        hosts.map(|host| host.placement.clone()).collect()
    }

    /// Moves a host to one half of the segment. No traffic passes between the halves.
    ///
    /// # Errors
    /// Returns an error if `ip` fails.
    pub fn put(&self, at: usize, half: usize) -> io::Result<()> {
        let (link, bridge) = (&self.hosts[at].link, &self.halves[half].0);
        ip(&["link", "set", link, "master", bridge])
    }

    /// Blocks multicast, as many cloud and wireless networks do. Broadcasts still pass.
    ///
    /// # Errors
    /// Returns an error if `ip` fails.
    pub fn drop_multicast(&self) -> io::Result<()> {
        self.hosts.iter().try_for_each(|host| {
            let slave = ["link", "set", &host.link, "type", "bridge_slave"];
            ip(&[&slave[..], &["mcast_flood", "off"]].concat())
        })
    }

    /// Assigns a new address to a host, as may happen after a power failure.
    ///
    /// # Errors
    /// Returns an error if `ip` fails.
    pub fn renumber(&mut self, at: usize, number: u8) -> io::Result<Placement> {
        let address = self.address(number);
        let host = &mut self.hosts[at];
        host.namespace.ip(&["addr", "flush", "dev", INTERFACE])?;
        let with_prefix = format!("{address}/24");
        host.namespace.ip(&["addr", "add", &with_prefix, "dev", INTERFACE])?;
        (host.placement.host, host.placement.advertised) = (address, address);
        Ok(host.placement.clone())
    }
}
