//! Traces the path of each request backwards from its response.
//!
//! The thread that woke the client was itself woken by another thread, and so on, back to the thread that the client
//! woke. A thread woken by an interrupt was waiting for the disk or a timer, so the trace continues at that thread's
//! previous wake-up.

use super::trace::{Event, EventKind, IDLE};
use crate::system::median;
use std::collections::{BTreeMap, HashMap};

/// Name of the client's thread.
pub(super) const CLIENT: &str = "client";
/// Maximum time from a disk interrupt to the wake-up of the waiting thread.
const INTERRUPT_NS: u64 = 50_000;
/// Maximum path length. Longer paths are assumed to be cycles.
const HOPS_MAX: usize = 60;

/// A wake-up.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Hop {
    /// Name of the woken thread.
    pub(super) thread: String,
    /// Name of the thread or interrupt source that caused the wake-up.
    pub(super) by: String,
    /// Time from the wake-up until the thread runs.
    pub(super) delay_us: f64,
    /// Time from when the thread starts running until the next wake-up on the path.
    pub(super) runs_us: f64,
}

/// The wake-ups between a request and its response, in chronological order.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct RequestPath {
    pub(super) hops: Vec<Hop>,
}

impl RequestPath {
    /// Returns the time from the first wake-up until the client runs.
    pub(super) fn us(&self) -> f64 {
        self.hops.iter().map(|hop| hop.delay_us + hop.runs_us).sum()
    }
}

/// The events of one thread, as indices into the list of all events.
#[derive(Default)]
struct ThreadEvents {
    woken: Vec<usize>,
    runs: Vec<usize>,
}

/// Returns the paths of all requests that were recorded completely.
pub(super) fn request_paths(events: &[Event], client: u32, names: &HashMap<u32, String>) -> Vec<RequestPath> {
    let mut by_thread: HashMap<u32, ThreadEvents> = HashMap::new();
    for (at, event) in events.iter().enumerate() {
        match &event.kind {
            EventKind::Wakes(thread, _) => by_thread.entry(*thread).or_default().woken.push(at),
            EventKind::Runs(thread) => by_thread.entry(*thread).or_default().runs.push(at),
            EventKind::DiskDone => {}
        }
    }
    let responses = by_thread.get(&client).map_or(&[][..], |thread_events| &thread_events.woken);
    let request_paths =
        responses.iter().filter_map(|response| request_path(events, &by_thread, client, *response, names));
    request_paths.collect()
}

/// Returns the path that ends with the given wake-up of the client, or `None` if it does not start at the client.
fn request_path(
    events: &[Event],
    by_thread: &HashMap<u32, ThreadEvents>,
    client: u32,
    response: usize,
    names: &HashMap<u32, String>,
) -> Option<RequestPath> {
    let mut hops = Vec::new();
    let (mut woken, mut thread) = (response, client);
    let mut next_at = None;
    while hops.len() < HOPS_MAX {
        let thread_events = by_thread.get(&thread)?;
        let ran = thread_events.runs[thread_events.runs.partition_point(|at| *at < woken)..].first()?;
        let (woken_at, ran_at) = (events[woken].at, events[*ran].at);
        // Another thread may wake this thread again before or while it runs.
        let until = next_at.unwrap_or(ran_at);
        let waker = events[woken].thread;
        hops.push(Hop {
            thread: name(thread, names),
            by: by(events, woken, names),
            delay_us: ran_at.min(until).saturating_sub(woken_at) as f64 / 1000.0,
            runs_us: until.saturating_sub(ran_at) as f64 / 1000.0,
        });
        if waker == client {
            hops.reverse();
            return Some(RequestPath { hops });
        }
        next_at = Some(woken_at);
        // After an interrupt, continue with the same thread, since it initiated the wait.
        thread = if waker == IDLE { thread } else { waker };
        let earlier = &by_thread.get(&thread)?.woken;
        woken = *earlier[..earlier.partition_point(|at| *at < woken)].last()?;
    }
    None
}

fn name(thread: u32, names: &HashMap<u32, String>) -> String {
    names.get(&thread).map_or("unknown".into(), Clone::clone)
}

/// Returns the name of the thread or interrupt source that caused a wake-up.
fn by(events: &[Event], woken: usize, names: &HashMap<u32, String>) -> String {
    let event = &events[woken];
    if event.thread != IDLE {
        return name(event.thread, names);
    }
    let before = events[..woken].iter().rev();
    let mut recent = before.take_while(|other| event.at - other.at < INTERRUPT_NS);
    if recent.any(|other| other.cpu == event.cpu && other.kind == EventKind::DiskDone) {
        "the disk".into()
    } else {
        "a timer".into()
    }
}

/// Statistics of a wake-up that occurs on many paths.
pub(super) struct HopStats<'a> {
    pub(super) thread: &'a str,
    pub(super) by: &'a str,
    /// Mean number of occurrences per path.
    pub(super) per_request: f64,
    /// The median of [`Hop::delay_us`].
    pub(super) delay_us: f64,
    /// The median of [`Hop::runs_us`].
    pub(super) runs_us: f64,
}

/// Aggregates the wake-ups of all paths, ordered by their median position.
pub(super) fn common(request_paths: &[RequestPath]) -> Vec<HopStats<'_>> {
    // Record each wake-up with its relative position on the path, from 0 to 1.
    let mut all: BTreeMap<(&str, &str), Vec<(f64, &Hop)>> = BTreeMap::new();
    for request_path in request_paths {
        for (at, hop) in request_path.hops.iter().enumerate() {
            let position = at as f64 / request_path.hops.len() as f64;
            let same = all.entry((&hop.thread, &hop.by)).or_default();
            same.push((position, hop));
        }
    }
    let mut all: Vec<_> = all.into_iter().collect();
    let position = |hops: &[(f64, &Hop)]| median(hops.iter().map(|(position, _)| *position));
    all.sort_by(|a, b| position(&a.1).total_cmp(&position(&b.1)));
    let common = all.into_iter().map(|((thread, by), hops)| HopStats {
        thread,
        by,
        per_request: hops.len() as f64 / request_paths.len() as f64,
        delay_us: median(hops.iter().map(|(_, hop)| hop.delay_us)),
        runs_us: median(hops.iter().map(|(_, hop)| hop.runs_us)),
    });
    common.collect()
}

/// Returns the number of wake-ups of each node thread, in descending order.
pub(super) fn count(events: &[Event], names: &HashMap<u32, String>) -> Vec<(String, u64)> {
    let mut woken: HashMap<&str, u64> = HashMap::new();
    for event in events {
        if let EventKind::Wakes(thread, _) = &event.kind
            && let Some(name) = names.get(thread)
        {
            *woken.entry(name).or_default() += 1;
        }
    }
    let mut woken: Vec<_> = woken.into_iter().map(|(name, n)| (name.to_owned(), n)).collect();
    woken.sort_by(|a, b| (b.1, &a.0).cmp(&(a.1, &b.0)));
    woken
}

#[cfg(test)]
mod tests {
    use super::*;

    const REQUESTER: u32 = 1;
    const GATEWAY: u32 = 2;
    const LOG: u32 = 3;

    fn event(us: u64, thread: u32, kind: EventKind) -> Event {
        Event { at: us * 1000, cpu: 0, thread, kind }
    }

    #[test]
    fn path_is_traced_from_the_client_to_the_disk_and_back() {
        let wakes = |thread| EventKind::Wakes(thread, String::new());
        let events = [
            event(10, REQUESTER, wakes(GATEWAY)),
            event(15, REQUESTER, EventKind::Runs(GATEWAY)),
            event(25, GATEWAY, wakes(LOG)),
            event(27, GATEWAY, EventKind::Runs(LOG)),
            event(30, LOG, EventKind::Runs(IDLE)),
            event(129, IDLE, EventKind::DiskDone),
            event(130, IDLE, wakes(LOG)),
            event(131, IDLE, EventKind::Runs(LOG)),
            event(140, LOG, wakes(GATEWAY)),
            event(142, LOG, EventKind::Runs(GATEWAY)),
            event(150, GATEWAY, wakes(REQUESTER)),
            event(155, GATEWAY, EventKind::Runs(REQUESTER)),
        ];
        let names = [(REQUESTER, "client"), (GATEWAY, "gateway"), (LOG, "log")];
        let names = HashMap::from(names.map(|(thread, name)| (thread, name.to_owned())));
        let request_paths = request_paths(&events, REQUESTER, &names);
        let [request_path] = &request_paths[..] else {
            panic!("{request_paths:?}");
        };
        let hops: Vec<_> =
            request_path.hops.iter().map(|hop| (&*hop.thread, &*hop.by, hop.delay_us, hop.runs_us)).collect();
        assert_eq!(
            hops,
            [
                ("gateway", "client", 5.0, 10.0),
                ("log", "gateway", 2.0, 103.0),
                ("log", "the disk", 1.0, 9.0),
                ("gateway", "log", 2.0, 8.0),
                ("client", "gateway", 5.0, 0.0),
            ]
        );
        assert_eq!(request_path.us(), 145.0);
        let common = common(&request_paths);
        assert_eq!(common.len(), 5);
        assert_eq!((common[2].thread, common[2].by, common[2].per_request), ("log", "the disk", 1.0));
        assert_eq!(count(&events, &names), [("gateway".into(), 2), ("log".into(), 2), ("client".into(), 1)]);
    }
}
