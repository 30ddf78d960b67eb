//! Executes reads at one revision. Replicas return pages of limited size, which are joined here, because etcd returns a
//! range in a single message.

use super::kv::Executed;
use super::{EtcdError, EtcdService};
use crate::limits::byte_budget::{ByteBudget, RequestCapacity};
use crate::router::ReadFrom;
use bytes::Bytes;
use mareedb_api::keys::next_key;
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::selector::Selector;
use mareedb_ipc::wire::stable::etcd::{
    Condition, Operand, Page, PageQuery, Selected, Selection, SortBy, Span, Step, StepResult,
};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use tokio::time::Instant;

/// Maximum size of the items that one request reads.
const RESPONSE_BYTES_MAX: usize = 256 << 20;
/// Requests up to this size are limited only by their admission slots.
const SMALL_RESPONSE_BYTES: usize = 64 << 10;
/// Maximum number of paged lists whose remaining count is remembered.
const LISTS_MAX: usize = 256;

/// The state that the reads of a node share.
pub(super) struct Reads {
    /// Limits the memory of responses that are being joined.
    budget: Arc<ByteBudget>,
    /// The number of keys in the rest of recent paged lists. Every page reports that number, and counting it each time
    /// would make a list quadratic.
    counts: Mutex<VecDeque<(Revision, Span, u64)>>,
}

impl Default for Reads {
    fn default() -> Reads {
        Reads { budget: ByteBudget::new(2 * RESPONSE_BYTES_MAX), counts: Mutex::default() }
    }
}

impl Reads {
    fn take_count(&self, revision: Revision, span: &Span) -> Option<u64> {
        let mut counts = self.counts.lock();
        let at = counts.iter().rposition(|(other_revision, other, _)| *other_revision == revision && other == span)?;
        counts.remove(at).map(|(.., count)| count)
    }

    /// Remembers the count that the next page will need, if `selected` is the start of a list in key order.
    fn remember_count(&self, revision: Revision, selection: &Selection, selected: &Selected) {
        let is_paged = selected.more && selection.sort == SortBy::Key && selection.candidates != u64::MAX;
        let Some(last) = selected.items.last().filter(|_| is_paged) else { return };
        let rest = Span { start: next_key(&last.key), end: Bytes::copy_from_slice(&selection.span.end) };
        let mut counts = self.counts.lock();
        if counts.len() == LISTS_MAX {
            counts.pop_front();
        }
        counts.push_back((revision, rest, selected.count - selected.items.len() as u64));
    }
}

/// The reads of one request. The first page fixes the revision for all others.
pub(super) struct Snapshot<'a> {
    service: &'a EtcdService,
    from: ReadFrom,
    deadline: Instant,
    revision: Option<Revision>,
    /// Whether a compaction has passed `revision` during the request.
    is_outdated: bool,
    bytes: usize,
    capacity: Option<Arc<RequestCapacity>>,
}

impl<'a> Snapshot<'a> {
    pub(super) fn new(service: &'a EtcdService, from: ReadFrom, deadline: Instant) -> Snapshot<'a> {
        Snapshot { service, from, deadline, revision: None, is_outdated: false, bytes: 0, capacity: None }
    }

    /// Executes steps that write nothing.
    pub(super) async fn execute(
        service: &EtcdService,
        steps: &[Step],
        from: ReadFrom,
        deadline: Instant,
    ) -> Result<Executed, EtcdError> {
        loop {
            let mut snapshot = Snapshot::new(service, from, deadline);
            let executed = snapshot.run(steps).await;
            if !snapshot.is_outdated {
                return executed;
            }
        }
    }

    async fn run(&mut self, steps: &[Step]) -> Result<Executed, EtcdError> {
        let (mut results, mut index) = (Vec::new(), 0);
        while let Some(step) = steps.get(index) {
            match step {
                Step::If { conditions, skip } => {
                    let holds = self.all_hold(conditions).await?;
                    results.push((index, StepResult::If(holds)));
                    index += if holds { 0 } else { *skip };
                }
                Step::Skip(skip) => index += skip,
                Step::Range(selection) => results.push((index, StepResult::Keys(self.select(selection, None).await?))),
                Step::Historical { selection, revision } => {
                    results.push((index, StepResult::Keys(self.select(selection, Some((*revision)?)).await?)));
                }
                Step::Put { .. } | Step::Delete { .. } => unreachable!("writes go through the log"),
            }
            index += 1;
        }
        Ok((results, self.revision().await?))
    }

    /// Returns the revision of the snapshot.
    pub(super) async fn revision(&mut self) -> Result<Revision, EtcdError> {
        if let Some(revision) = self.revision {
            return Ok(revision);
        }
        let span = Span::new(Bytes::new(), Bytes::new());
        Ok(self.page(PageQuery { span, revision: None, limit: 0, keys_only: true, counts: false }).await?.newest)
    }

    async fn page(&mut self, mut query: PageQuery) -> Result<Page, EtcdError> {
        if self.revision.is_some() && query.revision > self.revision {
            return Err(EtcdError::FutureRevision);
        }
        let is_current = query.revision.is_none();
        query.revision = query.revision.or(self.revision);
        let page = self.service.router.read_etcd_page(&query, self.from, self.deadline).await?;
        self.is_outdated = is_current && page.is_err();
        let page = page?;
        if self.revision.is_none() {
            (self.revision, self.from) = (Some(page.newest), ReadFrom::Index(page.applied_index));
        }
        Ok(page)
    }

    async fn all_hold(&mut self, conditions: &[Condition]) -> Result<bool, EtcdError> {
        for condition in conditions {
            let keys_only = !matches!(condition.operand, Operand::Value(_));
            let mut next = Some(condition.span.start.clone());
            while let Some(start) = next {
                let span = Span { start, end: condition.span.end.clone() };
                let page =
                    self.page(PageQuery { span, revision: None, limit: u64::MAX, keys_only, counts: false }).await?;
                // Only the first page can be empty.
                let holds = match &page.items[..] {
                    [] => condition.holds(None),
                    items => items.iter().all(|item| condition.holds(Some(item))),
                };
                if !holds {
                    return Ok(false);
                }
                next = page.next;
            }
        }
        Ok(true)
    }

    /// Reads a range at a past revision, or at that of the snapshot.
    pub(super) async fn select(
        &mut self,
        selection: &Selection,
        revision: Option<Revision>,
    ) -> Result<Selected, EtcdError> {
        let reads = &self.service.reads;
        let known_count = revision.and_then(|revision| reads.take_count(revision, &selection.span));
        let (mut selector, counts, bytes_before) = (Selector::new(selection), known_count.is_none(), self.bytes);
        let mut next = Some(selection.span.start.clone());
        while let Some(start) = next {
            let span = Span { start, end: selection.span.end.clone() };
            let (limit, keys_only) = (selector.wanted(), !selector.needs_values());
            let page = self.page(PageQuery { span, revision, limit, keys_only, counts }).await?;
            let only_counted = page.count.saturating_sub(page.items.len() as u64);
            page.items.into_iter().for_each(|item| selector.add(item));
            selector.count(only_counted);
            self.reserve(bytes_before + selector.bytes())?;
            next = page.next.filter(|_| counts || selector.wanted() > 0);
        }
        let mut selected = selector.finish();
        selected.count = known_count.unwrap_or(selected.count);
        if let Some(revision) = revision.or(self.revision) {
            reads.remember_count(revision, selection, &selected);
        }
        Ok(selected)
    }

    /// Accounts for the memory of the request, which has grown to `bytes`.
    pub(super) fn reserve(&mut self, bytes: usize) -> Result<(), EtcdError> {
        let growth = bytes.saturating_sub(self.bytes);
        self.bytes += growth;
        if bytes > RESPONSE_BYTES_MAX {
            let message = format!("the response exceeds {} MiB; read the range with a limit", RESPONSE_BYTES_MAX >> 20);
            return Err(EtcdError::Other(tonic::Code::ResourceExhausted, message));
        }
        if bytes > SMALL_RESPONSE_BYTES {
            let capacity = self.capacity.take().or_else(|| self.service.reads.budget.reserve_request());
            self.capacity = Some(capacity.filter(|capacity| capacity.grow(growth)).ok_or(EtcdError::TooManyRequests)?);
        }
        Ok(())
    }
}
