//! Reads pages of changes. Changes from several partitions are merged up to the lowest revision that all of them
//! have reached. A partition that holds back a change closes that change's revision.

use super::feed::{Feeds, RETRY_DELAY, WAIT};
use super::space::KeySpace;
use crate::router::{Closed, PartitionRef, local_query_error};
use futures::StreamExt;
use futures::future::try_join_all;
use futures::stream::FuturesUnordered;
use mareedb_api::{ApiError, ErrorCode};
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::forwarded::ReadError;
use mareedb_ipc::wire::stable::local_query::{
    Change, ChangesPage, ChangesQuery, LocalQuery, LocalQueryError, LocalQueryKind, LocalQueryResponse, Position,
};
use mareedb_planted::planted;
use std::time::Duration;
use tokio::time::Instant;

/// The lag at which a partition's clock is advanced even without a change, because the other partitions retain their
/// history only for a limited time.
const CLOCK_LAG_MS_MAX: u64 = 1_000;
/// The size at which a merged page ends after the current revision.
const PAGE_BYTES: usize = 1 << 20;

/// A page and, if known, an upper bound on the staleness of the replicas that it was read from.
pub(super) type PageWithAge = (ChangesPage, Option<Duration>);

fn not_yet() -> LocalQueryError {
    ReadError::NotApplied.into()
}

/// Returns the delay after a failed read of this many partitions. One without a leader fails at once, but the others
/// still have to serve their parts. With a fixed delay, a watch would flood the nodes during each election.
pub(super) fn retry_delay(partitions: usize) -> Duration {
    RETRY_DELAY.saturating_mul(u32::try_from(partitions).unwrap_or(u32::MAX)).clamp(RETRY_DELAY, WAIT)
}

/// Appends the following page to `page`.
fn extend(page: &mut ChangesPage, mut next: ChangesPage) {
    page.changes.append(&mut next.changes);
    *page = ChangesPage { changes: std::mem::take(&mut page.changes), ..next };
}

/// WATCH-7: extends a page that holds its replica's latest changes to a closed revision, but not beyond `until`.
fn extend_to_closed(page: &mut ChangesPage, closed: Closed, until: Revision) {
    if page.applied_index >= closed.index && page.upto.key.is_none() && page.upto.revision >= page.newest {
        page.upto.revision = page.upto.revision.max(closed.revision.min(until));
        page.newest = page.newest.max(closed.revision);
    }
}

/// Returns the revision that all partitions must reach for the watch to advance, or `None` if it should wait for a
/// change. `has_waited` means that it has already waited for one.
fn target_revision(pages: &[ChangesPage], until: Revision, has_waited: bool) -> Option<Revision> {
    let last = pages.iter().filter_map(|page| page.changes.last()).map(|change| change.revision).max();
    let (lowest, highest) = (
        pages.iter().map(|page| page.upto.last_complete_revision()).min()?,
        pages.iter().map(|page| page.upto.last_complete_revision()).max()?,
    );
    last.or((lowest < highest
        && (has_waited || highest == until || highest.unix_ms() - lowest.unix_ms() > CLOCK_LAG_MS_MAX))
        .then_some(highest))
}

/// Merges the pages of all partitions into one, which ends at the earliest of their ends (WATCH-7).
fn merge(pages: Vec<ChangesPage>) -> Option<ChangesPage> {
    let first = pages.iter().min_by_key(|page| (page.upto.revision, page.upto.key.is_none(), page.upto.key.clone()))?;
    let mut all = ChangesPage {
        changes: Vec::new(),
        upto: first.upto.clone(),
        rebuild: pages.iter().map(|page| page.rebuild).max()?,
        ..*first
    };
    let mut changes: Vec<Change> = pages
        .into_iter()
        .flat_map(|page| page.changes)
        .filter(|it| {
            planted!(PartitionsNotAwaited => return true);
            !all.upto.is_before(it.revision, &it.key)
        })
        .collect();
    changes.sort_by(|a, b| (a.revision, &a.key).cmp(&(b.revision, &b.key)));
    let mut bytes = 0;
    for change in changes {
        if let Some(last) = all.changes.last().filter(|last| bytes >= PAGE_BYTES && last.revision < change.revision) {
            all.upto = Position::after(last.revision);
            break;
        }
        bytes += change.bytes();
        all.changes.push(change);
    }
    // WATCH-1: a page that ends within a revision must contain no other revision. A client would hold those back too,
    // and lose them if its connection closed.
    let split = all.upto.revision;
    if all.upto.key.is_some() && all.changes.first().is_some_and(|it| it.revision < split) {
        all.changes.retain(|it| it.revision < split);
        all.upto = Position::after(all.upto.last_complete_revision());
    }
    Some(all)
}

impl Feeds {
    /// Reads a page of changes, retrying until the read succeeds, fails permanently or reaches `deadline`.
    pub(super) async fn changes(&self, query: ChangesQuery, deadline: Instant) -> Result<ChangesPage, ApiError> {
        Ok(self.changes_with_age(query, deadline).await?.0)
    }

    /// Reads a page like [`Self::changes`], and also returns the staleness of the replicas that were read.
    pub(super) async fn changes_with_age(
        &self,
        query: ChangesQuery,
        deadline: Instant,
    ) -> Result<PageWithAge, ApiError> {
        loop {
            let parts = self.space.partitions_of(&self.router, query.filter.ranges());
            if parts.iter().any(|part| self.router.lacks_data_of(part.group)) {
                return Err(self.router.no_data());
            }
            match self.try_changes(&query, false, deadline).await {
                Ok(aged) => return Ok(aged),
                Err(LocalQueryError::Read(
                    ReadError::NotApplied
                    | ReadError::NoReplica(_)
                    | ReadError::Storage(_)
                    | ReadError::WrongEpoch { .. },
                )) if Instant::now() < deadline => self.router.wait_to_retry(retry_delay(parts.len()), deadline).await,
                Err(error) => {
                    if error == not_yet() && parts.len() > 1 {
                        self.space.check_leaders(&self.router, query.filter.ranges())?;
                    }
                    return Err(local_query_error(error));
                }
            }
        }
    }

    /// Makes one attempt to read a page by `until`. If `waits` is set and there is no change yet, waits for one for
    /// [`WAIT`].
    pub(super) async fn try_changes(
        &self,
        query: &ChangesQuery,
        waits: bool,
        until: Instant,
    ) -> Result<PageWithAge, LocalQueryError> {
        let parts = self.space.partitions_of(&self.router, query.filter.ranges());
        if let [part] = &parts[..] {
            let until = if waits { Instant::now() + WAIT } else { until };
            let page = self.page_of(part, query, query.after.clone(), waits, until).await?;
            if waits && page.changes.is_empty() {
                self.idle.add(&self.router, &parts);
            }
            let age = self.router.age(part.group, page.applied_index);
            return Ok((page, age));
        }
        let first: Vec<_> =
            parts.iter().map(|part| self.page_of(part, query, query.after.clone(), false, until)).collect();
        let mut pages = super::gather::gather(first, PAGE_BYTES).await?;
        if waits && target_revision(&pages, query.until, false).is_none() {
            let (parts, until) = (&parts, Instant::now() + WAIT);
            let wait =
                |at: usize, after| async move { (at, self.page_of(&parts[at], query, after, true, until).await) };
            let mut waiting: FuturesUnordered<_> =
                (0..parts.len()).map(|at| wait(at, pages[at].upto.clone())).collect();
            while let Some((at, next)) = waiting.next().await {
                let next = next?;
                let is_over = next.upto == pages[at].upto;
                extend(&mut pages[at], next);
                if is_over || target_revision(&pages, query.until, false).is_some() {
                    break;
                }
                waiting.push(wait(at, pages[at].upto.clone()));
            }
        }
        if waits && pages.iter().all(|page| page.changes.is_empty()) {
            self.idle.add(&self.router, &parts);
        }
        // WATCH-7: progress must reach every revision that a read may have returned.
        if let Some(wanted) = target_revision(&pages, query.until, waits) {
            // Extend the deadline, because the wait may have used it up.
            let until = until.max(Instant::now() + WAIT);
            let mut moved = Vec::new();
            for (part, page) in parts.iter().zip(&mut pages).filter(|(_, page)| {
                (page.newest..wanted).contains(&page.upto.last_complete_revision()) && page.upto.key.is_none()
            }) {
                moved.push(self.extend_to(wanted, part, page, query, until));
            }
            if !moved.is_empty() {
                // One ticket serves all partitions.
                self.router.cover_with_ticket(wanted, until).await.map_err(|_| not_yet())?;
            }
            try_join_all(moved).await?;
        }
        let ages: Vec<Option<Duration>> =
            parts.iter().zip(&pages).map(|(part, page)| self.router.age(part.group, page.applied_index)).collect();
        let age = ages.into_iter().try_fold(Duration::ZERO, |highest, age| Some(highest.max(age?)));
        Ok((merge(pages).ok_or_else(not_yet)?, age))
    }

    /// Brings a partition to the revision `wanted`, and appends its next changes to `page`.
    async fn extend_to(
        &self,
        wanted: Revision,
        part: &PartitionRef,
        page: &mut ChangesPage,
        query: &ChangesQuery,
        until: Instant,
    ) -> Result<(), LocalQueryError> {
        let closed = self.router.close(part.group, wanted, until).await.map_err(|_| not_yet())?;
        if page.applied_index < closed.index {
            let next = self.read_page(part, query, (page.upto.clone(), closed.index), false, until).await?;
            extend(page, next);
        }
        extend_to_closed(page, closed, query.until);
        Ok(())
    }

    /// Reads the changes of one partition after a position, up to a revision that is known to be closed there.
    async fn page_of(
        &self,
        part: &PartitionRef,
        query: &ChangesQuery,
        after: Position,
        waits: bool,
        until: Instant,
    ) -> Result<ChangesPage, LocalQueryError> {
        let mut page = self.read_page(part, query, (after, 0), waits, until).await?;
        if let Some(closed) = self.router.last_closed(part.group) {
            extend_to_closed(&mut page, closed, query.until);
        }
        Ok(page)
    }

    /// Reads the changes of one partition after a position, from a replica that has applied `min_index`.
    async fn read_page(
        &self,
        part: &PartitionRef,
        changes_query: &ChangesQuery,
        (after, min_index): (Position, u64),
        waits: bool,
        until: Instant,
    ) -> Result<ChangesPage, LocalQueryError> {
        let (group, node) = (part.group, self.router.node_for(part.group).ok_or_else(not_yet)?);
        let partition_query = ChangesQuery {
            after,
            filter: changes_query.filter.within(&part.range).ok_or_else(not_yet)?,
            ..*changes_query
        };
        let local_query = LocalQuery { group, epoch: 0, min_index, kind: LocalQueryKind::Changes(partition_query) };
        let response = self.router.query_node(node, local_query, waits, until).await;
        self.sources.lock().record((group, node), &part.range, &response);
        let LocalQueryResponse::Changes(mut page) = response? else {
            return Err(not_yet());
        };
        if self.space == KeySpace::Native {
            self.router.observe_revision(page.newest);
        }
        page.rebuild = Some(self.sources.lock().last_fault(&changes_query.filter));
        let is_previous_missing = std::mem::take(&mut page.previous_omitted);
        if let Some(change) = page.changes.first_mut().filter(|_| is_previous_missing) {
            let before = Revision(change.revision.0 - 1);
            // Boxed because this case is rare.
            let found = Box::pin(self.space.item_at(&self.router, &change.key, before, until)).await;
            let oldest = change.revision;
            let to_query_error = |error: ApiError| {
                if error.code == ErrorCode::RevisionCompacted {
                    ReadError::Compacted { oldest }.into()
                } else {
                    not_yet()
                }
            };
            change.previous = found.map_err(to_query_error)?;
            // Clear the lease's expiry time, as in other changes, because it is not part of the history.
            let expiry = change.previous.as_mut().and_then(|item| item.expiry.as_mut());
            if let Some(expiry) = expiry.filter(|expiry| expiry.lease != 0) {
                expiry.unix_ms = 0;
            }
        }
        Ok(page)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mareedb_ipc::wire::stable::local_query::ChangeKind;

    fn page(revision: u64, key: &'static str, upto: Position) -> ChangesPage {
        let change = Change {
            revision: Revision(revision),
            key: key.into(),
            kind: ChangeKind { is_deletion: false, is_expiry: false },
            by: String::new(),
            item: None,
            previous: None,
        };
        ChangesPage {
            changes: vec![change],
            upto,
            previous_omitted: false,
            applied_index: 1,
            newest: Revision(9),
            rebuild: None,
        }
    }

    #[test]
    fn watch_7_only_a_replica_that_has_applied_the_index_reaches_a_closed_revision() {
        let reached = |upto, index, until| {
            let mut page = page(5, "a", Position::after(Revision(upto)));
            extend_to_closed(&mut page, Closed { revision: Revision(20), index }, Revision(until));
            page.upto.revision.0
        };
        assert_eq!((reached(9, 1, 99), reached(9, 1, 15), reached(30, 1, 99)), (20, 15, 30));
        assert_eq!(reached(9, 2, 99), 9, "the replica may lack a write");
        assert_eq!(reached(6, 1, 99), 6, "the page ends before the replica's latest revision");
    }

    /// WATCH-1
    #[test]
    fn a_partial_revision_is_not_merged_with_earlier_revisions() {
        let within = Position { revision: Revision(7), key: Some("a".into()) };
        let (large, small) = (page(7, "a", within.clone()), page(5, "z", Position::after(Revision(9))));
        let merged = merge(vec![large.clone(), small.clone()]).unwrap();
        assert_eq!((merged.changes, merged.upto), (small.changes, Position::after(Revision(6))));
        let merged = merge(vec![large.clone(), page(8, "z", Position::after(Revision(9)))]).unwrap();
        assert_eq!((merged.changes, merged.upto), (large.changes, within));
    }
}
