//! Finds the user of this machine who has opened a TCP connection.
//!
//! A source address does not show that a person on this machine is calling, because a proxy connects from the same one.
//! The kernel knows who owns the client's socket, and reports that through `sock_diag(7)`.

use crate::auth::Locality;
use mareedb_config::Config;
use mareedb_planted::planted;
use nix::libc;
use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, send, socket};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::os::fd::AsRawFd;

/// The ids that Linux distributions and systemd-homed give to people. Services and containers have others.
const LOGIN_UIDS: RangeInclusive<u32> = 1_000..=60_513;
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const TCP_LISTEN: u8 = 10;
/// The size of `nlmsghdr` and `inet_diag_req_v2`.
const REQUEST_BYTES: u32 = 16 + 56;
/// The offsets of `idiag_state`, `idiag_uid` and `idiag_inode` in a response.
const STATE_AT: usize = 16 + 1;
const UID_AT: usize = 16 + 64;
const INODE_AT: usize = 16 + 68;

fn padded(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => [&address.octets()[..], &[0; 12]].concat(),
        IpAddr::V6(address) => address.octets().into(),
    }
}

/// Returns the owner of the socket at `client` that is connected to `server`, if a process here has it open.
pub(super) fn owner(client: SocketAddr, server: SocketAddr) -> io::Result<Option<u32>> {
    let (from, to) = (client.ip().to_canonical(), server.ip().to_canonical());
    let family = if from.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 };
    let byte = |constant: i32| constant.to_le_bytes()[0];
    let request = [
        &REQUEST_BYTES.to_ne_bytes()[..],
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &u16::from(byte(libc::NLM_F_REQUEST)).to_ne_bytes(),
        &[0; 8],
        &[byte(family), byte(libc::IPPROTO_TCP), 0, 0],
        // All states.
        &[0xff; 4],
        &client.port().to_be_bytes(),
        &server.port().to_be_bytes(),
        &padded(from),
        &padded(to),
        // Any interface, and no cookie.
        &[0; 4],
        &[0xff; 8],
    ];
    // The kernel responds before `send` returns.
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let kernel = socket(AddressFamily::Netlink, SockType::Datagram, flags, SockProtocol::NetlinkSockDiag)?;
    send(kernel.as_raw_fd(), &request.concat(), MsgFlags::empty())?;
    let mut response = [0; 512];
    recv(kernel.as_raw_fd(), &mut response, MsgFlags::empty())?;
    let number_at = |at: usize| u32::from_ne_bytes(std::array::from_fn(|byte| response[at + byte]));
    // Without a match, the kernel reports a listener on the client's port. A closed socket has no inode, and the uid 0.
    let is_found = response[4..6] == SOCK_DIAG_BY_FAMILY.to_ne_bytes() && response[STATE_AT] != TCP_LISTEN;
    Ok((is_found && number_at(INODE_AT) != 0).then(|| number_at(UID_AT)))
}

/// ACCESS-14: returns how far this user of the node's machine is trusted.
pub(super) fn locality(config: &Config, uid: u32) -> Locality {
    planted!(LoopbackTrusted => return Locality::Owner);
    // As in etcd, a CA for clients makes their certificates necessary.
    let trusts_logins = config.security.local_users && config.etcd.client_ca_file.is_none();
    match uid {
        _ if uid == nix::unistd::geteuid().as_raw() => Locality::Owner,
        0 if config.security.local_users => Locality::Owner,
        _ if trusts_logins && LOGIN_UIDS.contains(&uid) => Locality::Login,
        _ => Locality::Remote,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, TcpStream};

    #[test]
    fn access_14_only_an_open_socket_has_an_owner() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap();
        let stream = TcpStream::connect(server).unwrap();
        let (_accepted, client) = listener.accept().unwrap();
        assert_eq!(owner(client, server).unwrap(), Some(nix::unistd::geteuid().as_raw()));
        drop(stream);
        assert_eq!(owner(client, server).unwrap(), None, "a closed socket must not pass for root's");
        assert_eq!(owner(server, "127.0.0.1:1".parse().unwrap()).unwrap(), None, "a listener is not a client");
    }
}
