//! Work in several partitions: which ones a range has, how each is asked, and how their clocks come to one revision.

use super::errors::refusal;
use super::scan::merge;
use super::{AttemptError, Authorized, Freshness, RETRY_DELAY, Router, unexpected_answer};
use crate::auth::Fresh;
use crate::limits::admission::Kind;
use bytes::Bytes;
use futures::StreamExt;
use futures::future::try_join_all;
use mareedb_api::{ApiError, ErrorCode};
use mareedb_ipc::wire::lasting::command::{Command, Order, Outcome, encode_command};
use mareedb_ipc::wire::lasting::forwarded::{Query, ReadResponse, Sorted};
use mareedb_ipc::wire::lasting::inquiry::{Answer, Question, ReplicaStatus};
use mareedb_ipc::wire::lasting::log::KeyRange;
use mareedb_ipc::wire::view::GroupView;
use mareedb_ipc::wire::{FIRST_DATA_GROUP, GroupId, Revision};
use std::sync::atomic::Ordering;
use tokio::time::Instant;

/// Partitions that one request asks at once.
const AT_ONCE: usize = 64;
const SPLIT_MEANWHILE: &str = "the partition of the key is being split";

/// A partition as this node knows it. It may have been split since: then it refuses what it is asked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Part {
    pub(crate) group: GroupId,
    pub(crate) range: KeyRange,
}

impl Part {
    pub(crate) fn of(group: &GroupView) -> Part {
        Part { group: group.id, range: group.range.clone() }
    }

    /// Whether leases live here.
    pub(crate) fn is_first(&self) -> bool {
        self.group == FIRST_DATA_GROUP
    }
}

/// The error of a step whose [`Part`] is out of date. Who gets it looks up the partitions again.
pub(crate) fn outdated() -> ApiError {
    ApiError::new(ErrorCode::NotReady, SPLIT_MEANWHILE)
}

pub(crate) fn is_outdated(error: &ApiError) -> bool {
    error.message == SPLIT_MEANWHILE
}

impl Router {
    /// Whether there are several partitions.
    pub(crate) fn is_partitioned(&self) -> bool {
        self.view().is_some_and(|view| view.partitions().len() > 1)
    }

    /// The partitions of `[start, end)`, in order. While this node knows none: the first one, as if it had all keys.
    pub(crate) fn parts(&self, start: &[u8], end: &[u8]) -> Vec<Part> {
        let view = self.view();
        let parts: Vec<Part> = view.iter().flat_map(|view| view.partitions_of(start, end)).map(Part::of).collect();
        if parts.is_empty() { vec![Part { group: FIRST_DATA_GROUP, range: KeyRange::whole() }] } else { parts }
    }

    /// The partition of a key.
    pub(crate) fn part_of(&self, key: &[u8]) -> Part {
        self.parts(key, &[key, &[0]].concat()).swap_remove(0)
    }

    /// The partitions that have a key of these ranges, which are in order.
    pub(crate) fn parts_of(&self, ranges: &[(Bytes, Bytes)]) -> Vec<Part> {
        let mut parts: Vec<Part> = ranges.iter().flat_map(|(start, end)| self.parts(start, end)).collect();
        parts.dedup_by_key(|part| part.group);
        parts
    }

    /// Checks that the partitions of these ranges have leaders, unless one replica of this node has all of them.
    pub(crate) fn check_leaders(&self, ranges: &[(Bytes, Bytes)]) -> Result<(), ApiError> {
        match &self.parts_of(ranges)[..] {
            [one] if !self.is_partitioned() || self.is_here(one.group) => Ok(()),
            parts => parts
                .iter()
                .try_for_each(|part| self.leader_of(part.group).map(drop).map_err(AttemptError::into_api_error)),
        }
    }

    /// Does something in each partition of these ranges, and in all of them again if one was split meanwhile.
    pub(crate) async fn in_each<T, F: Future<Output = Result<T, ApiError>>>(
        &self,
        ranges: &[(Bytes, Bytes)],
        deadline: Instant,
        step: impl Fn(Part) -> F,
    ) -> Result<Vec<T>, ApiError> {
        'anew: loop {
            let mut results = Vec::new();
            for parts in self.parts_of(ranges).chunks(AT_ONCE) {
                let steps: Vec<F> = parts.iter().cloned().map(&step).collect();
                match try_join_all(steps).await {
                    Ok(more) => results.extend(more),
                    Err(error) if is_outdated(&error) && Instant::now() < deadline => {
                        self.wait_to_retry(RETRY_DELAY, deadline).await;
                        continue 'anew;
                    }
                    Err(error) => return Err(error),
                }
            }
            return Ok(results);
        }
    }

    /// PART-6: notes a revision that a partition has given out. Later writes through this node get later ones, in any partition.
    pub(crate) fn see(&self, revision: Revision) {
        if revision > self.highest_seen() {
            self.highest_seen.fetch_max(revision.0, Ordering::Relaxed);
        }
    }

    pub(crate) fn highest_seen(&self) -> Revision {
        Revision(self.highest_seen.load(Ordering::Relaxed))
    }

    /// How far a partition is.
    pub(crate) async fn status_of(
        &self,
        part: &Part,
        fresh: Fresh,
        deadline: Instant,
    ) -> Result<ReplicaStatus, ApiError> {
        match self.inquire_in(part, Question::Status, fresh, deadline).await? {
            Answer::Status(status) => {
                self.see(status.revision);
                Ok(status)
            }
            _ => Err(unexpected_answer()),
        }
    }

    /// The clocks of the partitions of these ranges.
    pub(crate) async fn clocks(
        &self,
        ranges: &[(Bytes, Bytes)],
        fresh: Fresh,
        deadline: Instant,
    ) -> Result<Vec<Revision>, ApiError> {
        self.in_each(ranges, deadline, |part| async move { Ok(self.status_of(&part, fresh, deadline).await?.revision) })
            .await
    }

    /// PART-6: a revision that has all writes to these ranges that were acknowledged before, and that no later write there gets.
    pub(crate) async fn common_revision(
        &self,
        ranges: &[(Bytes, Bytes)],
        deadline: Instant,
    ) -> Result<Revision, ApiError> {
        let clocks = self.clocks(ranges, Fresh::Linearizable, deadline).await?;
        // While this file exists the oldest clock is taken, to show that tests find the harm.
        #[cfg(feature = "faults")]
        if std::path::Path::new(&self.config.server.data_dir).join("scans-unsynchronized").exists() {
            return Ok(clocks.into_iter().min().unwrap_or_default());
        }
        let newest = clocks.into_iter().max().unwrap_or_default();
        self.reach_all(ranges, newest, deadline).await?;
        Ok(newest)
    }

    /// Moves the clocks of the partitions of these ranges to a revision that was given out.
    pub(crate) async fn reach_all(
        &self,
        ranges: &[(Bytes, Bytes)],
        revision: Revision,
        deadline: Instant,
    ) -> Result<(), ApiError> {
        let reach = |part: Part| async move {
            if self.status_of(&part, Fresh::Local, deadline).await?.revision < revision {
                self.advance(part.group, revision, deadline).await?;
                // A split before that has given its child an earlier clock.
                self.status_of(&part, Fresh::Linearizable, deadline).await?;
            }
            Ok(())
        };
        self.in_each(ranges, deadline, reach).await.map(drop)
    }

    /// Whether some partition has reached a revision. No clock is moved to one that a client has made up.
    pub(crate) async fn is_given_out(&self, revision: Revision, deadline: Instant) -> Result<bool, ApiError> {
        for fresh in [Fresh::Local, Fresh::Linearizable] {
            while revision > self.highest_seen() {
                let ask = |part: Part| async move { self.status_of(&part, fresh, deadline).await };
                let asked: Vec<_> = self.parts(b"", b"").into_iter().map(ask).collect();
                let mut asked = futures::stream::iter(asked).buffer_unordered(AT_ONCE);
                let mut failed = None;
                while let Some(answer) = asked.next().await {
                    // A partition without a leader does not matter if another one has it.
                    if revision <= self.highest_seen() {
                        return Ok(true);
                    }
                    failed = answer.err().or(failed);
                }
                match failed {
                    Some(error) if is_outdated(&error) && Instant::now() < deadline => {
                        self.wait_to_retry(RETRY_DELAY, deadline).await
                    }
                    Some(error) => return Err(error),
                    None => break,
                }
            }
        }
        Ok(revision <= self.highest_seen())
    }

    /// Moves a group's clock to a revision. Doing so twice does no harm.
    pub(crate) async fn advance(&self, group: GroupId, to: Revision, deadline: Instant) -> Result<(), ApiError> {
        let (command, connected_at) = (encode_command(&Command::Advance { to }), self.pauses.connection());
        let timed_out =
            ApiError::new(ErrorCode::NoQuorum, format!("the leader of partition {} did not answer in time", group.0));
        let propose = || self.propose(None, group, command.clone(), connected_at, deadline);
        match self.retry(propose, timed_out, deadline).await? {
            Outcome::Ticked => Ok(()),
            other => Err(refusal(other)),
        }
    }

    /// Reads a range over borders. One moment of several partitions takes their leaders: so it is linearizable, whatever was allowed.
    /// All are read as of one revision, so that the page and those after it show one moment.
    pub(super) async fn scan(
        &self,
        kind: Kind,
        query: &Authorized<Query>,
        deadline: Instant,
    ) -> Result<ReadResponse, ApiError> {
        let scan = query.as_sorted().ok_or_else(outdated)?;
        let revision = match scan.revision {
            Some(revision) => revision,
            None => self.common_revision(&[(scan.start.clone(), scan.end.clone())], deadline).await?,
        };
        loop {
            match self.scan_at(kind, query, &scan, revision, deadline).await {
                Err(error) if is_outdated(&error) && Instant::now() < deadline => {
                    self.wait_to_retry(RETRY_DELAY, deadline).await
                }
                done => return done,
            }
        }
    }

    async fn scan_at(
        &self,
        kind: Kind,
        query: &Authorized<Query>,
        scan: &Sorted,
        revision: Revision,
        deadline: Instant,
    ) -> Result<ReadResponse, ApiError> {
        let mut parts = self.parts(&scan.start, &scan.end);
        if scan.order == Order::KeyDescending {
            parts.reverse();
        }
        let is_by_key = matches!(scan.order, Order::Key | Order::KeyDescending);
        let mut all =
            ReadResponse { items: Vec::new(), elections: Vec::new(), more: false, revision, applied_index: 0 };
        for part in parts {
            // One item beyond a full page says whether there are more.
            let taken = if is_by_key { u32::try_from(all.items.len()).unwrap_or(u32::MAX) } else { 0 };
            let Some(query) = query.within(&part.range, revision, scan.limit.saturating_sub(taken).max(1)) else {
                continue;
            };
            let start = part.range.start.clone().max(scan.start.clone());
            merge(scan, &mut all, self.read_in_one(kind, &start, &query, Freshness::Linearizable, deadline).await?);
            if is_by_key && all.more {
                break;
            }
        }
        Ok(all)
    }
}
