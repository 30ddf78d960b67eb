//! Serves gatewayd's local queries, which cover everything except key reads: changes, leases, due expirations and
//! backup pages.

use super::Store;
use crate::state::error::StoreError;
use crate::state::keys::{self, KEY_BYTES_MAX};
use crate::state::read::changes;
use crate::state::read::query::{self, Limits, View};
use crate::state::records::{self, Lease};
use crate::state::replica::{Replica, check_length};
use crate::state::tree::after_prefix;
use bytes::Bytes;
use mareedb_ipc::wire::lasting::command::{PARTITION_LEVEL, WATCH_LEVEL};
use mareedb_ipc::wire::lasting::forwarded::ReadError;
use mareedb_ipc::wire::lasting::inquiry::{Answer, Inquiry, InquiryError, LeaseStatus, Question, ReplicaStatus};
use std::ops::Bound;

/// Maximum size of a response with more than one item.
const ANSWER_BYTES_MAX: usize = 1 << 20;
/// Maximum fixed overhead of a lease or key in a response.
const NUMBERS_BYTES: usize = 32;
/// Maximum number of a lease's items per response. Each item is read with its value.
const LEASE_ITEMS_MAX: usize = 256;

impl Store {
    /// Executes a local query, limiting the response to fit a message of `message_bytes`. Returns
    /// [`ReadError::NotApplied`] instead of waiting if the index is not applied yet.
    ///
    /// # Errors
    /// See [`InquiryError`].
    pub fn inquire(&self, inquiry: &Inquiry, message_bytes: usize) -> Result<Answer, InquiryError> {
        match inquiry.question {
            Question::Expiring => return Ok(self.expiring()),
            Question::KeepBackup { backup } => {
                self.keep_backup(backup);
                return Ok(Answer::Done);
            }
            _ => {}
        }
        // A backup's pin outlives a replica that has moved away.
        let pinned = || match &inquiry.question {
            Question::Backup { moment, .. } => Some(self.use_snapshot(moment.pin).ok()?.replica.clone()),
            _ => None,
        };
        let replica = match self.replica(inquiry.group) {
            // A replica that has moved back is initially empty.
            Ok(replica) if replica.applied().last_applied.is_some() => Some(replica),
            other => pinned().or(other.ok()),
        };
        let replica =
            replica.filter(|replica| replica.group == inquiry.group).ok_or(ReadError::NoReplica(inquiry.group))?;
        if let Some(damage) = self.damage() {
            return Err(ReadError::Storage(damage.to_string()).into());
        }
        let answer = self.answer(&replica, inquiry, ANSWER_BYTES_MAX.min(message_bytes / 2));
        self.keep_damage(self.contain(&replica, answer)).unwrap_or_else(|error| match error {
            StoreError::Quarantined(cause) => Err(InquiryError::Quarantined(cause)),
            error => Err(ReadError::Storage(error.to_string()).into()),
        })
    }

    fn expiring(&self) -> Answer {
        let replicas = self.all_replicas().into_iter();
        let expiring = replicas.filter(|replica| {
            !replica.standing.is_quarantined()
                && (replica.with_state(|state| state.extension.due_pairs + state.extension.leases > 0)
                    || replica.awaits_history())
        });
        // Omit the prefixes: the caller does not need them, and there may be a thousand groups.
        let status =
            |replica: &Replica| Some(ReplicaStatus { retained: Vec::new(), ..status(replica, &replica.view(0).ok()?) });
        Answer::Expiring(expiring.filter_map(|replica| Some((replica.group, status(&replica)?))).collect())
    }

    /// Executes a local query on one replica. The inner error is a rejection of the query.
    fn answer(
        &self,
        replica: &Replica,
        inquiry: &Inquiry,
        bytes_max: usize,
    ) -> Result<Result<Answer, InquiryError>, StoreError> {
        replica.standing.check()?;
        // Read the level before pinning, so that the pinned tree is known to record changes.
        let has_changes = replica.level() >= WATCH_LEVEL;
        let view = match replica.view(inquiry.min_index) {
            Ok(view) => view,
            Err(refused) => return Ok(Err(refused.into())),
        };
        let fits = view.check_range(|range| match &inquiry.question {
            Question::Versions { key, .. } => range.contains(key),
            // A backup uses the range that the partition had when it was pinned.
            Question::Backup { .. } => true,
            _ => inquiry.epoch == 0 || inquiry.epoch == range.epoch,
        });
        // A replica that has not applied a split yet does not know the new epoch.
        let is_behind = view.state.range.is_none() && inquiry.epoch > replica.range.epoch;
        if let Err(elsewhere) = fits.and(if is_behind { Err(ReadError::NotApplied) } else { Ok(()) }) {
            return Ok(Err(elsewhere.into()));
        }
        Ok(match &inquiry.question {
            Question::Expiring | Question::KeepBackup { .. } => Ok(Answer::Done),
            Question::Status => Ok(Answer::Status(status(replica, &view))),
            Question::PartitionLevelSince => Ok(Answer::PartitionLevelSince(
                replica.with_state(|state| (state.level >= PARTITION_LEVEL).then_some(state.partition.since)),
            )),
            _ if view.state.is_restoring => Err(ReadError::Restoring.into()),
            Question::Changes(_) if !has_changes => Err(ReadError::NotApplied.into()),
            Question::Changes(question) => {
                let rebuild = replica.standing.get().rebuilt.map(|rebuilt| rebuilt.suspect);
                changes::page(&view, question, bytes_max, rebuild)?.map(Answer::Changes).map_err(InquiryError::from)
            }
            Question::Versions { key, before, limit } => match check_length(key.len(), KEY_BYTES_MAX) {
                Ok(()) => {
                    let (versions, more) = changes::of_key(&view, key, *before, *limit as usize, bytes_max)?;
                    Ok(Answer::Versions(versions, more))
                }
                Err(refused) => Err(refused.into()),
            },
            Question::Leases { from, limit } => Ok(leases(
                &view,
                *from,
                (*limit as usize).min(bytes_max / (NUMBERS_BYTES + mareedb_config::bounds::USER_BYTES_MAX)),
            )?),
            Question::LeaseKeys { lease, limit } => Ok(lease_keys(&view, *lease, *limit as usize, bytes_max)?),
            Question::LeaseItems { lease, from } => match check_length(from.len(), KEY_BYTES_MAX + 1) {
                Ok(()) => Ok(lease_items(&view, *lease, from, bytes_max)?),
                Err(refused) => Err(refused.into()),
            },
            Question::BeginBackup => Ok(Answer::BeginBackup(self.begin_backup(inquiry.group)?)),
            Question::PinBackup { backup, revision } => {
                self.pin_backup(inquiry, *backup, *revision)?.map(Answer::BeginBackup).map_err(InquiryError::from)
            }
            Question::Backup { moment, cursor } => {
                self.read_backup(replica, (&view, inquiry.epoch), moment, cursor, bytes_max)?
            }
        })
    }
}

fn status(replica: &Replica, view: &View) -> ReplicaStatus {
    let awaits_history = replica.awaits_history();
    replica.with_state(|state| {
        let extension = &state.extension;
        let retained = extension.retained.iter();
        ReplicaStatus {
            level: state.level,
            revision: state.clock,
            clock_ms: extension.clock_ms,
            due_ms: (extension.due_pairs > 0)
                .then_some(extension.due_ms)
                .or(awaits_history.then_some(extension.clock_ms + state.rules.history_ms)),
            leases: extension.leases,
            is_restoring: extension.is_restoring(),
            oldest: view.state.oldest,
            retained: retained.map(|it| (it.prefix.clone(), it.history_ms, view.oldest_of(&it.prefix).0)).collect(),
        }
    })
}

fn leases(view: &View, from: u64, limit: usize) -> Result<Answer, StoreError> {
    let mut found = Vec::new();
    for pair in view.pin.range(Bound::Included(keys::lease(from)), after_prefix(b"l")) {
        if found.len() >= limit {
            break;
        }
        let (key, value) = pair?;
        let id = keys::parse_lease(&key).ok_or_else(|| StoreError::Damaged("invalid lease key".into()))?;
        let Lease { ttl_ms, unix_ms, has_expired, by, .. } = records::read(&value)?;
        if has_expired.is_none() {
            found.push(LeaseStatus { id, ttl_ms, unix_ms, by });
        }
    }
    Ok(Answer::Leases(found))
}

/// Returns a lease's keys in this partition, starting at `from`.
fn keys_of_lease<'a>(
    view: &'a View,
    lease: u64,
    from: &[u8],
) -> impl Iterator<Item = Result<Bytes, StoreError>> + use<'a> {
    let pairs = view.pin.range(Bound::Included(keys::leased(lease, from)), after_prefix(&keys::leased(lease, b"")));
    let all = pairs.map(|pair| {
        let (pair, _) = pair?;
        let key = keys::parse_leased(&pair).ok_or_else(|| StoreError::Damaged("invalid key in the lease index".into()))?;
        Ok(Bytes::copy_from_slice(key))
    });
    all.filter(|key| key.as_ref().map_or(true, |key: &Bytes| view.check_range(|range| range.contains(key)).is_ok()))
}

fn lease_keys(view: &View, lease: u64, limit: usize, bytes_max: usize) -> Result<Answer, StoreError> {
    let (mut found, mut bytes) = (Vec::new(), 0);
    for key in keys_of_lease(view, lease, b"") {
        let key = key?;
        bytes += key.len() + NUMBERS_BYTES;
        if found.len() >= limit || bytes > bytes_max {
            return Ok(Answer::LeaseKeys(found, true));
        }
        found.push(key);
    }
    Ok(Answer::LeaseKeys(found, false))
}

fn lease_items(view: &View, lease: u64, from: &[u8], bytes_max: usize) -> Result<Answer, StoreError> {
    let items = keys_of_lease(view, lease, from);
    let items = items.filter_map(|key| key.and_then(|key| query::get(&view.pin, &key, None)).transpose());
    let limits = Limits { items: LEASE_ITEMS_MAX, bytes: bytes_max / 2, keys_only: true };
    query::page(items, &limits).map(|(items, more)| Answer::LeaseItems(items, more))
}
