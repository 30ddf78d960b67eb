//! The ring transport, which uses the same loops as gatewayd and consensusd. A tokio thread sleeps on its doorbell,
//! releases messages individually and publishes them in batches.

use crate::Error;
use crate::job::{Job, Load, Side, Transport};
use crate::load::{Figure, Requester, Responder, Sink, Source, spin};
use mareedb_ipc::{Channel, Doorbell, Inheritance, Receiver, Role, Sender, Waiter};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// Rings in both directions, and this process's doorbell.
struct Link {
    to: Sender,
    from: Receiver,
    doorbell: AsyncFd<Doorbell>,
    is_polled: bool,
}

pub(crate) fn run(job: &Job) -> Result<Option<Figure>, Error> {
    let mut inheritance = Inheritance::from_env()?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    runtime.block_on(async {
        let (waiter, other) = match job.side {
            Side::Source => (Waiter::Gateway, Role::Consensus),
            Side::Sink => (Waiter::Consensus, Role::Gateway),
        };
        let to = inheritance.sender(other, Channel::Client);
        let from = inheritance.receiver(other, Channel::Client);
        let doorbell = inheritance.doorbell(waiter);
        inheritance.ring_all_doorbells();
        // SAFETY: the doorbell owns its descriptor and neither replaces nor closes it while `AsyncFd` owns the
        // doorbell.
        let doorbell = unsafe { AsyncFd::register_with_interest(doorbell, Interest::READABLE) }?;
        let mut link = Link { to, from, doorbell, is_polled: job.case.load.is_polled() };
        let publish_each = job.case.transport == Transport::RingEach;
        match (job.case.load, job.side) {
            (Load::Flow { .. }, Side::Source) => link.send(Source::new(job), publish_each).await,
            (load @ Load::Flow { .. }, Side::Sink) => link.receive(Sink::new(load)).await,
            (Load::RoundTrip { .. }, Side::Source) => link.send_requests(Requester::new(job)).await,
            (load @ Load::RoundTrip { .. }, Side::Sink) => link.respond(Responder::new(load)).await,
        }
    })
}

impl Link {
    async fn wait_for_doorbell(&self) -> Result<(), Error> {
        let mut ready = self.doorbell.readable().await?;
        self.doorbell.get_ref().drain();
        ready.clear_ready();
        Ok(())
    }

    async fn send(&mut self, mut source: Source, publish_each: bool) -> Result<Option<Figure>, Error> {
        while !source.is_done() {
            let mut progress = self.to.head()?;
            loop {
                let message = source.next();
                while self.to.try_send_encoded(message)?.is_none() {
                    if self.to.arm_progress(progress)? {
                        self.wait_for_doorbell().await?;
                    }
                    progress = self.to.head()?;
                }
                if publish_each {
                    self.to.publish();
                }
                if source.is_done() || source.begins_batch() {
                    break;
                }
            }
            self.to.publish();
        }
        Ok(None)
    }

    async fn receive(&mut self, mut sink: Sink) -> Result<Option<Figure>, Error> {
        loop {
            while let Some((message, end)) = self.from.try_recv_encoded()? {
                let last = sink.receive(&message)?;
                self.from.release(end);
                if last {
                    return Ok(Some(sink.figure()?));
                }
            }
            if self.from.arm()? {
                self.wait_for_doorbell().await?;
            }
        }
    }

    /// Sends a message. The ring always has space, because only one message is in flight.
    fn push(&mut self, message: &[u8]) -> Result<(), Error> {
        self.to.try_send_encoded(message)?.ok_or("no space for a single message")?;
        self.to.publish();
        Ok(())
    }

    /// Waits for a message, and releases it once `handle` has returned, as the daemons do.
    async fn pull<T>(&mut self, handle: impl FnOnce(&[u8]) -> Result<T, String>) -> Result<T, Error> {
        let mut polls = 0;
        loop {
            if let Some((message, end)) = self.from.try_recv_encoded()? {
                let result = handle(&message)?;
                self.from.release(end);
                return Ok(result);
            }
            if self.is_polled {
                spin(&mut polls);
            } else if self.from.arm()? {
                self.wait_for_doorbell().await?;
            }
        }
    }

    async fn send_requests(&mut self, mut requester: Requester) -> Result<Option<Figure>, Error> {
        loop {
            self.push(requester.next_request())?;
            if self.pull(|message| requester.receive(message)).await? {
                return Ok(Some(requester.figure()?));
            }
        }
    }

    async fn respond(&mut self, mut responder: Responder) -> Result<Option<Figure>, Error> {
        loop {
            let mut response = Vec::new();
            let last = self
                .pull(|message| {
                    let (bytes, last) = responder.respond(message)?;
                    response.extend_from_slice(bytes);
                    Ok(last)
                })
                .await?;
            self.push(&response)?;
            if last {
                return Ok(None);
            }
        }
    }
}
