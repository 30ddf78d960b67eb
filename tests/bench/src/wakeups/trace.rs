//! Parses scheduler events from a perf recording.

use std::path::Path;
use std::process::{Command, Stdio};

/// Id of the idle thread. Wake-ups from interrupts are attributed to it.
pub(super) const IDLE: u32 = 0;

/// An event, with its time in ns.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Event {
    pub(super) at: u64,
    pub(super) cpu: u32,
    /// The thread that was running on the CPU.
    pub(super) thread: u32,
    pub(super) kind: EventKind,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum EventKind {
    /// The thread with this id and name is woken.
    Wakes(u32, String),
    /// The CPU switches to this thread.
    Runs(u32),
    /// The disk has finished a request.
    DiskDone,
}

/// Returns all events of a recording in chronological order.
///
/// # Errors
/// Returns an error if `perf script` fails, for example because it cannot read the recording.
pub(super) fn read(record: &Path) -> Result<Vec<Event>, String> {
    let script = Command::new("perf")
        .args(["script", "--ns", "-F", "tid,cpu,time,event,trace", "-i"])
        .arg(record)
        .stdin(Stdio::null())
        .output()
        .map_err(|error| format!("perf: {error}"))?;
    if !script.status.success() {
        let output = String::from_utf8_lossy(&script.stderr);
        return Err(format!("perf script failed with {}: {output}", script.status));
    }
    let text = String::from_utf8_lossy(&script.stdout);
    let mut events: Vec<Event> = text.lines().filter_map(parse).collect();
    events.sort_by_key(|event| event.at);
    Ok(events)
}

/// Parses a line of the form `TID [CPU] SECONDS.NS: GROUP:EVENT: FIELDS`.
fn parse(line: &str) -> Option<Event> {
    let (thread, rest) = line.trim_start().split_once(char::is_whitespace)?;
    let (cpu, rest) = rest.trim_start().strip_prefix('[')?.split_once(']')?;
    let (time, rest) = rest.trim_start().split_once(": ")?;
    let (seconds, ns) = time.split_once('.')?;
    let (event, fields) = rest.trim_start().split_once(": ")?;
    let kind = match event {
        "sched:sched_waking" => {
            let (name, rest) = fields.trim_start().strip_prefix("comm=")?.rsplit_once(" pid=")?;
            EventKind::Wakes(number(rest)?, name.to_owned())
        }
        "sched:sched_switch" => EventKind::Runs(number(fields.rsplit_once("next_pid=")?.1)?),
        "block:block_rq_complete" => EventKind::DiskDone,
        _ => return None,
    };
    Some(Event {
        at: seconds.parse::<u64>().ok()? * 1_000_000_000 + ns.parse::<u64>().ok()?,
        cpu: cpu.parse().ok()?,
        thread: thread.parse().ok()?,
        kind,
    })
}

/// Parses the number at the start of `text`.
fn number(text: &str) -> Option<u32> {
    text.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()
}

/// Returns the id of the most recently woken thread with the given name.
pub(super) fn find_thread(events: &[Event], wanted: &str) -> Option<u32> {
    events.iter().rev().find_map(|event| match &event.kind {
        EventKind::Wakes(thread, name) if name == wanted => Some(*thread),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_of_perf_script_are_read() {
        let event = |thread, cpu, at, kind| Some(Event { at, cpu, thread, kind });
        let line = "  812 [001]  5035.000000345: sched:sched_waking: comm=a b pid=0 pid=99 prio=120 target_cpu=000";
        let woken = EventKind::Wakes(99, "a b pid=0".into());
        assert_eq!(parse(line), event(812, 1, 5_035_000_000_345, woken));
        let line = "0 [000] 1.000000001: sched:sched_switch: prev_comm=swapper/0 prev_pid=0 prev_prio=120 prev_state=R \
             ==> next_comm=x next_pid=7 next_prio=120";
        assert_eq!(parse(line), event(0, 0, 1_000_000_001, EventKind::Runs(7)));
        let line = "0 [000] 1.000000002: block:block_rq_complete: 254,0 WS () 123 + 8 [0]";
        assert_eq!(parse(line), event(0, 0, 1_000_000_002, EventKind::DiskDone));
        assert_eq!(parse("LOST 12 events"), None);
    }
}
