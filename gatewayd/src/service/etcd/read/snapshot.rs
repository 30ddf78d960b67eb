//! The revision and the memory of one request's reads.
//!
//! **Invariant.** ETCD-20: all parts of a response come from one revision, which stays readable until they are sent.

use crate::limits::ledger::SPARE;
use crate::limits::memory::{Class, OVERHEAD_BYTES, Reservation, SMALL_BYTES, with_encoding};
use crate::limits::responses::{Connection, ResponseKind};
use crate::router::{ReadFrom, Router};
use crate::service::etcd::{EtcdError, EtcdService};
use bytes::Bytes;
use futures::FutureExt;
use futures::future::RemoteHandle;
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::command::Item;
use mareedb_ipc::wire::stable::etcd::{HOLD_MS, PageQuery, ScanQuery, Span};
use mareedb_planted::planted;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tonic::Code;

/// The size of the items from which a request keeps no more. A typical page of Kubernetes is smaller, so it is read
/// only once.
const KEPT_BYTES_MAX: usize = 4 << 20;
/// The time allowed for each page after the first. A response as a whole may take as long as its client waits.
const PAGE_TIMEOUT: Duration = Duration::from_secs(30);
const HOLD_INTERVAL: Duration = Duration::from_millis(HOLD_MS / 5);

/// The reads of one request. The first page fixes the revision for all others.
pub(crate) struct Snapshot {
    pub(super) router: Arc<Router>,
    from: ReadFrom,
    deadline: Instant,
    revision: Option<Revision>,
    /// Whether the replica has lost `revision` during the request.
    is_outdated: bool,
    kept_bytes: usize,
    /// The oldest revision that is still needed, and the task that holds it.
    hold: Option<(Revision, RemoteHandle<()>)>,
}

/// Items cannot be kept, because they would have to wait for memory.
pub(crate) struct NoMemory;

/// A page and its memory.
#[derive(Default)]
pub(super) struct Batch {
    pub(super) items: Vec<Item>,
    /// The lengths of the values, if they were omitted.
    pub(super) value_bytes: Vec<u32>,
    pub(super) count: u64,
    pub(super) next: Option<Bytes>,
    pub(super) charge: Option<Reservation>,
}

impl Batch {
    /// Iterates over the items and the lengths of their stored values.
    pub(super) fn with_value_bytes(&self) -> impl Iterator<Item = (&Item, usize)> {
        let length = |at: usize, item: &Item| self.value_bytes.get(at).map_or(item.value.len(), |it| *it as usize);
        self.items.iter().enumerate().map(move |(at, item)| (item, length(at, item)))
    }
}

fn no_keys(revision: Option<Revision>) -> PageQuery {
    PageQuery { span: Span::new(Bytes::new(), Bytes::new()), revision, limit: 0, keys_only: true, counts: false }
}

/// Returns the error for a response whose revision can no longer be read.
pub(super) fn revision_lost() -> EtcdError {
    let message = "the response was interrupted because its revision is no longer available; repeat the request";
    EtcdError::Other(Code::Unavailable, message.into())
}

async fn keep_readable(router: Arc<Router>, revision: Revision, from: ReadFrom) {
    let query = ScanQuery { page: no_keys(Some(revision)), keys: Vec::new(), bytes_max: 0, is_continued: true };
    planted!(HoldNotRenewed => return);
    loop {
        // If the revision is lost, the next page reports it.
        let _ = router.scan_etcd(&query, from, Instant::now() + 2 * HOLD_INTERVAL).await;
        sleep(HOLD_INTERVAL).await;
    }
}

impl Snapshot {
    pub(crate) fn new(service: &EtcdService, from: ReadFrom, deadline: Instant) -> Snapshot {
        let router = service.router.clone();
        Snapshot { router, from, deadline, revision: None, is_outdated: false, kept_bytes: 0, hold: None }
    }

    /// Moves the snapshot to the revision of a write that has been applied, possibly only on other nodes.
    pub(crate) fn advance_to(&mut self, revision: Revision) {
        (self.revision, self.from) = (Some(revision), ReadFrom::Quorum);
    }

    /// Returns the revision of the snapshot.
    pub(crate) async fn revision(&mut self) -> Result<Revision, EtcdError> {
        loop {
            match self.revision {
                Some(revision) => return Ok(revision),
                None => drop(self.read(no_keys(None), Vec::new(), false).await?),
            }
        }
    }

    pub(super) fn is_outdated(&self) -> bool {
        self.is_outdated
    }

    /// Returns the deadline for the next step of the request.
    pub(crate) fn deadline(&self) -> Instant {
        if self.revision.is_some() { Instant::now() + PAGE_TIMEOUT } else { self.deadline }
    }

    /// Keeps a revision, by default that of the snapshot, and all later ones readable until the snapshot is dropped.
    pub(crate) fn hold(&mut self, revision: Option<Revision>) {
        if let Some(revision) = revision.or(self.revision)
            && self.hold.as_ref().is_none_or(|(held, _)| revision < *held)
        {
            let (task, handle) = keep_readable(self.router.clone(), revision, self.from).remote_handle();
            tokio::spawn(task);
            self.hold = Some((revision, handle));
        }
    }

    /// Reads a page. Without spare memory, the first page of a scan is a small one, and later ones wait their turn.
    pub(super) async fn read(
        &mut self,
        mut page: PageQuery,
        keys: Vec<Bytes>,
        is_continued: bool,
    ) -> Result<Batch, EtcdError> {
        if self.revision.is_some() && page.revision > self.revision {
            return Err(EtcdError::FutureRevision);
        }
        let is_current = page.revision.is_none();
        page.revision = page.revision.or(self.revision);
        let has_items = page.limit > 0;
        let mut charge = has_items.then(|| self.router.memory.spare_page()).flatten();
        if has_items && charge.is_none() && is_continued {
            self.hold(page.revision);
            charge = Some(self.router.memory.page().await);
        }
        let bytes_max = u32::try_from(SMALL_BYTES).ok().filter(|_| has_items && charge.is_none()).unwrap_or(u32::MAX);
        let is_continued = page.revision.is_some() && (is_current || is_continued);
        let query = ScanQuery { page, keys, bytes_max, is_continued };
        let found = self.router.scan_etcd(&query, self.from, self.deadline()).await?;
        self.is_outdated = is_current && found.is_err();
        let found = found.map_err(|rejection| if is_current { revision_lost() } else { rejection.into() })?;
        let (page, value_bytes) = (found.page, found.value_bytes);
        if self.revision.is_none() || self.from == ReadFrom::Quorum {
            self.revision.get_or_insert(page.newest);
            self.from = ReadFrom::Index(page.applied_index);
        }
        Ok(Batch { items: page.items, value_bytes, count: page.count, next: page.next, charge })
    }

    /// Reserves memory that belongs to a small response, without waiting. A few bytes need none.
    pub(crate) fn charge_small(&self, bytes: usize) -> Result<Option<Reservation>, NoMemory> {
        match self.kept_bytes + bytes {
            0..=OVERHEAD_BYTES => Ok(None),
            total if total > SMALL_BYTES => Err(NoMemory),
            _ => self.router.memory.try_response(ResponseKind::Read, bytes).map(Some).ok_or(NoMemory),
        }
    }

    /// Reserves the memory for keeping items until they are sent, without waiting. Only the last items of a list can
    /// belong to a small response.
    pub(super) fn charge(&mut self, bytes: usize, is_last: bool) -> Result<Option<Reservation>, NoMemory> {
        if self.has_kept_enough() {
            return Err(NoMemory);
        }
        let (budget, total) = (&self.router.memory, self.kept_bytes + bytes);
        let small = if is_last || total <= OVERHEAD_BYTES { self.charge_small(bytes) } else { Err(NoMemory) };
        // A response of one page, such as a large value, passes the queue of the lists.
        let single_page = || {
            let may_pass = is_last && self.kept_bytes == 0 && budget.is_below(Class::Responses, SPARE);
            may_pass.then(|| budget.try_response(ResponseKind::Read, with_encoding(bytes)))?
        };
        let spare = |_| budget.spare_frame(Connection::current(), bytes).or_else(single_page).map(Some).ok_or(NoMemory);
        let charge = small.or_else(spare)?;
        self.kept_bytes = total;
        Ok(charge)
    }

    pub(super) fn has_kept_enough(&self) -> bool {
        self.kept_bytes >= KEPT_BYTES_MAX
    }

    /// Returns whether the kept items fit in a small response.
    pub(crate) fn is_small(&self) -> bool {
        self.kept_bytes <= SMALL_BYTES
    }
}
