//! Hosts on one Ethernet segment, as machines in one room: each has a name, one interface and one address, and multicast reaches all.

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
    /// The end of its link that is on this machine.
    link: String,
    namespace: Namespace,
}

/// The hosts, and the two halves that their segment can be cut into. This machine is on the first one, so that it can ask them.
pub struct Segment {
    hosts: Vec<Host>,
    halves: [Bridge; 2],
    /// Three octets of all addresses.
    subnet: [u8; 3],
    _claim: TcpListener,
}

impl Segment {
    /// Hosts `host1`, `host2` and so on, with the addresses 1, 2 and so on. Needs what [`super::Network`] needs.
    ///
    /// # Errors
    /// A permission or a tool is missing; the message names the command.
    pub fn new(count: u8) -> io::Result<Segment> {
        let mut segment = Segment::empty()?;
        let own = format!("{}/24", segment.address(254));
        ip(&["addr", "add", &own, "dev", &segment.halves[0].0])?;
        segment.add_hosts(1..=count)?;
        Ok(segment)
    }

    /// Hosts with these addresses, which may be in use elsewhere: this machine has none among them, and reaches them by their launchers only.
    ///
    /// # Errors
    /// As [`Segment::new`].
    pub fn apart(subnet: [u8; 3], numbers: RangeInclusive<u8>) -> io::Result<Segment> {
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

    /// Where the nodes run, for [`crate::cluster::Cluster::prepare_at`].
    pub fn placements(&self) -> Vec<Placement> {
        let hosts = self.hosts.iter();
        hosts.map(|host| host.placement.clone()).collect()
    }

    /// Moves a host to one of the halves. Nothing passes between the two.
    ///
    /// # Errors
    /// `ip` fails.
    pub fn put(&self, at: usize, half: usize) -> io::Result<()> {
        let (link, bridge) = (&self.hosts[at].link, &self.halves[half].0);
        ip(&["link", "set", link, "master", bridge])
    }

    /// Lets no multicast through, as many clouds and wireless networks do. Broadcasts pass.
    ///
    /// # Errors
    /// `ip` fails.
    pub fn drop_multicast(&self) -> io::Result<()> {
        self.hosts.iter().try_for_each(|host| {
            let slave = ["link", "set", &host.link, "type", "bridge_slave"];
            ip(&[&slave[..], &["mcast_flood", "off"]].concat())
        })
    }

    /// Gives a host another address, as after a power cut.
    ///
    /// # Errors
    /// `ip` fails.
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
