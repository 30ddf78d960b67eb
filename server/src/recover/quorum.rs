//! Determines whether the other members of a cluster are serving without this node.
//!
//! REC-4: A member counts as lost only if its machine refuses the connection, or if its status shows that it is empty
//! or has no quorum in this cluster. Every other result is reported as unknown.

use mareedb_config::host_of;
use mareedb_planted::planted;
use mareedb_tls::rustls::pki_types::ServerName;
use mareedb_tls::rustls::{ClientConfig, ClientConnection, StreamOwned};
use serde_json::Value;
use std::collections::BTreeSet;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Timeout for each step of a request.
const STEP_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum time to keep polling members that may be electing a leader.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum number of bytes read from a response.
const RESPONSE_BYTES_MAX: u64 = 16 << 20;

/// The known addresses of the other members, and the TLS configuration for querying them.
#[derive(Default)]
pub struct OtherMembers {
    /// The members' REST addresses.
    pub rest: BTreeSet<String>,
    /// The members' peer addresses.
    pub peers: BTreeSet<String>,
    /// The TLS client configuration, or `None` if this node has no certificates.
    pub tls: Option<Arc<ClientConfig>>,
}

/// The quorum status of the other members.
#[derive(Debug, PartialEq, Eq)]
pub enum Quorum {
    /// The other members have no quorum.
    Lost,
    /// The node with this name or address has a quorum.
    Serving(String),
    /// The other members may have a quorum. Each message names an address and explains why its state is unknown.
    Unknown(Vec<String>),
}

/// The result of querying one address.
enum Probe {
    /// The machine refuses the connection.
    Refused,
    /// The node is running but has no quorum in this cluster.
    NoQuorum,
    Serving(String),
    /// The node is running and may reach a quorum shortly.
    Undecided(&'static str),
    Failed(io::Error),
}

fn connect(addr: &str) -> io::Result<TcpStream> {
    let mut failure: Option<io::Error> = None;
    for resolved in addr.to_socket_addrs()? {
        match TcpStream::connect_timeout(&resolved, STEP_TIMEOUT) {
            Ok(stream) => return stream.set_read_timeout(Some(STEP_TIMEOUT)).map(|()| stream),
            // Report a refused connection only if every address of the host refuses it.
            Err(error) if failure.as_ref().is_none_or(is_connection_refused) => failure = Some(error),
            Err(_) => {}
        }
    }
    Err(failure.unwrap_or_else(|| io::Error::other("the host name does not resolve to an address")))
}

fn is_connection_refused(error: &io::Error) -> bool {
    error.kind() == ErrorKind::ConnectionRefused
}

/// Returns the body of the response to a GET.
fn get(mut stream: impl Read + Write, addr: &str, path: &str) -> io::Result<Vec<u8>> {
    // With HTTP/1.0, the server closes the connection after the response.
    stream.write_all(format!("GET {path} HTTP/1.0\r\nHost: {addr}\r\n\r\n").as_bytes())?;
    let mut response = Vec::new();
    stream.take(RESPONSE_BYTES_MAX).read_to_end(&mut response)?;
    let end = response.windows(4).position(|bytes| bytes == b"\r\n\r\n");
    Ok(response.split_off(end.ok_or_else(|| io::Error::other("the response is not valid HTTP"))? + 4))
}

fn parse_status(body: &[u8]) -> Option<Value> {
    serde_json::from_slice(body).ok().filter(|status: &Value| status["verdict"].is_string())
}

fn classify_status(status: &Value, cluster: &str) -> Probe {
    let unknown = |message| Probe::Failed(io::Error::other(message));
    for reason in status["reasons"].as_array().into_iter().flatten() {
        match reason["code"].as_str() {
            Some("CONSENSUS_STARTING" | "STARTING") => return Probe::Undecided("that node is starting"),
            Some("REMOVED") => {
                return unknown("that node was removed, so the cluster may have members that this node does not know");
            }
            Some("RECOVERED") => return unknown("that node reports that the cluster was already recovered"),
            _ => {}
        }
    }
    match status["cluster_id"].as_str() {
        None | Some("") => return Probe::NoQuorum,
        Some(other) if other != cluster => {
            return unknown("that node is in another cluster, which may have been recovered from this one");
        }
        Some(_) => {}
    }
    if matches!(status["verdict"].as_str(), Some("healthy" | "degraded")) {
        return Probe::Serving(status["observed_by"].as_str().unwrap_or("a member").to_owned());
    }
    let count = |field: &str| status[field].as_u64().unwrap_or(0);
    if count("members_online") >= count("quorum").max(1) {
        return Probe::Undecided("that node can reach enough members for a quorum, although they are not serving");
    }
    Probe::NoQuorum
}

impl OtherMembers {
    fn status_over_tls(&self, addr: &str) -> Option<Value> {
        let name = ServerName::try_from(host_of(addr).to_owned()).ok()?;
        let connection = ClientConnection::new(self.tls.clone()?, name).ok()?;
        parse_status(&get(StreamOwned::new(connection, connect(addr).ok()?), addr, "/v1/cluster").ok()?)
    }

    fn query(&self, addr: &str, cluster: &str) -> io::Result<Probe> {
        let plain = get(connect(addr)?, addr, "/v1/cluster")?;
        if let Some(status) = parse_status(&plain).or_else(|| self.status_over_tls(addr)) {
            return Ok(classify_status(&status, cluster));
        }
        // The status requires credentials. `/readyz` does not, but it does not identify the cluster.
        Ok(match &get(connect(addr)?, addr, "/readyz")?[..] {
            b"ready\n" => Probe::Serving(addr.to_owned()),
            _ => Probe::Undecided("a server is running but is not ready and does not report its status"),
        })
    }

    fn probe(&self, addr: &str, cluster: &str) -> Probe {
        self.query(addr, cluster).unwrap_or_else(|error| match error.kind() {
            ErrorKind::ConnectionRefused => Probe::Refused,
            ErrorKind::WouldBlock | ErrorKind::TimedOut => Probe::Failed(io::Error::other("the request timed out")),
            _ => Probe::Failed(error),
        })
    }

    /// Describes the peers that are running although no REST port on their machine responded. They may use a different
    /// REST port.
    fn unqueried_peers(&self, probes: &[(&String, Probe)]) -> Vec<String> {
        let is_refused = |peer: &&String| {
            probes.iter().all(|(addr, probe)| host_of(addr) != host_of(peer) || matches!(probe, Probe::Refused))
        };
        let running = self.peers.iter().filter(is_refused).filter(|peer| connect(peer).is_ok());
        running.map(|peer| format!("{peer}: that node is running, but its REST port cannot be reached")).collect()
    }

    /// Determines whether the other members have a quorum in this cluster. May block for the duration of an election.
    pub fn quorum(&self, cluster: &str) -> Quorum {
        self.quorum_within(cluster, ELECTION_TIMEOUT)
    }

    fn quorum_within(&self, cluster: &str, timeout: Duration) -> Quorum {
        let deadline = Instant::now() + timeout;
        loop {
            // Probe concurrently, because each unreachable machine takes the full timeout.
            let probes: Vec<(&String, Probe)> = std::thread::scope(|scope| {
                let spawn = |addr| scope.spawn(move || (addr, self.probe(String::as_str(addr), cluster)));
                let threads: Vec<_> = self.rest.iter().map(spawn).collect();
                threads.into_iter().map(|thread| thread.join().expect("a probe thread should not panic")).collect()
            });
            let mut unknown = Vec::new();
            for (addr, probe) in &probes {
                planted!(SilentMemberLost if matches!(probe, Probe::Failed(_)) => continue);
                match probe {
                    Probe::Serving(name) => return Quorum::Serving(name.clone()),
                    Probe::Undecided(reason) => unknown.push(format!("{addr}: {reason}")),
                    Probe::Failed(error) => unknown.push(format!("{addr}: {error}")),
                    Probe::Refused | Probe::NoQuorum => {}
                }
            }
            if Instant::now() >= deadline || !probes.iter().any(|(_, probe)| matches!(probe, Probe::Undecided(_))) {
                unknown.extend(self.unqueried_peers(&probes));
                return if unknown.is_empty() { Quorum::Lost } else { Quorum::Unknown(unknown) };
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;

    const CLOSED_PORT: &str = "127.0.0.1:1";
    const NEEDS_CREDENTIALS: &str = r#"{"error": {"code": "UNAUTHENTICATED"}}"#;
    const ELECTING: &str = r#"{"verdict": "no_quorum", "cluster_id": "a", "members_online": 2, "quorum": 2}"#;
    const SERVING: &str = r#"{"verdict": "degraded", "cluster_id": "a", "observed_by": "node2"}"#;

    fn listen() -> (TcpListener, String) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        (listener, addr)
    }

    /// Starts a mock node that returns these responses in order, one per request.
    fn node(responses: &'static [&'static str]) -> OtherMembers {
        let (listener, addr) = listen();
        std::thread::spawn(move || {
            for response in responses {
                let (mut stream, _) = listener.accept().unwrap();
                let _ = stream.read(&mut [0; 1024]).unwrap();
                write!(stream, "HTTP/1.0 200 OK\r\n\r\n{response}").unwrap();
            }
        });
        OtherMembers { rest: [addr].into(), ..OtherMembers::default() }
    }

    #[test]
    fn only_a_quorum_of_the_same_cluster_counts() {
        assert_eq!(node(&[SERVING]).quorum("a"), Quorum::Serving("node2".into()));
        assert_eq!(node(&[r#"{"verdict": "no_quorum", "cluster_id": ""}"#]).quorum("a"), Quorum::Lost);
        let alone = node(&[r#"{"verdict": "no_quorum", "cluster_id": "a", "members_online": 1, "quorum": 2}"#]);
        assert_eq!(alone.quorum("a"), Quorum::Lost);
        assert_eq!(
            OtherMembers { rest: [CLOSED_PORT.into()].into(), ..OtherMembers::default() }.quorum("a"),
            Quorum::Lost
        );
    }

    #[test]
    fn members_that_may_be_electing_are_queried_again() {
        assert_eq!(node(&[ELECTING, SERVING]).quorum("a"), Quorum::Serving("node2".into()));
        let with_auth = node(&[NEEDS_CREDENTIALS, "no leader", NEEDS_CREDENTIALS, "ready\n"]);
        assert_eq!(with_auth.quorum("a"), Quorum::Serving(with_auth.rest.first().unwrap().clone()));
    }

    #[test]
    fn rec_4_a_member_that_cannot_be_queried_does_not_count_as_lost() {
        let (_silent, addr) = listen();
        for others in [
            node(&[ELECTING]),
            node(&[NEEDS_CREDENTIALS, "this node is drained"]),
            node(&[r#"{"verdict": "no_quorum", "reasons": [{"code": "CONSENSUS_STARTING"}]}"#]),
            node(&[r#"{"verdict": "no_quorum", "cluster_id": "a", "reasons": [{"code": "REMOVED"}]}"#]),
            node(&[r#"{"verdict": "no_quorum", "cluster_id": "a", "reasons": [{"code": "RECOVERED"}]}"#]),
            node(&[r#"{"verdict": "healthy", "cluster_id": "b"}"#]),
            OtherMembers { rest: [addr.clone()].into(), ..OtherMembers::default() },
            OtherMembers { rest: [CLOSED_PORT.into()].into(), peers: [addr].into(), tls: None },
        ] {
            let quorum = others.quorum_within("a", Duration::ZERO);
            assert!(matches!(&quorum, Quorum::Unknown(reason) if reason.len() == 1), "{quorum:?}");
        }
    }
}
