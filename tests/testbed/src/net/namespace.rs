//! A node's network namespace and its link to the host.

use crate::process::stale_entries;
use std::ffi::OsString;
use std::io;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

/// Prefix of every namespace and link name. It is followed by this process's pid and a counter.
const PREFIX: &str = "mdb";

pub(super) struct Namespace {
    name: String,
}

impl Namespace {
    /// Creates a namespace with a link to the host. `ends` holds the host's and the node's address in a /30 subnet.
    pub(super) fn new(at: u8, ends: [Ipv4Addr; 2]) -> io::Result<Namespace> {
        let (namespace, link) = Namespace::linked("clients", ends[1], 30)
            .map_err(|error| io::Error::new(error.kind(), format!("node {}: {error}", at + 1)))?;
        ip(&["addr", "add", &format!("{}/30", ends[0]), "dev", &link])?;
        ip(&["link", "set", &link, "up"])?;
        Ok(namespace)
    }

    /// Creates a namespace with a veth interface of the given name and address. Also returns the name of the host-side
    /// interface.
    pub(super) fn linked(interface: &str, address: Ipv4Addr, prefix: u8) -> io::Result<(Namespace, String)> {
        let number = next_number();
        let name = format!("{PREFIX}-{}-{number}", std::process::id());
        let link = link_name('x', number);
        ip(&["netns", "add", &name])?;
        let namespace = Namespace { name };
        let name = &namespace.name;
        ip(&["link", "add", &link, "type", "veth", "peer", "name", interface, "netns", name])?;
        let address = format!("{address}/{prefix}");
        ip(&["-n", name, "addr", "add", &address, "dev", interface])?;
        ip(&["-n", name, "link", "set", interface, "up"])?;
        ip(&["-n", name, "link", "set", "lo", "up"])?;
        Ok((namespace, link))
    }

    /// Returns the namespace file for `setns` and `nsenter`.
    pub(super) fn path(&self) -> PathBuf {
        PathBuf::from("/run/netns").join(&self.name)
    }

    /// Runs `ip` in the namespace.
    pub(super) fn ip(&self, arguments: &[&str]) -> io::Result<()> {
        ip(&[&["-n", &self.name], arguments].concat())
    }

    /// Returns a command prefix that runs a command in the namespace, preserving the pid.
    pub(super) fn launcher(&self) -> Vec<OsString> {
        let mut net = OsString::from("--net=");
        net.push(self.path());
        vec!["nsenter".into(), net, "--".into()]
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        // Processes that are still in the namespace keep it alive until they exit.
        let _ = ip(&["netns", "del", &self.name]);
    }
}

fn next_number() -> u32 {
    static NEXT_ID: AtomicU32 = AtomicU32::new(0);
    NEXT_ID.fetch_add(1, Ordering::Relaxed)
}

/// Returns the name of a host-side interface, which must not exceed 15 characters.
fn link_name(kind: char, number: u32) -> String {
    format!("{PREFIX}{}{kind}{number}", std::process::id())
}

/// A Linux bridge on the host.
pub(super) struct Bridge(pub(super) String);

impl Bridge {
    pub(super) fn new() -> io::Result<Bridge> {
        let bridge = Bridge(link_name('b', next_number()));
        ip(&["link", "add", &bridge.0, "type", "bridge"])?;
        ip(&["link", "set", &bridge.0, "up"])?;
        Ok(bridge)
    }
}

impl Drop for Bridge {
    fn drop(&mut self) {
        let _ = ip(&["link", "del", &self.0]);
    }
}

/// Deletes namespaces and bridges whose creating process has exited.
pub(super) fn remove_stale() {
    for name in stale_entries("/sys/class/net", PREFIX, 'b') {
        let _ = ip(&["link", "del", &name]);
    }
    for name in stale_entries("/run/netns", &format!("{PREFIX}-"), '-') {
        let _ = ip(&["netns", "del", &name]);
    }
}

pub(super) fn tools_exist() -> bool {
    ["ip", "nsenter"].iter().all(|tool| {
        Command::new(tool)
            .arg("-V")
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .status()
            .is_ok_and(|status| status.success())
    })
}

/// Runs `ip` in the host's namespace.
pub(super) fn ip(arguments: &[&str]) -> io::Result<()> {
    let output = Command::new("ip").args(arguments).stdin(Stdio::null()).output()?;
    if output.status.success() {
        return Ok(());
    }
    Err(io::Error::other(format!("ip {}: {}", arguments.join(" "), String::from_utf8_lossy(&output.stderr).trim())))
}
