//! Rejects a large delete whose history would not fit on the disks, and likewise a transaction that copies too many
//! stored values. Once such a write is committed, a replica can only wait for space.

use super::{EtcdError, EtcdService};
use crate::auth::{Caller, ReadConsistency, Requirement};
use crate::limits::admission::{Kind, Slot};
use crate::router::ReadFrom;
use bytes::Bytes;
use mareedb_ipc::wire::stable::etcd::{PageQuery, ScanQuery, Span, Step, history_bytes};
use tokio::time::Instant;

const PAGE_BYTES: u32 = 64 << 10;
/// The number of named keys that are measured in one query.
const PAGE_KEYS: usize = 512;

/// Returns the error for a delete or a revocation whose history would not fit.
pub(super) fn no_space() -> EtcdError {
    let message = "nothing was deleted: a member has too little disk space for the history of these keys; delete \
                   smaller ranges, and compact after each";
    EtcdError::Other(tonic::Code::ResourceExhausted, message.into())
}

/// Returns the ranges of several keys that the steps may delete.
pub(super) fn deleted_ranges(steps: &[Step]) -> impl Iterator<Item = &Span> {
    steps.iter().filter_map(|step| match step {
        Step::Delete { span, .. } if span.single_key().is_none() => Some(span),
        _ => None,
    })
}

/// Returns the keys of the puts that keep their values. Each new version has its own copy.
pub(super) fn copied_keys(steps: &[Step]) -> impl Iterator<Item = &Bytes> {
    steps.iter().filter_map(|step| match step {
        Step::Put { key, value: None, .. } => Some(key),
        _ => None,
    })
}

/// Returns the single keys that the steps may put or delete. Their old versions are copied into the history.
fn replaced_keys(steps: &[Step]) -> impl Iterator<Item = &Bytes> {
    steps.iter().filter_map(|step| match step {
        Step::Delete { span, .. } => span.single_key(),
        _ => step.written_key(),
    })
}

impl EtcdService {
    /// Sums `size` over the keys that exist, given each key and the length of its value.
    async fn measure_keys(
        &self,
        keys: Vec<Bytes>,
        size: fn(&[u8], u64) -> u64,
        deadline: Instant,
    ) -> Result<u64, EtcdError> {
        let (mut pages, mut bytes) = (Vec::from_iter(keys.chunks(PAGE_KEYS)), 0);
        while let Some(keys) = pages.pop() {
            let (span, named) = match keys {
                [key] => (Span::new(key.clone(), Bytes::new()), Vec::new()),
                _ => (Span { start: Bytes::new(), end: Bytes::new() }, keys.to_vec()),
            };
            let page = PageQuery { span, revision: None, limit: keys.len() as u64, keys_only: true, counts: false };
            let query = ScanQuery { page, keys: named, bytes_max: u32::MAX, is_continued: false };
            let found = self.router.scan_etcd(&query, ReadFrom::Index(0), deadline).await??;
            if found.page.next.is_some() && keys.len() > 1 {
                pages.extend(keys.chunks(keys.len().div_ceil(2)));
                continue;
            }
            let items = found.page.items.iter().zip(found.value_bytes);
            bytes += items.map(|(item, value)| size(&item.key, value.into())).sum::<u64>();
        }
        Ok(bytes)
    }

    /// Authorizes the steps before their keys are measured, and waits for a slot.
    async fn admit_measurement(
        &self,
        caller: &Caller,
        operation: &'static str,
        steps: &[Step],
        deadline: Instant,
    ) -> Result<Slot<'_>, EtcdError> {
        let need = Requirement::EtcdSteps(steps);
        self.router.allow(caller, operation, need, ReadConsistency::Linearizable, deadline).await?;
        self.admit(Kind::Other, deadline).await
    }

    /// Measures the copied values if disk space is scarce. In a wide transaction, that includes the history.
    pub(super) async fn check_copy_space(
        &self,
        caller: &Caller,
        operation: &'static str,
        steps: &[Step],
        deadline: Instant,
    ) -> Result<(), EtcdError> {
        let Some(available) = self.router.disk_space.copied_bytes_max() else { return Ok(()) };
        let _slot = self.admit_measurement(caller, operation, steps, deadline).await?;
        let copied = Vec::from_iter(copied_keys(steps).cloned());
        let mut bytes = self.measure_keys(copied, |_, value_bytes| value_bytes, deadline).await?;
        if self.router.packs(steps) {
            let replaced = Vec::from_iter(replaced_keys(steps).cloned());
            bytes += self.measure_keys(replaced, history_bytes, deadline).await?;
        }
        if bytes > available {
            let message = "nothing was written: a member has too little disk space to copy the values that this \
                           transaction keeps or replaces; split it, and compact after each part";
            return Err(EtcdError::Other(tonic::Code::ResourceExhausted, message.into()));
        }
        Ok(())
    }

    /// Measures the deleted ranges if disk space is scarce.
    pub(super) async fn check_delete_space(
        &self,
        caller: &Caller,
        operation: &'static str,
        steps: &[Step],
        deadline: Instant,
    ) -> Result<(), EtcdError> {
        let Some(available) = self.router.disk_space.history_bytes_max() else { return Ok(()) };
        let _slot = self.admit_measurement(caller, operation, steps, deadline).await?;
        let (mut spans, mut bytes) = (Vec::from_iter(deleted_ranges(steps).cloned()), 0);
        let mut is_stuck = false;
        while let Some(span) = spans.pop() {
            // A key that is longer than a page is read alone.
            let (limit, bytes_max) = if is_stuck { (1, u32::MAX) } else { (u64::MAX, PAGE_BYTES) };
            let page = PageQuery { span, revision: None, limit, keys_only: true, counts: false };
            let query = ScanQuery { page, keys: Vec::new(), bytes_max, is_continued: false };
            let found = self.router.scan_etcd(&query, ReadFrom::Index(0), deadline).await??;
            is_stuck = found.page.items.is_empty() && found.page.next.is_some();
            bytes += found
                .page
                .items
                .iter()
                .zip(found.value_bytes)
                .map(|(item, value)| history_bytes(&item.key, value.into()))
                .sum::<u64>();
            if bytes > available {
                return Err(no_space());
            }
            spans.extend(found.page.next.map(|start| Span { start, ..query.page.span }));
        }
        Ok(())
    }
}
