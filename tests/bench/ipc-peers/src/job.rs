//! Defines the benchmark cases and the job that the parent assigns to each child process.

use serde::{Deserialize, Serialize};
use std::fmt;

/// Environment variable that holds a child process's [`Job`] as JSON.
const ENV: &str = "MAREEDB_BENCH_IPC_JOB";

/// Maximum bytes in flight for rings and iceoryx2. Sockets keep their default buffers, which are smaller.
pub(crate) const IN_FLIGHT_BYTES: usize = 1 << 20;

/// The mechanism that carries messages between the two processes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Transport {
    /// Maree-DB's ring, publishing messages and signalling the doorbell once per batch.
    Ring,
    /// Maree-DB's ring, publishing after every message.
    RingEach,
    /// A Unix stream socket, with tokio on both sides.
    Socket,
    /// iceoryx2 with a busy-polling receiver.
    Iceoryx,
    /// iceoryx2 with a sleeping receiver, which an event wakes after each batch.
    IceoryxEvent,
}

impl Transport {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Transport::Ring => "ring",
            Transport::RingEach => "ring, published one by one",
            Transport::Socket => "Unix socket",
            Transport::Iceoryx => "iceoryx2, polled",
            Transport::IceoryxEvent => "iceoryx2, event a batch",
        }
    }
}

/// Traffic between the two processes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Load {
    /// Messages in one direction, as fast as possible.
    Flow {
        /// Message size in bytes.
        bytes: usize,
    },
    /// Requests and responses, with one request in flight at a time.
    RoundTrip {
        /// How both sides wait for a message.
        waiting: Waiting,
    },
}

/// How the two sides of a round trip wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Waiting {
    /// Both sides sleep and share one core, which excludes the wake-up latency of an idle core.
    OneCore,
    /// Both sides sleep and run on separate cores.
    TwoCores,
    /// Both sides busy-poll and run on separate cores.
    Polled,
}

impl Waiting {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Waiting::OneCore => "asleep, one core",
            Waiting::TwoCores => "asleep, a core each",
            Waiting::Polled => "polled, a core each",
        }
    }
}

impl Load {
    /// Returns the message size in bytes.
    pub(crate) fn bytes(self) -> usize {
        match self {
            Load::Flow { bytes } => bytes,
            Load::RoundTrip { .. } => crate::message::BYTES_MIN,
        }
    }

    /// Returns whether both sides run on the same core.
    pub(crate) fn shares_core(self) -> bool {
        self == Load::RoundTrip { waiting: Waiting::OneCore }
    }

    /// Returns whether both sides busy-poll.
    pub(crate) fn is_polled(self) -> bool {
        self == Load::RoundTrip { waiting: Waiting::Polled }
    }

    /// Returns the number of messages per batch. As in a daemon's outbox, the limit is 64 messages or 64 KiB.
    pub(crate) fn batch(self) -> u64 {
        (65_536 / self.bytes()).clamp(1, 64) as u64
    }

    /// Returns the maximum number of messages in flight.
    pub(crate) fn messages_in_flight(self) -> usize {
        IN_FLIGHT_BYTES / self.bytes()
    }
}

/// A combination of transport and load, which yields one row of the report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Case {
    pub(crate) transport: Transport,
    pub(crate) load: Load,
}

impl Case {
    /// Returns all cases in the order in which each repetition runs them.
    pub(crate) fn all() -> Vec<Case> {
        use Transport::{Iceoryx, IceoryxEvent, Ring, RingEach, Socket};
        let flows = [64, 1024, 16_384].map(|bytes| Load::Flow { bytes });
        let flows = flows
            .into_iter()
            .flat_map(|load| [Ring, RingEach, Socket, Iceoryx, IceoryxEvent].map(|transport| Case { transport, load }));
        let waitings = [Waiting::OneCore, Waiting::TwoCores, Waiting::Polled];
        let rounds = waitings.into_iter().flat_map(|waiting| {
            let load = Load::RoundTrip { waiting };
            let iceoryx = if load.is_polled() { Iceoryx } else { IceoryxEvent };
            [Ring, Socket, iceoryx].map(|transport| Case { transport, load })
        });
        flows.chain(rounds).collect()
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.transport.name();
        match self.load {
            Load::Flow { bytes } => write!(f, "flow of {bytes} B, {name}"),
            Load::RoundTrip { waiting } => write!(f, "round trip {}, {name}", waiting.name()),
        }
    }
}

/// One of the two processes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Side {
    /// Sends messages or requests.
    Source,
    /// Receives messages or responds to requests.
    Sink,
}

/// The parent's instructions for one process.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Job {
    pub(crate) case: Case,
    pub(crate) side: Side,
    /// Duration of the measurement.
    pub(crate) ms: u64,
    /// Unique name of the run.
    pub(crate) name: String,
}

impl Job {
    /// Returns this process's job, or `None` in the parent process.
    pub(crate) fn from_env() -> Option<Job> {
        let text = std::env::var(ENV).ok()?;
        Some(serde_json::from_str(&text).expect("the parent passes a valid job"))
    }

    /// Returns the name and value of the environment variable that passes this job to a child process.
    pub(crate) fn env(&self) -> (&'static str, String) {
        let text = serde_json::to_string(self).expect("a job is always serializable");
        (ENV, text)
    }
}
