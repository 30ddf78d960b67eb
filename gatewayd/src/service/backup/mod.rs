//! Backup and restore, including the conversion between public API messages and state machine records.

mod capacity;
mod etcd;
mod layout;
mod order;
pub mod partitions;
mod replace;

use crate::auth::{Caller, ReadConsistency};
use crate::limits::admission::Kind;
use crate::limits::decoding::BACKUP_LIMIT;
use crate::router::{PartitionRef, Router, awaiting_data, awaiting_native_data, restoring, unexpected_response};
use crate::service::auth::AuthService;
use crate::service::cluster::ClusterAdmin;
use crate::service::kv::KvService;
use crate::service::kv::convert::to_item;
use crate::service::lease::expire_due;
use crate::service::watch::check_cluster;
use bytes::Bytes;
use mareedb_api::v1::backup_record;
use mareedb_api::v1::backup_record::Record as Message;
use mareedb_api::v1::restore_request::Target;
use mareedb_api::{ApiError, ErrorCode, v1};
use mareedb_ipc::wire::stable::command::{Item, Op, OpResult};
use mareedb_ipc::wire::stable::expiry::Expiry;
use mareedb_ipc::wire::stable::local_query::{BackupPoint, LocalQueryKind, LocalQueryResponse};
use mareedb_ipc::wire::stable::restore::{Record, Replacement, RestoreStep};
use mareedb_ipc::wire::{RandomId, Revision};
use mareedb_ipc::world::wall_ms;
use mareedb_planted::planted;
use order::StepOrder;
use partitions::Pins;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout_at};

/// The polling interval, and so the longest delay before a restore appears in the status.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The time for which a backup waits for the cluster's time, before it uses this node's.
const CLUSTER_TIME_WAIT: Duration = Duration::from_millis(1_500);

fn to_bytes(number: u128) -> Bytes {
    Bytes::copy_from_slice(&number.to_be_bytes())
}

fn from_bytes(bytes: &[u8], field: &str) -> Result<u128, ApiError> {
    let bytes = bytes
        .try_into()
        .map_err(|_| ApiError::bad_request(format!("{field} must be 16 bytes long, but has {} bytes", bytes.len())))?;
    Ok(u128::from_be_bytes(bytes))
}

fn to_message(record: Record, is_etcd: bool) -> v1::BackupRecord {
    let (record, left_ms) = match record {
        Record::Item(item) => {
            let left_ms = item.expiry.as_ref().map_or(0, |expiry| expiry.due_ms);
            let variant = if is_etcd { Message::EtcdItem } else { Message::Item };
            (variant(to_item(item)), left_ms)
        }
        Record::Lease { id, ttl_ms, remaining_ms: left_ms, by } => {
            let variant = if is_etcd { Message::EtcdLease } else { Message::Lease };
            (variant(backup_record::Lease { lease: id, ttl_ms, by }), left_ms)
        }
        Record::IdempotencyKey { key, fingerprint, outcome } => (
            Message::IdempotencyKey(backup_record::IdempotencyKey { key, fingerprint: to_bytes(fingerprint), outcome }),
            0,
        ),
        Record::Retention { prefix, history_ms } => {
            (Message::Retained(v1::RetainedPrefix { prefix, history_ms, oldest_revision: 0 }), 0)
        }
    };
    v1::BackupRecord { record: Some(record), left_ms }
}

/// Returns the number of list items in a step. Each takes far more memory than the budget for request bodies counts.
fn list_items(step: &v1::RestoreRequest) -> usize {
    let partitions = step.moment.iter().flat_map(|moment| &moment.partitions);
    step.records.len()
        + step.updates.as_ref().map_or(0, |all| all.updates.len())
        + step.last_keys.as_ref().map_or(0, |last| last.keys.len())
        + partitions.map(|partition| 1 + partition.voters.len()).sum::<usize>()
}

/// Creates and restores backups.
pub(crate) struct BackupService {
    router: Arc<Router>,
    kv: Arc<KvService>,
    auth: Arc<AuthService>,
    cluster: Arc<ClusterAdmin>,
    /// Whether a restore was in progress at the last check.
    is_restoring: AtomicBool,
    /// Whether `storage.await_data` rejected clients at the last check.
    awaits_data: AtomicBool,
    step_order: StepOrder,
    /// One permit for each list item of the steps in flight. There are enough for the longest step.
    item_permits: Semaphore,
}

impl BackupService {
    pub(super) fn new(
        router: Arc<Router>,
        kv: Arc<KvService>,
        auth: Arc<AuthService>,
        cluster: Arc<ClusterAdmin>,
    ) -> Arc<BackupService> {
        Arc::new(BackupService {
            router,
            kv,
            auth,
            cluster,
            is_restoring: AtomicBool::default(),
            awaits_data: AtomicBool::default(),
            step_order: StepOrder::default(),
            item_permits: Semaphore::new(BACKUP_LIMIT.max),
        })
    }

    fn to_record(
        &self,
        v1::BackupRecord { record, left_ms }: v1::BackupRecord,
        target: Target,
    ) -> Result<Record, ApiError> {
        if matches!(record, Some(Message::EtcdItem(_) | Message::EtcdLease(_))) == (target == Target::Native) {
            return Err(ApiError::bad_request("a record does not belong to the key space that `target` selects"));
        }
        Ok(match record {
            Some(Message::Item(item) | Message::EtcdItem(item)) => {
                // The item must fit in this cluster's rings.
                let field = format_args!("a key in the backup");
                if target == Target::Native || item.key.is_empty() {
                    self.router.check_key(field, &item.key)?;
                } else {
                    self.router.check_etcd_key(field, &item.key, item.value.len())?;
                }
                let key = fmt::from_fn(|out| out.write_str(&crate::text::display_key(&item.key)));
                self.router.check_value(format_args!("the value of {key} in the backup"), item.value.len() as u64)?;
                let on_expiry = item.on_expiry.map(|put| self.router.on_expiry(put)).transpose()?;
                let expiry = Expiry { lease: item.lease, due_ms: left_ms, unix_ms: 0, on_expiry };
                Record::Item(Item {
                    key: item.key,
                    value: item.value,
                    create_revision: Revision(item.create_revision),
                    mod_revision: Revision(item.mod_revision),
                    version: item.version,
                    by: item.by,
                    expiry: (item.lease != 0 || item.expires_unix_ms != 0).then(|| Box::new(expiry)),
                })
            }
            Some(Message::Lease(lease) | Message::EtcdLease(lease)) => {
                Record::Lease { id: lease.lease, ttl_ms: lease.ttl_ms, remaining_ms: left_ms, by: lease.by }
            }
            Some(Message::IdempotencyKey(used)) => Record::IdempotencyKey {
                key: used.key,
                fingerprint: from_bytes(&used.fingerprint, "a fingerprint")?,
                outcome: used.outcome,
            },
            Some(Message::Retained(it)) => Record::Retention { prefix: it.prefix, history_ms: it.history_ms },
            None => {
                return Err(ApiError::bad_request(
                    "the backup contains a record type that this release does not support",
                )
                .with_remedy("Restore into a cluster that runs the release that made the backup, or a newer one."));
            }
        })
    }

    async fn pin(&self, request: &v1::BeginBackupRequest, deadline: Instant) -> Result<Pins, ApiError> {
        let has_etcd = self.has_etcd(deadline).await?;
        // The query checks this partition's epoch, which excludes a split only if the partition has all keys.
        let (only, query) = (self.router.partition_of(b""), LocalQueryKind::BeginBackup);
        if has_etcd
            || !only.range.end.is_empty()
            || self.router.view().is_some_and(|view| view.partitions().iter().any(|group| group.partition.is_some()))
        {
            return self.pin_parts(has_etcd, request, deadline).await;
        }
        match self.router.query_partition(&only, query, ReadConsistency::Linearizable, deadline).await? {
            LocalQueryResponse::BeginBackup(native) => {
                Ok(Pins { native, etcd: None, parts: Bytes::new(), partitions: Vec::new(), etcd_missing: false })
            }
            _ => Err(unexpected_response()),
        }
    }

    /// Rejects an empty backup if the cluster is still waiting for its data, so that no job records it as a success.
    async fn check_no_data_awaited(&self, etcd_missing: bool, deadline: Instant) -> Result<(), ApiError> {
        let mut filled = self.router.check_native_filled(deadline).await;
        if filled.is_ok() && self.router.config.etcd.await_data && !etcd_missing && !self.router.is_bft() {
            // While the etcd API is disabled, the key space does not exist until a restore or an import creates it.
            let has_etcd = self.has_etcd(deadline).await?;
            filled = if has_etcd { self.router.check_etcd_filled(deadline).await } else { Err(awaiting_data()) };
        }
        filled.map_err(|error| {
            let setting = match error {
                _ if error == awaiting_native_data() => "storage.await_data",
                _ if error == awaiting_data() || error == restoring() => "etcd.await_data",
                _ => return error,
            };
            let reason = format!("the backup would be empty, because the cluster is waiting for its data ({setting})");
            ApiError::new(ErrorCode::PreconditionFailed, reason)
                .with_remedy("Check the endpoint. Restore or import the data first, or remove the setting.")
        })
    }

    /// Starts a backup by pinning a state that includes all previously acknowledged writes.
    pub(crate) async fn begin_backup(
        &self,
        caller: &Caller,
        request: v1::BeginBackupRequest,
    ) -> Result<v1::BackupMoment, ApiError> {
        let deadline = self.router.deadline(request.timeout_ms)?;
        let Pins { native: moment, etcd, parts, partitions, etcd_missing } = loop {
            match self.pin(&request, deadline).await {
                Ok(pins) => break pins,
                Err(error) if crate::router::is_outdated(&error) && Instant::now() < deadline => {
                    self.router.wait_to_retry(POLL_INTERVAL, deadline).await
                }
                Err(error) => return Err(error),
            }
        };
        if moment.data_bytes == 0 && etcd.is_none_or(|etcd| etcd.data_bytes == 0) {
            self.check_no_data_awaited(etcd_missing, deadline).await?;
        }
        // A restore derives its revisions from this time. A backup is worth more than an exact one, so it does not
        // fail.
        let cluster_time = self.router.cluster_time_ms(deadline.min(Instant::now() + CLUSTER_TIME_WAIT)).await;
        let taken_unix_ms = cluster_time.unwrap_or_else(|_| wall_ms());
        Ok(v1::BackupMoment {
            partitions,
            etcd_missing,
            parts,
            etcd,
            cluster_id: self.router.cluster_id(),
            revision: moment.revision.0,
            taken_unix_ms,
            data_bytes: moment.data_bytes,
            node: self.router.view().map(|view| view.me.name.clone()).unwrap_or_default(),
            id: to_bytes(moment.pin.0),
            clock_ms: moment.clock_ms,
            policy: self.auth.policy_to_back_up(caller, deadline).await?,
        })
    }

    /// Reads the next page of a backup.
    pub(crate) async fn read_backup(&self, request: v1::ReadBackupRequest) -> Result<v1::BackupPage, ApiError> {
        let (given, deadline) = (request.moment.unwrap_or_default(), self.router.deadline(request.timeout_ms)?);
        let pin = RandomId(from_bytes(&given.id, "the backup's id")?);
        check_cluster(&self.router, &given.cluster_id)?;
        let _slot = self.router.admit(Kind::Other)?;
        if !given.parts.is_empty() {
            return self.read_parts(&given.parts, &request.cursor, deadline).await;
        }
        let moment = BackupPoint {
            pin,
            revision: Revision(given.revision),
            clock_ms: given.clock_ms,
            data_bytes: given.data_bytes,
        };
        match self
            .router
            .query_first_partition(
                LocalQueryKind::Backup { point: moment, cursor: request.cursor },
                ReadConsistency::Local,
                deadline,
            )
            .await?
        {
            LocalQueryResponse::Backup(records, next) => Ok(v1::BackupPage {
                partition: Bytes::new(),
                records: records.into_iter().map(|record| to_message(record, false)).collect(),
                next,
            }),
            _ => Err(unexpected_response()),
        }
    }

    /// Restores the next batch of records from a backup.
    pub(crate) async fn restore(
        &self,
        caller: &Caller,
        request: v1::RestoreRequest,
    ) -> Result<v1::RestoreResponse, ApiError> {
        let items = u32::try_from(list_items(&request)).unwrap_or(u32::MAX);
        let _permits = self.item_permits.try_acquire_many(items).map_err(|_| {
            ApiError::new(ErrorCode::Overloaded, "the restore steps in flight on this node have too many records")
        })?;
        let has_data = !request.records.is_empty() && request.first != mareedb_api::RESTORE_CHECK;
        let Some(moment) = request.moment.as_ref().filter(|_| has_data) else {
            return self.execute_step(caller, request).await;
        };
        self.step_order.take_turn(from_bytes(&moment.id, "the backup's id")?, &request).await;
        // BFT mode does not keep the order in which a node submits commands.
        let steps_max = if self.router.is_bft() { 1 } else { order::steps_max(&self.router.config) };
        Ok(v1::RestoreResponse { steps_max, ..self.execute_step(caller, request).await? })
    }

    async fn execute_step(
        &self,
        caller: &Caller,
        request: v1::RestoreRequest,
    ) -> Result<v1::RestoreResponse, ApiError> {
        let target = Target::try_from(request.target)
            .map_err(|_| ApiError::bad_request("`target` is not a key space that this release supports"))?;
        if request.describe && request.first == mareedb_api::RESTORE_CHECK {
            let contents = self.describe(caller, target, self.router.deadline(request.timeout_ms)?).await?;
            return Ok(v1::RestoreResponse { contents: Some(contents), ..Default::default() });
        }
        if target != Target::Native {
            return self.restore_etcd(caller, request).await;
        }
        let (moment, deadline) = (request.moment.unwrap_or_default(), self.router.deadline(request.timeout_ms)?);
        if request.first == mareedb_api::RESTORE_CHECK {
            return self.check_restore(caller, moment, request.records, deadline).await;
        }
        if request.first == 0 {
            // Wait for the format level, because a session opened before that is logged counts as a write.
            self.router.replica_status(ReadConsistency::Linearizable, deadline).await?;
        }
        let policy = self.auth.policy_to_restore(caller, moment.policy.clone(), deadline).await?;
        let since_ms = self.router.cluster_time_ms(deadline).await?.saturating_sub(moment.taken_unix_ms);
        let records = request.records.into_iter().map(|record| self.to_record(record, target));
        let step = RestoreStep {
            backup: from_bytes(&moment.id, "the backup's id")?,
            // WATCH-5: the old cluster may have kept running, with revisions that are ahead of its clock.
            above_unix_ms: Revision(moment.revision).unix_ms().saturating_add(since_ms),
            first: request.first,
            records: records.collect::<Result<_, _>>()?,
            is_last: request.last,
        };
        if !request.partition.is_empty() {
            return self.restore_partition(&request.partition, step, deadline).await.map_err(step_error);
        }
        let is_start = step.first == 0 && step.records.is_empty();
        if request.replace && is_start && !step.is_last {
            let replacement = Replacement { backup: step.backup, deletes_data: true };
            if !self.replace(caller, target, replacement, true, deadline).await? {
                return Ok(v1::RestoreResponse { deleting: true, ..Default::default() });
            }
        }
        // ACCESS-4: a step without records verifies that the cluster is empty and keeps it empty.
        if let Some(policy) = policy {
            let begin = RestoreStep { first: 0, records: Vec::new(), is_last: false, ..step };
            let started = self.write_restore_step(caller, &Op::Restore(Box::new(begin)), deadline).await;
            // Leave the policy alone if the restore is already complete.
            let is_complete = started.map_err(step_error)?.whole;
            planted!(RestoreOmitsUsers => let is_complete = true);
            if !is_complete {
                self.auth.change_policy(caller, policy).await?;
            }
        }
        if step.is_last
            && let pending @ 1.. = self.finish_layout(&moment.partitions, deadline).await?
        {
            return Ok(v1::RestoreResponse { pending, ..Default::default() });
        }
        let mut response =
            self.write_restore_step(caller, &Op::Restore(Box::new(step)), deadline).await.map_err(step_error)?;
        if response.whole {
            let until = replace::halfway(deadline);
            // The restore is complete, and the leader ends whatever this leaves.
            let _ = timeout_at(until, Box::pin(self.end_restored_leases(until))).await;
        }
        if is_start && !response.whole {
            if response.records == 0 {
                response.pending = self.create_layout(&moment.partitions, deadline).await?;
            }
            response.boundaries =
                self.later_partitions(deadline).await?.into_iter().map(|(it, _)| it.range.start).collect();
            // A client that ignores the boundaries would number the first partition's records differently.
            if !response.boundaries.is_empty() && moment.partitions.is_empty() && !request.replace {
                let remedy = "Resume it with the maree-db-cli that started it, and without --single-partition.";
                return Err(ApiError::new(ErrorCode::PreconditionFailed, "this restore has several partitions")
                    .with_remedy(remedy));
            }
        }
        Ok(response)
    }

    /// RESTORE-8: ends the leases that were ending in the backup, before clients are told that they can return.
    async fn end_restored_leases(&self, until: Instant) {
        let first = self.router.partition_of(b"");
        let status = self.router.status_of(&first, ReadConsistency::Linearizable, until).await;
        if status.is_ok_and(|it| it.leases > 0 && it.due_ms.is_some_and(|due_ms| due_ms <= it.clock_ms)) {
            expire_due(&self.router, &first, drop).await;
        }
        if self.router.is_partitioned() {
            self.router.await_closed_leases(0, until).await;
        }
    }

    /// Applies a restore step. The state machine first removes any data left by an abandoned restore, which may take
    /// many log entries.
    async fn write_restore_step(
        &self,
        caller: &Caller,
        step: &Op,
        deadline: Instant,
    ) -> Result<v1::RestoreResponse, ApiError> {
        loop {
            match self.kv.write_one(caller, "restore", step.clone(), "", deadline).await? {
                (_, Some(OpResult::Expire { .. })) => {}
                (revision, Some(OpResult::Restore { records, is_complete })) => {
                    return Ok(v1::RestoreResponse { records, whole: is_complete, revision, ..Default::default() });
                }
                _ => return Err(unexpected_response()),
            }
        }
    }

    /// Checks records and the total size of a key space against this node's limits.
    fn check_limits(&self, records: Vec<v1::BackupRecord>, data_bytes: u64, target: Target) -> Result<(), ApiError> {
        let config = &self.router.config;
        for record in records.into_iter().filter(|it| it.record.is_some()) {
            // An `on_expiry` put can make a record larger than its key and value.
            let bytes = mareedb_ipc::wire::encode(&self.to_record(record, target)?).len() as u64;
            if bytes > config.limits.request_bytes_max + mareedb_config::MESSAGE_EXTRA_BYTES / 4 {
                return Err(self.router.too_large("largest record of the backup"));
            }
        }
        let quota = if target == Target::Native { config.storage.quota_bytes } else { config.etcd.quota_bytes };
        if quota > 0 && data_bytes > quota {
            let reason = format!("{data_bytes} bytes of keys and values exceed the quota of {quota} bytes");
            return Err(ApiError::new(ErrorCode::QuotaExceeded, reason));
        }
        Ok(())
    }

    /// Checks a backup against this node's limits, to avoid starting a restore that cannot complete.
    async fn check_restore(
        &self,
        caller: &Caller,
        moment: v1::BackupMoment,
        largest: Vec<v1::BackupRecord>,
        deadline: Instant,
    ) -> Result<v1::RestoreResponse, ApiError> {
        let data_bytes = match moment.partitions.iter().map(|it| it.data_bytes).max() {
            Some(largest) if self.supports_layout() => largest,
            _ => moment.data_bytes,
        };
        self.check_limits(largest, data_bytes, Target::Native).map_err(step_error)?;
        let keeps_own_users = self.auth.policy_to_restore(caller, moment.policy.clone(), deadline).await?.is_none()
            && self.auth.backup_users_differ(moment.policy, deadline).await?;
        Ok(v1::RestoreResponse { keeps_own_users, ..v1::RestoreResponse::default() })
    }

    /// Abandons the restore in progress.
    pub(crate) async fn abandon_restore(
        &self,
        caller: &Caller,
        request: v1::AbandonRestoreRequest,
    ) -> Result<v1::AbandonRestoreResponse, ApiError> {
        let deadline = self.router.deadline(request.timeout_ms)?;
        let elsewhere = self.abandon_later_partitions(deadline).await?;
        let records = match self.kv.write_one(caller, "restore", Op::AbandonRestore, "", deadline).await? {
            (_, Some(OpResult::Restore { records, .. })) => Some(records + elsewhere),
            _ => None,
        };
        let etcd_discarded = self.has_etcd(deadline).await? && self.discard_etcd(deadline).await?;
        Ok(v1::AbandonRestoreResponse { records, etcd_discarded })
    }

    /// Keeps [`Self::is_restoring`] and [`Self::awaits_data`] up to date. Never returns.
    pub(crate) async fn track_restores(self: Arc<Self>) {
        loop {
            let status = self.router.replica_status(ReadConsistency::Local, Instant::now() + POLL_INTERVAL);
            let is_restoring = status.await.map(|status| status.is_restoring).ok();
            if let Some(now) = is_restoring
                && self.is_restoring.swap(now, Ordering::Relaxed) != now
            {
                match now {
                    true => tracing::warn!("a restore is in progress; no other requests are served"),
                    false => tracing::info!("the restore has completed or was abandoned"),
                }
            }
            let filled = self.router.check_native_filled(Instant::now() + POLL_INTERVAL).await;
            self.awaits_data.store(filled.is_err_and(|error| error == awaiting_native_data()), Ordering::Relaxed);
            // Poll faster during a restore so that the status shows its completion promptly.
            sleep(POLL_INTERVAL / if is_restoring == Some(true) { 20 } else { 1 }).await;
        }
    }

    /// Whether a restore was in progress at the last check.
    pub(crate) fn is_restoring(&self) -> bool {
        self.is_restoring.load(Ordering::Relaxed)
    }

    /// Whether `storage.await_data` rejected clients at the last check.
    pub(crate) fn awaits_data(&self) -> bool {
        self.awaits_data.load(Ordering::Relaxed)
    }

    /// Returns whether the leader confirms that a group has no unfinished restore. A replica and its periodic reports
    /// learn that later than the client whose restore has completed.
    pub(crate) async fn has_finished_restoring(&self, group: &PartitionRef) -> bool {
        let status = self.router.status_of(group, ReadConsistency::Linearizable, Instant::now() + POLL_INTERVAL);
        status.await.is_ok_and(|status| !status.is_restoring)
    }
}

/// Adapts the error of a restore step so that its remedy can be followed during a restore.
fn step_error(error: ApiError) -> ApiError {
    match error.code {
        _ if error == restoring() => {
            ApiError::new(ErrorCode::PreconditionFailed, "a restore of another backup is in progress").with_remedy(
                "Repeat that restore, or that import with --space native --replace. To abandon it, run: \
                     maree-db-cli restore --abandon",
            )
        }
        _ if crate::router::is_low_disk(&error) => error.with_remedy("Grow the volumes, and run the restore again."),
        ErrorCode::QuotaExceeded => error.with_remedy("Raise storage.quota_bytes on all nodes, and restart them."),
        _ => error,
    }
}
