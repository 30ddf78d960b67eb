//! DNS lookups that do not block the supervisor.
//!
//! `getaddrinfo` can block for the resolver's full timeout on each name, and signals cannot interrupt it because the
//! supervisor blocks them. Each host name is therefore resolved on its own thread. Startup waits for all of them until
//! its timeout expires or a stop is requested. An abandoned thread runs until the resolver returns or the process
//! exits.

use crate::signals::Signals;
use crate::start_error::StartError;
use std::collections::HashMap;
use std::net::{IpAddr, ToSocketAddrs};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The addresses of each host. Names that were not resolved in time are absent.
pub(crate) type Addresses = HashMap<String, Vec<IpAddr>>;

/// Resolves all hosts, waiting for at most `timeout`.
///
/// # Errors
/// Returns [`StartError::Stopped`] if a stop is requested while waiting.
pub(crate) fn resolve_all(hosts: &[&str], timeout: Duration, signals: &Signals) -> Result<Addresses, StartError> {
    resolve_all_with(resolve, hosts, timeout, signals)
}

fn resolve(host: &str) -> Vec<IpAddr> {
    (host, 0).to_socket_addrs().map(|addresses| addresses.map(|address| address.ip()).collect()).unwrap_or_default()
}

fn resolve_all_with(
    resolve: fn(&str) -> Vec<IpAddr>,
    hosts: &[&str],
    timeout: Duration,
    signals: &Signals,
) -> Result<Addresses, StartError> {
    let deadline = Instant::now() + timeout;
    let mut addresses = Addresses::new();
    let (sender, receiver) = channel();
    for host in hosts {
        if let Ok(address) = host.parse() {
            addresses.insert((*host).to_owned(), vec![address]);
            continue;
        }
        let (sender, host) = (sender.clone(), (*host).to_owned());
        // If the thread cannot be spawned, the name remains unresolved and the caller retries.
        let _ = std::thread::Builder::new().name("names".to_owned()).spawn(move || {
            let resolved = resolve(&host);
            // The send fails if the lookup was abandoned.
            let _ = sender.send((host, resolved));
        });
    }
    drop(sender);
    loop {
        match receiver.recv_timeout(POLL_INTERVAL) {
            Ok((host, resolved)) => {
                addresses.insert(host, resolved);
            }
            Err(RecvTimeoutError::Disconnected) => return Ok(addresses),
            Err(RecvTimeoutError::Timeout) if Instant::now() >= deadline => return Ok(addresses),
            Err(RecvTimeoutError::Timeout) => {}
        }
        if signals.pause(Duration::ZERO) {
            return Err(StartError::Stopped);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::sys::signal::{Signal, raise};

    const LONG: Duration = Duration::from_secs(600);

    /// A resolver that hangs on one name.
    fn slow(host: &str) -> Vec<IpAddr> {
        if host == "lost.example" {
            std::thread::sleep(LONG);
        }
        vec![IpAddr::from([10, 0, 0, 1])]
    }

    #[test]
    fn one_slow_name_delays_neither_the_others_nor_the_start() {
        let signals = Signals::install().unwrap();
        let hosts = ["10.0.0.9", "lost.example", "db1.example"];
        let addresses = resolve_all_with(slow, &hosts, Duration::from_millis(300), &signals).unwrap();
        assert_eq!(addresses["10.0.0.9"], [IpAddr::from([10, 0, 0, 9])]);
        assert_eq!(addresses["db1.example"], [IpAddr::from([10, 0, 0, 1])]);
        assert_eq!(addresses.get("lost.example"), None);
        assert_eq!(resolve_all(&["127.0.0.9"], LONG, &signals).unwrap().len(), 1);
    }

    #[test]
    fn a_stop_request_interrupts_a_lookup() {
        let signals = Signals::install().unwrap();
        // The signal goes to this thread, which has blocked it.
        raise(Signal::SIGTERM).unwrap();
        let stopped = resolve_all_with(slow, &["lost.example"], LONG, &signals);
        assert!(matches!(stopped, Err(StartError::Stopped)));
    }
}
