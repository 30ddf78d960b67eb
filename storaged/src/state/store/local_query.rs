//! Serves gatewayd's local queries, which cover everything except key reads: changes, leases, due expirations and
//! backup pages.

use super::Store;
use super::lease_queries::{ITEM_OVERHEAD_BYTES, ending_leases, lease, lease_items, lease_keys, leases, shared_lease};
use super::snapshot::discard::is_discarded;
use crate::state::apply::dedup;
use crate::state::error::StoreError;
use crate::state::keys::bound_bytes_max;
use crate::state::read::changes;
use crate::state::read::query::View;
use crate::state::replica::{Replica, check_length};
use mareedb_ipc::wire::stable::etcd::ScanQuery;
use mareedb_ipc::wire::stable::forwarded::ReadError;
use mareedb_ipc::wire::stable::local_query::{
    Expiries, LocalQuery, LocalQueryError, LocalQueryKind, LocalQueryResponse, ReplicaStatus,
};

/// Maximum size of a response with more than one item.
const RESPONSE_BYTES_MAX: usize = 1 << 20;

impl Store {
    /// Executes a local query, limiting the response to fit a message of `message_bytes`. Returns
    /// [`ReadError::NotApplied`] instead of waiting if the index is not applied yet.
    ///
    /// # Errors
    /// See [`LocalQueryError`].
    pub fn local_query(
        &self,
        local_query: &LocalQuery,
        message_bytes: usize,
    ) -> Result<LocalQueryResponse, LocalQueryError> {
        match local_query.kind {
            LocalQueryKind::Expiring => return Ok(self.expiring()),
            LocalQueryKind::KeepBackup { backup } => {
                self.keep_backup_alive(backup);
                return Ok(LocalQueryResponse::Done);
            }
            _ => {}
        }
        // A backup's pin outlives a replica that has moved away.
        let pinned = || match &local_query.kind {
            LocalQueryKind::Backup { point, .. } => Some(self.use_snapshot(point.pin).ok()?.replica.clone()),
            _ => None,
        };
        let replica = match self.replica(local_query.group) {
            // A replica that has moved back is initially empty.
            Ok(replica) if replica.applied().last_applied.is_some() => Some(replica),
            other => pinned().or(other.ok()),
        };
        let replica = replica
            .filter(|replica| replica.group == local_query.group)
            .ok_or(ReadError::NoReplica(local_query.group))?;
        if let Some(damage) = self.damage() {
            return Err(ReadError::Storage(damage.to_string()).into());
        }
        let response = self.query_replica(&replica, local_query, RESPONSE_BYTES_MAX.min(message_bytes / 2));
        self.record_damage(self.quarantine_on_damage(&replica, response)).unwrap_or_else(|error| match error {
            // The history was correct, so a watch may resume where it is once the snapshot has arrived.
            StoreError::Quarantined(cause)
                if matches!(local_query.kind, LocalQueryKind::Changes(_)) && is_discarded(&replica) =>
            {
                Err(ReadError::Storage(cause).into())
            }
            StoreError::Quarantined(cause) => Err(LocalQueryError::Quarantined(cause)),
            error => Err(ReadError::Storage(error.to_string()).into()),
        })
    }

    fn expiring(&self) -> LocalQueryResponse {
        let mut replicas = self.all_replicas();
        replicas.retain(|replica| !replica.integrity.is_quarantined());
        let expiring = replicas.iter().filter(|replica| {
            replica.with_state(|state| state.extension.due_pairs + state.extension.leases > 0)
                || replica.awaits_history()
        });
        // Omit the prefixes: the caller does not need them, and there may be a thousand groups.
        let status =
            |replica: &Replica| Some(ReplicaStatus { retained: Vec::new(), ..status(replica, &replica.view(0).ok()?) });
        let idempotency_ms = |replica: &Replica| {
            replica.with_state(|state| dedup::ms_until_expiry(state).filter(|_| !state.extension.is_restoring()))
        };
        LocalQueryResponse::Expiries(Expiries {
            groups: expiring.filter_map(|it| Some((it.group, status(it)?))).collect(),
            idempotency_ms: replicas.iter().filter_map(|it| Some((it.group, idempotency_ms(it)?))).collect(),
        })
    }

    /// Executes a local query on one replica. The inner error is a rejection of the query.
    fn query_replica(
        &self,
        replica: &Replica,
        local_query: &LocalQuery,
        bytes_max: usize,
    ) -> Result<Result<LocalQueryResponse, LocalQueryError>, StoreError> {
        replica.integrity.check()?;
        // Read the level before pinning, so that the pinned tree is known to record changes.
        let has_changes = !replica.legacy().records_no_changes();
        let mut view = match replica.view(local_query.min_index) {
            Ok(view) => view,
            Err(rejection) => return Ok(Err(rejection.into())),
        };
        let fits = view.check_range(|range| match &local_query.kind {
            LocalQueryKind::Versions { key, .. } => range.contains(key),
            // A backup uses the range that the partition had when it was pinned.
            LocalQueryKind::Backup { .. } => true,
            _ => local_query.epoch == 0 || local_query.epoch == range.epoch,
        });
        // A replica that has not applied a split yet does not know the new epoch.
        let is_behind = view.state.range.is_none() && local_query.epoch > replica.range.epoch;
        if let Err(range_error) = fits.and(if is_behind { Err(ReadError::NotApplied) } else { Ok(()) }) {
            return Ok(Err(range_error.into()));
        }
        Ok(match &local_query.kind {
            LocalQueryKind::Expiring | LocalQueryKind::KeepBackup { .. } => Ok(LocalQueryResponse::Done),
            LocalQueryKind::Status => Ok(LocalQueryResponse::Status(status(replica, &view))),
            LocalQueryKind::PartitionLevelSince => {
                Ok(LocalQueryResponse::PartitionLevelSince(Some(replica.with_state(|state| state.partition.since))))
            }
            LocalQueryKind::DataBytes => {
                let live = replica.with_state(|state| state.data_bytes);
                Ok(LocalQueryResponse::DataBytes { live, on_disk: replica.disk_bytes() })
            }
            _ if view.state.is_restoring => Err(ReadError::Restoring.into()),
            LocalQueryKind::IsUsed => Ok(LocalQueryResponse::IsUsed(
                replica.with_state(|state| state.extension.is_written || state.partition.has_abandoned_restore),
            )),
            LocalQueryKind::Changes(_) if !has_changes => Err(ReadError::NotApplied.into()),
            LocalQueryKind::Changes(request) => {
                let rebuild = replica.integrity.get().rebuilt.map(|rebuilt| rebuilt.suspect);
                replica.widen_for_changes(&mut view);
                changes::page(&view, request, bytes_max, rebuild, &replica.bookmarks)?
                    .map(LocalQueryResponse::Changes)
                    .map_err(LocalQueryError::from)
            }
            LocalQueryKind::Versions { key, before, limit } => {
                match check_length(key.len(), bound_bytes_max(replica.group.is_etcd()) - 1) {
                    Ok(()) => {
                        let (versions, more) = changes::key_history(&view, key, *before, *limit as usize, bytes_max)?;
                        Ok(LocalQueryResponse::Versions(versions, more))
                    }
                    Err(rejection) => Err(rejection.into()),
                }
            }
            LocalQueryKind::Leases { from, limit } => Ok(leases(
                &view,
                *from,
                (*limit as usize).min(bytes_max / (ITEM_OVERHEAD_BYTES + mareedb_config::bounds::USER_BYTES_MAX)),
            )?),
            LocalQueryKind::LeaseKeys { lease, limit } => Ok(lease_keys(&view, *lease, *limit as usize, bytes_max)?),
            LocalQueryKind::LeaseItems { lease, from } => {
                match check_length(from.len(), bound_bytes_max(replica.group.is_etcd())) {
                    Ok(()) => Ok(lease_items(&view, *lease, from, bytes_max)?),
                    Err(rejection) => Err(rejection.into()),
                }
            }
            LocalQueryKind::EtcdPage(page) => {
                let request =
                    ScanQuery { page: page.clone(), keys: Vec::new(), bytes_max: u32::MAX, is_continued: false };
                replica
                    .scan_etcd(view, &request, bytes_max)?
                    .map(|it| LocalQueryResponse::EtcdPage(it.page))
                    .map_err(Into::into)
            }
            LocalQueryKind::EtcdScan(request) => {
                replica.scan_etcd(view, request, bytes_max)?.map(LocalQueryResponse::EtcdScan).map_err(Into::into)
            }
            LocalQueryKind::Lease { id } => Ok(lease(replica, &view, *id)?),
            LocalQueryKind::SharedLease { id } => {
                Ok(LocalQueryResponse::SharedLeases(Vec::from_iter(shared_lease(&view, *id)?)))
            }
            LocalQueryKind::EndingLeases { from } => {
                Ok(LocalQueryResponse::SharedLeases(ending_leases(&view, *from, bytes_max)?))
            }
            LocalQueryKind::BeginBackup => {
                Ok(LocalQueryResponse::BeginBackup(self.begin_backup(local_query.group, local_query.min_index)?))
            }
            LocalQueryKind::PinBackup { backup, revision } => self
                .pin_backup(local_query, *backup, *revision)?
                .map(LocalQueryResponse::BeginBackup)
                .map_err(LocalQueryError::from),
            LocalQueryKind::Backup { point, cursor } => {
                self.read_backup(replica, (&view, local_query.epoch), point, cursor, bytes_max)?
            }
        })
    }
}

/// PART-6: the revision is that of `view`, whose range the caller has checked. The replica may have been split since,
/// and its child would not have reached a later revision.
pub(in crate::state) fn status(replica: &Replica, view: &View) -> ReplicaStatus {
    let awaits_history = replica.awaits_history();
    replica.with_state(|state| {
        let extension = &state.extension;
        let retained = extension.retained.iter();
        ReplicaStatus {
            level: state.level,
            revision: view.state.clock,
            clock_ms: extension.clock_ms,
            due_ms: (extension.due_pairs > 0)
                .then_some(extension.due_ms)
                .or(awaits_history.then_some(extension.clock_ms + state.rules.history_ms)),
            leases: extension.leases,
            is_restoring: view.state.is_restoring,
            oldest: view.state.oldest,
            retained: retained.map(|it| (it.prefix.clone(), it.history_ms, view.oldest_of(&it.prefix).0)).collect(),
        }
    })
}
