//! A cursor that reads a span in key order. A copy of it reads the same items again.

use super::snapshot::{Batch, Snapshot};
use crate::limits::memory::Reservation;
use crate::service::etcd::EtcdError;
use crate::service::etcd::convert::PLACEHOLDER;
use bytes::Bytes;
use mareedb_api::keys::next_key;
use mareedb_config::bounds::KEY_BYTES_MAX;
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::command::Item;
use mareedb_ipc::wire::stable::etcd::{PageQuery, Selection, Span, Step, lease_of};
use mareedb_ipc::wire::stable::expiry::Expiry;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The number of times that one fetch compares a key with a deleted span. It blocks its thread meanwhile.
const COMPARISONS_MAX: usize = 1 << 20;

/// The conditions that an item must meet to be returned.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Filter {
    created: (i64, i64),
    modified: (i64, i64),
    lease: Option<u64>,
}

impl Filter {
    pub(super) const ANY_REVISION: (i64, i64) = (0, i64::MAX);
    const NONE: Filter = Filter { created: Filter::ANY_REVISION, modified: Filter::ANY_REVISION, lease: None };

    pub(crate) fn of(selection: &Selection) -> Filter {
        Filter { created: selection.created, modified: selection.modified, lease: None }
    }

    pub(crate) fn lease(id: u64) -> Filter {
        Filter { lease: Some(id), ..Filter::NONE }
    }

    pub(super) fn is_empty(&self) -> bool {
        *self == Filter::NONE
    }

    pub(super) fn accepts(&self, item: &Item) -> bool {
        let is_within = |(min, max): (i64, i64), revision: Revision| (min..=max).contains(&revision.0.cast_signed());
        is_within(self.created, item.create_revision)
            && is_within(self.modified, item.mod_revision)
            && self.lease.is_none_or(|lease| lease == lease_of(item))
    }
}

/// The steps that a write has executed. A nested transaction has too many to search them for each key that is read.
pub(crate) struct ExecutedSteps {
    pub(crate) steps: Vec<Step>,
    /// The keys that were put, in key order, each with the index of its step.
    puts: Vec<(Bytes, usize)>,
    /// The spans that were deleted, each with the index of its step, in that order.
    deletes: Vec<(Span, usize)>,
    /// For the keys from each boundary to the next, the index of the first step that deleted them.
    first_deletes: Vec<(Bytes, Option<usize>)>,
}

/// Builds [`ExecutedSteps::first_deletes`].
fn first_deletes(deletes: &[(Span, usize)]) -> Vec<(Bytes, Option<usize>)> {
    let mut edges = Vec::new();
    for (span, index) in deletes.iter().filter(|(span, _)| span.contains(&span.start)) {
        edges.push((&span.start, *index));
        edges.extend((!span.end.is_empty()).then_some((&span.end, *index)));
    }
    edges.sort_unstable();
    let (mut open, mut firsts) = (BTreeSet::new(), Vec::new());
    for at_boundary in edges.chunk_by(|a, b| a.0 == b.0) {
        for (_, index) in at_boundary {
            if !open.remove(index) {
                open.insert(*index);
            }
        }
        firsts.push((at_boundary[0].0.clone(), open.first().copied()));
    }
    firsts
}

impl ExecutedSteps {
    pub(crate) fn new(steps: Vec<Step>) -> ExecutedSteps {
        let (mut puts, mut deletes) = (Vec::new(), Vec::new());
        for (index, step) in steps.iter().enumerate() {
            match step {
                Step::Put { key, .. } => puts.push((key.clone(), index)),
                Step::Delete { span, .. } => deletes.push((span.clone(), index)),
                _ => {}
            }
        }
        puts.sort_unstable();
        ExecutedSteps { steps, puts, first_deletes: first_deletes(&deletes), deletes }
    }
}

/// The steps that a write had executed before one of its steps.
#[derive(Clone)]
pub(crate) struct Earlier {
    /// All executed steps, of which the first `count` are the earlier ones.
    pub(crate) executed: Arc<ExecutedSteps>,
    pub(crate) count: usize,
}

/// What the earlier steps have done to a run of keys.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Effect {
    Unchanged,
    Put,
    /// The step with this index has put the key, and a later one will delete it, so no revision has that version.
    Transient {
        index: usize,
        was_deleted: bool,
    },
    Deleted,
}

impl Earlier {
    /// Returns the effect on `start`, and the next key on which the effect may be different. It looks no further than
    /// `end`, unless that is empty.
    fn effect_from(&self, start: &Bytes, end: &Bytes) -> (Effect, Option<Bytes>) {
        let ExecutedSteps { puts, deletes, first_deletes, .. } = &*self.executed;
        let following = puts[puts.partition_point(|(key, _)| key < start)..].iter();
        let next_put =
            following.take_while(|(key, _)| end.is_empty() || key < end).find(|(_, index)| *index < self.count);
        let (passed, ahead) = first_deletes.split_at(first_deletes.partition_point(|(key, _)| key <= start));
        let first_delete = passed.last().and_then(|(_, first)| *first);
        // A request puts a key only once.
        if let Some(&(_, index)) = next_put.filter(|(key, _)| key == start) {
            let was_deleted = first_delete.is_some_and(|at| at < index);
            let deleted_at = if was_deleted {
                deletes.iter().find(|(span, at)| *at > index && span.contains(start)).map(|(_, at)| *at)
            } else {
                first_delete
            };
            let effect = match deleted_at {
                None => Effect::Put,
                Some(at) if at < self.count => Effect::Deleted,
                Some(_) => Effect::Transient { index, was_deleted },
            };
            return (effect, Some(next_key(start)));
        }
        let is_earlier = |first: Option<usize>| first.is_some_and(|at| at < self.count);
        let (is_deleted, next_put) = (is_earlier(first_delete), next_put.map(|(key, _)| key));
        let end = next_put.unwrap_or(end);
        let mut ahead = ahead.iter().take_while(|(key, _)| end.is_empty() || key < end);
        let boundary = ahead.find(|(_, first)| is_earlier(*first) != is_deleted).map(|(key, _)| key);
        (if is_deleted { Effect::Deleted } else { Effect::Unchanged }, boundary.or(next_put).cloned())
    }
}

/// The fields of a [`PageQuery`] that do not depend on the position.
pub(super) struct Wanted {
    pub(super) limit: u64,
    pub(super) keys_only: bool,
    pub(super) counts: bool,
}

/// The memory for a position that is longer than a native key. Only keys that share that many bytes lead to one.
#[derive(Clone)]
enum LongPosition {
    Unneeded,
    /// The last page ended at such a position, so it was dropped.
    Needed,
    /// The scan holds the memory until its end, unless its caller does.
    Reserved {
        _memory: Option<Arc<Reservation>>,
    },
}

/// A position in a span.
#[derive(Clone)]
pub(crate) struct Scan {
    next: Option<Bytes>,
    end: Bytes,
    /// The revision, or `None` for that of the snapshot.
    revision: Option<Revision>,
    /// The changes to apply on top of `revision`. Their results are read at the revision of the snapshot.
    earlier: Option<Earlier>,
    is_started: bool,
    long_position: LongPosition,
    /// The number of keys before the position.
    pub(super) count: u64,
}

impl Scan {
    pub(crate) fn new(span: &Span, revision: Option<Revision>) -> Scan {
        let Span { start, end } = span.clone();
        let long_position = LongPosition::Unneeded;
        Scan { next: Some(start), end, revision, earlier: None, is_started: false, long_position, count: 0 }
    }

    /// Scans the keys as a step of a write saw them. `before` is the revision before that write.
    pub(crate) fn within_write(span: &Span, before: Revision, earlier: Earlier) -> Scan {
        Scan { earlier: Some(earlier), is_started: true, ..Scan::new(span, Some(before)) }
    }

    /// Prepares a position that has been read once for being read again later.
    pub(super) fn resumed(self, snapshot: &mut Snapshot) -> Scan {
        snapshot.hold(self.revision);
        Scan { is_started: true, ..self }
    }

    pub(super) fn is_done(&self) -> bool {
        self.next.is_none()
    }

    /// Returns whether the scan holds memory for a long position.
    pub(super) fn holds_memory(&self) -> bool {
        matches!(self.long_position, LongPosition::Reserved { .. })
    }

    /// Lets the scan keep long positions in memory that its caller has reserved.
    pub(super) fn use_callers_memory(&mut self) {
        self.long_position = LongPosition::Reserved { _memory: None };
    }

    pub(super) fn position_bytes(&self) -> usize {
        self.next.as_ref().map_or(0, Bytes::len)
    }

    /// Waits for the memory of a long position, if the next page needs it. ETCD-21: that is memory for sorts, so a
    /// caller must do this before it takes a frame.
    pub(super) async fn wait_for_position(&mut self, snapshot: &mut Snapshot) {
        if matches!(self.long_position, LongPosition::Needed) {
            snapshot.hold(self.revision);
            // The previous position exists until the next one has arrived. Boxed, because this is rare.
            let memory = Box::pin(snapshot.router.memory.sort(2 * snapshot.router.memory.sizes.largest_page)).await;
            self.long_position = LongPosition::Reserved { _memory: Some(Arc::new(memory)) };
        }
    }

    fn effect_from(&self, start: &Bytes) -> (Effect, Option<Bytes>) {
        self.earlier.as_ref().map_or((Effect::Unchanged, None), |earlier| earlier.effect_from(start, &self.end))
    }

    /// Reads keys on which the earlier steps had the same effect.
    async fn read_run(
        &self,
        snapshot: &mut Snapshot,
        (span, keys, effect): (Span, Vec<Bytes>, Effect),
        wanted: Wanted,
        is_continued: bool,
    ) -> Result<Batch, EtcdError> {
        if let Effect::Transient { index, was_deleted } = effect {
            // Boxed, because it is rare and would make the future of every read larger.
            return Box::pin(self.rebuild_put(snapshot, index, was_deleted, wanted)).await;
        }
        let (revision, Wanted { limit, keys_only, counts }) =
            (self.revision.filter(|_| effect == Effect::Unchanged), wanted);
        snapshot.read(PageQuery { span, revision, limit, keys_only, counts }, keys, is_continued).await
    }

    /// Derives the item of [`Effect::Transient`] from its step and from the version before the write.
    async fn rebuild_put(
        &self,
        snapshot: &mut Snapshot,
        index: usize,
        was_deleted: bool,
        wanted: Wanted,
    ) -> Result<Batch, EtcdError> {
        let step = self.earlier.as_ref().map(|earlier| &earlier.executed.steps[index]);
        let (Some(Step::Put { key, value, lease, .. }), Some(before)) = (step, self.revision) else {
            unreachable!("only a put within a write is transient");
        };
        if wanted.limit == 0 {
            return Ok(Batch { count: 1, ..Batch::default() });
        }
        let span = Span::new(key.clone(), Bytes::new());
        let query = PageQuery { span, revision: Some(before), limit: 1, keys_only: value.is_some(), counts: false };
        let mut batch = snapshot.read(query, Vec::new(), true).await?;
        let old = batch.items.pop().filter(|_| !was_deleted);
        let old = old.unwrap_or(Item { create_revision: before.next(), ..PLACEHOLDER });
        let (value, lease) = (value.as_ref().unwrap_or(&old.value), lease.unwrap_or(lease_of(&old)));
        let item = Item {
            key: key.clone(),
            value: if wanted.keys_only { Bytes::new() } else { value.clone() },
            create_revision: old.create_revision,
            mod_revision: before.next(),
            version: old.version + 1,
            expiry: (lease != 0).then(|| Box::new(Expiry { lease, ..Expiry::default() })),
            by: String::new(),
        };
        let value_bytes = Vec::from_iter(u32::try_from(value.len()).ok().filter(|_| wanted.keys_only));
        Ok(Batch { items: vec![item], value_bytes, count: 1, next: None, charge: batch.charge })
    }

    /// Reads the next page, which may be empty.
    pub(super) async fn read(&mut self, snapshot: &mut Snapshot, wanted: Wanted) -> Result<Batch, EtcdError> {
        self.wait_for_position(snapshot).await;
        let Some(start) = self.next.take() else { return Ok(Batch::default()) };
        let (effect, boundary) = self.effect_from(&start);
        self.next = boundary.filter(|boundary| self.end.is_empty() || *boundary < self.end);
        if effect == Effect::Deleted {
            tokio::task::yield_now().await;
            return Ok(Batch::default());
        }
        let span = Span { start: start.clone(), end: self.next.as_ref().unwrap_or(&self.end).clone() };
        let is_continued = std::mem::replace(&mut self.is_started, true);
        let mut batch = self.read_run(snapshot, (span, Vec::new(), effect), wanted, is_continued).await?;
        let next = batch.next.take();
        if next.as_ref().is_some_and(|next| next.len() > KEY_BYTES_MAX) && !self.holds_memory() {
            // A page that was too small for its first item has not moved the position.
            if next.as_ref() != Some(&start) {
                self.long_position = LongPosition::Needed;
            }
            self.next = Some(start);
            return Ok(Batch::default());
        }
        self.next = next.or(self.next.take());
        if self.is_done() {
            self.long_position = LongPosition::Unneeded;
        }
        self.count += batch.count;
        Ok(batch)
    }

    /// Reads the items of the first few `keys`, which a copy of this scan has returned.
    pub(super) async fn fetch(
        &self,
        snapshot: &mut Snapshot,
        keys: Vec<Bytes>,
        keys_only: bool,
    ) -> Result<Batch, EtcdError> {
        let Some((effect, _)) = keys.first().map(|key| self.effect_from(key)) else { return Ok(Batch::default()) };
        let deletes = self.earlier.as_ref().map_or(0, |earlier| earlier.executed.deletes.len());
        let count_max = (COMPARISONS_MAX / deletes.max(1)).max(1);
        let keys = keys.into_iter().take(count_max).take_while(|key| self.effect_from(key).0 == effect).collect();
        // The keys replace the span, whose bounds could make the query too large.
        let span = Span { start: Bytes::new(), end: Bytes::new() };
        self.read_run(snapshot, (span, keys, effect), Wanted { limit: u64::MAX, keys_only, counts: false }, true).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_ends_where_the_earlier_deletes_start_or_stop_covering_keys() {
        let spans = [("c", "e"), ("g", "h"), ("b", "d"), ("f", "a"), ("e", "f"), ("d", "i"), ("k", ""), ("j", "m")];
        let spans = spans.map(|(start, end)| Span { start: start.into(), end: end.into() });
        let steps = spans.iter().map(|span| Step::Delete { span: span.clone(), previous: true });
        let executed = Arc::new(ExecutedSteps::new(steps.collect()));
        let keys = Vec::from_iter((b'a'..=b'n').map(|letter| Bytes::from(vec![letter])));
        for count in 0..=spans.len() {
            let is_deleted = |key: &Bytes| spans[..count].iter().any(|span| span.contains(key));
            for (at, key) in keys.iter().enumerate() {
                let (effect, end) = Earlier { executed: executed.clone(), count }.effect_from(key, &Bytes::new());
                assert_eq!(effect == Effect::Deleted, is_deleted(key), "{key:?} after {count} steps");
                assert_eq!(end.as_ref(), keys[at..].iter().find(|next| is_deleted(next) != is_deleted(key)));
            }
        }
    }
}
