//! A cursor that reads a span in key order. A copy of it reads the same items again.

use super::snapshot::{Batch, Snapshot};
use crate::service::etcd::EtcdError;
use bytes::Bytes;
use mareedb_api::keys::next_key;
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::command::Item;
use mareedb_ipc::wire::stable::etcd::{PageQuery, Selection, Span, Step, lease_of};
use std::sync::Arc;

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

/// The steps that a write had executed before one of its steps.
#[derive(Clone)]
pub(crate) struct Earlier {
    /// All executed steps, of which the first `count` are the earlier ones.
    pub(crate) executed: Arc<[Step]>,
    pub(crate) count: usize,
}

/// What the earlier steps have done to a run of keys.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Effect {
    Unchanged,
    Put,
    Deleted,
}

impl Earlier {
    /// Returns the effect on `start`, and the next key on which the effect may be different.
    fn effect_from(&self, start: &Bytes) -> (Effect, Option<Bytes>) {
        let (mut effect, mut end) = (Effect::Unchanged, None::<&Bytes>);
        for step in &self.executed[..self.count] {
            let boundary = match step {
                // A key changes only once in a request, so a delete cannot have followed its put.
                Step::Put { key, .. } if key == start => return (Effect::Put, Some(next_key(key))),
                Step::Delete { span, .. } if span.contains(start) => {
                    effect = Effect::Deleted;
                    &span.end
                }
                Step::Put { key, .. } | Step::Delete { span: Span { start: key, .. }, .. } => key,
                _ => continue,
            };
            if boundary > start && end.is_none_or(|end| boundary < end) {
                end = Some(boundary);
            }
        }
        (effect, end.cloned())
    }
}

/// The fields of a [`PageQuery`] that do not depend on the position.
pub(super) struct Wanted {
    pub(super) limit: u64,
    pub(super) keys_only: bool,
    pub(super) counts: bool,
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
    /// The number of keys before the position.
    pub(super) count: u64,
}

impl Scan {
    pub(crate) fn new(span: &Span, revision: Option<Revision>) -> Scan {
        let Span { start, end } = span.clone();
        Scan { next: Some(start), end, revision, earlier: None, is_started: false, count: 0 }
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

    fn effect_from(&self, start: &Bytes) -> (Effect, Option<Bytes>) {
        self.earlier.as_ref().map_or((Effect::Unchanged, None), |earlier| earlier.effect_from(start))
    }

    fn query(&self, span: Span, effect: Effect, Wanted { limit, keys_only, counts }: Wanted) -> PageQuery {
        PageQuery { span, revision: self.revision.filter(|_| effect == Effect::Unchanged), limit, keys_only, counts }
    }

    /// Reads the next page, which may be empty.
    pub(super) async fn read(&mut self, snapshot: &mut Snapshot, wanted: Wanted) -> Result<Batch, EtcdError> {
        let Some(start) = self.next.take() else { return Ok(Batch::default()) };
        let (effect, boundary) = self.effect_from(&start);
        self.next = boundary.filter(|boundary| self.end.is_empty() || *boundary < self.end);
        if effect == Effect::Deleted {
            tokio::task::yield_now().await;
            return Ok(Batch::default());
        }
        let span = Span { start, end: self.next.as_ref().unwrap_or(&self.end).clone() };
        let is_continued = std::mem::replace(&mut self.is_started, true);
        let mut batch = snapshot.read(self.query(span, effect, wanted), Vec::new(), is_continued).await?;
        self.next = batch.next.take().or(self.next.take());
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
        let keys = keys.into_iter().take_while(|key| self.effect_from(key).0 == effect).collect();
        let span = Span { start: self.next.clone().unwrap_or_default(), end: self.end.clone() };
        let query = self.query(span, effect, Wanted { limit: u64::MAX, keys_only, counts: false });
        snapshot.read(query, keys, true).await
    }
}
