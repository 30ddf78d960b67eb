//! A node's network namespace, and its link to this machine.

use std::ffi::OsString;
use std::fs;
use std::io;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

/// Prefix of every name; the pid of this process and a number follow.
const PREFIX: &str = "mdb";

pub(super) struct Namespace {
    name: String,
}

impl Namespace {
    /// With a link to this machine. `ends`: its addresses, this machine's and the node's, in a /30 net.
    pub(super) fn new(at: u8, ends: [Ipv4Addr; 2]) -> io::Result<Namespace> {
        let (namespace, link) = Namespace::linked("clients", ends[1], 30)
            .map_err(|error| io::Error::new(error.kind(), format!("node {}: {error}", at + 1)))?;
        ip(&["addr", "add", &format!("{}/30", ends[0]), "dev", &link])?;
        ip(&["link", "set", &link, "up"])?;
        Ok(namespace)
    }

    /// With an interface of this name and address, and the name of the link's end on this machine.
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

    /// The file with which `setns` and `nsenter` enter it.
    pub(super) fn path(&self) -> PathBuf {
        PathBuf::from("/run/netns").join(&self.name)
    }

    /// Runs `ip` in the namespace.
    pub(super) fn ip(&self, arguments: &[&str]) -> io::Result<()> {
        ip(&[&["-n", &self.name], arguments].concat())
    }

    /// Prefix for a command that is to run in the namespace; the pid stays the same.
    pub(super) fn launcher(&self) -> Vec<OsString> {
        let mut net = OsString::from("--net=");
        net.push(self.path());
        vec!["nsenter".into(), net, "--".into()]
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        // Processes that are still in it keep it until they end.
        let _ = ip(&["netns", "del", &self.name]);
    }
}

fn next_number() -> u32 {
    static MADE: AtomicU32 = AtomicU32::new(0);
    MADE.fetch_add(1, Ordering::Relaxed)
}

/// Name of an interface on this machine: 15 letters at most.
fn link_name(kind: char, number: u32) -> String {
    format!("{PREFIX}{}{kind}{number}", std::process::id())
}

/// A switch of this machine's kernel.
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

/// Deletes the bridges of processes that have ended.
fn remove_stale_bridges() {
    for entry in fs::read_dir("/sys/class/net").into_iter().flatten().flatten() {
        let name = entry.file_name();
        let owner = name.to_str().and_then(|name| {
            let (pid, _) = name.strip_prefix(PREFIX)?.split_once('b')?;
            pid.parse::<u32>().ok()
        });
        if let (Some(pid), Some(name)) = (owner, name.to_str())
            && !PathBuf::from(format!("/proc/{pid}")).exists()
        {
            let _ = ip(&["link", "del", name]);
        }
    }
}

/// Deletes the namespaces and bridges of processes that have ended.
pub(super) fn remove_stale() {
    remove_stale_bridges();
    for entry in fs::read_dir("/run/netns").into_iter().flatten().flatten() {
        let name = entry.file_name();
        let owner = name
            .to_str()
            .and_then(|name| name.strip_prefix(PREFIX)?.strip_prefix('-'))
            .and_then(|rest| rest.split_once('-'))
            .and_then(|(pid, _)| pid.parse::<u32>().ok());
        if let (Some(pid), Some(name)) = (owner, name.to_str())
            && !PathBuf::from(format!("/proc/{pid}")).exists()
        {
            let _ = ip(&["netns", "del", name]);
        }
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

/// Runs `ip` on this machine.
pub(super) fn ip(arguments: &[&str]) -> io::Result<()> {
    let done = Command::new("ip").args(arguments).stdin(Stdio::null()).output()?;
    if done.status.success() {
        return Ok(());
    }
    Err(io::Error::other(format!("ip {}: {}", arguments.join(" "), String::from_utf8_lossy(&done.stderr).trim())))
}
