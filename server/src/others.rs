//! Asks the other members of a cluster whether they serve without this node.

use serde_json::Value;
use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::time::{Duration, Instant};

/// Time for each step of a request.
const LIMIT: Duration = Duration::from_secs(2);
/// Enough members without a leader are asked again for so long.
const ELECTION_LIMIT: Duration = Duration::from_secs(10);
const PAUSE: Duration = Duration::from_millis(200);
/// Bytes of an answer that are read.
const ANSWER_MAX: u64 = 1 << 20;

/// The body of the answer of the node at a REST address; `None`: none answers there.
fn get(addr: &str, path: &str) -> Option<Vec<u8>> {
    let addr = addr.to_socket_addrs().ok()?.next()?;
    let mut stream = TcpStream::connect_timeout(&addr, LIMIT).ok()?;
    stream.set_read_timeout(Some(LIMIT)).ok()?;
    // Of HTTP/1.0, so that the answer ends with the connection.
    let request = format!("GET {path} HTTP/1.0\r\nHost: {addr}\r\n\r\n");
    stream.write_all(request.as_bytes()).ok()?;
    let mut answer = Vec::new();
    stream.take(ANSWER_MAX).read_to_end(&mut answer).ok()?;
    let end = answer.windows(4).position(|bytes| bytes == b"\r\n\r\n")?;
    Some(answer.split_off(end + 4))
}

/// What a node of the cluster says.
enum Quorum {
    /// The node of this name has one.
    Serves(String),
    /// Enough may be there, without a leader: they elect one, or their disks fail.
    Elects,
}

fn quorum(addr: &str, cluster: &str) -> Option<Quorum> {
    let status: Value = serde_json::from_slice(&get(addr, "/v1/cluster")?).unwrap_or_default();
    if status["verdict"].is_null() {
        // It wants TLS or credentials. Whether it serves it tells anybody, though not which cluster.
        let is_ready = get(addr, "/readyz")? == b"ready\n";
        return Some(if is_ready { Quorum::Serves(addr.to_owned()) } else { Quorum::Elects });
    }
    if status["cluster_id"] != cluster {
        return None;
    }
    if matches!(status["verdict"].as_str()?, "healthy" | "degraded") {
        return Some(Quorum::Serves(status["observed_by"].as_str()?.to_owned()));
    }
    let (online, needed) = (&status["members_online"], &status["quorum"]);
    (online.as_u64()? >= needed.as_u64()?.max(1)).then_some(Quorum::Elects)
}

/// The name of a node at one of these REST addresses that has a quorum of the cluster; `None`: none says so, within the time that an election takes.
pub fn who_serves(addrs: &BTreeSet<String>, cluster: &str) -> Option<String> {
    let until = Instant::now() + ELECTION_LIMIT;
    loop {
        // At once, since lost machines do not even refuse.
        let answers: Vec<Quorum> = std::thread::scope(|scope| {
            let asked: Vec<_> = addrs.iter().map(|addr| scope.spawn(move || quorum(addr, cluster))).collect();
            let answers = asked.into_iter().filter_map(|asked| asked.join().ok()?);
            answers.collect()
        });
        if answers.is_empty() {
            return None;
        }
        let mut names = answers.into_iter().filter_map(|answer| match answer {
            Quorum::Serves(name) => Some(name),
            Quorum::Elects => None,
        });
        if let Some(name) = names.next() {
            return Some(name);
        }
        if Instant::now() >= until {
            return None;
        }
        std::thread::sleep(PAUSE);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;

    /// A node that gives each of these answers to one request.
    fn node(answers: &'static [&'static str]) -> BTreeSet<String> {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        std::thread::spawn(move || {
            for answer in answers {
                let (mut stream, _) = listener.accept().unwrap();
                let _ = stream.read(&mut [0; 1024]).unwrap();
                write!(stream, "HTTP/1.0 200 OK\r\n\r\n{answer}").unwrap();
            }
        });
        BTreeSet::from([addr])
    }

    #[test]
    fn only_a_quorum_of_the_same_cluster_counts() {
        let addrs = node(&[
            r#"{"verdict": "degraded", "cluster_id": "a", "observed_by": "node2"}"#,
            r#"{"verdict": "healthy", "cluster_id": "b", "observed_by": "node2"}"#,
            r#"{"verdict": "no_quorum", "cluster_id": "a", "observed_by": "node2", "members_online": 1, "quorum": 2}"#,
            "what?",
        ]);
        let found = [(); 5].map(|()| who_serves(&addrs, "a"));
        let [first, rest @ ..] = found;
        assert_eq!(first.as_deref(), Some("node2"));
        assert_eq!(rest, [const { None }; 4]);
    }

    #[test]
    fn a_node_that_keeps_its_status_to_itself_is_asked_whether_it_is_ready() {
        const REFUSED: &str = r#"{"error": {"code": "UNAUTHENTICATED"}}"#;
        let addrs = node(&[REFUSED, "no leader", REFUSED, "ready\n"]);
        assert_eq!(who_serves(&addrs, "a").as_ref(), addrs.first());
    }

    #[test]
    fn members_that_elect_a_leader_are_asked_again() {
        let addrs = node(&[
            r#"{"verdict": "no_quorum", "cluster_id": "a", "members_online": 2, "quorum": 2}"#,
            r#"{"verdict": "degraded", "cluster_id": "a", "observed_by": "node2"}"#,
        ]);
        assert_eq!(who_serves(&addrs, "a").as_deref(), Some("node2"));
    }
}
