//! Checks this node's ports, and the reachability, clocks and versions of its peers.

use super::finding::{Finding, Severity};
use super::machine::Machine;
use super::node;
use super::process::{self, Unresponsive};
use crate::cluster::get_status;
use crate::config::node_endpoint;
use crate::http;
use mareedb_api::v1;
use mareedb_api::v1::vitals_client::VitalsClient;
use mareedb_client::{Connection, Security};

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, TcpListener, UdpSocket};
use std::time::{Duration, Instant, SystemTime};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

/// Timeout for probing one peer.
pub const TIMEOUT: Duration = Duration::from_secs(3);

/// Checks that all ports are free or held by the configured node.
pub async fn ports(machine: &Machine) -> Vec<Finding> {
    let config = &machine.config;
    let Ok(host) = config.server.listen_addr.parse::<IpAddr>() else {
        return Vec::new();
    };
    let name = config.cluster.node_id.as_deref();
    let ours = machine.node.as_ref();
    let ours = ours.filter(|node| name.is_none_or(|name| name == node.name));
    let mut findings = Vec::new();
    let ports =
        [(config.server.rest_port, "server.rest_port"), (config.cluster.consensus_port, "cluster.consensus_port")];
    for (port, setting) in ports.into_iter().chain(config.etcd.enabled.then_some((config.etcd.port, "etcd.port"))) {
        let address = SocketAddr::new(host, port);
        // Bind the same address as the node, and release it immediately.
        let bind_error = TcpListener::bind(address).err();
        let may_listen = |pid| process::listens(pid, port) != Some(false);
        let is_ours = match (&bind_error, ours) {
            (Some(_), None) if machine.is_denied => true,
            (Some(_), None) => matches!(machine.unresponsive, Unresponsive::Running(pid) if may_listen(pid)),
            (Some(_), Some(node)) if setting == "server.rest_port" => owns_rest_port(machine, node).await,
            // The API may have been enabled since the node started, while an etcd still has the port.
            (Some(_), Some(_)) if setting == "etcd.port" => {
                process::directory_lock_holder(config.server.data_dir.as_ref()).ok().flatten().is_none_or(may_listen)
            }
            (Some(_), node) => node.is_some(),
            (None, _) => false,
        };
        findings.push(match bind_error {
            None => Finding::ok("ports", format!("{address} is free")),
            Some(_) if is_ours => Finding::ok("ports", format!("{address} is held by this node")),
            Some(error) if machine.unresponsive == Unresponsive::Unknown && error.kind() == ErrorKind::AddrInUse => {
                let message = format!("{address} is held by this node or by another program");
                let impact = "The port does not respond, and you have no permission to read the data directory.";
                let remedy = "Run as root: sudo maree-db-cli doctor";
                Finding::new("ports", Severity::Unknown, message, impact, remedy)
            }
            Some(error) => port_finding(address, setting, &error),
        });
    }
    findings
}

/// Returns whether the REST port belongs to the node that responded over gRPC.
async fn owns_rest_port(machine: &Machine, node: &v1::NodeStatusResponse) -> bool {
    let config = &machine.config;
    let endpoint = node_endpoint(config);
    let host = crate::address::host(&endpoint);
    let address = format!("{host}:{}", config.server.rest_port);
    let response = http::get(&machine.security, &address, "/v1/node", TIMEOUT).await;
    // If this node requires authentication or TLS, a failed request is consistent with the port being its own.
    let is_secured = node.security.as_ref().is_some_and(|it| it.auth_mode == "closed" || it.tls_mode == "required");
    if is_secured && response.is_err() {
        return true;
    }
    let response = response.ok().and_then(|response| serde_json::from_slice(&response).ok());
    response.is_some_and(|response: serde_json::Value| response["incarnation"] == *node.incarnation)
}

fn port_finding(address: SocketAddr, setting: &str, error: &std::io::Error) -> Finding {
    let (message, remedy) = match error.kind() {
        ErrorKind::AddrInUse => (
            format!("another program listens on {address}"),
            format!("Find it with ss -ltnp 'sport = :{}' and stop it, or change {setting}", address.port()),
        ),
        ErrorKind::AddrNotAvailable => (
            format!("{} is not an address of this machine", address.ip()),
            "Set server.listen_addr to an address listed by 'ip address', or to 0.0.0.0".into(),
        ),
        ErrorKind::PermissionDenied => (
            format!("you have no permission to listen on {address}"),
            format!("Set {setting} to 1024 or higher, or grant CAP_NET_BIND_SERVICE to the systemd unit"),
        ),
        _ => (format!("{address}: {error}"), format!("Check server.listen_addr and {setting}")),
    };
    Finding::new("ports", Severity::Bad, message, "The node cannot start.", remedy)
}

/// Returns whether `address` belongs to this machine rather than to a peer.
fn is_local(address: SocketAddr) -> bool {
    UdpSocket::bind((address.ip(), 0)).is_ok()
}

/// The result of probing a peer.
struct Probe {
    /// The `host:port` that was probed.
    peer: String,
    /// The peer's clock offset (positive if it is ahead) and its error bound, in milliseconds. `Ok(None)` if the peer
    /// does not report its time, and an error if it is unreachable.
    clock_offset: Result<Option<(f64, f64)>, Unreachable>,
}

/// The reason that a peer is unreachable.
#[derive(Debug, PartialEq, Eq)]
enum Unreachable {
    /// The host name does not resolve.
    Unresolved,
    /// The host is up, but refused the connection.
    Refused,
    /// The connection timed out or failed with another error.
    NoResponse(String),
}

/// Checks that the peers are reachable, and compares their clocks with the local one.
pub async fn peers(machine: &Machine, members: &[v1::Member]) -> Vec<Finding> {
    let own = machine.node.as_ref().map(|node| node.name.as_str());
    let own_endpoint = node_endpoint(&machine.config);
    let others = members.iter().filter(|member| Some(member.name.as_str()) != own);
    let mut all: BTreeSet<String> = others.map(|member| member.addr.clone()).collect();
    // Use `cluster.peers` only until other members are known, because it may list removed nodes.
    if members.len() < 2 {
        all.extend(machine.config.cluster.peers.iter().cloned());
    }
    all.remove(&own_endpoint);
    let mut calls = JoinSet::new();
    for peer in all {
        calls.spawn(probe_peer(peer, machine.config.cluster.consensus_port, machine.security.clone()));
    }
    let mut probed: Vec<Probe> = calls.join_all().await.into_iter().flatten().collect();
    probed.sort_by(|one, two| one.peer.cmp(&two.peer));
    let mut findings: Vec<Finding> = probed.iter().filter_map(unreachable).collect();
    let reached: Vec<&str> =
        probed.iter().filter(|probed| probed.clock_offset.is_ok()).map(|probed| probed.peer.as_str()).collect();
    if !reached.is_empty() {
        let message = format!("{} can be reached", reached.join(", "));
        findings.push(Finding::ok("other nodes", message));
    }
    findings.extend(clocks(&probed, machine.config.cluster.max_clock_offset_ms));
    findings
}

/// Probes a peer. Returns `None` if the address is this node's own.
async fn probe_peer(peer: String, own_port: u16, security: Security) -> Option<Probe> {
    let clock_offset = match tokio::time::timeout(TIMEOUT, reach(&peer, own_port, &security)).await {
        Ok(Ok(None)) => return None,
        Ok(Ok(Some(clock_offset))) => Ok(clock_offset),
        Ok(Err(reason)) => Err(reason),
        Err(_) => Err(Unreachable::NoResponse(format!("no response within {TIMEOUT:?}"))),
    };
    Some(Probe { peer, clock_offset })
}

/// Connects to a peer and measures its clock offset, if it reports its time. Returns `Ok(None)` if the address is this
/// node's own.
async fn reach(peer: &str, own_port: u16, security: &Security) -> Result<Option<Option<(f64, f64)>>, Unreachable> {
    let address = match tokio::net::lookup_host(peer).await {
        Ok(mut found) => found.next().ok_or(Unreachable::Unresolved)?,
        Err(_) => return Err(Unreachable::Unresolved),
    };
    // A loopback address may be a peer's, because nodes on the same machine each use their own.
    if address.port() == own_port && !address.ip().is_loopback() && is_local(address) {
        return Ok(None);
    }
    match TcpStream::connect(address).await {
        Ok(_) => {}
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => {
            return Err(Unreachable::Refused);
        }
        Err(error) => return Err(Unreachable::NoResponse(error.to_string())),
    }
    Ok(Some(clock_offset(peer, security).await))
}

/// Returns a peer's clock offset and its error bound, in milliseconds. Measures twice, because the first request
/// includes the connection setup.
async fn clock_offset(peer: &str, security: &Security) -> Option<(f64, f64)> {
    let mut client = VitalsClient::new(security.channel(peer, |endpoint| endpoint).ok()?);
    let mut clock_offset = None;
    for _ in 0..2 {
        let (before, started) = (SystemTime::now(), Instant::now());
        let reported = client.read(v1::VitalsRequest::default()).await.ok()?;
        let rtt_ms = started.elapsed().as_secs_f64() * 1e3;
        let before = before.duration_since(SystemTime::UNIX_EPOCH).ok()?;
        let reported = reported.into_inner().at_unix_ms as f64;
        clock_offset = Some((reported - before.as_secs_f64() * 1e3 - rtt_ms / 2.0, rtt_ms / 2.0 + 1.0));
    }
    clock_offset
}

fn unreachable(probe: &Probe) -> Option<Finding> {
    let peer = &probe.peer;
    let (level, message, impact, remedy) = match probe.clock_offset.as_ref().err()? {
        Unreachable::Unresolved => (
            Severity::Bad,
            format!("{peer} cannot be resolved"),
            "This node cannot connect to the peer.",
            "Correct cluster.peers, or add the name to /etc/hosts or DNS".to_owned(),
        ),
        Unreachable::Refused => (
            Severity::Warn,
            format!("{peer} refused the connection: the host is up, but no node is listening"),
            "A cluster needs a majority of its nodes to form and to acknowledge writes (more than two thirds in BFT \
             mode).",
            "Run systemctl start mareedb on that host, or correct the port in cluster.peers".into(),
        ),
        Unreachable::NoResponse(error) => (
            Severity::Bad,
            format!("{peer} cannot be reached: {error}"),
            "The host is down, or the network is dropping packets.",
            "Start the host, or allow TCP to this port in both directions in the firewalls of both hosts".into(),
        ),
    };
    Some(Finding::new("other nodes", level, message, impact, remedy))
}

fn clocks(probed: &[Probe], max_offset_ms: u64) -> Vec<Finding> {
    let reported = probed.iter().filter_map(|probed| {
        let (clock_offset, error) = probed.clock_offset.as_ref().ok()?.as_ref()?;
        Some((probed.peer.as_str(), *clock_offset, *error))
    });
    let mut findings = Vec::new();
    let mut close = Vec::new();
    for (peer, clock_offset, error) in reported {
        let direction = if clock_offset > 0.0 { "ahead of" } else { "behind" };
        let message = format!("the clock of {peer} is {:.0} ms {direction} this machine's", clock_offset.abs());
        // Count only the part of the offset that exceeds the measurement error.
        let min_offset = clock_offset.abs() - error;
        let max_offset = max_offset_ms as f64;
        let level = if min_offset > max_offset {
            Severity::Bad
        } else if min_offset > max_offset / 2.0 {
            Severity::Warn
        } else {
            close.push(format!("{peer} by {:.0} ms", clock_offset.abs()));
            continue;
        };
        let impact =
            format!("A node whose clock is more than {max_offset_ms} ms ahead of a majority cannot be a leader.");
        let remedy = "Run chronyc makestep on the machine with the wrong clock; see docs/runbooks/clock.md";
        findings.push(Finding::new("clock", level, message, impact, remedy));
    }
    let unreported = probed.iter().filter(|probed| probed.clock_offset == Ok(None)).map(|probed| probed.peer.as_str());
    let unreported: Vec<&str> = unreported.collect();
    if !unreported.is_empty() {
        let message = format!("could not be compared with {}", unreported.join(", "));
        let impact =
            "Release 0.1 does not report its time. If authentication is required, you need the monitor privilege.";
        findings.push(Finding::new(
            "clock",
            Severity::Unknown,
            message,
            impact,
            "Check whether a clock is reported as ahead: maree-db-cli cluster status",
        ));
    }
    if !close.is_empty() {
        let message = format!("differs from {}", close.join(", "));
        findings.push(Finding::ok("clock", message));
    }
    findings
}

/// Returns the cluster status as seen by the local node, or `None` if the node does not respond.
pub async fn own_status(machine: &Machine) -> Option<v1::ClusterStatusResponse> {
    machine.node.as_ref()?;
    let own = Connection::secured(vec![node_endpoint(&machine.config)], TIMEOUT, machine.security.clone());
    get_status(&own).await.ok()
}

/// Returns the cluster status from one of the given endpoints, the local node or its peers.
pub async fn status(machine: &Machine, given: &[String]) -> Option<v1::ClusterStatusResponse> {
    let mut endpoints = given.to_vec();
    if machine.is_configured {
        endpoints.push(node_endpoint(&machine.config));
        endpoints.extend(machine.config.cluster.peers.iter().cloned());
    }
    get_status(&Connection::secured(endpoints, TIMEOUT, machine.security.clone())).await.ok()
}

/// Checks the cluster's status and the versions of its members. `own` is the name of the local node, whose daemons are
/// checked by [`node::daemons`].
pub fn cluster(status: Option<&v1::ClusterStatusResponse>, own: &str) -> Vec<Finding> {
    let Some(status) = status else {
        let message = "the status is unknown because no node responded";
        return vec![Finding::new("cluster", Severity::Unknown, message, "", "")];
    };
    let mut findings = node::reason_findings("cluster", status);
    if findings.is_empty() {
        let message = format!("{} reports the status {}", status.observed_by, status.verdict);
        findings.push(Finding::ok("cluster", message));
    }
    let notices = status.notices.iter();
    let notices = notices.filter(|notice| !node::is_crash_loop(notice, own));
    findings.extend(notices.map(|notice| {
        let level = match notice.level.as_str() {
            "warn" | "bad" => Severity::Warn,
            _ => Severity::Note,
        };
        node::reason_finding("cluster", level, notice)
    }));
    findings.extend(versions(&status.members));
    findings
}

fn versions(members: &[v1::Member]) -> Option<Finding> {
    let mut by_version: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for member in members.iter().filter(|member| !member.version.is_empty()) {
        by_version.entry(&member.version).or_default().push(&member.name);
    }
    let known = by_version.iter();
    let known: Vec<String> = known
        .map(|(version, names)| {
            format!("{} run{} {version}", names.join(", "), if names.len() == 1 { "s" } else { "" })
        })
        .collect();
    match known.len() {
        0 => None,
        1 => Some(Finding::ok("versions", known.concat())),
        _ => Some(Finding::new(
            "versions",
            Severity::Warn,
            known.join("; "),
            "An upgrade is incomplete.",
            "Upgrade the remaining nodes. See docs/install.md#upgrade",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn levels(findings: &[Finding]) -> Vec<Severity> {
        findings.iter().map(|finding| finding.level).collect()
    }

    #[test]
    fn clock_check_allows_for_measurement_error() {
        let probe = |peer: &str, clock_offset: f64, error: f64| Probe {
            peer: peer.into(),
            clock_offset: Ok(Some((clock_offset, error))),
        };
        let others =
            [probe("a:1", 700.0, 5.0), probe("b:1", -400.0, 5.0), probe("c:1", 700.0, 600.0), probe("d:1", 3.0, 1.0)];
        let found = clocks(&others, 500);
        assert_eq!(levels(&found), [Severity::Bad, Severity::Warn, Severity::Ok]);
        assert!(found[0].what.contains("a:1 is 700 ms ahead of"), "{found:?}");
        assert!(found[1].what.contains("b:1 is 400 ms behind"), "{found:?}");
        assert!(found[2].what.ends_with("c:1 by 700 ms, d:1 by 3 ms"), "{found:?}");
        let silent = Probe { peer: "e:1".into(), clock_offset: Ok(None) };
        assert_eq!(levels(&clocks(&[silent], 500)), [Severity::Unknown]);
    }

    #[test]
    fn incomplete_upgrade_is_reported() {
        let member = |name: &str, version: &str| v1::Member {
            name: name.into(),
            version: version.into(),
            ..v1::Member::default()
        };
        let mixed = [member("n1", "0.2.0"), member("n2", "0.1.0"), member("n3", "0.2.0")];
        let found = versions(&mixed).unwrap();
        assert_eq!(found.what, "n2 runs 0.1.0; n1, n3 run 0.2.0");
        assert_eq!(found.level, Severity::Warn);
        assert_eq!(versions(&mixed[..1]).unwrap().level, Severity::Ok);
        assert_eq!(versions(&[member("n4", "")]), None);
    }

    #[test]
    fn no_quorum_is_more_severe_than_degraded() {
        let status = |verdict: &str| v1::ClusterStatusResponse {
            verdict: verdict.into(),
            reasons: vec![v1::Reason {
                code: "MEMBER_DOWN".into(),
                message: "n3 is down".into(),
                ..v1::Reason::default()
            }],
            ..v1::ClusterStatusResponse::default()
        };
        let found = cluster(Some(&status("degraded")), "n1");
        assert_eq!(levels(&found), [Severity::Warn]);
        assert_eq!(found[0].remedy, "See MEMBER_DOWN in docs/errors.md");
        assert_eq!(levels(&cluster(Some(&status("no_quorum")), "n1")), [Severity::Bad]);
        assert_eq!(levels(&cluster(None, "n1")), [Severity::Unknown]);
    }

    #[tokio::test]
    async fn unreachable_peer_is_reported_with_the_cause() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        drop(listener);
        let probe = probe_peer(address.clone(), 1, Security::default()).await.unwrap();
        assert_eq!(probe.clock_offset, Err(Unreachable::Refused));
        let found = unreachable(&probe).unwrap();
        assert!(found.what.contains(&address) && found.remedy.contains("systemctl start"));
        let unresolved = probe_peer("no-such-host.invalid:7001".into(), 1, Security::default()).await.unwrap();
        assert_eq!(unresolved.clock_offset, Err(Unreachable::Unresolved));
    }
}
