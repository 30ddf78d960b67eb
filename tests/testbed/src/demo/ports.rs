//! Checks that the demo's ports are free before it starts.

use std::fs;
use std::io::{Error, ErrorKind};
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener};

/// Returns an error message, with a remedy where one is known, for each address that cannot be bound.
pub fn problems(hosts: &[Ipv4Addr], ports: &[u16]) -> Vec<String> {
    let mut problems = Vec::new();
    for host in hosts {
        for port in ports {
            let addr = SocketAddrV4::new(*host, *port);
            if let Err(error) = TcpListener::bind(addr) {
                problems.push(bind_problem(addr, &error));
            }
        }
    }
    problems
}

/// Describes why an address cannot be bound and how to fix it.
fn bind_problem(addr: SocketAddrV4, error: &Error) -> String {
    match error.kind() {
        ErrorKind::AddrInUse => {
            let owner = port_owner(addr).unwrap_or_else(|| error.to_string());
            format!(
                "{addr} is already in use ({owner}); stop that process, or run the demo on other addresses, for \
                 example with --base 127.0.77.0"
            )
        }
        ErrorKind::AddrNotAvailable => format!(
            "{addr} is not available on this machine ({error}); if the loopback interface is down, run `ip link set \
             lo up` as root"
        ),
        _ => format!("cannot listen on {addr}: {error}"),
    }
}

/// Describes the process that listens on `addr`, using /proc.
fn port_owner(addr: SocketAddrV4) -> Option<String> {
    let inode = ["/proc/net/tcp", "/proc/net/tcp6"]
        .iter()
        .find_map(|table| listener_inode(&fs::read_to_string(table).ok()?, addr))?;
    let link = format!("socket:[{inode}]");
    for process in fs::read_dir("/proc").ok()?.flatten() {
        let pid = process.file_name();
        if !pid.as_encoded_bytes().iter().all(u8::is_ascii_digit) {
            continue;
        }
        let Ok(fds) = fs::read_dir(process.path().join("fd")) else {
            continue;
        };
        for fd in fds.flatten() {
            if fs::read_link(fd.path()).is_ok_and(|target| target.as_os_str() == link.as_str()) {
                let comm = fs::read_to_string(process.path().join("comm")).unwrap_or_default();
                return Some(format!("by {}, pid {}", comm.trim(), pid.display()));
            }
        }
    }
    None
}

/// Searches a /proc/net table for a socket that listens on `addr` or the wildcard address, and returns its inode.
fn listener_inode(table: &str, addr: SocketAddrV4) -> Option<String> {
    // The kernel prints addresses as 32-bit words in native byte order.
    let word = |bytes: [u8; 4]| format!("{:08X}", u32::from_ne_bytes(bytes));
    let (zero, mapped) = (word([0; 4]), word([0, 0, 0xff, 0xff]));
    let host = word(addr.ip().octets());
    let hosts = [host.clone(), zero.clone(), zero.repeat(4), format!("{zero}{zero}{mapped}{host}")];
    let wanted = hosts.map(|host| format!("{host}:{:04X}", addr.port()));
    table.lines().skip(1).find_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let listening = fields.get(3) == Some(&"0A");
        let local = fields.get(1)?;
        let inode = fields.get(9)?;
        (listening && wanted.iter().any(|wanted| wanted == local)).then(|| (*inode).to_owned())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_in_use_is_reported_with_its_owner() {
        let host = Ipv4Addr::new(127, 0, 0, 1);
        let listener = TcpListener::bind((host, 0)).unwrap();
        let port = listener.local_addr().unwrap().port();
        let text = problems(&[host], &[port]).join("\n");
        assert!(text.contains(&format!("pid {}", std::process::id())), "{text}");
    }

    #[test]
    fn only_a_listener_on_this_or_all_addresses_counts() {
        let addr = SocketAddrV4::new(Ipv4Addr::new(127, 0, 77, 1), 8080);
        let row = |host: &str, state: &str, inode: u32| {
            let rest = "00000000:00000000 00:00000000 00000000 0 0";
            format!("   0: {host}:1F90 00000000:0000 {state} {rest} {inode} 1 0000000000000000\n")
        };
        let word = |host: [u8; 4]| format!("{:08X}", u32::from_ne_bytes(host));
        let other = row(&word([127, 0, 0, 1]), "0A", 1);
        let connected = row(&word([127, 0, 77, 1]), "01", 2);
        let own = row(&word([127, 0, 77, 1]), "0A", 3);
        let found = |rows: &[&str]| listener_inode(&format!("head\n{}", rows.concat()), addr);
        assert_eq!(found(&[&other, &connected]), None);
        assert_eq!(found(&[&other, &connected, &own]).as_deref(), Some("3"));
        for all in ["0".repeat(8), "0".repeat(32)] {
            let all = row(&all, "0A", 4);
            assert_eq!(found(&[&other, &all]).as_deref(), Some("4"));
        }
    }

    #[test]
    fn unavailable_address_is_not_reported_as_in_use() {
        let addr = SocketAddrV4::new(Ipv4Addr::LOCALHOST, 1);
        let text = bind_problem(addr, &Error::from(ErrorKind::AddrNotAvailable));
        assert!(!text.contains("in use") && text.contains("lo up"), "{text}");
    }
}
