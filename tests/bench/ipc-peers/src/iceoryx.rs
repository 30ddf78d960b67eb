//! The iceoryx2 transport, which uses publish-subscribe as a lossless stream.
//!
//! Samples are never overwritten, the publisher waits for free space, and the limit on bytes in flight is the same as
//! for the Maree-DB ring. All other settings have their default values.

use crate::Error;
use crate::job::{Job, Load, Side, Transport};
use crate::load::{Figure, Requester, Responder, Sink, Source, spin};
use iceoryx2::port::listener::Listener;
use iceoryx2::port::notifier::Notifier;
use iceoryx2::port::publisher::Publisher;
use iceoryx2::port::subscriber::Subscriber;
use iceoryx2::prelude::*;
use std::time::{Duration, Instant};

/// Maximum time to wait for the other process to subscribe or unsubscribe.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum time that a receiver sleeps between polls. Without this limit, both sides hung in one of every few hundred
/// runs.
const WAIT_MAX: Duration = Duration::from_millis(100);

type Service = ipc::Service;

/// Sending end of one direction.
struct Outgoing {
    publisher: Publisher<Service, [u8], ()>,
    notifier: Option<Notifier<Service>>,
    bytes: usize,
    subscribers: Box<dyn Fn() -> usize>,
}

/// Receiving end of one direction.
struct Incoming {
    subscriber: Subscriber<Service, [u8], ()>,
    listener: Option<Listener<Service>>,
}

pub(crate) fn run(job: &Job) -> Result<Option<Figure>, Error> {
    set_log_level(LogLevel::Error);
    let node = NodeBuilder::new().create::<Service>()?;
    let load = job.case.load;
    match (load, job.side) {
        (Load::Flow { .. }, Side::Source) => {
            let to = Outgoing::new(&node, job, "requests")?;
            to.await_subscribers(1)?;
            to.send(Source::new(job))?;
            // Messages in flight live in this process's memory, so it must not exit before the receiver is done.
            to.await_subscribers(0)?;
            Ok(None)
        }
        (Load::Flow { .. }, Side::Sink) => Incoming::new(&node, job, "requests")?.receive(Sink::new(load)),
        (Load::RoundTrip { .. }, Side::Source) => {
            let from = Incoming::new(&node, job, "answers")?;
            let to = Outgoing::new(&node, job, "requests")?;
            to.await_subscribers(1)?;
            let mut requester = Requester::new(job);
            loop {
                to.push(requester.next_request())?;
                to.notify()?;
                if from.pull(|message| requester.receive(message))? {
                    return Ok(Some(requester.figure()?));
                }
            }
        }
        (Load::RoundTrip { .. }, Side::Sink) => {
            let from = Incoming::new(&node, job, "requests")?;
            let to = Outgoing::new(&node, job, "answers")?;
            to.await_subscribers(1)?;
            let mut responder = Responder::new(load);
            loop {
                let last = from.pull(|message| {
                    let (response, last) = responder.respond(message)?;
                    to.push(response).map_err(|error| error.to_string())?;
                    Ok(last)
                })?;
                to.notify()?;
                if last {
                    return to.await_subscribers(0).map(|()| None);
                }
            }
        }
    }
}

impl Outgoing {
    fn new(node: &Node<Service>, job: &Job, topic: &str) -> Result<Outgoing, Error> {
        let load = job.case.load;
        let service = samples(node, job, topic)?;
        let publisher = service
            .publisher_builder()
            .initial_max_slice_len(load.bytes())
            .backpressure_strategy(BackpressureStrategy::RetryUntilDelivered)
            .create()?;
        let notifier = match job.case.transport {
            Transport::IceoryxEvent => Some(events(node, job, topic)?.notifier_builder().create()?),
            _ => None,
        };
        Ok(Outgoing {
            publisher,
            notifier,
            bytes: load.bytes(),
            subscribers: Box::new(move || service.dynamic_config().number_of_subscribers()),
        })
    }

    fn await_subscribers(&self, count: usize) -> Result<(), Error> {
        let deadline = Instant::now() + TIMEOUT;
        while (self.subscribers)() != count {
            if Instant::now() > deadline {
                return Err("timed out waiting for the other process to subscribe or unsubscribe".into());
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    }

    /// Sends a message, retrying until it is delivered. A new subscriber is counted shortly before it can receive.
    fn push(&self, message: &[u8]) -> Result<(), Error> {
        let mut deadline = None;
        loop {
            let sample = self.publisher.loan_slice_uninit(self.bytes)?;
            if sample.write_from_slice(message).send()? == 1 {
                return Ok(());
            }
            let now = Instant::now();
            if now > *deadline.get_or_insert(now + TIMEOUT) {
                return Err("timed out delivering a message: no subscriber received it".into());
            }
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    fn notify(&self) -> Result<(), Error> {
        if let Some(notifier) = &self.notifier {
            notifier.notify()?;
        }
        Ok(())
    }

    fn send(&self, mut source: Source) -> Result<(), Error> {
        while !source.is_done() {
            self.push(source.next())?;
            if source.is_done() || source.begins_batch() {
                self.notify()?;
            }
        }
        Ok(())
    }
}

impl Incoming {
    fn new(node: &Node<Service>, job: &Job, topic: &str) -> Result<Incoming, Error> {
        let listener = match job.case.transport {
            Transport::IceoryxEvent => Some(events(node, job, topic)?.listener_builder().create()?),
            _ => None,
        };
        let subscriber = samples(node, job, topic)?.subscriber_builder().create()?;
        Ok(Incoming { subscriber, listener })
    }

    /// Waits after an empty poll, either by sleeping until the next event or by spinning.
    fn wait(&self, polls: &mut u32) -> Result<(), Error> {
        match &self.listener {
            Some(listener) => {
                listener.timed_wait(|_| {}, WAIT_MAX)?;
            }
            None => spin(polls),
        }
        Ok(())
    }

    fn receive(&self, mut sink: Sink) -> Result<Option<Figure>, Error> {
        let mut polls = 0;
        loop {
            while let Some(sample) = self.subscriber.receive()? {
                if sink.receive(sample.payload())? {
                    return Ok(Some(sink.figure()?));
                }
            }
            self.wait(&mut polls)?;
        }
    }

    fn pull<T>(&self, handle: impl FnOnce(&[u8]) -> Result<T, String>) -> Result<T, Error> {
        let mut polls = 0;
        loop {
            if let Some(sample) = self.subscriber.receive()? {
                return Ok(handle(sample.payload())?);
            }
            self.wait(&mut polls)?;
        }
    }
}

type Samples = iceoryx2::service::port_factory::publish_subscribe::PortFactory<Service, [u8], ()>;
type Events = iceoryx2::service::port_factory::event::PortFactory<Service>;

fn samples(node: &Node<Service>, job: &Job, topic: &str) -> Result<Samples, Error> {
    let name = ServiceName::new(&format!("{}/{topic}", job.name))?;
    Ok(node
        .service_builder(&name)
        .publish_subscribe::<[u8]>()
        .enable_safe_overflow(false)
        .subscriber_max_buffer_size(job.case.load.messages_in_flight())
        .history_size(0)
        .max_publishers(1)
        .max_subscribers(1)
        .open_or_create()?)
}

fn events(node: &Node<Service>, job: &Job, topic: &str) -> Result<Events, Error> {
    let name = ServiceName::new(&format!("{}/{topic}", job.name))?;
    Ok(node.service_builder(&name).event().open_or_create()?)
}
