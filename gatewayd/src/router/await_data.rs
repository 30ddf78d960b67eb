//! `etcd.await_data`, which keeps etcd clients away from a key space that has not been filled yet (RESTORE-7).
//!
//! The revision of the etcd key space is 1 until a client writes or a restore completes, and never returns to 1. The
//! setting therefore needs no state of its own, and cannot close a key space that has been in use.

use super::{PartitionRef, Router, restoring};
use crate::auth::{ReadConsistency, Requirement};
use mareedb_api::{ApiError, ErrorCode};
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::etcd::EtcdRequest;
use mareedb_planted::planted;
use std::sync::atomic::Ordering;
use tokio::time::Instant;

/// Returns the error for an etcd request before the key space has been filled.
pub(crate) fn awaiting_data() -> ApiError {
    let reason = "the etcd keys are not served until an import or a restore has filled them (etcd.await_data)";
    ApiError::new(ErrorCode::NotReady, reason).with_remedy("Run the import or the restore, or remove the setting.")
}

/// Returns whether a request that needs this permission is an etcd client's.
pub(super) fn is_of_etcd_client(need: Requirement<'_>) -> bool {
    use EtcdRequest::{FinishRestore, Restore, UpdateImport};
    use Requirement::{EtcdAnyKey, EtcdAnyWrite, EtcdProofs, EtcdRead, EtcdSteps};
    match need.etcd_write() {
        Some(request) => !matches!(request, Restore { .. } | UpdateImport { .. } | FinishRestore { .. }),
        None => matches!(need, EtcdAnyKey | EtcdAnyWrite | EtcdProofs | EtcdRead(_) | EtcdSteps(_)),
    }
}

impl Router {
    /// Returns whether this node has to call [`Router::check_etcd_filled`] before it serves an etcd client.
    pub(super) fn awaits_etcd_data(&self) -> bool {
        planted!(EmptyEtcdServed => return false);
        self.config.etcd.await_data && !self.is_etcd_filled.load(Ordering::Relaxed)
    }

    /// Fails while this node must not serve etcd clients.
    pub(crate) async fn check_etcd_filled(&self, deadline: Instant) -> Result<(), ApiError> {
        if !self.awaits_etcd_data() {
            return Ok(());
        }
        // The local replica answers without a quorum, but may not have applied the last step of a restore yet.
        let (group, unused) = (PartitionRef::etcd(), Revision(1));
        let mut status = self.status_of(&group, ReadConsistency::Local, deadline).await?;
        if status.revision <= unused {
            status = self.status_of(&group, ReadConsistency::Linearizable, deadline).await?;
        }
        if status.revision <= unused {
            return Err(if status.is_restoring { restoring() } else { awaiting_data() });
        }
        self.is_etcd_filled.store(true, Ordering::Relaxed);
        Ok(())
    }
}
