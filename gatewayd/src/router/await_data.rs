//! `etcd.await_data` and `storage.await_data`, which keep clients away from a key space that has not been filled yet
//! (RESTORE-7). From the first step of a restore on, storaged rejects them.
//!
//! The revision of the etcd key space is 1 until a client writes or a restore completes, and never returns to 1. The
//! first partition records whether it has ever had a key. The settings therefore need no state of their own, and cannot
//! close a key space that has been in use.

use super::{PartitionRef, Router, restoring};
use crate::auth::{ReadConsistency, Requirement};
use mareedb_api::{ApiError, ErrorCode};
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::command::Op;
use mareedb_ipc::wire::stable::etcd::EtcdRequest;
use mareedb_ipc::wire::stable::local_query::{LocalQueryKind, LocalQueryResponse};
use mareedb_planted::planted;
use std::sync::atomic::Ordering;
use tokio::time::Instant;

/// Returns the error for an etcd request before the key space has been filled.
pub(crate) fn awaiting_data() -> ApiError {
    let reason = "the etcd keys are not served until an import or a restore has filled them (etcd.await_data)";
    ApiError::new(ErrorCode::NotReady, reason).with_remedy("Run the import or the restore, or remove the setting.")
}

/// Returns the error for a request for native keys before they have been filled.
pub(crate) fn awaiting_native_data() -> ApiError {
    let reason = "the keys are not served until a restore has filled them (storage.await_data)";
    let remedy = "Run maree-db-cli restore FILE or import FILE --space native --replace, or remove the setting.";
    ApiError::new(ErrorCode::NotReady, reason).with_remedy(remedy)
}

/// Returns whether a request that needs this permission uses the native keys or leases, other than to restore them.
pub(super) fn is_of_native_client(need: Requirement<'_>) -> bool {
    use Requirement::{AnyKey, Ranges, Read, Retention, Txn, Write};
    match need {
        Txn(txn) => !matches!(txn.success[..], [Op::Etcd(_) | Op::Restore(_) | Op::Replace(_) | Op::AbandonRestore]),
        _ => matches!(need, AnyKey | Retention | Read(_) | Write(_) | Ranges(_)),
    }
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

    /// Returns whether this node has to call [`Router::check_native_filled`] before it serves a native client.
    pub(super) fn awaits_native_data(&self) -> bool {
        planted!(EmptyNativeServed => return false);
        // A cluster that was split has had keys or a restore, and its requests must not depend on the first partition.
        self.config.storage.await_data && !self.is_native_filled.load(Ordering::Relaxed) && !self.is_partitioned()
    }

    /// Fails while this node must not serve native clients.
    pub(crate) async fn check_native_filled(&self, deadline: Instant) -> Result<(), ApiError> {
        if !self.awaits_native_data() {
            return Ok(());
        }
        let is_used = |fresh| async move {
            let response = self.query_first_partition(LocalQueryKind::IsUsed, fresh, deadline).await;
            response.map(|response| response == LocalQueryResponse::IsUsed(true))
        };
        // The local replica answers without a quorum, but may not have applied the last step of a restore yet.
        if is_used(ReadConsistency::Local).await != Ok(true) && !is_used(ReadConsistency::Linearizable).await? {
            return Err(awaiting_native_data());
        }
        self.is_native_filled.store(true, Ordering::Relaxed);
        Ok(())
    }
}
