//! Records what the programs of a round observe.

use super::compactions::Compaction;
use crate::checks::Finding;
use mareedb_history::check::{events, locks};
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::watch;

const ERRORS_MAX: usize = 2000;

/// Maps each key to the revision of its last write and its value.
pub(super) type Contents = BTreeMap<Vec<u8>, (u64, Vec<u8>)>;

#[derive(Default)]
pub(super) struct Backup {
    pub revision: u64,
    pub contents: Contents,
    /// The number of writes to each key since it was created.
    pub versions: BTreeMap<Vec<u8>, u64>,
}

impl Backup {
    /// Keeps the workload's keys, and removes those of the programs.
    pub fn into_workload(mut self, shared: &Shared) -> Backup {
        self.contents.retain(|key, _| key.starts_with(shared.prefixes[0].as_bytes()));
        self
    }
}

#[derive(Default)]
pub(super) struct Observations {
    pub watches: BTreeMap<usize, events::Watch>,
    /// The watches that have terminated. Their events are still checked.
    ended_watches: Vec<events::Watch>,
    /// The time and description of each etcd watch that a node has cancelled as compacted.
    pub cancellations: Vec<(u64, String)>,
    pub compactions: Vec<Compaction>,
    /// The start time and revision of each native put with a TTL.
    pub timed_writes: Vec<(u64, u64)>,
    pub writes: Vec<events::Change>,
    pub holds: Vec<locks::Hold>,
    /// The earliest time at which each key may expire, in ns since the start.
    earliest_expiry_ns: BTreeMap<Vec<u8>, u64>,
    pub expirations: Vec<locks::Expiry>,
    pub backups: Vec<Backup>,
    /// The errors of the backups that did not complete.
    pub backup_errors: Vec<String>,
    /// The errors after which a watch was requested again before the faults started.
    pub open_errors: Vec<String>,
    /// The latest errors after which a program has continued.
    pub errors: VecDeque<String>,
    pub findings: Vec<Finding>,
}

impl Observations {
    /// Removes and returns all watches, including those that have terminated.
    pub fn take_watches(&mut self) -> Vec<events::Watch> {
        self.ended_watches.drain(..).chain(std::mem::take(&mut self.watches).into_values()).collect()
    }
}

/// The state that the programs share.
pub(super) struct Shared {
    pub label: String,
    /// Whether the round's keys are in the etcd key space.
    pub uses_etcd: bool,
    /// The key prefixes of the round's workload and of the programs.
    pub prefixes: [String; 2],
    pub started: Instant,
    seen: Mutex<Observations>,
    /// Notified when a watch receives a message or terminates.
    progress: watch::Sender<()>,
}

impl Shared {
    pub fn new(label: &str, uses_etcd: bool) -> Shared {
        let prefixes = [format!("{label}/"), format!("programs-{label}/")];
        Shared {
            label: label.to_owned(),
            uses_etcd,
            prefixes,
            started: Instant::now(),
            seen: Mutex::default(),
            progress: watch::Sender::new(()),
        }
    }

    pub fn seen(&self) -> MutexGuard<'_, Observations> {
        self.seen.lock().expect("the mutex is not poisoned")
    }

    pub fn now_ns(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    /// Returns whether a key belongs to this round's workload or programs.
    pub fn owns(&self, key: &[u8]) -> bool {
        self.prefixes.iter().any(|prefix| key.starts_with(prefix.as_bytes()))
    }

    pub fn covers_all_prefixes(&self, watch: &events::Watch) -> bool {
        self.prefixes.iter().all(|own| watch.prefixes.iter().any(|prefix| own.as_bytes().starts_with(prefix)))
    }

    pub fn lock_name(&self) -> String {
        format!("{}lock", self.prefixes[1])
    }

    /// Returns the key that only the holder of the lock may write.
    pub fn fenced_key(&self) -> String {
        format!("{}fenced", self.prefixes[1])
    }

    /// Records that the lock was acquired. Returns the index in [`Observations::holds`].
    pub fn record_hold(&self, token: u64) -> usize {
        let holds = &mut self.seen().holds;
        holds.push(locks::Hold { token, from_ns: self.now_ns(), held_until_ns: None, writes: Vec::new() });
        holds.len() - 1
    }

    /// Returns a key that must not expire within `ttl` from now.
    pub fn new_expiring_key(&self, number: u64, ttl: Duration) -> String {
        let key = format!("{}ttl/{number}", self.prefixes[1]);
        let not_before_ns = self.now_ns() + u64::try_from(ttl.as_nanos()).unwrap_or(0);
        self.seen().earliest_expiry_ns.insert(key.clone().into(), not_before_ns);
        key
    }

    /// Records the first observed expiry of a key from [`Shared::new_expiring_key`]. Other keys are ignored.
    pub fn record_expiry(&self, key: &[u8]) {
        let (seen_ns, mut seen) = (self.now_ns(), self.seen());
        if let Some(not_before_ns) = seen.earliest_expiry_ns.remove(key) {
            seen.expirations.push(locks::Expiry { key: key.escape_ascii().to_string(), not_before_ns, seen_ns });
        }
    }

    /// Records an error after which a program continues, as evidence for a later violation.
    pub fn record_retry(&self, context: &str, error: &dyn std::fmt::Display) {
        let errors = &mut self.seen().errors;
        if errors.len() == ERRORS_MAX {
            errors.pop_front();
        }
        errors.push_back(format!("after {:.1?}: {context}: {error}", self.started.elapsed()));
    }

    /// Records a write that all watches of its key must receive.
    pub fn record_write(&self, revision: u64, key: &[u8], value: &[u8]) {
        self.seen().writes.push(events::Change {
            revision,
            key: key.into(),
            value: Some(value.into()),
            previous: None,
        });
    }

    /// Records the result of a listing as writes.
    pub fn record_listing(&self, listing: &Contents) {
        for (key, (revision, value)) in listing {
            self.record_write(*revision, key, value);
        }
    }

    /// Registers a watch that covers the changes after revision `from`. It ends any earlier watch with this number.
    pub fn add_watch(&self, number: usize, prefixes: &[String], from: u64) {
        let prefixes = prefixes.iter().cloned().map(String::into_bytes).collect();
        let watch = events::Watch { name: number.to_string(), prefixes, from, messages: Vec::new() };
        let mut seen = self.seen();
        let ended = seen.watches.insert(number, watch);
        seen.ended_watches.extend(ended);
    }

    /// Records a message, after which the watch must have all changes up to revision `progress`.
    pub fn record_message(&self, number: usize, progress: u64, changes: Vec<events::Change>) {
        self.seen().watches.entry(number).or_default().messages.push((progress, changes));
        self.progress.send_replace(());
    }

    /// Records that a watch has terminated and is not replaced.
    pub fn end_watch(&self, number: usize) {
        let ended = self.seen().watches.remove(&number);
        self.seen().ended_watches.extend(ended);
        self.progress.send_replace(());
    }

    /// Waits until all watches have reached `revision`.
    pub async fn await_watches(&self, revision: u64) {
        let mut progress = self.progress.subscribe();
        // This runs for each message, so it must not scan all earlier ones.
        let is_behind = |watch: &events::Watch| watch.messages.last().map_or(watch.from, |last| last.0) < revision;
        while self.seen().watches.values().any(is_behind) {
            let _ = progress.changed().await;
        }
    }
}
