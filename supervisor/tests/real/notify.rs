//! Tests systemd's notification protocol against a mock socket.

use crate::harness::{Setup, descriptors, send};
use mareedb_ipc::Role;
use nix::libc;
use nix::sys::signal::Signal;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::time::Duration;

struct Manager(UnixDatagram);

impl Manager {
    fn bind(path: &Path) -> Manager {
        let socket = UnixDatagram::bind(path).unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
        Manager(socket)
    }

    /// Receives messages until one satisfies `predicate`. Panics if a message that starts with `forbidden` arrives
    /// first.
    fn until(&self, predicate: impl Fn(&str) -> bool, forbidden: &str) -> String {
        loop {
            let mut buffer = [0u8; 4096];
            let length = self.0.recv(&mut buffer).expect("timed out waiting for a message");
            let text = String::from_utf8_lossy(&buffer[..length]).into_owned();
            if predicate(&text) {
                return text;
            }
            assert!(!text.starts_with(forbidden), "message arrived too early: {text}");
        }
    }
}

#[test]
fn systemd_is_notified_of_readiness_watchdog_reload_and_stop() {
    let mut setup = Setup::new().script(Role::Gateway, "wait");
    let path = setup.dir.path().join("manager");
    let manager = Manager::bind(&path);
    setup.variables = vec![
        ("NOTIFY_SOCKET".to_owned(), path.display().to_string()),
        ("WATCHDOG_USEC".to_owned(), "200000".to_owned()),
    ];
    let mut node = setup.start();
    for start in node.all_started() {
        assert!(!start.has_notify_socket, "{:?}", start.role);
    }
    let waiting = "STATUS=waiting for gatewayd to serve";
    manager.until(|text| text == waiting, "READY");
    // Watchdog notifications are sent even before the node is serving.
    manager.until(|text| text == "WATCHDOG=1", "READY");
    node.command(Role::Gateway, "serve");
    manager.until(|text| text == "STATUS=serving", "READY");
    manager.until(|text| text == "READY=1", "STOPPING");
    manager.until(|text| text == "WATCHDOG=1", "STOPPING");
    node.signal_supervisor(Signal::SIGHUP);
    manager.until(|text| text.starts_with("RELOADING=1\nMONOTONIC_USEC="), "READY");
    manager.until(|text| text == "READY=1", "STOPPING");
    let mut hups: Vec<_> = (0..3).map(|_| node.event()).collect();
    hups.sort();
    assert!(hups[0].starts_with("hup consensusd"), "{hups:?}");
    assert!(hups[1].starts_with("hup gatewayd"), "{hups:?}");
    assert!(hups[2].starts_with("hup storaged"), "{hups:?}");
    node.command(Role::Storage, "exit 1");
    assert_eq!(node.next_start().role, Role::Storage);
    let restarted = |text: &str| text.starts_with("STATUS=serving; 1 restarts, last: storaged");
    manager.until(restarted, "READY");
    node.signal_supervisor(Signal::SIGTERM);
    manager.until(|text| text == "STOPPING=1", "READY");
    assert_eq!(node.exit_code(), Some(0));
}

/// Sets the file descriptor limit of a process and returns the previous limit.
fn limit_descriptors(pid: u32, max: u64) -> u64 {
    let pid = i32::try_from(pid).unwrap();
    let mut before = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: Each pointer is null or refers to a valid `rlimit`. The process is a child that has not been reaped.
    let failed = unsafe {
        let none = std::ptr::null();
        let read = libc::prlimit(pid, libc::RLIMIT_NOFILE, none, &raw mut before);
        let limit = libc::rlimit { rlim_cur: max, ..before };
        let none = std::ptr::null_mut();
        read | libc::prlimit(pid, libc::RLIMIT_NOFILE, &raw const limit, none)
    };
    assert_eq!(failed, 0, "{}", std::io::Error::last_os_error());
    before.rlim_cur
}

#[test]
fn descriptor_exhaustion_is_reported_and_the_spawn_is_retried() {
    // If failed spawns counted as crashes, they would exhaust this budget immediately.
    let mut setup = Setup::new().option("budget=2").option("backoff_max_ms=50");
    let path = setup.dir.path().join("manager");
    let manager = Manager::bind(&path);
    setup.variables = vec![("NOTIFY_SOCKET".to_owned(), path.display().to_string())];
    let node = setup.start();
    let [_, storage, _] = node.all_started();
    manager.until(|text| text == "READY=1", "STOPPING");
    let supervisor = node.supervisor.id();
    let before = limit_descriptors(supervisor, 3);
    assert!(descriptors(supervisor).len() > 3);
    send(storage.pid, Signal::SIGKILL);
    let short = "STATUS=cannot start storaged yet: Too many open files";
    manager.until(|text| text.starts_with(short), "STOPPING");
    limit_descriptors(supervisor, before);
    // This is the very next event, so no other daemon was restarted.
    assert_eq!(node.next_start().role, Role::Storage);
    manager.until(|text| text.starts_with("STATUS=serving"), "STOPPING");
}
