//! The cases of the benchmark, and the parent's instructions for each process.

use serde::{Deserialize, Serialize};
use std::fmt;

/// Environment variable that has a process's [`Job`] as JSON.
const ENV: &str = "MAREEDB_BENCH_IPC_JOB";

/// Bytes in flight for rings and iceoryx2; a socket keeps its default buffers, which are smaller.
pub(crate) const IN_FLIGHT_BYTES: usize = 1 << 20;

/// How messages get to the other process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Transport {
    /// Maree-DB's ring; head published and doorbell rung once for each batch.
    Ring,
    /// Maree-DB's ring; head published after each message.
    RingEach,
    /// A Unix stream socket, with tokio on both sides.
    Socket,
    /// iceoryx2, whose receiver polls.
    Iceoryx,
    /// iceoryx2, whose receiver sleeps until the event that follows each batch.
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
        /// Size of a message.
        bytes: usize,
    },
    /// A request and its response, one in flight.
    RoundTrip {
        /// How both sides wait for a message.
        waiting: Waiting,
    },
}

/// How the two sides of a round trip wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Waiting {
    /// Asleep, both on one core: without the time in which an idle core wakes up.
    OneCore,
    /// Asleep, each on a core of its own.
    TwoCores,
    /// Polling, each on a core of its own.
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
    /// Size of a message.
    pub(crate) fn bytes(self) -> usize {
        match self {
            Load::Flow { bytes } => bytes,
            Load::RoundTrip { .. } => crate::message::BYTES_MIN,
        }
    }

    /// Whether both sides run on the same core.
    pub(crate) fn shares_core(self) -> bool {
        self == Load::RoundTrip { waiting: Waiting::OneCore }
    }

    /// Whether both sides poll.
    pub(crate) fn is_polled(self) -> bool {
        self == Load::RoundTrip { waiting: Waiting::Polled }
    }

    /// Messages in a batch, as in a daemon's outbox: 64 messages or 64 KiB.
    pub(crate) fn batch(self) -> u64 {
        (65_536 / self.bytes()).clamp(1, 64) as u64
    }

    /// How many messages may be in flight.
    pub(crate) fn messages_in_flight(self) -> usize {
        IN_FLIGHT_BYTES / self.bytes()
    }
}

/// A transport with a load; one row of the report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Case {
    pub(crate) transport: Transport,
    pub(crate) load: Load,
}

impl Case {
    /// All cases, in the order of a repetition.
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
    /// Sends messages, or requests.
    Source,
    /// Receives messages, or responds.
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
    /// This process's job; `None` in the parent.
    pub(crate) fn from_env() -> Option<Job> {
        let text = std::env::var(ENV).ok()?;
        Some(serde_json::from_str(&text).expect("the parent writes jobs"))
    }

    /// Variable and value for a child's environment.
    pub(crate) fn env(&self) -> (&'static str, String) {
        let text = serde_json::to_string(self).expect("a job is plain data");
        (ENV, text)
    }
}
