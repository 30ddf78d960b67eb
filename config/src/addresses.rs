//! Validates node addresses: the entries of `cluster.peers` and the use of loopback addresses.

use crate::schema::Config;
use crate::validate::{Findings, add_finding};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Returns whether `host` is a loopback address or `localhost`. Performs no DNS lookup.
pub fn is_loopback(host: &str) -> bool {
    match host.parse::<IpAddr>() {
        Ok(address) => address.to_canonical().is_loopback(),
        // This also matches localhost.localdomain.
        Err(_) => host.split('.').next().is_some_and(|label| label.eq_ignore_ascii_case("localhost")),
    }
}

/// Returns the reason why an entry of `cluster.peers` is invalid, or `None` if it is valid.
pub(crate) fn peer_problem(peer: &str) -> Option<&'static str> {
    if peer.contains("://") {
        return Some("is a URL: remove the scheme before the host");
    }
    if peer.trim().contains([',', ';', ' ']) && peer.matches(':').count() > 1 {
        return Some("lists several peers in one string: quote each peer separately");
    }
    if peer.ends_with('/') {
        return Some("ends with a slash: remove it");
    }
    let Some((host, port)) = peer.rsplit_once(':') else {
        return Some("has no port");
    };
    if !matches!(port.parse::<u16>(), Ok(1..)) {
        return Some("has an invalid port (must be between 1 and 65535)");
    }
    let bracketed = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    match bracketed {
        Some(host) => match host.parse::<Ipv6Addr>() {
            Ok(address) => unreachable_problem(address.into()),
            Err(_) => Some("is not a valid IPv6 address"),
        },
        None if host.contains(':') => Some("is an IPv6 address without brackets"),
        None => {
            let valid = !host.is_empty()
                && host.len() <= 253
                && host.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '.' | '_'));
            if !valid {
                return Some("is not a valid IP address or host name");
            }
            match host.parse::<Ipv4Addr>() {
                Ok(address) => unreachable_problem(address.into()),
                // A host name is never entirely numeric. A resolver would expand a short form such as 10.1 to an
                // unintended address.
                Err(_) if is_all_numbers(host) => Some("is not a valid IPv4 address"),
                Err(_) => None,
            }
        }
    }
}

fn unreachable_problem(address: IpAddr) -> Option<&'static str> {
    address.to_canonical().is_unspecified().then_some("is a wildcard address, which other nodes cannot reach")
}

fn is_all_numbers(host: &str) -> bool {
    host.chars().all(|c| c.is_ascii_digit() || c == '.')
}

fn is_unspecified(host: &str) -> bool {
    host.parse::<IpAddr>().is_ok_and(|address| address.is_unspecified())
}

/// Returns the host of a peer address (`host:port`), without IPv6 brackets.
pub fn host_of(peer: &str) -> &str {
    let host = peer.rsplit_once(':').map_or(peer, |(host, _)| host);
    host.trim_start_matches('[').trim_end_matches(']')
}

/// Rejects loopback addresses in a cluster that spans several machines.
///
/// Nodes exchange their addresses and peer lists, so each node would dial itself and the cluster would never form. Host
/// names are resolved and checked at startup instead.
pub(crate) fn check_loopback(config: &Config, findings: &mut Findings) {
    let (server, peers) = (&config.server, &config.cluster.peers);
    let (key, own) = match &server.advertise_addr {
        Some(own) => ("server.advertise_addr", own),
        None => ("server.listen_addr", &server.listen_addr),
    };
    if config.cluster.auto_discover && peers.is_empty() && is_loopback(own) {
        let message = format!(
            "is '{own}', but discovery does not work on a loopback address: use this machine's address on the \
             cluster network, or remove the setting. To run several nodes on one machine, list them in \
             cluster.peers instead"
        );
        add_finding(findings, key, message);
    }
    let is_remote = |peer: &&String| {
        host_of(peer).parse::<IpAddr>().is_ok_and(|address| {
            let address = address.to_canonical();
            !address.is_loopback() && !address.is_unspecified()
        })
    };
    let Some(other) = peers.iter().find(is_remote) else {
        return;
    };
    if is_loopback(own) {
        add_finding(
            findings,
            key,
            format!(
                "is '{own}', a loopback address, but cluster.peers lists the remote peer '{other}': use an address \
                 of this machine that the other nodes can reach"
            ),
        );
    }
    // The node advertises its own `peers` entry unless another setting specifies its address. In that case a loopback
    // entry is harmless, because peers recognise a node by its incarnation.
    let has_explicit_address = server.advertise_addr.is_some() || !is_unspecified(&server.listen_addr);
    let own = |peer: &&String| !has_explicit_address && is_loopback(host_of(peer));
    for peer in peers.iter().filter(own) {
        add_finding(
            findings,
            "cluster.peers",
            format!(
                "'{peer}' is a loopback address, but '{other}' is a remote peer: list each node by an address that \
                 the others can reach; this node may be omitted"
            ),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_is_recognised_without_dns() {
        for host in
            ["127.0.0.1", "127.8.9.10", "::1", "::ffff:127.0.0.1", "localhost", "LocalHost.", "localhost.localdomain"]
        {
            assert!(is_loopback(host), "{host}");
        }
        for host in ["10.0.0.1", "0.0.0.0", "::2", "db1", "localhosts.example", ""] {
            assert!(!is_loopback(host), "{host}");
        }
    }

    #[test]
    fn a_peer_is_an_address_or_a_name_with_a_port() {
        for good in [
            "192.168.1.11:7001",
            "127.0.0.2:7001",
            "localhost:7001",
            "[fe80::1]:7001",
            "db1:7001",
            "db-1.rack_2.example:65535",
            "10-0-0-1.example.:7001",
            "7eleven.example:7001",
            "1a:7001",
            "mareedb.1:7001",
        ] {
            assert_eq!(peer_problem(good), None, "{good}");
        }
        for (bad, reason) in [
            ("http://db1:7001", "remove the scheme"),
            ("db1:7001/", "ends with a slash"),
            ("db1", "has no port"),
            ("db1:0", "has an invalid port"),
            ("db1:70000", "has an invalid port"),
            ("fe80::1:7001", "without brackets"),
            ("[fe80::x]:7001", "not a valid IPv6 address"),
            ("a:7001,b:7001", "several peers"),
            ("192.168.1.1111:7001", "not a valid IPv4 address"),
            ("192.168.1:7001", "not a valid IPv4 address"),
            ("192.168.1.11.:7001", "not a valid IPv4 address"),
            ("7001:7001", "not a valid IPv4 address"),
            ("0.0.0.0:7001", "wildcard address"),
            ("[::]:7001", "wildcard address"),
            ("[::ffff:0.0.0.0]:7001", "wildcard address"),
            ("d b:7001", "not a valid IP address or host name"),
            (":7001", "not a valid IP address or host name"),
        ] {
            let problem = peer_problem(bad);
            assert!(problem.is_some_and(|problem| problem.contains(reason)), "{bad}: {problem:?}");
        }
    }
}
