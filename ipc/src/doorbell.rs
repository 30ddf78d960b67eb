//! Doorbells (eventfds) that wake sleeping threads. A thread has one doorbell for all of its rings.
//!
//! A wake-up does not identify the ring that changed. A waiter therefore drains its doorbell first and then polls all
//! of its rings, so that a wake-up between the two steps is not lost. A waiter with edge-triggered epoll need not
//! drain, because every wake-up is a new event.

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::time::{Duration, Instant};

/// One end of a doorbell. The waiting end becomes readable when the doorbell is rung.
pub struct Doorbell {
    fd: OwnedFd,
    /// The thread to wake, by which a simulation identifies the doorbell. This is `None` at the waiting end.
    #[cfg(feature = "simulation")]
    waiter: Option<crate::Waiter>,
}

impl Doorbell {
    pub(crate) fn new(fd: OwnedFd) -> Doorbell {
        Doorbell {
            fd,
            #[cfg(feature = "simulation")]
            waiter: None,
        }
    }

    /// Creates the ringing end of `waiter`'s doorbell.
    #[cfg_attr(
        not(feature = "simulation"),
        expect(unused_mut, unused_variables, reason = "only the simulation uses the waiter")
    )]
    pub(crate) fn inherited(fd: OwnedFd, waiter: crate::Waiter) -> Doorbell {
        let mut doorbell = Doorbell::new(fd);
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
            match nix::unistd::write(&self.fd, &1u64.to_ne_bytes()) {
                Ok(_) | Err(Errno::EAGAIN) => return,
                Err(Errno::EINTR) => {}
                Err(error) => panic!("cannot ring doorbell: {error}"),
            }
        }
    }

    /// Consumes all pending wake-ups. The descriptor is then not readable until the next one.
    pub fn drain(&self) {
        let mut bytes = [0; size_of::<u64>()];
        loop {
            match nix::unistd::read(&self.fd, &mut bytes) {
                Ok(_) | Err(Errno::EAGAIN) => return,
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
    use nix::sys::eventfd::{EfdFlags, EventFd};

    /// RING-9
    #[test]
    fn ring_9_ringing_a_full_eventfd_does_not_block() {
        let event = EventFd::from_value_and_flags(0, EfdFlags::EFD_NONBLOCK).unwrap();
        event.write(u64::MAX - 1).unwrap();
        let doorbell = Doorbell::new(event.into());
        doorbell.ring();
        assert!(doorbell.wait(Some(Duration::MAX)));
        assert!(!doorbell.wait(Some(Duration::ZERO)));
    }
}
