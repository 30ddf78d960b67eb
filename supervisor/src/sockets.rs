//! The listening sockets. They belong to the supervisor, so that connections queue while gatewayd restarts (invariant
//! SUP-1).

use crate::retry::{Attempt, retry};
use crate::signals::Signals;
use crate::start_error::{StartError, StartFailure, error_text};
use mareedb_ipc::ExitCode;
use nix::errno::Errno;
use nix::sys::socket::{
    AddressFamily, Backlog, SockFlag, SockType, SockaddrStorage, bind, getsockname, listen, setsockopt, socket, sockopt,
};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::time::Duration;

/// Connections that may queue on a port while gatewayd restarts. The kernel caps it at net.core.somaxconn.
pub const BACKLOG: i32 = 4096;

const ETCD_PORT_SETTING: &str = "etcd.port";

/// The listening sockets of all ports.
#[derive(Debug)]
pub struct Sockets {
    rest: OwnedFd,
    grpc: OwnedFd,
    etcd: Option<OwnedFd>,
    /// The bound REST and gRPC addresses, for logging.
    pub addresses: [SocketAddr; 2],
}

impl Sockets {
    /// Binds and listens on the REST and gRPC ports, waiting up to `timeout` for each port that is in use.
    pub fn bind(
        host: &str,
        rest_port: u16,
        consensus_port: u16,
        timeout: Duration,
        signals: &Signals,
    ) -> Result<Sockets, StartError> {
        if rest_port == consensus_port && rest_port != 0 {
            return Err(StartFailure {
                code: ExitCode::Config,
                message: format!("cannot listen on {host}:{rest_port}"),
                reason: "server.rest_port and cluster.consensus_port are the same".to_owned(),
                remedy: "use different ports; the defaults are 8080 and 7001".to_owned(),
            }
            .into());
        }
        let (rest, rest_address) = listen_on(host, rest_port, "server.rest_port", timeout, signals)?;
        let (grpc, grpc_address) = listen_on(host, consensus_port, "cluster.consensus_port", timeout, signals)?;
        Ok(Sockets { rest, grpc, etcd: None, addresses: [rest_address, grpc_address] })
    }

    /// Also listens on the port of the etcd API, and returns its address.
    pub fn bind_etcd(
        &mut self,
        host: &str,
        port: u16,
        timeout: Duration,
        signals: &Signals,
    ) -> Result<SocketAddr, StartError> {
        let (socket, address) = listen_on(host, port, ETCD_PORT_SETTING, timeout, signals)?;
        self.etcd = Some(socket);
        Ok(address)
    }

    /// Returns the REST listener, which only gatewayd inherits.
    pub fn rest(&self) -> RawFd {
        self.rest.as_raw_fd()
    }

    /// Returns the consensus port's listener, which only gatewayd inherits.
    pub fn grpc(&self) -> RawFd {
        self.grpc.as_raw_fd()
    }

    /// Returns the listener of the etcd API if it is enabled. Only gatewayd inherits it.
    pub fn etcd(&self) -> Option<RawFd> {
        self.etcd.as_ref().map(AsRawFd::as_raw_fd)
    }
}

fn listen_on(
    host: &str,
    port: u16,
    setting: &str,
    timeout: Duration,
    signals: &Signals,
) -> Result<(OwnedFd, SocketAddr), StartError> {
    let address = address_of(host, port)?;
    retry(signals, timeout, || match bind_and_listen(address) {
        Ok(pair) => Attempt::Done(pair),
        Err(errno) => {
            let failure = bind_failure(address, setting, errno, timeout);
            match errno {
                // At boot, the address may be assigned after the node starts.
                Errno::EADDRINUSE | Errno::EADDRNOTAVAIL => Attempt::Retry(failure),
                _ => Attempt::Failed(failure),
            }
        }
    })
}

/// Parses the listen address. Host names are rejected because a DNS lookup could delay startup.
fn address_of(host: &str, port: u16) -> Result<SocketAddr, StartFailure> {
    host.parse::<IpAddr>().map(|address| SocketAddr::new(address, port)).map_err(|error| StartFailure {
        code: ExitCode::Config,
        message: format!("cannot listen on server.listen_addr = \"{host}\""),
        reason: error.to_string(),
        remedy: "set it to an IP address of this machine, or to 0.0.0.0 for all interfaces".to_owned(),
    })
}

fn bind_and_listen(address: SocketAddr) -> Result<(OwnedFd, SocketAddr), Errno> {
    let family = match address {
        SocketAddr::V4(_) => AddressFamily::Inet,
        SocketAddr::V6(_) => AddressFamily::Inet6,
    };
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let fd = socket(family, SockType::Stream, flags, None)?;
    setsockopt(&fd, sockopt::ReuseAddr, &true)?;
    bind(fd.as_raw_fd(), &SockaddrStorage::from(address))?;
    listen(&fd, Backlog::new(BACKLOG)?)?;
    let bound = getsockname::<SockaddrStorage>(fd.as_raw_fd())?;
    let bound_port = bound
        .as_sockaddr_in()
        .map(|v4| v4.port())
        .or_else(|| bound.as_sockaddr_in6().map(|v6| v6.port()))
        .unwrap_or(address.port());
    Ok((fd, SocketAddr::new(address.ip(), bound_port)))
}

fn bind_failure(address: SocketAddr, setting: &str, errno: Errno, timeout: Duration) -> StartFailure {
    let waited = timeout.as_millis();
    let holder = if setting == ETCD_PORT_SETTING { "another process, probably etcd," } else { "another process" };
    let (code, reason, remedy) = match errno {
        Errno::EADDRINUSE => (
            ExitCode::Unavailable,
            format!("the address was still in use by {holder} after {waited} ms"),
            format!(
                "find the process with `ss -ltnp 'sport = :{}'` and stop it, or change {setting} or server.listen_addr",
                address.port()
            ),
        ),
        Errno::EADDRNOTAVAIL => (
            ExitCode::Unavailable,
            format!("the address was not assigned to any interface of this machine within {waited} ms"),
            "correct server.listen_addr, or use 0.0.0.0; `ip address` lists the available addresses".to_owned(),
        ),
        Errno::EACCES | Errno::EPERM => (
            ExitCode::NoPermission,
            errno.desc().to_owned(),
            format!(
                "ports below 1024 need CAP_NET_BIND_SERVICE: change {setting}, or grant the capability in the \
                 systemd unit"
            ),
        ),
        other => (
            ExitCode::Unavailable,
            error_text(&io::Error::from(other)),
            format!("check server.listen_addr and {setting}"),
        ),
    };
    StartFailure { code, message: format!("cannot listen on {address}"), reason, remedy }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, TcpStream};

    fn failure(result: Result<impl std::fmt::Debug, StartError>) -> StartFailure {
        match result {
            Err(StartError::Failed(failure)) => failure,
            other => panic!("expected a failure, got {other:?}"),
        }
    }

    #[test]
    fn connections_queue_until_accepted() {
        let signals = Signals::install().unwrap();
        let sockets = Sockets::bind("127.0.0.1", 0, 0, Duration::ZERO, &signals).unwrap();
        for address in sockets.addresses {
            assert_ne!(address.port(), 0);
            TcpStream::connect(address).expect("the kernel should queue the connection");
        }
    }

    #[test]
    fn the_port_in_use_error_names_the_address_and_the_setting() {
        let signals = Signals::install().unwrap();
        let taken = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = taken.local_addr().unwrap();
        let timeout = Duration::from_millis(50);
        let failure = failure(Sockets::bind("127.0.0.1", address.port(), 0, timeout, &signals));
        assert_eq!(failure.code, ExitCode::Unavailable);
        let text = failure.to_string();
        assert!(text.contains(&address.to_string()), "{text}");
        assert!(text.contains("server.rest_port"), "{text}");
    }

    #[test]
    fn an_occupied_etcd_port_points_to_etcd() {
        let signals = Signals::install().unwrap();
        let taken = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = taken.local_addr().unwrap().port();
        let mut sockets = Sockets::bind("127.0.0.1", 0, 0, Duration::ZERO, &signals).unwrap();
        let text = failure(sockets.bind_etcd("127.0.0.1", port, Duration::ZERO, &signals)).to_string();
        assert!(text.contains("probably etcd") && text.contains("change etcd.port"), "{text}");
    }

    #[test]
    fn a_foreign_address_a_name_and_equal_ports_are_explained() {
        let signals = Signals::install().unwrap();
        let zero = Duration::ZERO;
        let foreign = failure(Sockets::bind("192.0.2.1", 0, 0, zero, &signals));
        assert_eq!(foreign.code, ExitCode::Unavailable);
        assert!(foreign.to_string().contains("192.0.2.1"), "{foreign}");
        let equal = failure(Sockets::bind("127.0.0.1", 7001, 7001, zero, &signals));
        assert_eq!(equal.code, ExitCode::Config);
        let name = failure(Sockets::bind("localhost", 0, 0, zero, &signals));
        assert_eq!(name.code, ExitCode::Config, "host names must not be resolved");
    }
}
