//! Checks what lies between this node and the others: ports, addresses, clocks, versions.

use super::finding::{Finding, Severity};
use super::machine::Machine;
use super::node;
use super::process::{self, Silent};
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

/// Time for one other node.
pub const LIMIT: Duration = Duration::from_secs(3);

/// Checks that both ports are free, or held by the node of these settings.
pub async fn ports(machine: &Machine) -> Vec<Finding> {
    let config = &machine.config;
    let Ok(host) = config.server.listen_addr.parse::<IpAddr>() else {
        return Vec::new();
    };
    let name = config.cluster.node_id.as_deref();
    let ours = machine.node.as_ref();
    let ours = ours.filter(|node| name.is_none_or(|name| name == node.name));
    let mut findings = Vec::new();
    for (port, setting) in
        [(config.server.rest_port, "server.rest_port"), (config.cluster.consensus_port, "cluster.consensus_port")]
    {
        let address = SocketAddr::new(host, port);
        // As the node listens; let go at once.
        let taken = TcpListener::bind(address).err();
        let is_silent = |pid| process::listens(pid, port) != Some(false);
        let is_ours = match (&taken, ours) {
            (Some(_), None) if machine.is_refused => true,
            (Some(_), None) => matches!(machine.silent, Silent::Runs(pid) if is_silent(pid)),
            (Some(_), Some(node)) if setting == "server.rest_port" => is_rest_of(machine, node).await,
            (Some(_), node) => node.is_some(),
            (None, _) => false,
        };
        findings.push(match taken {
            None => Finding::ok("ports", format!("{address} is free")),
            Some(_) if is_ours => Finding::ok("ports", format!("{address} is held by this node")),
            Some(error) if machine.silent == Silent::Hidden && error.kind() == ErrorKind::AddrInUse => {
                let what = format!("{address} is held by this node or by another program");
                let why = "Nothing answers there, and you may not look into the data directory.";
                let remedy = "Ask as root: sudo maree-db-cli doctor";
                Finding::new("ports", Severity::Unknown, what, why, remedy)
            }
            Some(error) => port_finding(address, setting, &error),
        });
    }
    findings
}

/// Whether the REST port is that of the node which answers gRPC.
async fn is_rest_of(machine: &Machine, node: &v1::NodeStatusResponse) -> bool {
    let config = &machine.config;
    let endpoint = node_endpoint(config);
    let host = endpoint.rsplit_once(':').map_or("127.0.0.1", |(host, _)| host);
    let address = format!("{host}:{}", config.server.rest_port);
    let answer = http::get(&machine.security, &address, "/v1/node", LIMIT).await;
    // It does not tell who it is, as this node would not.
    let is_guarded = node.security.as_ref().is_some_and(|it| it.auth_mode == "closed" || it.tls_mode == "required");
    if is_guarded && answer.is_err() {
        return true;
    }
    let answer = answer.ok().and_then(|answer| serde_json::from_slice(&answer).ok());
    answer.is_some_and(|answer: serde_json::Value| answer["incarnation"] == *node.incarnation)
}

fn port_finding(address: SocketAddr, setting: &str, error: &std::io::Error) -> Finding {
    let (what, remedy) = match error.kind() {
        ErrorKind::AddrInUse => (
            format!("another program listens on {address}"),
            format!("ss -ltnp 'sport = :{}' shows which; stop it, or change {setting}", address.port()),
        ),
        ErrorKind::AddrNotAvailable => (
            format!("{} is no address of this machine", address.ip()),
            "ip address shows what there is; correct server.listen_addr, or use 0.0.0.0".into(),
        ),
        ErrorKind::PermissionDenied => (
            format!("you may not listen on {address}"),
            format!("Set {setting} to a port from 1024 on, or grant the unit CAP_NET_BIND_SERVICE"),
        ),
        _ => (format!("{address}: {error}"), format!("Check server.listen_addr and {setting}")),
    };
    Finding::new("ports", Severity::Bad, what, "The node does not start.", remedy)
}

/// Whether an address is this machine's, so that no other node is there.
fn is_local(address: SocketAddr) -> bool {
    UdpSocket::bind((address.ip(), 0)).is_ok()
}

/// What another node tells when it is called.
struct Called {
    /// `host:port` as it was called.
    peer: String,
    /// How long its clock is ahead of this machine's, in milliseconds, and by how much that may be wrong; `None`: it does not tell.
    /// The error says why it cannot be reached.
    ahead: Result<Option<(f64, f64)>, Unreachable>,
}

/// Why a node cannot be reached.
#[derive(Debug, PartialEq, Eq)]
enum Unreachable {
    /// Its name has no address here.
    NoAddress,
    /// Its machine answers, and no node listens.
    Refused,
    /// Nothing comes back.
    Silent(String),
}

/// Checks that the other nodes can be reached at their ports, and what their clocks say.
pub async fn peers(machine: &Machine, members: &[v1::Member]) -> Vec<Finding> {
    let own = machine.node.as_ref().map(|node| node.name.as_str());
    let own_endpoint = node_endpoint(&machine.config);
    let others = members.iter().filter(|member| Some(member.name.as_str()) != own);
    let mut all: BTreeSet<String> = others.map(|member| member.addr.clone()).collect();
    // Once there are members the settings may name nodes that were removed.
    if members.len() < 2 {
        all.extend(machine.config.cluster.peers.iter().cloned());
    }
    all.remove(&own_endpoint);
    let mut calls = JoinSet::new();
    for peer in all {
        calls.spawn(call(peer, machine.config.cluster.consensus_port, machine.security.clone()));
    }
    let mut called: Vec<Called> = calls.join_all().await.into_iter().flatten().collect();
    called.sort_by(|one, two| one.peer.cmp(&two.peer));
    let mut findings: Vec<Finding> = called.iter().filter_map(unreachable).collect();
    let reached: Vec<&str> =
        called.iter().filter(|called| called.ahead.is_ok()).map(|called| called.peer.as_str()).collect();
    if !reached.is_empty() {
        let what = format!("{} can be reached", reached.join(", "));
        findings.push(Finding::ok("other nodes", what));
    }
    findings.extend(clocks(&called, machine.config.cluster.max_clock_offset_ms));
    findings
}

/// Calls another node; `None`: the address is this node's own.
async fn call(peer: String, own_port: u16, security: Security) -> Option<Called> {
    let ahead = match tokio::time::timeout(LIMIT, reach(&peer, own_port, &security)).await {
        Ok(Ok(None)) => return None,
        Ok(Ok(Some(ahead))) => Ok(ahead),
        Ok(Err(why)) => Err(why),
        Err(_) => Err(Unreachable::Silent(format!("no answer within {LIMIT:?}"))),
    };
    Some(Called { peer, ahead })
}

/// The offset of a node's clock, if it tells; `Ok(None)`: it is this node itself.
async fn reach(peer: &str, own_port: u16, security: &Security) -> Result<Option<Option<(f64, f64)>>, Unreachable> {
    let address = match tokio::net::lookup_host(peer).await {
        Ok(mut found) => found.next().ok_or(Unreachable::NoAddress)?,
        Err(_) => return Err(Unreachable::NoAddress),
    };
    // Several nodes of one machine have addresses on loopback, each its own.
    if address.port() == own_port && !address.ip().is_loopback() && is_local(address) {
        return Ok(None);
    }
    match TcpStream::connect(address).await {
        Ok(_) => {}
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => {
            return Err(Unreachable::Refused);
        }
        Err(error) => return Err(Unreachable::Silent(error.to_string())),
    }
    Ok(Some(ahead(peer, security).await))
}

/// Asks for a node's time twice: the first question pays for the connection.
async fn ahead(peer: &str, security: &Security) -> Option<(f64, f64)> {
    let mut client = VitalsClient::new(security.channel(peer, |endpoint| endpoint).ok()?);
    let mut ahead = None;
    for _ in 0..2 {
        let (before, began) = (SystemTime::now(), Instant::now());
        let told = client.read(v1::VitalsRequest::default()).await.ok()?;
        let took = began.elapsed().as_secs_f64() * 1e3;
        let before = before.duration_since(SystemTime::UNIX_EPOCH).ok()?;
        let told = told.into_inner().at_unix_ms as f64;
        ahead = Some((told - before.as_secs_f64() * 1e3 - took / 2.0, took / 2.0 + 1.0));
    }
    ahead
}

fn unreachable(called: &Called) -> Option<Finding> {
    let peer = &called.peer;
    let (level, what, why, remedy) = match called.ahead.as_ref().err()? {
        Unreachable::NoAddress => (
            Severity::Bad,
            format!("{peer} has no address here"),
            "The node cannot dial it.",
            "Correct cluster.peers, or add the name to /etc/hosts or DNS".to_owned(),
        ),
        Unreachable::Refused => (
            Severity::Warn,
            format!("the machine of {peer} answers, and no node listens there"),
            "A cluster forms, and writes are acknowledged, with a majority of its nodes; in BFT mode with more than two thirds.",
            "Start it there: systemctl start mareedb. Or correct the port in cluster.peers".into(),
        ),
        Unreachable::Silent(error) => (
            Severity::Bad,
            format!("{peer} cannot be reached: {error}"),
            "The machine is off, or something between drops what is sent.",
            "Start the machine, or let the firewalls of both pass TCP to this port, in both directions".into(),
        ),
    };
    Some(Finding::new("other nodes", level, what, why, remedy))
}

fn clocks(called: &[Called], most_ms: u64) -> Vec<Finding> {
    let told = called.iter().filter_map(|called| {
        let (ahead, error) = called.ahead.as_ref().ok()?.as_ref()?;
        Some((called.peer.as_str(), *ahead, *error))
    });
    let mut findings = Vec::new();
    let mut close = Vec::new();
    for (peer, ahead, error) in told {
        let way = if ahead > 0.0 { "ahead of" } else { "behind" };
        let what = format!("the clock of {peer} is {:.0} ms {way} this machine's", ahead.abs());
        // Only what is certain is a finding.
        let certain = ahead.abs() - error;
        let most = most_ms as f64;
        let level = if certain > most {
            Severity::Bad
        } else if certain > most / 2.0 {
            Severity::Warn
        } else {
            close.push(format!("{peer} by {:.0} ms", ahead.abs()));
            continue;
        };
        let why = format!("A node that is ahead of a majority by more than {most_ms} ms leads nothing.");
        let remedy = "chronyc makestep, on the machine that is wrong; see docs/runbooks/clock.md";
        findings.push(Finding::new("clock", level, what, why, remedy));
    }
    let untold = called.iter().filter(|called| called.ahead == Ok(None)).map(|called| called.peer.as_str());
    let untold: Vec<&str> = untold.collect();
    if !untold.is_empty() {
        let what = format!("it is not compared with that of {}", untold.join(", "));
        let why = "Release 0.1 does not tell its time, and a closed cluster tells it only to the power monitor.";
        findings.push(Finding::new(
            "clock",
            Severity::Unknown,
            what,
            why,
            "maree-db-cli cluster status names a clock that is ahead",
        ));
    }
    if !close.is_empty() {
        let what = format!("it differs from that of {}", close.join(", "));
        findings.push(Finding::ok("clock", what));
    }
    findings
}

/// What this node says of itself and of its cluster; `None`: it does not answer.
pub async fn own_status(machine: &Machine) -> Option<v1::ClusterStatusResponse> {
    machine.node.as_ref()?;
    let own = Connection::secured(vec![node_endpoint(&machine.config)], LIMIT, machine.security.clone());
    get_status(&own).await.ok()
}

/// The cluster's status by this node, or by one of its peers.
pub async fn status(machine: &Machine, given: &[String]) -> Option<v1::ClusterStatusResponse> {
    let mut endpoints = given.to_vec();
    if machine.is_configured {
        endpoints.push(node_endpoint(&machine.config));
        endpoints.extend(machine.config.cluster.peers.iter().cloned());
    }
    get_status(&Connection::secured(endpoints, LIMIT, machine.security.clone())).await.ok()
}

/// Checks what the cluster says of itself, and the versions of its members. `own`: the name of this node, whose daemons are checked
/// by [`node::daemons`].
pub fn cluster(status: Option<&v1::ClusterStatusResponse>, own: &str) -> Vec<Finding> {
    let Some(status) = status else {
        let what = "no node answers, so that nothing is known of it";
        return vec![Finding::new("cluster", Severity::Unknown, what, "", "")];
    };
    let mut findings = node::of_reasons("cluster", status);
    if findings.is_empty() {
        let what = format!("{} says that it is {}", status.observed_by, status.verdict);
        findings.push(Finding::ok("cluster", what));
    }
    let notices = status.notices.iter();
    let notices = notices.filter(|notice| !node::is_of_daemons(notice, own));
    findings.extend(notices.map(|notice| {
        let level = match notice.level.as_str() {
            "warn" | "bad" => Severity::Warn,
            _ => Severity::Note,
        };
        node::of_reason("cluster", level, notice)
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
            "An upgrade has begun and is not finished. New functions wait for the last node.",
            "Upgrade the others, then: maree-db-cli cluster finalize",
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
    fn clocks_are_judged_by_what_is_certain() {
        let called = |peer: &str, ahead: f64, error: f64| Called { peer: peer.into(), ahead: Ok(Some((ahead, error))) };
        let others = [
            called("a:1", 700.0, 5.0),
            called("b:1", -400.0, 5.0),
            called("c:1", 700.0, 600.0),
            called("d:1", 3.0, 1.0),
        ];
        let found = clocks(&others, 500);
        assert_eq!(levels(&found), [Severity::Bad, Severity::Warn, Severity::Ok]);
        assert!(found[0].what.contains("a:1 is 700 ms ahead of"), "{found:?}");
        assert!(found[1].what.contains("b:1 is 400 ms behind"), "{found:?}");
        assert!(found[2].what.ends_with("c:1 by 700 ms, d:1 by 3 ms"), "{found:?}");
        let silent = Called { peer: "e:1".into(), ahead: Ok(None) };
        assert_eq!(levels(&clocks(&[silent], 500)), [Severity::Unknown]);
    }

    #[test]
    fn an_unfinished_upgrade_is_named() {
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
    fn a_cluster_that_does_not_work_is_worse_than_one_that_does() {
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
        assert_eq!(found[0].remedy, "docs/errors.md has MEMBER_DOWN");
        assert_eq!(levels(&cluster(Some(&status("no_quorum")), "n1")), [Severity::Bad]);
        assert_eq!(levels(&cluster(None, "n1")), [Severity::Unknown]);
    }

    #[tokio::test]
    async fn a_peer_is_told_by_how_it_cannot_be_reached() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        drop(listener);
        let called = call(address.clone(), 1, Security::default()).await.unwrap();
        assert_eq!(called.ahead, Err(Unreachable::Refused));
        let found = unreachable(&called).unwrap();
        assert!(found.what.contains(&address) && found.remedy.contains("systemctl start"));
        let nowhere = call("no-such-host.invalid:7001".into(), 1, Security::default()).await.unwrap();
        assert_eq!(nowhere.ahead, Err(Unreachable::NoAddress));
    }
}
