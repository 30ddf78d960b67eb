//! Doorbells (eventfds or sockets) that wake sleeping threads. A thread has one doorbell for all of its rings.
//!
//! A wake-up does not identify the ring that changed. A waiter therefore drains its doorbell first and then polls all
//! of its rings, so that a wake-up between the two steps is not lost.

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{MsgFlags, send};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::time::{Duration, Instant};

/// One end of a doorbell. The waiting end becomes readable when the doorbell is rung.
pub struct Doorbell {
    fd: OwnedFd,
    kind: DoorbellKind,
    /// The thread to wake, by which a simulation identifies the doorbell. This is `None` at the waiting end.
    #[cfg(feature = "simulation")]
    waiter: Option<crate::Waiter>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DoorbellKind {
    Event,
    Socket,
}

impl Doorbell {
    pub(crate) fn new(fd: OwnedFd, kind: DoorbellKind) -> Doorbell {
        Doorbell {
            fd,
            kind,
            #[cfg(feature = "simulation")]
            waiter: None,
        }
    }

    /// Creates the ringing end of `waiter`'s doorbell.
    #[cfg_attr(
        not(feature = "simulation"),
        expect(unused_mut, unused_variables, reason = "only the simulation uses the waiter")
    )]
    pub(crate) fn inherited(fd: OwnedFd, kind: DoorbellKind, waiter: crate::Waiter) -> Doorbell {
        let mut doorbell = Doorbell::new(fd, kind);
        #[cfg(feature = "simulation")]
        {
            doorbell.waiter = Some(waiter);
        }
        doorbell
    }

    /// Wakes the waiting thread. This never blocks (RING-9), because a full doorbell already has a wake-up pending.
    ///
    /// # Panics
    /// Panics if the descriptor is not a doorbell.
    pub fn ring(&self) {
        #[cfg(feature = "simulation")]
        if let (Some(waiter), Some(world)) = (self.waiter, crate::world::current()) {
            return world.ring(waiter);
        }
        loop {
            let result = match self.kind {
                DoorbellKind::Event => nix::unistd::write(&self.fd, &1u64.to_ne_bytes()),
                // Do not block, even if an event loop has made the socket blocking. Do not raise SIGPIPE if the other
                // end is closed.
                DoorbellKind::Socket => {
                    send(self.fd.as_raw_fd(), &[1], MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_NOSIGNAL)
                }
            };
            match result {
                Ok(_) | Err(Errno::EAGAIN) => return,
                // The waiting end is closed. The supervisor keeps both ends open, so the node must be exiting.
                Err(Errno::EPIPE | Errno::ECONNRESET) => return,
                Err(Errno::EINTR) => {}
                Err(error) => panic!("cannot ring doorbell: {error}"),
            }
        }
    }

    /// Consumes all pending wake-ups. The descriptor is then not readable until the next one.
    pub fn drain(&self) {
        let mut bytes = [0; 512];
        loop {
            match nix::unistd::read(&self.fd, &mut bytes) {
                Ok(n) if n == bytes.len() => {}
                Ok(_) | Err(Errno::EAGAIN | Errno::ECONNRESET) => return,
                Err(Errno::EINTR) => {}
                Err(error) => panic!("cannot read doorbell: {error}"),
            }
        }
    }

    /// Waits for a wake-up and consumes it. Returns `false` on timeout.
    pub fn wait(&self, timeout: Option<Duration>) -> bool {
        // A timeout that overflows the clock never expires.
        let deadline = timeout.and_then(|timeout| Instant::now().checked_add(timeout));
        loop {
            let remaining = match deadline {
                None => PollTimeout::NONE,
                Some(deadline) => {
                    // Round up to avoid spinning through the last fraction of a millisecond.
                    let remaining = deadline.saturating_duration_since(Instant::now());
                    let ms = remaining.as_micros().div_ceil(1000).min(60_000);
                    PollTimeout::try_from(i32::try_from(ms).unwrap_or(60_000)).unwrap_or(PollTimeout::MAX)
                }
            };
            match poll(&mut [PollFd::new(self.fd.as_fd(), PollFlags::POLLIN)], remaining) {
                Ok(0) => {
                    if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
                        return false;
                    }
                }
                Ok(_) => {
                    self.drain();
                    return true;
                }
                Err(Errno::EINTR) => {}
                Err(error) => panic!("cannot poll doorbell: {error}"),
            }
        }
    }

    /// Returns the non-blocking descriptor, for use in the caller's event loop.
    pub fn into_fd(self) -> OwnedFd {
        self.fd
    }
}

impl AsFd for Doorbell {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

impl AsRawFd for Doorbell {
    fn as_raw_fd(&self) -> RawFd {
        self.fd.as_raw_fd()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::sys::socket::{AddressFamily, SockFlag, SockType, socketpair};

    /// RING-9: when an unread socket fills up, ringing still returns and the waiter still wakes. This holds even if the
    /// socket is in blocking mode.
    #[test]
    fn ring_9_ringing_a_full_socket_does_not_block() {
        let (wait, ring) = socketpair(AddressFamily::Unix, SockType::Stream, None, SockFlag::SOCK_CLOEXEC).unwrap();
        let doorbell = Doorbell::new(ring, DoorbellKind::Socket);
        let payload = [1u8; 1];
        let full = || send(doorbell.fd.as_raw_fd(), &payload, MsgFlags::MSG_DONTWAIT);
        while full().is_ok() {}
        assert_eq!(full(), Err(Errno::EAGAIN));
        doorbell.ring();
        nix::fcntl::fcntl(&wait, nix::fcntl::FcntlArg::F_SETFL(nix::fcntl::OFlag::O_NONBLOCK)).unwrap();
        let waiter = Doorbell::new(wait, DoorbellKind::Socket);
        assert!(waiter.wait(Some(Duration::ZERO)));
        assert!(!waiter.wait(Some(Duration::ZERO)), "all wake-ups should have been consumed");
        drop(waiter);
        doorbell.ring();
    }

    #[test]
    fn ring_9_ringing_a_full_eventfd_does_not_block() {
        use nix::sys::eventfd::{EfdFlags, EventFd};
        let event = EventFd::from_value_and_flags(0, EfdFlags::EFD_NONBLOCK).unwrap();
        event.write(u64::MAX - 1).unwrap();
        let doorbell = Doorbell::new(event.into(), DoorbellKind::Event);
        doorbell.ring();
        assert!(doorbell.wait(Some(Duration::MAX)));
        assert!(!doorbell.wait(Some(Duration::ZERO)));
    }
}
