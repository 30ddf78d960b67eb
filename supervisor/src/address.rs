//! Determines the address that this node advertises to its peers.
//!
//! The candidates, in order, are `advertise_addr`, a non-wildcard `listen_addr`, this machine's entry in `peers`, and
//! the source address of the route to the peers if it is the same for all of them and not loopback.
//!
//! Members dial each other at this address, so an ambiguous result is an error rather than a guess. A loopback address
//! is also an error unless all peers are on loopback. consensusd has no sockets and reads the result from its inherited
//! configuration.

use crate::dns::{Addresses, resolve_all};
use crate::retry::{Attempt, retry};
use crate::signals::Signals;
use crate::start_error::{StartError, StartFailure};
use mareedb_config::{Config, is_loopback};
use mareedb_ipc::ExitCode;
use mareedb_ipc::interfaces::{Interface, interfaces};
use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// The machine's network configuration, abstracted so that tests can fake it.
pub trait Network {
    /// Returns the addresses of a host name, or an empty list if it cannot be resolved.
    fn resolve(&self, host: &str) -> Vec<IpAddr>;
    /// Returns whether `address` belongs to an interface of this machine.
    fn is_local(&self, address: IpAddr) -> bool;
    /// Returns the source address of the route to `address`. Sends no packets.
    fn source_toward(&self, address: IpAddr) -> Option<IpAddr>;
    /// Returns the interfaces that support multicast and can therefore be used for discovery.
    fn multicast_interfaces(&self) -> Vec<Interface>;
    /// Returns the address that this node used at its previous start.
    fn last_address(&self) -> Option<IpAddr>;
}

/// Returns the path of the file in the data directory that stores the previous address.
fn last_address_file(config: &Config) -> PathBuf {
    Path::new(&config.server.data_dir).join("address")
}

/// Saves the node's address for its next start.
pub(crate) fn save(config: &Config, address: &str) {
    let machine = Machine { resolved: Addresses::new(), last: None };
    // Save only the address of the default route. Without that route, the right interface may not be up yet.
    let is_default_route = default_source(&machine).is_some_and(|source| source.to_string() == address);
    let file = last_address_file(config);
    if !is_default_route || fs::read_to_string(&file).is_ok_and(|last| last == address) {
        return;
    }
    // If the write fails, the next start selects an address again.
    if let Err(error) = fs::write(&file, address) {
        tracing::debug!(%error, "cannot write {}", file.display());
    }
}

/// The real network configuration, with host names resolved in advance.
pub(crate) struct Machine {
    resolved: Addresses,
    last: Option<IpAddr>,
}

impl Network for Machine {
    fn resolve(&self, host: &str) -> Vec<IpAddr> {
        self.resolved.get(host).cloned().unwrap_or_default()
    }
    /// Checks the interface list instead of trying to bind. With the `ip_nonlocal_bind` sysctl, which is common with
    /// floating IPs, binding to any address succeeds.
    fn is_local(&self, address: IpAddr) -> bool {
        let address = address.to_canonical();
        // The interface lists only one address in 127.0.0.0/8, but all of them are local.
        if address.is_loopback() {
            return true;
        }
        interfaces().iter().any(|interface| interface.address == address)
    }
    fn source_toward(&self, address: IpAddr) -> Option<IpAddr> {
        let any = match address {
            IpAddr::V4(_) => SocketAddr::from(([0, 0, 0, 0], 0)),
            IpAddr::V6(_) => SocketAddr::from(([0u16; 8], 0)),
        };
        let socket = UdpSocket::bind(any).ok()?;
        socket.connect((address, 9)).ok()?;
        socket.local_addr().ok().map(|source| source.ip())
    }
    fn multicast_interfaces(&self) -> Vec<Interface> {
        let all = interfaces().into_iter();
        all.filter(|interface| interface.has_multicast).collect()
    }
    fn last_address(&self) -> Option<IpAddr> {
        self.last
    }
}

/// Determines the address, retrying for up to `timeout` because DNS and interfaces may come up shortly after the node.
pub(crate) fn find(config: &Config, timeout: Duration, signals: &Signals) -> Result<String, StartError> {
    let started_at = Instant::now();
    let hosts: Vec<&str> = if configured_host(config).is_none_or(is_loopback) {
        peers(config).map(|(host, _)| host).collect()
    } else {
        Vec::new()
    };
    retry(signals, timeout, || {
        let resolved = match resolve_all(&hosts, timeout.saturating_sub(started_at.elapsed()), signals) {
            Ok(resolved) => resolved,
            Err(stopped) => return Attempt::Failed(stopped),
        };
        let last = fs::read_to_string(last_address_file(config)).ok();
        let last = last.and_then(|last| last.parse().ok());
        match choose_address(config, &Machine { resolved, last }) {
            Ok(address) => Attempt::Done(address),
            Err(failure) => Attempt::Retry(failure.into()),
        }
    })
}

/// Returns the configured address, or `None` if it must be derived from the peers.
fn configured_host(config: &Config) -> Option<&str> {
    if let Some(address) = &config.server.advertise_addr {
        return Some(without_brackets(address));
    }
    let listen = without_brackets(&config.server.listen_addr);
    let any = listen.parse::<IpAddr>().is_ok_and(|address| address.is_unspecified());
    (!any).then_some(listen)
}

/// Returns the host and port of each entry in `cluster.peers`.
fn peers(config: &Config) -> impl Iterator<Item = (&str, u16)> {
    config.cluster.peers.iter().filter_map(|peer| {
        let (host, port) = peer.rsplit_once(':')?;
        Some((without_brackets(host), port.parse().ok()?))
    })
}

/// The host, port and locally resolved addresses of an entry in `cluster.peers`.
type Peer<'a> = (&'a str, u16, Vec<IpAddr>);

/// Makes a single attempt to select the address, following the rules in the module documentation.
pub fn choose_address(config: &Config, network: &impl Network) -> Result<String, StartFailure> {
    let cluster = &config.cluster;
    let peers: Vec<Peer<'_>> = peers(config).map(|(host, port)| (host, port, network.resolve(host))).collect();
    if let Some(host) = configured_host(config) {
        return check_reachable(host, &peers);
    }
    let own: Vec<&str> = peers
        .iter()
        .filter(|(_, port, addresses)| {
            *port == cluster.consensus_port && addresses.iter().any(|a| network.is_local(*a))
        })
        .map(|(host, ..)| *host)
        .collect();
    if let [host] = own[..] {
        return check_reachable(host, &peers);
    }
    if own.len() > 1 {
        let reason = format!("several entries of cluster.peers are addresses of this machine: {}", own.join(", "));
        return Err(undetermined(reason));
    }
    let is_standalone = cluster.replication_factor < 2 && !cluster.auto_discover;
    if peers.is_empty() && (!cluster.enabled || is_standalone) {
        return Ok(address_without_peers(network));
    }
    if peers.is_empty() {
        // Prefer the previous address, because peers already know it. Also, the address of the default route may be the
        // same on all machines, for example behind a virtual router.
        let last = network.last_address();
        let last = last.filter(|last| !last.is_loopback() && network.is_local(*last));
        return match (last, discovery_address(&config.server.listen_addr, network)) {
            (Some(last), _) => Ok(last.to_string()),
            // This is an existing member, which already knows its peers.
            (None, Err(_)) if !cluster.auto_discover => Ok(address_without_peers(network)),
            (None, found) => found,
        };
    }
    let mut sources: Vec<IpAddr> = peers
        .iter()
        .flat_map(|(.., addresses)| addresses.first())
        .filter_map(|address| network.source_toward(*address))
        .collect();
    sources.sort();
    sources.dedup();
    match sources[..] {
        [] => Err(undetermined("there is no route to any of cluster.peers, or no peer's name can be resolved".into())),
        [source] if source.is_loopback() => Err(undetermined(format!(
            "the route to cluster.peers uses the loopback address {source}, which other machines cannot reach"
        ))),
        [source] => Ok(source.to_string()),
        _ => Err(undetermined(format!(
            "the routes to the peers use different source addresses: {}",
            sources.iter().map(IpAddr::to_string).collect::<Vec<_>>().join(", ")
        ))),
    }
}

/// Returns `host`, or an error if it is a loopback address and any peer is remote. Such a peer would dial itself.
fn check_reachable(host: &str, peers: &[Peer<'_>]) -> Result<String, StartFailure> {
    // A host name is allowed to resolve to loopback on its own machine and to another address everywhere else.
    let is_remote = |(peer, _, addresses): &&Peer<'_>| {
        let is_local = !addresses.is_empty() && addresses.iter().all(|address| address.to_canonical().is_loopback());
        !is_local && !is_loopback(peer)
    };
    match peers.iter().find(is_remote) {
        Some((other, ..)) if is_loopback(host) => Err(StartFailure {
            // As in `undetermined`, this is not `Config`, because the result depends on name resolution.
            code: ExitCode::Unavailable,
            message: format!("other nodes cannot reach this node at {host}"),
            reason: format!("it is a loopback address, but {other} in cluster.peers is a remote host"),
            remedy:
                "set server.advertise_addr to an address of this machine that the other nodes can reach, and either \
                 list this node in cluster.peers by that address or omit it"
                    .to_owned(),
        }),
        _ => Ok(host.to_owned()),
    }
}

/// Returns the source address of the default route.
fn default_source(network: &impl Network) -> Option<IpAddr> {
    // This address is in TEST-NET-1 (RFC 5737), which no host uses. No packet is sent.
    network.source_toward(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)))
}

/// Returns the address for a node without peers: that of the default route, which future members would use, or else
/// loopback.
fn address_without_peers(network: &impl Network) -> String {
    let source = default_source(network);
    source.unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST)).to_string()
}

/// Returns the address to announce for discovery: that of the default route, or else the only address on a multicast
/// interface.
fn discovery_address(listen_addr: &str, network: &impl Network) -> Result<String, StartFailure> {
    let listen_addr = without_brackets(listen_addr).parse::<IpAddr>();
    let only_v4 = listen_addr.is_ok_and(|address| address.is_ipv4());
    let is_usable = |address: IpAddr| match address {
        IpAddr::V4(_) => true,
        IpAddr::V6(v6) => !only_v4 && !v6.is_unicast_link_local(),
    };
    let all = network.multicast_interfaces().into_iter();
    let usable: Vec<Interface> = all.filter(|interface| is_usable(interface.address)).collect();
    if let Some(source) = default_source(network)
        && usable.iter().any(|interface| interface.address == source)
    {
        return Ok(source.to_string());
    }
    let v4 = usable.iter().filter(|interface| interface.address.is_ipv4());
    let v4: Vec<&Interface> = v4.collect();
    let candidates = if v4.is_empty() { usable.iter().collect() } else { v4 };
    match candidates[..] {
        [] => Err(StartFailure {
            remedy: "connect this machine to the network of the other nodes, or list them in cluster.peers".to_owned(),
            ..undetermined(
                "cluster.auto_discover needs an interface with multicast and an address, but no such interface is up"
                    .into(),
            )
        }),
        [interface] => Ok(interface.address.to_string()),
        _ => {
            let names: Vec<String> = candidates.iter().map(ToString::to_string).collect();
            let reason = format!(
                "there is no default route, and discovery could use any of several interfaces: {}",
                names.join(", ")
            );
            Err(undetermined(reason))
        }
    }
}

fn without_brackets(host: &str) -> &str {
    host.trim_start_matches('[').trim_end_matches(']')
}

fn undetermined(reason: String) -> StartFailure {
    StartFailure {
        // This is not `Config`, because the network may not be up yet at boot and a later start can succeed.
        code: ExitCode::Unavailable,
        message: "cannot determine the address to advertise to other nodes".to_owned(),
        reason,
        remedy: "set server.advertise_addr to this node's address".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An address in TEST-NET-1, which is not assigned to any machine.
    const FOREIGN_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));

    /// A fake machine with the given addresses. Its source address is 10.0.0.1 for `10.x`, 172.16.0.1 for `172.x`, and
    /// 127.0.0.1 for `127.x`.
    struct Fake(&'static [&'static str]);
    impl Network for Fake {
        fn resolve(&self, host: &str) -> Vec<IpAddr> {
            match host {
                "self.example" => vec!["10.0.0.1".parse().unwrap()],
                "db2.example" => vec!["10.0.0.2".parse().unwrap()],
                "here.example" => vec!["127.0.0.2".parse().unwrap()],
                "localhost" => vec!["127.0.0.1".parse().unwrap()],
                "lost.example" => vec![],
                _ => host.parse().into_iter().collect(),
            }
        }
        fn is_local(&self, address: IpAddr) -> bool {
            self.0.contains(&address.to_string().as_str())
        }
        fn source_toward(&self, address: IpAddr) -> Option<IpAddr> {
            match address {
                IpAddr::V4(v4) => match v4.octets()[0] {
                    127 => Some("127.0.0.1".parse().unwrap()),
                    10 | 192 => Some("10.0.0.1".parse().unwrap()),
                    172 => Some("172.16.0.1".parse().unwrap()),
                    _ => None,
                },
                IpAddr::V6(_) => None,
            }
        }
        fn multicast_interfaces(&self) -> Vec<Interface> {
            let all = self.0.iter().enumerate();
            let all = all.map(|(at, address)| Interface {
                name: format!("eth{at}"),
                address: address.parse().unwrap(),
                netmask: None,
                has_multicast: true,
            });
            all.filter(|interface| !interface.address.is_loopback()).collect()
        }
        fn last_address(&self) -> Option<IpAddr> {
            // This takes effect only for fake machines that still have the address.
            Some("10.7.7.7".parse().unwrap())
        }
    }

    fn find(peers: &[&str], change: impl Fn(&mut Config)) -> Result<String, String> {
        let mut config = Config::default();
        config.cluster.enabled = true;
        config.cluster.peers = peers.iter().map(|p| (*p).to_owned()).collect();
        change(&mut config);
        choose_address(&config, &Fake(&["10.0.0.1", "127.0.0.1", "127.0.0.2"])).map_err(|f| f.reason)
    }

    #[test]
    fn explicit_settings_take_precedence() {
        let set = find(&["10.0.0.2:7001"], |c| {
            c.server.advertise_addr = Some("db1.example".into());
            c.server.listen_addr = "10.0.0.9".into();
        });
        assert_eq!(set.unwrap(), "db1.example");
        let listens = find(&["10.0.0.2:7001"], |c| {
            c.server.listen_addr = "10.0.0.3".into();
        });
        assert_eq!(listens.unwrap(), "10.0.0.3");
    }

    #[test]
    fn loopback_is_for_clusters_of_one_machine() {
        let advertise = |address: &'static str| move |c: &mut Config| c.server.advertise_addr = Some(address.into());
        let listen = |c: &mut Config| c.server.listen_addr = "127.0.0.3".into();
        let all_here = ["127.0.0.1:7001", "127.0.0.2:7001", "here.example:7001"];
        assert_eq!(find(&all_here, listen).unwrap(), "127.0.0.3");
        assert_eq!(find(&all_here, advertise("127.0.0.1")).unwrap(), "127.0.0.1");
        assert_eq!(find(&[], advertise("::1")).unwrap(), "::1");
        // The peers use other ports on the same machine.
        let ports = ["localhost:7001", "localhost:7002", "127.0.0.1:7003"];
        assert_eq!(find(&ports, |_| ()).unwrap(), "localhost");
        for other in ["10.0.0.2:7001", "db2.example:7001", "lost.example:7001"] {
            for own in ["localhost:7001", "127.0.0.1:7001"] {
                let reason = find(&[own, other], |_| ()).unwrap_err();
                assert!(reason.contains("is a loopback address"), "{own}, {other}: {reason}");
            }
            for reason in [
                find(&[other], listen).unwrap_err(),
                find(&["127.0.0.2:7001", other], advertise("127.0.0.1")).unwrap_err(),
            ] {
                assert!(reason.contains("is a loopback address"), "{other}: {reason}");
            }
        }
        // On some distributions, /etc/hosts maps the machine's own name to loopback, while peers resolve it to a
        // routable address.
        let name = find(&["here.example:7001", "10.0.0.2:7001"], |_| ());
        assert_eq!(name.unwrap(), "here.example");
    }

    #[test]
    fn the_local_peer_entry_is_matched_by_address_and_port() {
        assert_eq!(find(&["10.0.0.1:7001", "10.0.0.2:7001"], |_| ()).unwrap(), "10.0.0.1");
        assert_eq!(find(&["self.example:7001", "10.0.0.2:7001"], |_| ()).unwrap(), "self.example");
        let reason = find(&["127.0.0.1:7001", "127.0.0.2:7001"], |_| ()).unwrap_err();
        assert!(reason.contains("several entries"), "{reason}");
    }

    #[test]
    fn falls_back_to_the_source_address_toward_all_peers() {
        // The configurations in the clustering guide list only the other nodes.
        let guide = find(&["192.168.1.11:7001", "192.168.1.12:7001"], |_| ());
        assert_eq!(guide.unwrap(), "10.0.0.1");
        let partly = find(&["10.0.0.2:7001", "lost.example:7001"], |_| ());
        assert_eq!(partly.unwrap(), "10.0.0.1");
        for (peers, word) in [
            (&["10.0.0.2:7001", "172.16.0.2:7001"][..], "different"),
            (&["127.0.0.5:7001"], "127.0.0.1"),
            (&["lost.example:7001"], "no route"),
        ] {
            let reason = find(peers, |_| ()).unwrap_err();
            assert!(reason.contains(word), "{reason}");
        }
    }

    #[test]
    fn discovery_selects_an_address_on_a_multicast_interface() {
        let find = |machine: &'static [&'static str], listens: &str| {
            let mut config = Config::default();
            (config.cluster.enabled, config.cluster.auto_discover) = (true, true);
            config.server.listen_addr = listens.into();
            choose_address(&config, &Fake(machine)).map_err(|failure| failure.to_string())
        };
        // The source address of the default route is 10.0.0.1.
        let cases: [(&'static [&'static str], &str, Result<&str, &str>); 7] = [
            (&["172.16.0.1", "10.0.0.1"], "0.0.0.0", Ok("10.0.0.1")),
            (&["10.0.0.1", "10.7.7.7"], "0.0.0.0", Ok("10.7.7.7")),
            (&["127.0.0.1", "172.16.0.1"], "0.0.0.0", Ok("172.16.0.1")),
            (
                &["172.16.0.1", "172.17.0.1"],
                "0.0.0.0",
                Err("eth0 (172.16.0.1), eth1 (172.17.0.1). What to do: set server.advertise_addr"),
            ),
            (&["127.0.0.1"], "0.0.0.0", Err("list them in cluster.peers")),
            (&["fe80::1", "fd00::1"], "::", Ok("fd00::1")),
            (&["fe80::1", "fd00::1"], "0.0.0.0", Err("needs an interface with multicast")),
        ];
        for (machine, listens, expected) in cases {
            match (find(machine, listens), expected) {
                (Ok(found), Ok(expected)) => assert_eq!(found, expected),
                (Err(found), Err(expected)) => assert!(found.contains(expected), "{found}"),
                (found, _) => panic!("{machine:?}: {found:?}"),
            }
        }
    }

    #[test]
    fn a_node_without_peers_always_has_an_address() {
        assert_eq!(find(&[], |_| ()).unwrap(), "10.0.0.1");
    }

    #[test]
    fn the_real_network_recognises_local_addresses() {
        let machine = Machine { resolved: Addresses::new(), last: None };
        let local: IpAddr = "127.0.0.1".parse().unwrap();
        assert!(machine.is_local(local));
        assert!(machine.is_local("127.8.9.10".parse().unwrap()));
        assert!(!machine.is_local(FOREIGN_ADDRESS));
        assert_eq!(machine.source_toward(local), Some(local));
        // The source address of an outgoing route must be local.
        if let Some(own) = machine.source_toward(FOREIGN_ADDRESS) {
            assert!(machine.is_local(own), "{own}");
        }
    }

    /// Runs in a private network namespace, so that the machine's sysctl is not changed.
    #[test]
    fn an_address_is_not_local_because_it_can_be_bound() {
        use nix::sched::{CloneFlags, unshare};
        let set = || -> std::io::Result<()> {
            unshare(CloneFlags::CLONE_NEWNET)?;
            std::fs::write("/proc/sys/net/ipv4/ip_nonlocal_bind", "1")
        };
        std::thread::spawn(move || {
            if let Err(error) = set() {
                eprintln!("SKIPPED an_address_is_not_local_because_it_can_be_bound: {error}");
                return;
            }
            let resolved = Addresses::new();
            std::net::TcpListener::bind((FOREIGN_ADDRESS, 0)).expect("ip_nonlocal_bind should allow the bind");
            assert!(!Machine { resolved, last: None }.is_local(FOREIGN_ADDRESS));
        })
        .join()
        .unwrap();
    }
}
