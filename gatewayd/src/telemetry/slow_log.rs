//! Records the slowest requests of the last hour with the timing of their steps.
//!
//! The trace of a forwarded write has two parts: one on the node that received it and one on the leader. Both contain
//! the write's session and sequence number, so they can be joined across nodes.

use mareedb_api::v1;
use mareedb_ipc::wire::stable::command::SessionRef;
use mareedb_ipc::wire::{GroupId, NodeId};
use mareedb_ipc::world;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Maximum number of parts retained per minute. The limit applies separately to client requests and to writes that
/// other nodes forwarded to this leader.
pub const PER_MINUTE_MAX: usize = 10;
/// Number of minutes retained, including the current one.
const MINUTES_MAX: u64 = 60;
/// A request replaces another only if it is slower by more than `1 / MARGIN_DIVISOR`. Many requests wait for the same
/// disk write and are about equally slow. The margin makes both nodes retain those that completed first, so that their
/// parts match.
const MARGIN_DIVISOR: u64 = 8;
/// Maximum length of a recorded key prefix.
const KEY_BYTES_MAX: usize = 100;

/// Identifies a write across nodes by the low 64 bits of its session id and its sequence number in that session.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WriteId {
    session: u64,
    number: u64,
}

impl From<SessionRef> for WriteId {
    fn from(origin: SessionRef) -> WriteId {
        // All bits of the id are equally random, so the low half is enough.
        let bytes = origin.session.0.to_le_bytes();
        let (end, _) = bytes.split_first_chunk().expect("a session id has 16 bytes");
        WriteId { session: u64::from_le_bytes(*end), number: origin.sequence }
    }
}

/// One timed step of a [`Part`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Step {
    /// See [`v1::PartStep`].
    pub name: &'static str,
    /// The node that the step waited for, or `None` for this node.
    pub node: Option<NodeId>,
    /// Start of the step, relative to the start of the part.
    pub from: Duration,
    /// Duration of the step.
    pub took: Duration,
}

/// The part of a slow request's trace that one node recorded.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Part {
    /// The id of the write, or `None` for a read or a write that was never sent.
    pub write: Option<WriteId>,
    /// `put`, `get`, `delete`, `range` or `txn`. Empty if another node forwarded the request.
    pub operation: &'static str,
    /// The key as returned by [`redacted_key`], or empty if it is hidden.
    pub key: Box<str>,
    /// The group that owns the key, or `None` if the request was never routed.
    pub group: Option<GroupId>,
    /// The steps in chronological order.
    pub steps: Vec<Step>,
}

/// Formats each step as one token. For example, `disk/n2=0.0004+0.0021` is a disk write on node 2, with its start and
/// duration in seconds.
impl fmt::Display for Part {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let operation = match self.operation {
            "" => "led",
            operation => operation,
        };
        write!(f, "{operation} {}", self.key)?;
        if let Some(write) = self.write {
            write!(f, " {:016x}.{}", write.session, write.number)?;
        }
        for step in &self.steps {
            write!(f, " {}", step.name)?;
            if let Some(node) = step.node {
                write!(f, "/{node}")?;
            }
            let (from, took) = (step.from.as_secs_f64(), step.took.as_secs_f64());
            write!(f, "={from:.6}+{took:.6}")?;
        }
        Ok(())
    }
}

/// Returns a key up to its last slash as text. The rest is dropped because it may identify a person's order or account.
pub fn redacted_key(key: &[u8]) -> Box<str> {
    let end = key.iter().rposition(|byte| *byte == b'/');
    let prefix = end.map_or(&b""[..], |end| &key[..=end]);
    let prefix = &prefix[..prefix.len().min(KEY_BYTES_MAX)];
    prefix.escape_ascii().to_string().into()
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

struct Entry {
    minute: u64,
    at_unix_ms: u64,
    took_us: u64,
    part: Part,
}

impl Entry {
    fn to_message(&self) -> v1::SlowPart {
        let part = &self.part;
        let write = part.write.unwrap_or_default();
        let steps = part.steps.iter().map(|step| v1::PartStep {
            name: step.name.to_owned(),
            node: step.node.map_or(0, |node| node.0),
            from_us: micros(step.from),
            took_us: micros(step.took),
        });
        v1::SlowPart {
            session: write.session,
            number: write.number,
            at_unix_ms: self.at_unix_ms,
            operation: part.operation.to_owned(),
            key: part.key.to_string(),
            group: part.group.map_or(0, |group| group.0.into()),
            took_us: self.took_us,
            steps: steps.collect(),
        }
    }
}

/// The slowest parts of each minute.
#[derive(Default)]
struct Slowest {
    /// Entries grouped by minute, oldest minute first.
    entries: Mutex<VecDeque<Entry>>,
    /// The minute to which `threshold_us` applies.
    minute: AtomicU64,
    /// The latency that a part must exceed to be retained. It may be briefly stale, and `entries` is authoritative.
    threshold_us: AtomicU64,
}

impl Slowest {
    /// Returns whether a part could be among the slowest. This check is lock-free because most parts are not.
    fn may_qualify(&self, minute: u64, took_us: u64) -> bool {
        took_us > self.threshold_us.load(Ordering::Relaxed) || minute != self.minute.load(Ordering::Relaxed)
    }

    fn add(&self, new: Entry) {
        let mut retained = self.entries.lock();
        let minute = new.minute;
        while retained.front().is_some_and(|oldest| oldest.minute + MINUTES_MAX <= minute) {
            retained.pop_front();
        }
        let start = retained.partition_point(|retained| retained.minute < minute);
        let fastest = |retained: &VecDeque<Entry>| {
            let of_minute = retained.iter().enumerate().skip(start);
            let of_minute = of_minute.filter(|(_, retained)| retained.minute == minute);
            (of_minute.clone().count() >= PER_MINUTE_MAX)
                .then(|| of_minute.min_by_key(|(_, retained)| retained.took_us))
                .flatten()
                .map(|(at, retained)| (at, retained.took_us + retained.took_us / MARGIN_DIVISOR))
        };
        match fastest(&retained) {
            Some((_, threshold_us)) if new.took_us <= threshold_us => {}
            Some((at, _)) => retained[at] = new,
            None => {
                let end = retained.partition_point(|retained| retained.minute <= minute);
                retained.insert(end, new);
            }
        }
        let threshold_us = fastest(&retained).map_or(0, |(_, threshold_us)| threshold_us);
        self.threshold_us.store(threshold_us, Ordering::Relaxed);
        self.minute.store(minute, Ordering::Relaxed);
    }
}

/// The slowest requests of each minute, retained for an hour.
pub struct SlowLog {
    started: Instant,
    received: Slowest,
    forwarded: Slowest,
}

impl Default for SlowLog {
    fn default() -> SlowLog {
        SlowLog { started: Instant::now(), received: Slowest::default(), forwarded: Slowest::default() }
    }
}

impl SlowLog {
    /// Records a client request that completed at `finished`, if it is among the slowest. `part` is called only in that
    /// case.
    pub fn record_received(&self, finished: Instant, took: Duration, part: impl FnOnce() -> Part) {
        self.add(&self.received, finished, took, part);
    }

    /// Records a write that another node forwarded to this leader, if it is among the slowest.
    pub fn record_forwarded(&self, finished: Instant, took: Duration, part: impl FnOnce() -> Part) {
        self.add(&self.forwarded, finished, took, part);
    }

    fn minute(&self, at: Instant) -> u64 {
        at.saturating_duration_since(self.started).as_secs() / 60
    }

    fn add(&self, to: &Slowest, finished: Instant, took: Duration, part: impl FnOnce() -> Part) {
        let (minute, took_us) = (self.minute(finished), micros(took));
        if to.may_qualify(minute, took_us) {
            let new = Entry { minute, at_unix_ms: world::wall_ms(), took_us, part: part() };
            tracing::debug!(part = %new.part, took_us, "request is among the slowest of this minute");
            to.add(new);
        }
    }

    /// Returns the last hour's parts that completed after `since_unix_ms`, oldest first.
    pub fn parts(&self, since_unix_ms: u64) -> Vec<v1::SlowPart> {
        self.parts_at(Instant::now(), since_unix_ms)
    }

    fn parts_at(&self, now: Instant, since_unix_ms: u64) -> Vec<v1::SlowPart> {
        let minute = self.minute(now);
        let mut parts = Vec::new();
        for slowest in [&self.received, &self.forwarded] {
            let retained = slowest.entries.lock();
            let wanted = retained
                .iter()
                .filter(|retained| retained.minute + MINUTES_MAX > minute && retained.at_unix_ms > since_unix_ms);
            parts.extend(wanted.map(Entry::to_message));
        }
        parts.sort_by_key(|part| part.at_unix_ms);
        parts
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mareedb_ipc::wire::RandomId;

    const MINUTE: Duration = Duration::from_secs(60);

    fn put() -> Part {
        Part { operation: "put", ..Part::default() }
    }

    fn took_ms(log: &SlowLog, now: Instant) -> Vec<u64> {
        let parts = log.parts_at(now, 0);
        parts.iter().map(|part| part.took_us / 1000).collect()
    }

    #[test]
    fn the_slowest_of_each_minute_stay_for_an_hour() {
        let log = SlowLog::default();
        let at = |minute: u32| log.started + MINUTE * minute;
        for minute in 0..100 {
            for ms in 1..=1000 {
                let ms = if minute % 2 == 0 { ms } else { 1001 - ms };
                log.record_received(at(minute), Duration::from_millis(ms), put);
            }
        }
        let mut retained = took_ms(&log, at(99));
        assert_eq!(retained.len(), 60 * PER_MINUTE_MAX);
        retained.sort_unstable();
        // Allow for the replacement margin.
        assert!(retained[0] >= 1000 - 1000 / MARGIN_DIVISOR - 10, "{retained:?}");
        assert_eq!(took_ms(&log, at(129)).len(), 30 * PER_MINUTE_MAX);
        assert!(took_ms(&log, at(159)).is_empty());
    }

    #[test]
    fn part_is_not_built_below_the_threshold() {
        let log = SlowLog::default();
        for _ in 0..PER_MINUTE_MAX {
            log.record_received(log.started, Duration::from_millis(100), put);
        }
        let never = || -> Part { panic!("the part should not be built for a fast request") };
        log.record_received(log.started, Duration::from_millis(100), never);
        log.record_received(log.started, Duration::from_millis(112), never);
        // Forwarded writes have their own limit.
        log.record_forwarded(log.started, Duration::from_millis(1), Part::default);
        log.record_received(log.started, Duration::from_millis(113), put);
        let mut retained = took_ms(&log, log.started);
        retained.sort_unstable();
        assert_eq!((retained.len(), retained[0], retained[10]), (11, 1, 113));
    }

    #[test]
    fn both_parts_of_a_write_have_its_identity() {
        let origin = SessionRef { session: RandomId(u128::MAX - 1), sequence: 7, low_water: 3 };
        let (received, leader) = (SlowLog::default(), SlowLog::default());
        let took = Duration::from_millis(5);
        let part = || Part { write: Some(origin.into()), ..Part::default() };
        let received_part = || Part { operation: "put", ..part() };
        received.record_received(received.started, took, received_part);
        leader.record_forwarded(leader.started, took, part);
        let (received, leader) = (received.parts(0), leader.parts(0));
        let id = |part: &v1::SlowPart| (part.session, part.number);
        assert_eq!(id(&received[0]), (u64::MAX - 1, 7));
        assert_eq!(id(&received[0]), id(&leader[0]));
        assert_eq!((&*received[0].operation, &*leader[0].operation), ("put", ""));
    }

    #[test]
    fn keys_are_cut_after_their_last_slash() {
        for (key, expected) in
            [(&b"orders/17/lines/4"[..], "orders/17/lines/"), (b"a/b\xff/c", "a/b\\xff/"), (b"secret", "")]
        {
            assert_eq!(&*redacted_key(key), expected);
        }
        assert_eq!(redacted_key(&[b'/'; 1000]).len(), KEY_BYTES_MAX);
    }

    #[test]
    fn only_newer_parts_are_returned() {
        let log = SlowLog::default();
        log.record_received(log.started, MINUTE, put);
        let at = log.parts(0)[0].at_unix_ms;
        assert_eq!((log.parts(at - 1).len(), log.parts(at).len()), (1, 0));
    }
}
