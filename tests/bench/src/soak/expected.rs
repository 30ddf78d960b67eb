//! What reads and watches must return. Each kind of object has one writer, whose writes follow from their numbers.

use crate::scale::objects::Kind;
use bytes::Bytes;
use mareedb_api::etcd::event::EventType;
use mareedb_api::etcd::{Event, KeyValue};
use std::collections::HashMap;

/// The writes to one kind of object. Write `n` goes to object `n % count`.
#[derive(Clone, Copy)]
pub(super) struct Writes {
    pub kind: Kind,
    /// The number of objects, or `u64::MAX` if each write creates one, which later expires.
    pub count: u64,
}

impl Writes {
    pub(super) fn expire(self) -> bool {
        self.count == u64::MAX
    }

    /// Checks that an object is the result of a write.
    pub(super) fn check(self, write: u64, object: Option<&KeyValue>) -> Result<(), String> {
        let (key, value) = self.kind.pair(write, self.count);
        let version = (write / self.count + 1).cast_signed();
        let expected = || format!("expected version {version} of {key}");
        match object {
            None => Err(format!("{}, but got nothing", expected())),
            Some(it) if it.key != key || it.version != version => {
                Err(format!("{}, but got version {} of {}", expected(), it.version, it.key.escape_ascii()))
            }
            Some(it) if it.value != value => Err(format!("version {version} of {key} has a wrong value")),
            Some(_) => Ok(()),
        }
    }

    /// Checks that object `number` has the value of its version, and reflects the first `acknowledged` writes.
    pub(super) fn check_read(self, number: u64, acknowledged: u64, object: Option<&KeyValue>) -> Result<(), String> {
        let overwrites = object.map_or(0, |it| it.version.max(1) - 1).cast_unsigned();
        let known_overwrites = acknowledged.saturating_sub(number + 1) / self.count;
        self.check(number + overwrites.max(known_overwrites) * self.count, object)
    }
}

/// The progress of a watch, which must receive each write once and in order.
pub(super) struct Progress {
    /// Each kind's prefix, its writes, and the number of its next write.
    kinds: Vec<(String, Writes, u64)>,
    /// The keys that will expire and have not done so yet, with the numbers of their writes.
    pub expiring: HashMap<Bytes, u64>,
    pub revision: i64,
}

impl Progress {
    /// Starts after `revision`, with the number of the next write of each kind.
    pub(super) fn new(revision: i64, next: impl Iterator<Item = (Writes, u64)>) -> Progress {
        let kinds = next.map(|(writes, next)| (writes.kind.prefix(), writes, next)).collect();
        Progress { kinds, expiring: HashMap::new(), revision }
    }

    /// Returns the number of writes up to the watch's revision.
    pub(super) fn writes(&self) -> u64 {
        self.kinds.iter().map(|(.., next)| next).sum()
    }

    pub(super) fn accept(&mut self, event: &Event) -> Result<(), String> {
        let object = event.kv.as_ref().ok_or("an event has no key")?;
        let key = object.key.escape_ascii();
        if object.mod_revision < self.revision {
            return Err(format!("{key} at revision {} follows revision {}", object.mod_revision, self.revision));
        }
        self.revision = object.mod_revision;
        let found = self.kinds.iter_mut().find(|(prefix, ..)| object.key.starts_with(prefix.as_bytes()));
        let (_, writes, next) = found.ok_or_else(|| format!("{key} was never written"))?;
        if event.r#type() == EventType::Delete {
            let write = self.expiring.remove(&object.key).ok_or_else(|| format!("{key} was deleted unexpectedly"))?;
            return writes.check(write, event.prev_kv.as_ref());
        }
        writes.check(*next, Some(object))?;
        if let Some(previous) = next.checked_sub(writes.count) {
            writes.check(previous, event.prev_kv.as_ref())?;
        }
        if writes.expire() {
            // A slice of the response would keep all of it in memory.
            self.expiring.insert(Bytes::copy_from_slice(&object.key), *next);
        }
        *next += 1;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scale::objects::{EVENTS, PODS};

    const TWO_PODS: Writes = Writes { kind: PODS, count: 2 };
    const NEW_EVENTS: Writes = Writes { kind: EVENTS, count: u64::MAX };

    fn object(writes: Writes, write: u64) -> KeyValue {
        let (key, value) = writes.kind.pair(write, writes.count);
        let version = (write / writes.count + 1).cast_signed();
        KeyValue { key: key.into(), value, version, mod_revision: 2, ..Default::default() }
    }

    fn put(writes: Writes, write: u64) -> Event {
        let prev_kv = write.checked_sub(writes.count).map(|previous| object(writes, previous));
        Event { kv: Some(object(writes, write)), prev_kv, ..Default::default() }
    }

    fn is_accepted(events: &[Event]) -> bool {
        let mut progress = Progress::new(1, [(TWO_PODS, 2), (NEW_EVENTS, 0)].into_iter());
        events.iter().all(|event| progress.accept(event).is_ok())
    }

    #[test]
    fn a_watch_must_receive_each_change_once() {
        let pod = |write| put(TWO_PODS, write);
        let delete = |it: Event| Event { r#type: EventType::Delete.into(), prev_kv: it.kv.clone(), kv: it.kv };
        let event = || put(NEW_EVENTS, 0);
        assert!(is_accepted(&[pod(2), event(), pod(3), delete(event()), pod(4)]));
        assert!(!is_accepted(&[pod(2), pod(4)]));
        assert!(!is_accepted(&[pod(4)]));
        assert!(!is_accepted(&[pod(2), pod(2)]));
        assert!(!is_accepted(&[Event { prev_kv: None, ..pod(2) }]));
        assert!(!is_accepted(&[pod(2), delete(pod(2))]));
        assert!(!is_accepted(&[event(), delete(event()), delete(event())]));
    }

    #[test]
    fn a_read_must_be_current_and_intact() {
        let is_valid = |acknowledged, it: KeyValue| TWO_PODS.check_read(1, acknowledged, Some(&it)).is_ok();
        assert!(is_valid(3, object(TWO_PODS, 1)) && is_valid(3, object(TWO_PODS, 3)));
        assert!(!is_valid(4, object(TWO_PODS, 1)));
        assert!(!is_valid(4, KeyValue { value: object(TWO_PODS, 1).value, ..object(TWO_PODS, 3) }));
        assert!(TWO_PODS.check_read(1, 2, None).is_err());
    }
}
