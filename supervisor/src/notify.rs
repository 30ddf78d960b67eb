//! Implements systemd's notification protocol, which sends datagrams of `KEY=value` lines to NOTIFY_SOCKET.
//!
//! The protocol is too small to justify a dependency. If the variable is unset, notifications do nothing, so the node
//! also runs without systemd. Sending never blocks: if systemd's queue is full, the message is sent again later.

use nix::time::{ClockId, clock_gettime};
use std::collections::VecDeque;
use std::ffi::{OsStr, OsString};
use std::io::ErrorKind;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

/// Environment variables that daemons must not inherit.
pub const VARIABLES: [&str; 3] = ["NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID"];

/// The connection to the service manager, if there is one.
pub struct Notifier {
    socket: Option<(UnixDatagram, SocketAddr)>,
    watchdog: Option<Duration>,
    status: String,
    ready: bool,
    /// The messages for which systemd's queue had no space, with at most one per key.
    unsent: VecDeque<String>,
}

impl Notifier {
    /// Connects to the socket that the environment names.
    pub fn from_env() -> Notifier {
        let watchdog_pid = std::env::var("WATCHDOG_PID").ok();
        let ours = watchdog_pid.is_none_or(|pid| pid.parse() == Ok(std::process::id()));
        let usec = std::env::var("WATCHDOG_USEC").ok().filter(|_| ours);
        Notifier::new(std::env::var_os("NOTIFY_SOCKET"), usec.as_deref())
    }

    /// Connects with these values of NOTIFY_SOCKET and WATCHDOG_USEC.
    pub fn new(socket: Option<OsString>, watchdog_usec: Option<&str>) -> Notifier {
        let socket = socket.and_then(|name| {
            let address = address_of(&name)?;
            let socket = UnixDatagram::unbound().ok()?;
            socket.set_nonblocking(true).ok()?;
            Some((socket, address))
        });
        Notifier {
            watchdog: watchdog_usec
                .and_then(|text| text.parse().ok())
                .filter(|usec| *usec > 0)
                .map(Duration::from_micros),
            socket,
            status: String::new(),
            ready: false,
            unsent: VecDeque::new(),
        }
    }

    /// Returns how often to call [`Notifier::watchdog`], or `None` if the watchdog is disabled. The interval is a tenth
    /// of systemd's timeout, so the node survives a machine pause of nearly the whole timeout.
    pub fn watchdog_interval(&self) -> Option<Duration> {
        self.socket.as_ref()?;
        self.watchdog.map(|limit| limit / 10)
    }

    /// Notifies systemd that the main loop is running.
    pub fn watchdog(&mut self) {
        self.send("WATCHDOG=1");
    }

    /// Sets the line that `systemctl status` shows. Sends it only if it has changed.
    ///
    /// Call this on every tick, because it also retries the unsent messages.
    pub fn status(&mut self, text: &str) {
        self.flush();
        if self.status != text {
            text.clone_into(&mut self.status);
            self.send(&format!("STATUS={}", text.replace('\n', " ")));
        }
    }

    /// Reports that the node is ready. Only the first call has an effect.
    pub fn ready(&mut self) {
        if !std::mem::replace(&mut self.ready, true) {
            self.send("READY=1");
        }
    }

    /// Returns whether [`Notifier::ready`] has been called.
    pub fn is_ready(&self) -> bool {
        self.ready
    }

    /// Reports that a reload has started.
    pub fn reloading(&mut self) {
        let now_usec =
            clock_gettime(ClockId::CLOCK_MONOTONIC).map(|now| Duration::from(now).as_micros()).unwrap_or_default();
        self.send(&format!("RELOADING=1\nMONOTONIC_USEC={now_usec}"));
    }

    /// Reports that a reload has finished. Sends READY only if the service was ready before.
    pub fn reloaded(&mut self) {
        if self.ready {
            self.send("READY=1");
        }
    }

    /// Reports that the node is shutting down.
    pub fn stopping(&mut self) {
        self.send("STOPPING=1");
    }

    fn send(&mut self, message: &str) {
        self.unsent.retain(|older| older.split('=').next() != message.split('=').next());
        self.unsent.push_back(message.to_owned());
        self.flush();
    }

    fn flush(&mut self) {
        while let Some(message) = self.unsent.front() {
            if let Some((socket, address)) = &self.socket
                && let Err(error) = socket.send_to_addr(message.as_bytes(), address)
                && matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::OutOfMemory)
            {
                return;
            }
            self.unsent.pop_front();
        }
    }
}

fn address_of(name: &OsStr) -> Option<SocketAddr> {
    match name.as_bytes() {
        [b'@', rest @ ..] => SocketAddr::from_abstract_name(rest).ok(),
        [b'/', ..] => SocketAddr::from_pathname(name).ok(),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn received(socket: &UnixDatagram) -> String {
        let mut buffer = [0u8; 512];
        let n = socket.recv(&mut buffer).expect("a datagram should arrive");
        String::from_utf8_lossy(&buffer[..n]).into_owned()
    }

    #[test]
    fn a_path_socket_gets_each_message_once() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify");
        let socket = UnixDatagram::bind(&path).unwrap();
        let mut notifier = Notifier::new(Some(path.into_os_string()), Some("3000000"));
        assert_eq!(notifier.watchdog_interval(), Some(Duration::from_millis(300)));
        notifier.status("starting\nnow");
        notifier.status("starting\nnow");
        notifier.reloaded();
        notifier.ready();
        notifier.ready();
        notifier.watchdog();
        notifier.reloading();
        notifier.reloaded();
        notifier.stopping();
        assert_eq!(received(&socket), "STATUS=starting now");
        assert_eq!(received(&socket), "READY=1");
        assert_eq!(received(&socket), "WATCHDOG=1");
        assert!(received(&socket).starts_with("RELOADING=1\nMONOTONIC_USEC="));
        assert_eq!(received(&socket), "READY=1");
        assert_eq!(received(&socket), "STOPPING=1");
    }

    #[test]
    fn an_abstract_socket_works_and_so_does_none() {
        let name = format!("mareedb-notify-test-{}", std::process::id());
        let address = SocketAddr::from_abstract_name(&name).unwrap();
        let socket = UnixDatagram::bind_addr(&address).unwrap();
        Notifier::new(Some(format!("@{name}").into()), None).ready();
        assert_eq!(received(&socket), "READY=1");
        let mut silent = Notifier::new(None, Some("3000000"));
        silent.ready();
        assert_eq!(silent.watchdog_interval(), None);
        assert!(Notifier::new(Some("vsock:1:2".into()), None).socket.is_none());
    }

    #[test]
    fn messages_are_sent_again_once_a_full_queue_has_space() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify");
        let socket = UnixDatagram::bind(&path).unwrap();
        socket.set_nonblocking(true).unwrap();
        let mut notifier = Notifier::new(Some(path.into_os_string()), None);
        let (sender, address) = notifier.socket.as_ref().unwrap();
        while sender.send_to_addr(b"OTHER=1", address).is_ok() {}
        notifier.status("starting");
        notifier.status("serving");
        notifier.ready();
        while socket.recv(&mut [0; 16]).is_ok() {}
        notifier.status("serving");
        assert_eq!([received(&socket), received(&socket)], ["STATUS=serving", "READY=1"]);
    }
}
