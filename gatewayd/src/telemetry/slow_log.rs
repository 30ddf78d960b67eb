//! Records the slowest requests of the last hour with the timing of their steps.
//!
//! The trace of a forwarded write has two parts: one on the node that received it and one on the leader. Both contain
//! the write's session and sequence number, so they can be joined across nodes.

use mareedb_api::v1;
use mareedb_ipc::wire::lasting::command::SessionRef;
use mareedb_ipc::wire::{GroupId, NodeId};
use mareedb_ipc::world;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Maximum number of parts retained per minute. The limit applies separately to client requests and to writes that
/// other nodes forwarded to this leader.
pub const A_MINUTE_MAX: usize = 10;
/// Number of minutes retained, including the current one.
const MINUTES_MAX: u64 = 60;
/// A request replaces another only if it is slower by more than `1 / MARGIN_DIVISOR`. Many requests wait for the same
/// disk write and are about equally slow. The margin makes both nodes retain those that completed first, so that their
/// parts match.
const SAME: u64 = 8;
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
pub fn shown_key(key: &[u8]) -> Box<str> {
    let end = key.iter().rposition(|byte| *byte == b'/');
    let prefix = end.map_or(&b""[..], |end| &key[..=end]);
    let prefix = &prefix[..prefix.len().min(KEY_BYTES_MAX)];
    prefix.escape_ascii().to_string().into()
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

struct Kept {
    minute: u64,
    at_unix_ms: u64,
    took_us: u64,
    part: Part,
}

impl Kept {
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
    kept: Mutex<VecDeque<Kept>>,
    /// The minute to which `threshold_us` applies.
    minute: AtomicU64,
    /// The latency that a part must exceed to be retained. It may be briefly stale, and `entries` is authoritative.
    bar_us: AtomicU64,
}

impl Slowest {
    /// Returns whether a part could be among the slowest. This check is lock-free because most parts are not.
    fn may_take(&self, minute: u64, took_us: u64) -> bool {
        took_us > self.bar_us.load(Ordering::Relaxed) || minute != self.minute.load(Ordering::Relaxed)
    }

    fn add(&self, new: Kept) {
        let mut kept = self.kept.lock();
        let minute = new.minute;
        while kept.front().is_some_and(|oldest| oldest.minute + MINUTES_MAX <= minute) {
            kept.pop_front();
        }
        let begin = kept.partition_point(|kept| kept.minute < minute);
        let quickest = |kept: &VecDeque<Kept>| {
            let of_minute = kept.iter().enumerate().skip(begin);
            let of_minute = of_minute.filter(|(_, kept)| kept.minute == minute);
            (of_minute.clone().count() >= A_MINUTE_MAX)
                .then(|| of_minute.min_by_key(|(_, kept)| kept.took_us))
                .flatten()
                .map(|(at, kept)| (at, kept.took_us + kept.took_us / SAME))
        };
        match quickest(&kept) {
            Some((_, bar_us)) if new.took_us <= bar_us => {}
            Some((at, _)) => kept[at] = new,
            None => {
                let end = kept.partition_point(|kept| kept.minute <= minute);
                kept.insert(end, new);
            }
        }
        let bar_us = quickest(&kept).map_or(0, |(_, bar_us)| bar_us);
        self.bar_us.store(bar_us, Ordering::Relaxed);
        self.minute.store(minute, Ordering::Relaxed);
    }
}

/// The slowest requests of each minute, retained for an hour.
pub struct SlowLog {
    started: Instant,
    asked: Slowest,
    led: Slowest,
}

impl Default for SlowLog {
    fn default() -> SlowLog {
        SlowLog { started: Instant::now(), asked: Slowest::default(), led: Slowest::default() }
    }
}

impl SlowLog {
    /// Records a client request that completed at `finished`, if it is among the slowest. `part` is called only in that
    /// case.
    pub fn asked(&self, ended: Instant, took: Duration, part: impl FnOnce() -> Part) {
        self.add(&self.asked, ended, took, part);
    }

    /// Records a write that another node forwarded to this leader, if it is among the slowest.
    pub fn led(&self, ended: Instant, took: Duration, part: impl FnOnce() -> Part) {
        self.add(&self.led, ended, took, part);
    }

    fn minute(&self, at: Instant) -> u64 {
        at.saturating_duration_since(self.started).as_secs() / 60
    }

    fn add(&self, to: &Slowest, ended: Instant, took: Duration, part: impl FnOnce() -> Part) {
        let (minute, took_us) = (self.minute(ended), micros(took));
        if to.may_take(minute, took_us) {
            let new = Kept { minute, at_unix_ms: world::wall_ms(), took_us, part: part() };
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
        for slowest in [&self.asked, &self.led] {
            let kept = slowest.kept.lock();
            let wanted =
                kept.iter().filter(|kept| kept.minute + MINUTES_MAX > minute && kept.at_unix_ms > since_unix_ms);
            parts.extend(wanted.map(Kept::to_message));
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
                log.asked(at(minute), Duration::from_millis(ms), put);
            }
        }
        let mut kept = took_ms(&log, at(99));
        assert_eq!(kept.len(), 60 * A_MINUTE_MAX);
        kept.sort_unstable();
        // Allow for the replacement margin.
        assert!(kept[0] >= 1000 - 1000 / SAME - 10, "{kept:?}");
        assert_eq!(took_ms(&log, at(129)).len(), 30 * A_MINUTE_MAX);
        assert!(took_ms(&log, at(159)).is_empty());
    }

    #[test]
    fn a_quick_request_costs_no_part_once_there_are_slower_ones() {
        let log = SlowLog::default();
        for _ in 0..A_MINUTE_MAX {
            log.asked(log.started, Duration::from_millis(100), put);
        }
        let never = || -> Part { panic!("the part should not be built for a fast request") };
        log.asked(log.started, Duration::from_millis(100), never);
        log.asked(log.started, Duration::from_millis(112), never);
        // Forwarded writes have their own limit.
        log.led(log.started, Duration::from_millis(1), Part::default);
        log.asked(log.started, Duration::from_millis(113), put);
        let mut kept = took_ms(&log, log.started);
        kept.sort_unstable();
        assert_eq!((kept.len(), kept[0], kept[10]), (11, 1, 113));
    }

    #[test]
    fn both_parts_of_a_write_have_its_identity() {
        let origin = SessionRef { session: RandomId(u128::MAX - 1), sequence: 7, low_water: 3 };
        let (asked, leader) = (SlowLog::default(), SlowLog::default());
        let took = Duration::from_millis(5);
        let part = || Part { write: Some(origin.into()), ..Part::default() };
        let asked_part = || Part { operation: "put", ..part() };
        asked.asked(asked.started, took, asked_part);
        leader.led(leader.started, took, part);
        let (asked, leader) = (asked.parts(0), leader.parts(0));
        let id = |part: &v1::SlowPart| (part.session, part.number);
        assert_eq!(id(&asked[0]), (u64::MAX - 1, 7));
        assert_eq!(id(&asked[0]), id(&leader[0]));
        assert_eq!((&*asked[0].operation, &*leader[0].operation), ("put", ""));
    }

    #[test]
    fn keys_are_cut_after_their_last_slash() {
        for (key, shown) in
            [(&b"orders/17/lines/4"[..], "orders/17/lines/"), (b"a/b\xff/c", "a/b\\xff/"), (b"secret", "")]
        {
            assert_eq!(&*shown_key(key), shown);
        }
        assert_eq!(shown_key(&[b'/'; 1000]).len(), KEY_BYTES_MAX);
    }

    #[test]
    fn only_newer_parts_are_given() {
        let log = SlowLog::default();
        log.asked(log.started, MINUTE, put);
        let at = log.parts(0)[0].at_unix_ms;
        assert_eq!((log.parts(at - 1).len(), log.parts(at).len()), (1, 0));
    }
}
