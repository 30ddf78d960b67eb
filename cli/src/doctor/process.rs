//! The node that uses a data directory, as the kernel tells it: also when the node does not answer.

use nix::libc;
use std::collections::HashSet;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// The file by whose lock a data directory belongs to one node.
const LOCK_FILE: &str = "LOCK";
/// A listening socket in /proc/net/tcp.
const LISTENS: &str = "0A";

/// Whether a node that does not answer runs all the same.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Silent {
    /// None runs with this data directory and port.
    #[default]
    No,
    /// It does; this is its supervisor.
    Runs(u32),
    /// You may not look into the data directory.
    Hidden,
}

/// Looks for the node that has the lock of a data directory, and listens on a port.
pub fn silent(dir: &Path, port: u16) -> Silent {
    match of_directory(dir) {
        // It may still wait for a port that another program has.
        Ok(Some(pid)) if listens(pid, port) != Some(false) => Silent::Runs(pid),
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Silent::Hidden,
        _ => Silent::No,
    }
}

/// The process that has the lock of a data directory: the supervisor of the node that runs there.
fn of_directory(dir: &Path) -> io::Result<Option<u32>> {
    let file = fs::metadata(dir.join(LOCK_FILE))?;
    let (major, minor) = (libc::major(file.dev()), libc::minor(file.dev()));
    let id = format!("{major:02x}:{minor:02x}:{}", file.ino());
    Ok(holder(&fs::read_to_string("/proc/locks")?, &id))
}

/// The process that has the lock of a file, by the lines of /proc/locks. Who waits for it has an arrow in its line.
fn holder(locks: &str, id: &str) -> Option<u32> {
    locks.lines().find_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        match fields[..] {
            [_, "FLOCK", _, _, pid, file, ..] if file == id => pid.parse().ok(),
            _ => None,
        }
    })
}

/// Whether a process listens on a TCP port; `None`: you may not see its files.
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

/// The socket of a line of /proc/net/tcp, if it listens on this port.
fn listening(line: &str, port: u16) -> Option<&str> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let (_, local) = fields.get(1)?.rsplit_once(':')?;
    let is_it = *fields.get(3)? == LISTENS && u16::from_str_radix(local, 16) == Ok(port);
    fields.get(9).copied().filter(|_| is_it)
}

/// Those processes of a node that are stopped, as by SIGSTOP or a debugger.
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

/// The state and the parent of a process, by /proc/PID/stat. Its name, in parentheses, may have any letters.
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
    fn the_lock_tells_who_uses_a_directory() {
        let dir = tempfile::tempdir().unwrap();
        assert!(of_directory(dir.path()).is_err());
        let lock = fs::File::create(dir.path().join(LOCK_FILE)).unwrap();
        assert_eq!(of_directory(dir.path()).unwrap(), None);
        lock.lock().unwrap();
        let me = std::process::id();
        assert_eq!(of_directory(dir.path()).unwrap(), Some(me));
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        assert_eq!(silent(dir.path(), port), Silent::Runs(me));
        assert_eq!(silent(dir.path(), 1), Silent::No, "it waits for the port");
        let waits = "1: FLOCK  ADVISORY  WRITE 7 fe:00:12 0 EOF\n1: -> FLOCK  ADVISORY  WRITE 8 fe:00:13 0 EOF\n";
        assert_eq!(holder(waits, "fe:00:12"), Some(7));
        assert_eq!(holder(waits, "fe:00:13"), None);
    }

    #[test]
    fn a_port_is_told_with_who_listens() {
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
