//! The lists of a response, which are measured in advance and then produced part by part.

use super::scan::{Filter, Scan, Wanted};
use super::snapshot::{Batch, Snapshot, revision_lost};
use super::sort::Sorter;
use crate::auth::{Caller, Keys, ReadConsistency, Requirement};
use crate::limits::memory::{Reservation, SMALL_BYTES};
use crate::limits::responses::{Connection, ResponseKind};
use crate::service::etcd::{EtcdError, convert};
use mareedb_api::etcd as pb;
use mareedb_ipc::wire::selector::item_bytes;
use mareedb_ipc::wire::stable::command::Item;
use mareedb_ipc::wire::stable::etcd::{RESPONSE_BYTES_MAX, lease_of};
use prost::encoding::{self, encoded_len_varint};
use std::collections::VecDeque;
use std::sync::Arc;

/// The number of lease ids in one part.
const LEASES_PER_PART: usize = 16_384;

/// Returns the encoded size of a length-delimited field. All field numbers in responses take one byte.
fn field_bytes(contents: usize) -> usize {
    1 + encoded_len_varint(contents as u64) + contents
}

/// Returns the size of an item in a list of `KeyValue`, if its value has `value_bytes`.
pub(super) fn pair_bytes(item: &Item, value_bytes: usize) -> usize {
    let numbers = [item.create_revision.0, item.mod_revision.0, item.version, lease_of(item)].into_iter();
    let numbers = numbers.filter(|number| *number != 0).map(|number| 1 + encoded_len_varint(number));
    let strings = [item.key.len(), value_bytes].into_iter().filter(|bytes| *bytes != 0).map(field_bytes);
    field_bytes(numbers.chain(strings).sum())
}

fn lease_bytes(id: u64) -> usize {
    field_bytes(1 + encoded_len_varint(id))
}

/// The form in which a list returns its items.
#[derive(Clone, Copy, Default)]
pub(crate) enum Shape {
    #[default]
    Pairs,
    Keys,
}

impl Shape {
    fn bytes(self, item: &Item, value_bytes: usize) -> usize {
        match self {
            Shape::Pairs => pair_bytes(item, value_bytes),
            Shape::Keys => field_bytes(item.key.len()),
        }
    }

    fn total_bytes(self, items: &[Item]) -> usize {
        items.iter().map(|item| self.bytes(item, item.value.len())).sum()
    }
}

/// Consecutive elements of a list.
pub(crate) enum Elements {
    Items(Shape, Vec<Item>),
    Leases(Vec<u64>),
}

impl Elements {
    pub(crate) fn encoded_len(&self) -> usize {
        match self {
            Elements::Items(shape, items) => shape.total_bytes(items),
            Elements::Leases(ids) => ids.iter().copied().map(lease_bytes).sum(),
        }
    }

    /// Appends the elements as values of the field `number`.
    pub(crate) fn encode(self, number: u32, out: &mut Vec<u8>) {
        match self {
            Elements::Items(Shape::Pairs, items) => {
                items.into_iter().for_each(|item| encoding::message::encode(number, &convert::key_value(item), out));
            }
            Elements::Items(Shape::Keys, items) => {
                items.iter().for_each(|item| encoding::bytes::encode(number, &item.key, out));
            }
            Elements::Leases(ids) => {
                let leases = ids.into_iter().map(|id| pb::LeaseStatus { id: id.cast_signed() });
                leases.for_each(|lease| encoding::message::encode(number, &lease, out));
            }
        }
    }
}

/// Elements with their memory.
pub(crate) struct ListPart {
    pub(crate) elements: Elements,
    /// Must be held until the elements are encoded.
    pub(crate) page: Option<Reservation>,
    /// Must be held until their encoding is written.
    pub(crate) frame: Option<Reservation>,
}

/// The items of a list that have yet to be read.
pub(super) struct Rest {
    /// The position of the next item, or the start of the range if it is sorted.
    pub(super) scan: Scan,
    pub(super) filter: Filter,
    pub(super) keys_only: bool,
    pub(super) left: u64,
    pub(super) sorter: Option<Sorter>,
}

impl Rest {
    /// Returns a copy of a rest that has not been read from.
    fn copy(&self) -> Rest {
        Rest { scan: self.scan.clone(), sorter: self.sorter.as_ref().map(Sorter::restarted), ..*self }
    }

    /// Determines the next keys if the list is sorted, and otherwise waits for the memory of a long position. ETCD-21:
    /// both come from one pool, so a list must never hold one while it waits for the other.
    async fn sort(&mut self, snapshot: &mut Snapshot) -> Result<(), EtcdError> {
        let Some(sorter) = &mut self.sorter else {
            self.scan.wait_for_position(snapshot).await;
            return Ok(());
        };
        sorter.fill(snapshot, self.scan.clone(), self.filter, self.left).await
    }

    /// Reads the next page in key order, without filtering it.
    async fn scan(&mut self, snapshot: &mut Snapshot, keys_only: bool) -> Result<Batch, EtcdError> {
        if self.scan.is_done() {
            return Err(revision_lost());
        }
        let limit = if self.filter.is_empty() { self.left } else { u64::MAX };
        self.scan.read(snapshot, Wanted { limit, keys_only, counts: false }).await
    }

    /// Reads the next items, which may be none. [`Rest::sort`] must precede this.
    async fn read(&mut self, snapshot: &mut Snapshot) -> Result<Batch, EtcdError> {
        let mut batch;
        if let Some(sorter) = &mut self.sorter {
            batch = self.scan.fetch(snapshot, sorter.next_keys(), self.keys_only).await?;
            sorter.pass(&batch.items)?;
        } else {
            batch = self.scan(snapshot, self.keys_only).await?;
            batch.items.retain(|item| self.filter.accepts(item));
            batch.items.truncate(usize::try_from(self.left).unwrap_or(usize::MAX));
        }
        self.left -= batch.items.len() as u64;
        Ok(batch)
    }

    /// Returns the encoded size of the items, or any size above `bytes_max` if they are larger.
    async fn measure(mut self, snapshot: &mut Snapshot, shape: Shape, bytes_max: u64) -> Result<u64, EtcdError> {
        let mut total = 0;
        self.sorter.take_if(|sorter| !sorter.is_cut);
        while self.left > 0 && total <= bytes_max {
            self.sort(snapshot).await?;
            let (count, bytes) = if let Some(sorter) = &mut self.sorter {
                tokio::task::yield_now().await;
                Some(sorter.skip()).filter(|(count, _)| *count > 0).ok_or_else(revision_lost)?
            } else {
                let batch = self.scan(snapshot, true).await?;
                let matches = batch.with_value_bytes().filter(|(item, _)| self.filter.accepts(item));
                let sizes = matches.map(|(item, bytes)| shape.bytes(item, if self.keys_only { 0 } else { bytes }));
                sizes.zip(1..=self.left).fold((0, 0), |(_, sum), (bytes, count)| (count, sum + bytes as u64))
            };
            (self.left, total) = (self.left - count, total + bytes);
        }
        Ok(total)
    }
}

/// The elements of a list that follow the kept ones.
enum Tail {
    Unread(Box<Rest>),
    /// The expiry times and ids of leases.
    Leases {
        sorted: std::vec::IntoIter<(u64, u64)>,
        _memory: Reservation,
    },
}

/// One list of a response.
#[derive(Default)]
pub(crate) struct List {
    pub(crate) shape: Shape,
    kept: VecDeque<(Vec<Item>, Option<Reservation>)>,
    tail: Option<Tail>,
    /// The number of elements.
    len: u64,
    /// The encoded size, once it has been measured.
    bytes: Option<u64>,
}

impl List {
    /// Creates a list of lease ids from pairs of an expiry time and an id.
    pub(crate) fn of_leases(sorted: Vec<(u64, u64)>, memory: Reservation) -> List {
        let len = sorted.len() as u64;
        List { tail: Some(Tail::Leases { sorted: sorted.into_iter(), _memory: memory }), len, ..List::default() }
    }

    pub(crate) fn len(&self) -> u64 {
        self.len
    }

    /// Returns whether all items are in memory.
    pub(crate) fn is_kept(&self) -> bool {
        self.tail.is_none()
    }

    fn is_exhausted(&self) -> bool {
        self.kept.is_empty()
            && self.tail.as_ref().is_none_or(|tail| match tail {
                Tail::Unread(rest) => rest.left == 0,
                Tail::Leases { sorted, .. } => sorted.len() == 0,
            })
    }

    /// Appends items if there is spare memory for them. `is_last` means that no others follow.
    pub(crate) fn keep(&mut self, snapshot: &mut Snapshot, items: Vec<Item>, is_last: bool) -> bool {
        if !items.is_empty() {
            let Ok(charge) = snapshot.charge(items.iter().map(item_bytes).sum(), is_last) else { return false };
            self.len += items.len() as u64;
            self.kept.push_back((items, charge));
        }
        true
    }

    pub(super) fn append(&mut self, rest: Rest) {
        self.len += rest.left;
        self.tail = Some(Tail::Unread(Box::new(rest)));
    }

    /// Returns the sorted items of `rest` if one pass in little memory finds them, and they can be kept.
    pub(super) async fn of_short_sort(snapshot: &mut Snapshot, rest: &Rest) -> Result<Option<List>, EtcdError> {
        let (mut list, mut rest) = (List::default(), rest.copy());
        let capacity = snapshot.router.memory.try_response(ResponseKind::Read, SMALL_BYTES);
        let (Some(sorter), Some(capacity)) = (&mut rest.sorter, capacity) else {
            return Ok(None);
        };
        sorter.memory = Some((capacity, SMALL_BYTES));
        sorter.fill(snapshot, rest.scan.clone(), rest.filter, rest.left).await?;
        let mut fits = sorter.known() == rest.left;
        while fits && rest.left > 0 {
            let items = rest.read(snapshot).await?.items;
            fits = list.keep(snapshot, items, rest.left == 0);
        }
        Ok(fits.then_some(list))
    }

    /// Removes the items that are in memory.
    pub(crate) fn take_kept(&mut self) -> Vec<Item> {
        let mut pages = self.kept.drain(..).map(|(items, _)| items);
        let mut all = pages.next().unwrap_or_default();
        all.extend(pages.flatten());
        all
    }

    /// Returns all items. The caller must know that they are few.
    pub(crate) async fn collect(mut self, snapshot: &mut Snapshot) -> Result<Vec<Item>, EtcdError> {
        let mut items = self.take_kept();
        while let Some(Tail::Unread(rest)) = &mut self.tail
            && rest.left > 0
        {
            rest.sort(snapshot).await?;
            items.extend(rest.read(snapshot).await?.items);
        }
        Ok(items)
    }

    /// Returns the encoded size, or an error as soon as it exceeds `bytes_max`.
    pub(crate) async fn measure(&mut self, snapshot: &mut Snapshot, bytes_max: u64) -> Result<u64, EtcdError> {
        let kept: u64 = self.kept.iter().map(|(items, _)| self.shape.total_bytes(items) as u64).sum();
        let bytes = match (self.bytes, &self.tail) {
            (Some(bytes), _) => bytes,
            (None, None) => kept,
            (None, Some(Tail::Unread(rest))) => kept + rest.copy().measure(snapshot, self.shape, bytes_max).await?,
            (None, Some(Tail::Leases { sorted, .. })) => {
                sorted.as_slice().iter().map(|(_, id)| lease_bytes(*id) as u64).sum()
            }
        };
        self.bytes = (bytes <= bytes_max).then_some(bytes);
        self.bytes.ok_or(EtcdError::ResponseTooLarge)
    }

    async fn next(
        &mut self,
        snapshot: &mut Snapshot,
        recipient: &Arc<Connection>,
    ) -> Result<Option<ListPart>, EtcdError> {
        if let Some((items, frame)) = self.kept.pop_front() {
            return Ok(Some(ListPart { elements: Elements::Items(self.shape, items), page: None, frame }));
        }
        loop {
            match &mut self.tail {
                Some(Tail::Unread(rest)) if rest.left > 0 => {
                    // ETCD-21: the order of these waits matters.
                    rest.sort(snapshot).await?;
                    let frame = Some(snapshot.router.memory.frame(recipient).await);
                    let Batch { items, charge: page, .. } = rest.read(snapshot).await?;
                    if !items.is_empty() {
                        return Ok(Some(ListPart { elements: Elements::Items(self.shape, items), page, frame }));
                    }
                }
                Some(Tail::Leases { sorted, .. }) if sorted.len() > 0 => {
                    let frame = Some(snapshot.router.memory.frame(recipient).await);
                    let ids = sorted.take(LEASES_PER_PART).map(|(_, id)| id).collect();
                    return Ok(Some(ListPart { elements: Elements::Leases(ids), page: None, frame }));
                }
                _ => return Ok(None),
            }
        }
    }
}

/// A response whose lists may be streamed. The message has one empty element in place of each such list. No real key
/// or lease is empty.
pub(crate) struct Listed<T> {
    pub(crate) message: T,
    pub(crate) lists: Option<Box<Lists>>,
}

impl<T> Listed<T> {
    pub(crate) fn whole(message: T) -> Listed<T> {
        Listed { message, lists: None }
    }

    pub(crate) fn map<U>(self, convert: impl FnOnce(T) -> U) -> Listed<U> {
        Listed { message: convert(self.message), lists: self.lists }
    }
}

/// The request to which lists belong.
#[derive(Clone, Copy)]
pub(crate) struct Origin {
    pub(crate) operation: &'static str,
    pub(crate) fresh: ReadConsistency,
    /// Whether the request is a write that has been applied.
    pub(crate) is_applied: bool,
}

impl Origin {
    /// Replaces an error that would suggest that an applied write had no effect.
    pub(crate) fn explain(self, error: EtcdError) -> EtcdError {
        if !self.is_applied {
            return error;
        }
        let message = format!("the write was applied, but its response could not be completed: {error}");
        EtcdError::Other(tonic::Code::Unknown, message)
    }
}

/// The streamed lists of a response, in the order of their placeholders. None of them is empty.
pub(crate) struct Lists {
    lists: VecDeque<List>,
    snapshot: Snapshot,
    caller: Caller,
    recipient: Arc<Connection>,
    pub(crate) origin: Origin,
}

impl Lists {
    pub(crate) fn new(lists: VecDeque<List>, snapshot: Snapshot, caller: &Caller, origin: Origin) -> Box<Lists> {
        caller.accept_expired_login();
        Box::new(Lists { lists, snapshot, caller: caller.clone(), recipient: Connection::current(), origin })
    }

    /// Returns the encoded size of each list, or an error as soon as they exceed the size of a message.
    pub(crate) async fn measure(&mut self) -> Result<Vec<u64>, EtcdError> {
        let (mut sizes, mut left) = (Vec::new(), RESPONSE_BYTES_MAX);
        for list in &mut self.lists {
            let bytes = list.measure(&mut self.snapshot, left).await?;
            sizes.push(bytes);
            left -= bytes;
        }
        Ok(sizes)
    }

    /// Returns whether the current list has no further part.
    pub(crate) fn is_at_end_of_list(&self) -> bool {
        self.lists.front().is_none_or(List::is_exhausted)
    }

    /// Returns the next part of the current list. At its end, returns `None` and moves to the next list.
    pub(crate) async fn next(&mut self) -> Result<Option<ListPart>, EtcdError> {
        let Some(list) = self.lists.front_mut() else { return Ok(None) };
        let Some(part) = list.next(&mut self.snapshot, &self.recipient).await? else {
            // ETCD-20: the client has been told the size, and would misread a list of any other.
            let missing_bytes = self.lists.pop_front().and_then(|list| list.bytes).unwrap_or(0);
            return if missing_bytes == 0 { Ok(None) } else { Err(revision_lost()) };
        };
        if let Some(left) = &mut list.bytes {
            *left = left.checked_sub(part.elements.encoded_len() as u64).ok_or_else(revision_lost)?;
        }
        self.authorize(&part.elements).await?;
        Ok(Some(part))
    }

    /// ACCESS-2: a response can take long, so each part needs the caller's current permissions.
    async fn authorize(&self, elements: &Elements) -> Result<(), EtcdError> {
        let (router, caller, Origin { operation, fresh, .. }) = (&self.snapshot.router, &self.caller, self.origin);
        let grant = router.allow(caller, operation, Requirement::EtcdAnyKey, fresh, router.deadline(0)?).await?;
        match elements {
            Elements::Items(_, items) if !items.iter().all(|item| grant.can_read_etcd(Keys::One(&item.key))) => {
                Err(router.deny(caller, &grant, operation, "read all keys of the response").into())
            }
            _ => Ok(()),
        }
    }
}
