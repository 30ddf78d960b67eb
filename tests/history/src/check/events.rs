//! Watch checker: each change is delivered once and in order, with its whole transaction and its previous value. No
//! change arrives after a progress notification has passed its revision.
//!
//! The expected changes are derived from acknowledged writes, from list results, and from the events of all other
//! watches.

use crate::Report;
use std::collections::BTreeMap;

/// The name of this checker.
pub const NAME: &str = "events";

/// A change to a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// The revision of the change.
    pub revision: u64,
    /// The key.
    pub key: Vec<u8>,
    /// The new value, or `None` for a deletion.
    pub value: Option<Vec<u8>>,
    /// The revision of the previous version as reported to a watch, or `None` if the key was absent.
    pub previous: Option<u64>,
}

/// The events of one watch, across all its reconnections.
#[derive(Clone, Debug, Default)]
pub struct Watch {
    /// The name of the watch in reports.
    pub name: String,
    /// The watched key prefixes.
    pub prefixes: Vec<Vec<u8>>,
    /// The watch covers changes after this revision.
    pub from: u64,
    /// The received messages, each with its progress revision and its changes.
    pub messages: Vec<(u64, Vec<Change>)>,
}

impl Watch {
    fn covers(&self, key: &[u8]) -> bool {
        self.prefixes.iter().any(|prefix| key.starts_with(prefix))
    }

    /// Returns the revision up to which the watch has received all changes. Only the last message counts, because
    /// progress that goes back is a violation.
    pub fn progress(&self) -> u64 {
        self.messages.last().map_or(self.from, |(revision, _)| self.from.max(*revision))
    }

    /// Returns all changes that the watch has received.
    pub fn changes(&self) -> impl Iterator<Item = &Change> {
        self.messages.iter().flat_map(|(_, changes)| changes)
    }
}

/// All known changes, as a map from revision and key to value.
type Known<'a> = BTreeMap<(u64, &'a [u8]), &'a Option<Vec<u8>>>;

/// Checks watches against each other, and against writes that are known to have happened.
pub fn check(watches: &[Watch], writes: &[Change]) -> Report {
    let mut report = Report::new(NAME);
    let mut known = Known::new();
    for change in writes.iter().chain(watches.iter().flat_map(Watch::changes)) {
        known.entry((change.revision, &change.key)).or_insert(&change.value);
    }
    for watch in watches {
        report.objects += 1;
        report.operations += watch.changes().count() as u64;
        if let Err((anomaly, explanation)) = check_one(watch, &known) {
            report.add_violation(anomaly, format!("watch {}", watch.name), explanation, &[]);
        }
    }
    report
}

fn check_one(watch: &Watch, known: &Known<'_>) -> Result<(), (&'static str, String)> {
    let later = known.range((watch.from.saturating_add(1), b"".as_slice())..);
    let mut pending = later.filter(|((_, key), _)| watch.covers(key)).peekable();
    let (mut progress, mut last, mut before) = (watch.from, (0, &[][..]), BTreeMap::new());
    let at = |(revision, key): (u64, &[u8])| format!("'{}' at revision {revision}", key.escape_ascii());
    for (revision, changes) in &watch.messages {
        for change in changes {
            let this = (change.revision, &change.key[..]);
            if !watch.covers(&change.key) {
                return Err(("unwanted event", at(this)));
            }
            if this <= last {
                return Err(("event twice or out of order", format!("{} after {}", at(this), at(last))));
            }
            // WATCH-3
            if change.revision <= progress {
                return Err((
                    "event after its progress",
                    format!("{} after progress up to revision {progress}", at(this)),
                ));
            }
            // WATCH-1, WATCH-2
            match pending.next() {
                Some((next, _)) if *next != this => {
                    return Err(("event missing", format!("{} before {}", at(*next), at(this))));
                }
                Some((_, value)) if **value != change.value => {
                    return Err(("event that others saw otherwise", at(this)));
                }
                _ => {}
            }
            let now = change.value.as_ref().map(|_| change.revision);
            match before.insert(&change.key, now) {
                Some(expected) if expected != change.previous => {
                    return Err((
                        "wrong previous value",
                        format!("{}: got {:?}, expected {expected:?}", at(this), change.previous),
                    ));
                }
                None if change.previous > Some(watch.from) => {
                    return Err(("event missing", format!("the version before {}", at(this))));
                }
                _ => last = this,
            }
        }
        // WATCH-4
        if *revision < progress {
            return Err(("progress goes back", format!("{revision} after {progress}")));
        }
        progress = *revision;
        if let Some((next, _)) = pending.peek().filter(|((revision, _), _)| *revision <= progress.max(last.0)) {
            return Err((
                "event missing",
                format!("{}, although the watch had reached revision {}", at(**next), progress.max(last.0)),
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(revision: u64, key: &str, previous: Option<u64>) -> Change {
        Change { revision, key: key.into(), value: Some(vec![1]), previous }
    }

    #[test]
    fn detects_each_planted_anomaly() {
        let messages = vec![
            (2, vec![change(2, "a", None), change(2, "ab", None)]),
            (3, vec![]),
            (4, vec![change(4, "a", Some(2))]),
        ];
        let valid = Watch { name: "w".into(), prefixes: vec!["a".into()], from: 1, messages };
        let writes: Vec<Change> = valid.changes().cloned().chain([change(3, "b", None)]).collect();
        type Messages = Vec<(u64, Vec<Change>)>;
        let found = |plant: &dyn Fn(&mut Messages)| {
            let mut watch = valid.clone();
            plant(&mut watch.messages);
            check(&[watch], &writes).violations.pop().map(|it| it.anomaly).unwrap_or_default()
        };
        assert_eq!(found(&|_| {}), "");
        assert_eq!(found(&|all| drop(all[0].1.pop())), "event missing", "a partial transaction");
        assert_eq!(found(&|all| drop(all.remove(0))), "event missing");
        assert_eq!(found(&|all| all.push(all[2].clone())), "event twice or out of order");
        assert_eq!(found(&|all| all[1].0 = 4), "event missing", "progress reported before its events");
        assert_eq!(found(&|all| all[1].0 = 1), "progress goes back");
        assert_eq!(found(&|all| all[1].1.push(change(3, "b", None))), "unwanted event");
        assert_eq!(found(&|all| all[2].1[0].value = None), "event that others saw otherwise");
        assert_eq!(found(&|all| all[2].1[0].previous = None), "wrong previous value");
    }
}
