//! Copies an etcd that is in use, and applies its changes to the copy.
//!
//! The keys that the scan has passed always equal etcd's at `Follower::revision`. Each page is read at that revision,
//! and the events for those keys are applied between two pages. A copy can therefore take longer than etcd keeps its
//! history.
//!
//! RESTORE-3: the follower sums the checksums of etcd's keys from the pages and from the previous versions that etcd
//! reports with its events. The cluster sums those of the versions that it stores and deletes. Comparing the two sums
//! takes one request, whatever the size of the data.

use super::report::Report;
use crate::failure::Failure;
use crate::transfer::etcd::load::{key_record, lease_record};
use crate::transfer::etcd::outcome::ImportId;
use crate::transfer::etcd::source::{LEASE_QUERIES, Lease, REQUEST_TIMEOUT, RevisionKeys, Scan, Source};
use bytes::Bytes;
use mareedb_api::etcd::{Event, KeyValue, WatchResponse};
use mareedb_api::v1::EtcdImportTotals;
use mareedb_api::v1::etcd_update::Change;
use mareedb_client::backup::EtcdMirror;
use mareedb_trust::etcd_import::key_checksum;
use std::collections::{HashMap, HashSet};
use std::time::Duration;
use tokio::time::{Instant, timeout, timeout_at};
use tonic::{Status, Streaming};

/// The TTL of a lease whose keys arrive before it has been read.
const PLACEHOLDER_TTL_MS: u64 = 2_000;
/// The part of the writers' pause that is spent on reading the remaining times of leases.
const LEASE_REFRESH_TIME: Duration = Duration::from_millis(250);

/// The reason why the follower has stopped.
pub(super) enum Stop {
    /// A call to etcd failed. The follower can continue after [`Follower::disconnect`].
    Source(Status),
    /// etcd cannot report the changes that the copy lacks, so it has to start again.
    Outdated(&'static str),
    Failed(Failure),
}

impl From<Status> for Stop {
    fn from(status: Status) -> Stop {
        Stop::Source(status)
    }
}

impl From<mareedb_client::Error> for Stop {
    fn from(error: mareedb_client::Error) -> Stop {
        Stop::Failed(Failure::rerunnable(error))
    }
}

const COMPACTED: Stop = Stop::Outdated("etcd has compacted changes that were not copied yet");

fn checksum(pair: &KeyValue) -> u128 {
    let numbers = [pair.create_revision, pair.mod_revision, pair.version, pair.lease];
    key_checksum(&pair.key, &pair.value, numbers.map(i64::cast_unsigned))
}

/// The leases in the copy. A watch does not report leases, so they are listed periodically.
#[derive(Default)]
struct Leases {
    /// Whether each lease has the whole TTL that etcd has reported, as opposed to a placeholder or a remaining time.
    is_read: HashMap<i64, bool>,
    /// The leases that etcd's last list lacks, and to which no key has been attached since.
    ended: HashSet<i64>,
}

/// A copy of an etcd in an unfinished import.
pub(super) struct Follower<'a> {
    source: &'a Source,
    pub(super) id: ImportId,
    mirror: EtcdMirror<'a>,
    report: &'a Report,
    cluster_id: u64,
    scan: Scan<'a>,
    events: Option<Streaming<WatchResponse>>,
    /// The revision of the last event.
    revision: i64,
    /// Whether the last response was a fragment, so that `revision` may have further events.
    is_in_fragment: bool,
    revision_keys: RevisionKeys,
    /// The checksums of the keys that `revision` has put or deleted. etcd reports only their state before it.
    changed: HashMap<Bytes, Option<u128>>,
    /// The number of keys that the copy must have, and the sum of their checksums.
    expected: (u64, u128),
    leases: Leases,
    /// The key of the last event that was not caused by the end of a lease. The caller may reset it.
    pub(super) last_written: Option<Bytes>,
}

impl<'a> Follower<'a> {
    /// Starts to fill an empty mirror with the pages of `scan`.
    pub(super) async fn new(
        source: &'a Source,
        (cluster_id, scan): (u64, Scan<'a>),
        (id, mirror): (ImportId, EtcdMirror<'a>),
        report: &'a Report,
    ) -> Follower<'a> {
        let revision = scan.revision();
        report.keys.set(0);
        report.revision.set(revision);
        report.source_revision.set(revision);
        report.complete_at.set(Instant::now());
        Follower {
            source,
            id,
            mirror,
            report,
            cluster_id,
            scan,
            events: None,
            revision,
            is_in_fragment: false,
            revision_keys: source.keys_changed_at(revision).await,
            changed: HashMap::new(),
            expected: (0, 0),
            leases: Leases::default(),
            last_written: None,
        }
    }

    pub(super) fn revision(&self) -> i64 {
        self.revision
    }

    pub(super) fn is_copying(&self) -> bool {
        !self.scan.is_complete()
    }

    /// Closes the watch after a failed call. The next one resumes after the last revision.
    pub(super) fn disconnect(&mut self) -> Result<(), Stop> {
        self.events = None;
        if self.is_in_fragment { Err(Stop::Outdated("the connection to etcd broke within a revision")) } else { Ok(()) }
    }

    /// Copies the keys that have not been copied yet.
    pub(super) async fn copy(&mut self) -> Result<(), Stop> {
        while self.is_copying() {
            self.catch_up().await?;
            self.scan.advance_to(self.revision);
            let page = match self.scan.next_page().await {
                // The watch either delivers the revisions up to the compaction, or is cancelled.
                Err(status) if status.message().ends_with("has been compacted") => continue,
                page => page?,
            };
            for pair in page.unwrap_or_default() {
                self.adjust(None, Some(checksum(&pair)));
                self.put(pair).await?;
            }
        }
        Ok(())
    }

    /// Applies every write that etcd has acknowledged so far.
    pub(super) async fn catch_up(&mut self) -> Result<(), Stop> {
        let (asked_at, header) = (Instant::now(), self.source.header().await?);
        if header.cluster_id != self.cluster_id || header.revision < self.revision {
            let reason = "this is no longer the same etcd cluster, or its revision has gone back";
            return Err(Stop::Failed(self.source.failure(&reason, "Check the URL, and run the command again.")));
        }
        self.report.source_revision.set(header.revision);
        // Keep a watch open even while nothing changes, so that it does not depend on etcd's history.
        let mut events = match self.events.take() {
            Some(events) => events,
            None => self.source.watch(self.revision + 1).await?,
        };
        while self.revision < header.revision || self.is_in_fragment {
            let response = timeout(REQUEST_TIMEOUT, events.message()).await;
            let response =
                response.map_err(|_| Status::deadline_exceeded("etcd did not report its changes in time"))??;
            self.apply(response.ok_or_else(|| Status::unavailable("etcd has closed the watch"))?).await?;
        }
        self.events = Some(events);
        if self.mirror.is_dirty() {
            self.flush().await?;
        }
        self.report.revision.set(self.revision);
        if self.scan.is_complete() {
            self.report.complete_at.set(asked_at);
        }
        Ok(())
    }

    async fn apply(&mut self, response: WatchResponse) -> Result<(), Stop> {
        if response.compact_revision > 0 {
            return Err(COMPACTED);
        }
        if response.canceled {
            return Err(Status::unavailable(format!("etcd has cancelled the watch: {}", response.cancel_reason)).into());
        }
        let newest = response.header.map_or(0, |header| header.revision);
        self.report.source_revision.set(newest.max(self.report.source_revision.get()));
        let mut may_continue = std::mem::replace(&mut self.is_in_fragment, response.fragment);
        for Event { kv, prev_kv, .. } in response.events {
            let pair = kv.unwrap_or_default();
            if pair.mod_revision == self.revision + 1 {
                (self.revision, self.revision_keys, self.changed) =
                    (pair.mod_revision, Default::default(), HashMap::new());
            } else if pair.mod_revision != self.revision || !may_continue {
                return Err(Stop::Outdated("etcd's watch has skipped or repeated a revision"));
            }
            may_continue = true;
            self.apply_event(pair, prev_kv).await?;
        }
        Ok(())
    }

    async fn apply_event(&mut self, pair: KeyValue, previous: Option<KeyValue>) -> Result<(), Stop> {
        // Only a deletion has version 0.
        let (key, is_put) = (Bytes::copy_from_slice(&pair.key), pair.version != 0);
        self.revision_keys.add(&key);
        if is_put || previous.as_ref().is_none_or(|previous| previous.lease == 0) {
            self.last_written = Some(key.clone());
        }
        if !self.scan.has_passed(&key) {
            return Ok(());
        }
        let new = is_put.then(|| checksum(&pair));
        let old = match self.changed.insert(key.clone(), new) {
            Some(old) => old,
            None if pair.version == 1 => None,
            None => Some(checksum(&previous.ok_or(COMPACTED)?)),
        };
        self.adjust(old, new);
        if is_put { self.put(pair).await } else { self.push(Change::DeleteKey(key)).await }
    }

    /// Records that a key's checksum has changed. `None` stands for a key that does not exist.
    fn adjust(&mut self, old: Option<u128>, new: Option<u128>) {
        let (keys, sum) = &mut self.expected;
        *keys = keys.wrapping_add(new.is_some().into()).wrapping_sub(old.is_some().into());
        *sum = sum.wrapping_add(new.unwrap_or(0)).wrapping_sub(old.unwrap_or(0));
    }

    async fn put(&mut self, pair: KeyValue) -> Result<(), Stop> {
        let id = pair.lease;
        self.leases.ended.remove(&id);
        if id != 0 && !self.leases.is_read.contains_key(&id) {
            self.put_lease(Lease { id, ttl_ms: PLACEHOLDER_TTL_MS, remaining_ms: PLACEHOLDER_TTL_MS }, false).await?;
        }
        self.push(Change::Put(key_record(pair))).await
    }

    async fn put_lease(&mut self, lease: Lease, is_read: bool) -> Result<(), Stop> {
        self.leases.is_read.insert(lease.id, is_read);
        self.push(Change::Put(lease_record(lease))).await
    }

    async fn push(&mut self, change: Change) -> Result<(), Stop> {
        Ok(self.mirror.push(change, self.revision.cast_unsigned()).await?)
    }

    /// Sends the queued changes, and checks that the cluster has stored what etcd has reported.
    async fn flush(&mut self) -> Result<EtcdImportTotals, Stop> {
        let (totals, (keys, checksum)) = (self.mirror.flush().await?, self.expected);
        if totals.keys != keys || totals.checksum[..] != checksum.to_be_bytes() {
            return Err(self.difference(&format!("its {} keys do not have the checksum of etcd's {keys}", totals.keys)));
        }
        self.report.keys.set(keys);
        Ok(totals)
    }

    fn difference(&self, detail: &str) -> Stop {
        let reason = format!("the copy differs from etcd at revision {}: {detail}", self.revision);
        Stop::Failed(
            self.source.failure(&reason, "Compare etcd's members with etcdctl endpoint hashkv, and try again."),
        )
    }

    /// Catches up with etcd's keys and leases, and compares the checksums. Returns the totals of the copy.
    ///
    /// A lease gets its whole TTL, because it may be renewed at any time.
    pub(super) async fn synchronize(&mut self) -> Result<EtcdImportTotals, Stop> {
        // A member lists leases from its own state, which this brings up to date.
        self.catch_up().await?;
        let listed: HashSet<i64> = self.source.lease_ids().await?.into_iter().collect();
        self.leases.ended = self.leases.is_read.keys().copied().filter(|id| !listed.contains(id)).collect();
        // The keys of the ended leases are deleted first.
        self.catch_up().await?;
        for id in std::mem::take(&mut self.leases.ended) {
            self.leases.is_read.remove(&id);
            self.push(Change::DeleteLease(id.cast_unsigned())).await?;
        }
        let unread = Vec::from_iter(listed.into_iter().filter(|id| self.leases.is_read.get(id) != Some(&true)));
        for chunk in unread.chunks(LEASE_QUERIES) {
            for lease in self.source.leases(chunk).await? {
                self.put_lease(Lease { remaining_ms: lease.ttl_ms, ..lease }, true).await?;
            }
        }
        self.flush().await
    }

    /// Compares the number of keys with the one that etcd counts. That takes etcd time in proportion to the number.
    pub(super) async fn compare_counts(&mut self) -> Result<(), Stop> {
        self.catch_up().await?;
        match (self.source.count(self.revision).await?.cast_unsigned(), self.expected.0) {
            (counted, copied) if counted == copied => Ok(()),
            (counted, copied) => Err(self.difference(&format!("it has {copied} keys, but etcd has {counted}"))),
        }
    }

    /// Works like [`Follower::synchronize`], and gives the leases their remaining times, as far as etcd reports them
    /// within [`LEASE_REFRESH_TIME`]. The next synchronization gives them their whole TTLs again.
    pub(super) async fn drain(&mut self) -> Result<EtcdImportTotals, Stop> {
        let totals = self.synchronize().await?;
        let deadline = Instant::now() + LEASE_REFRESH_TIME;
        for chunk in Vec::from_iter(self.leases.is_read.keys().copied()).chunks(LEASE_QUERIES) {
            let Ok(Ok(leases)) = timeout_at(deadline, self.source.leases(chunk)).await else { break };
            for lease in leases {
                self.put_lease(lease, false).await?;
            }
        }
        if self.mirror.is_dirty() { self.flush().await } else { Ok(totals) }
    }

    /// Completes a drained import with a single request, and returns the revision of the key space.
    pub(super) async fn finish(&mut self) -> Result<u64, mareedb_client::Error> {
        self.mirror.finish(self.revision.cast_unsigned(), self.revision_keys.clone().into_keys()).await
    }

    /// Continues after [`Follower::finish`] has been undone.
    pub(super) async fn resume(&mut self) -> Result<(), Failure> {
        self.mirror.resume().await.map_err(Failure::rerunnable)
    }
}
