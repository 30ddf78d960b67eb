//! Rejects a large delete whose history would not fit on the disks. Once it is committed, a replica can only wait for
//! space.

use super::{EtcdError, EtcdService};
use crate::auth::{Caller, ReadConsistency, Requirement};
use crate::limits::admission::Kind;
use crate::router::ReadFrom;
use mareedb_ipc::wire::stable::etcd::{PageQuery, ScanQuery, Span, Step};
use tokio::time::Instant;

/// A replica keeps this much history in memory if its disk is full.
const ALWAYS_ALLOWED_BYTES: u64 = 160 << 20;
/// Larger values stay in their files, and are not copied into the history.
const COPIED_VALUE_BYTES_MAX: u32 = 4096;
const PAGE_BYTES: u32 = 64 << 10;

/// Estimates the size of the tombstones, the change and the old version that deleting a key writes.
fn history_bytes(key: &[u8], value_bytes: u32) -> u64 {
    let pair = key.len() as u64 + 80;
    if value_bytes <= COPIED_VALUE_BYTES_MAX { 4 * pair + u64::from(value_bytes) } else { 8 * pair }
}

/// Returns the ranges of several keys that the steps may delete.
pub(super) fn deleted_ranges(steps: &[Step]) -> impl Iterator<Item = &Span> {
    steps.iter().filter_map(|step| match step {
        Step::Delete { span, .. } if span.single_key().is_none() => Some(span),
        _ => None,
    })
}

impl EtcdService {
    /// Measures the deleted ranges if disk space is scarce.
    pub(super) async fn check_delete_space(
        &self,
        caller: &Caller,
        operation: &'static str,
        steps: &[Step],
        deadline: Instant,
    ) -> Result<(), EtcdError> {
        let Some(available) = self.router.disk_space.scarce_bytes() else { return Ok(()) };
        self.router
            .allow(caller, operation, Requirement::EtcdSteps(steps), ReadConsistency::Linearizable, deadline)
            .await?;
        let _slot = self.admit(Kind::Other, deadline).await?;
        let (mut spans, mut bytes) = (Vec::from_iter(deleted_ranges(steps).cloned()), 0);
        while let Some(span) = spans.pop() {
            let page = PageQuery { span, revision: None, limit: u64::MAX, keys_only: true, counts: false };
            let query = ScanQuery { page, keys: Vec::new(), bytes_max: PAGE_BYTES, is_continued: false };
            let found = self.router.scan_etcd(&query, ReadFrom::Index(0), deadline).await??;
            bytes += found
                .page
                .items
                .iter()
                .zip(found.value_bytes)
                .map(|(item, value)| history_bytes(&item.key, value))
                .sum::<u64>();
            if bytes > available.max(ALWAYS_ALLOWED_BYTES) {
                let message = "nothing was deleted: a member has too little disk space for the history of these keys; \
                               delete smaller ranges, and compact after each";
                return Err(EtcdError::Other(tonic::Code::ResourceExhausted, message.into()));
            }
            spans.extend(found.page.next.map(|start| Span { start, ..query.page.span }));
        }
        Ok(())
    }
}
