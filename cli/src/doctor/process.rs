//! Finds the node that uses a data directory through `/proc`, which works even if the node does not respond.

use nix::libc;
use std::collections::HashSet;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// The file that a node locks for exclusive use of its data directory.
const LOCK_FILE: &str = "LOCK";
/// The state code of a listening socket in /proc/net/tcp.
const TCP_LISTEN: &str = "0A";

/// Whether a node is running even though it does not respond.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Unresponsive {
    /// No node is running with this data directory and port.
    #[default]
    No,
    /// A node is running. Contains the PID of its supervisor.
    Running(u32),
    /// This user has no permission to inspect the data directory.
    Unknown,
}

/// Finds the node that holds the lock on `dir` and listens on `port`.
pub fn find_unresponsive(dir: &Path, port: u16) -> Unresponsive {
    match directory_lock_holder(dir) {
        // The lock holder may still be waiting for a port that another program uses.
        Ok(Some(pid)) if listens(pid, port) != Some(false) => Unresponsive::Running(pid),
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Unresponsive::Unknown,
        _ => Unresponsive::No,
    }
}

/// Returns the PID that holds the lock on a data directory, which is that of the node's supervisor.
pub fn directory_lock_holder(dir: &Path) -> io::Result<Option<u32>> {
    let file = fs::metadata(dir.join(LOCK_FILE))?;
    let (major, minor) = (libc::major(file.dev()), libc::minor(file.dev()));
    let id = format!("{major:02x}:{minor:02x}:{}", file.ino());
    Ok(holder(&fs::read_to_string("/proc/locks")?, &id))
}

/// Finds the PID that holds the lock on file `id` in the text of /proc/locks. Skips waiters, whose lines contain an
/// arrow.
fn holder(locks: &str, id: &str) -> Option<u32> {
    locks.lines().find_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        match fields[..] {
            [_, "FLOCK", _, _, pid, file, ..] if file == id => pid.parse().ok(),
            _ => None,
        }
    })
}

/// Returns whether a process listens on a TCP port, or `None` if its file descriptors cannot be read.
pub fn listens(pid: u32, port: u16) -> Option<bool> {
    let files = fs::read_dir(format!("/proc/{pid}/fd")).ok()?;
    let links = files.flatten().filter_map(|file| fs::read_link(file.path()).ok());
    let links: HashSet<String> = links.map(|link| link.display().to_string()).collect();
    let has = |table: &str| {
        let text = fs::read_to_string(format!("/proc/{pid}/net/{table}")).unwrap_or_default();
        let mut sockets = text.lines().filter_map(|line| listening(line, port));
        sockets.any(|socket| links.contains(&format!("socket:[{socket}]")))
    };
    Some(has("tcp") || has("tcp6"))
}

/// Returns the socket inode from a line of /proc/net/tcp if the socket listens on `port`.
fn listening(line: &str, port: u16) -> Option<&str> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let (_, local) = fields.get(1)?.rsplit_once(':')?;
    let is_match = *fields.get(3)? == TCP_LISTEN && u16::from_str_radix(local, 16) == Ok(port);
    fields.get(9).copied().filter(|_| is_match)
}

/// Returns the node's processes that are stopped, for example by SIGSTOP or a debugger.
pub fn stopped(supervisor: u32) -> Vec<u32> {
    let all = fs::read_dir("/proc").into_iter().flatten().flatten();
    let all = all.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
    let mut found: Vec<u32> = all
        .filter(|pid| {
            let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
            let (state, parent) = state(&stat).unwrap_or_default();
            matches!(state, 'T' | 't') && (*pid == supervisor || parent == supervisor)
        })
        .collect();
    found.sort_unstable();
    found
}

/// Parses the state and parent PID from /proc/PID/stat. The process name, in parentheses, may contain any character.
fn state(stat: &str) -> Option<(char, u32)> {
    let (_, after) = stat.rsplit_once(')')?;
    let mut fields = after.split_whitespace();
    let state = fields.next()?.chars().next()?;
    Some((state, fields.next()?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;

    #[test]
    fn lock_identifies_the_process_using_a_directory() {
        let dir = tempfile::tempdir().unwrap();
        assert!(directory_lock_holder(dir.path()).is_err());
        let lock = fs::File::create(dir.path().join(LOCK_FILE)).unwrap();
        assert_eq!(directory_lock_holder(dir.path()).unwrap(), None);
        lock.lock().unwrap();
        let me = std::process::id();
        assert_eq!(directory_lock_holder(dir.path()).unwrap(), Some(me));
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        assert_eq!(find_unresponsive(dir.path(), port), Unresponsive::Running(me));
        assert_eq!(find_unresponsive(dir.path(), 1), Unresponsive::No, "the node is still waiting for the port");
        let waits = "1: FLOCK  ADVISORY  WRITE 7 fe:00:12 0 EOF\n1: -> FLOCK  ADVISORY  WRITE 8 fe:00:13 0 EOF\n";
        assert_eq!(holder(waits, "fe:00:12"), Some(7));
        assert_eq!(holder(waits, "fe:00:13"), None);
    }

    #[test]
    fn detects_whether_a_process_listens_on_a_port() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        assert_eq!(listens(std::process::id(), port), Some(true));
        drop(listener);
        assert_eq!(listens(std::process::id(), port), Some(false));
        assert_eq!(listens(u32::MAX, port), None);
    }

    #[test]
    fn a_name_with_parentheses_does_not_hide_the_state() {
        assert_eq!(state("12 (a) S (b) T 7 12 12 0"), Some(('T', 7)));
        assert_eq!(state(""), None);
    }
}
