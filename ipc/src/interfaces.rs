//! The addresses of this machine's network interfaces.

use nix::ifaddrs::getifaddrs;
use nix::net::if_::InterfaceFlags;
use nix::sys::socket::SockaddrStorage;
use std::fmt;
use std::net::IpAddr;

/// An address of an interface that is up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Interface {
    /// The interface name, such as `eth0`.
    pub name: String,
    /// One of the interface's addresses.
    pub address: IpAddr,
    /// The netmask of `address`, if it has one.
    pub netmask: Option<IpAddr>,
    /// Whether multicast on this interface can reach other hosts.
    pub has_multicast: bool,
}

impl Interface {
    /// Returns whether `other` is in this interface's subnet.
    pub fn subnet_contains(&self, other: IpAddr) -> bool {
        let bits = |address: IpAddr| match address {
            IpAddr::V4(v4) => u128::from(v4.to_bits()),
            IpAddr::V6(v6) => v6.to_bits(),
        };
        self.address.is_ipv4() == other.is_ipv4()
            && self.netmask.is_some_and(|mask| bits(mask) & bits(self.address) == bits(mask) & bits(other))
    }
}

impl fmt::Display for Interface {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.name, self.address)
    }
}

fn ip_of(address: SockaddrStorage) -> Option<IpAddr> {
    let v4 = address.as_sockaddr_in().map(|v4| IpAddr::V4(v4.ip()));
    v4.or_else(|| address.as_sockaddr_in6().map(|v6| IpAddr::V6(v6.ip())))
}

/// Returns one entry per address, or an empty list if the addresses cannot be enumerated.
pub fn interfaces() -> Vec<Interface> {
    let all = getifaddrs().into_iter().flatten();
    let up = InterfaceFlags::IFF_UP | InterfaceFlags::IFF_RUNNING;
    let multicast = InterfaceFlags::IFF_MULTICAST;
    // Discovery does not use loopback interfaces or tunnels.
    let excluded = InterfaceFlags::IFF_LOOPBACK | InterfaceFlags::IFF_POINTOPOINT;
    all.filter(|entry| entry.flags.contains(up))
        .filter_map(|entry| {
            Some(Interface {
                address: entry.address.and_then(ip_of)?,
                netmask: entry.netmask.and_then(ip_of),
                has_multicast: entry.flags.contains(multicast) && !entry.flags.intersects(excluded),
                name: entry.interface_name,
            })
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subnet_contains_applies_the_netmask() {
        let make_interface = |address: &str, netmask: &str| Interface {
            name: "eth0".into(),
            address: address.parse().unwrap(),
            netmask: netmask.parse().ok(),
            has_multicast: true,
        };
        let v4 = make_interface("192.168.1.10", "255.255.254.0");
        let v6 = make_interface("fd00::1", "ffff:ffff:ffff:ffff::");
        for (interface, other, expected) in [
            (&v4, "192.168.0.255", true),
            (&v4, "192.168.2.1", false),
            (&v4, "fd00::2", false),
            (&v6, "fd00::ffff:0:0:2", true),
            (&v6, "fd00:0:0:1::2", false),
            (&make_interface("10.0.0.1", ""), "10.0.0.1", false),
        ] {
            let found = interface.subnet_contains(other.parse().unwrap());
            assert_eq!(found, expected, "{interface}: {other}");
        }
    }

    #[test]
    fn loopback_is_listed_without_multicast() {
        let all = interfaces();
        let loopback = all.iter().find(|entry| entry.address.is_loopback());
        assert!(loopback.is_some_and(|entry| !entry.has_multicast), "{all:?}");
    }
}
