//! Serves consensusd's queries about the holds of a partition and the decisions of the meta group (ADR 70).

use super::Store;
use crate::state::error::StoreError;
use crate::state::keys;
use crate::state::records;
use crate::state::tree::{Pin, after_prefix};
use mareedb_ipc::wire::stable::two_phase::{Decision, OpenHold};
use mareedb_ipc::wire::storage::HoldStatus;
use mareedb_ipc::wire::{GroupId, META_GROUP, Revision};
use std::ops::Bound;

/// The size after which a page of decisions ends.
const PAGE_BYTES: usize = if cfg!(test) { 32 } else { 256 << 10 };

/// Decisions with the partitions that they are for.
type Decisions = Vec<(GroupId, Decision)>;

impl Store {
    /// Summarizes a group's holds. A group without a replica has none.
    pub fn hold_status(&self, group: GroupId) -> HoldStatus {
        let Ok(replica) = self.replica(group) else { return HoldStatus::default() };
        replica.with_state(|state| HoldStatus {
            level: state.level,
            clock: state.clock,
            count: state.holds.by_id.len() as u64,
            earliest_deadline: state.holds.records().map(|(_, hold)| hold.deadline).min(),
            latest_deadline: state.holds.records().map(|(_, hold)| hold.deadline).max(),
        })
    }

    /// Lists a partition's holds, with the earliest deadline first.
    ///
    /// # Errors
    /// Returns an error if the replica does not exist or is in quarantine.
    pub fn open_holds(&self, group: GroupId) -> Result<Vec<OpenHold>, StoreError> {
        /// The length to which a key is cut, so that the response stays small.
        const KEY_BYTES_MAX: usize = 128;
        let replica = self.replica(group)?;
        replica.integrity.check()?;
        let holds = replica.with_state(|state| state.holds.clone());
        let open = holds.records().map(|(id, hold)| {
            let mut first_key = hold.footprint.used.0.first().map(|(start, _)| start.clone()).unwrap_or_default();
            first_key.truncate(KEY_BYTES_MAX);
            OpenHold { id, deadline: hold.deadline, first_key }
        });
        let mut open: Vec<_> = open.collect();
        open.sort_by_key(|hold| hold.deadline);
        Ok(open)
    }

    /// Returns the meta group's applied index, and the next page of the decisions that it stores at that index.
    ///
    /// # Errors
    /// Returns an error if the replica does not exist, is in quarantine or cannot be read.
    pub fn decisions(&self, after: Option<(GroupId, Revision)>) -> Result<(u64, Decisions), StoreError> {
        let replica = self.replica(META_GROUP)?;
        replica.integrity.check()?;
        let view = replica.view(0).map_err(|error| StoreError::Rejected(error.to_string()))?;
        let page = self.record_damage(self.quarantine_on_damage(&replica, decisions_after(&view.pin, after)))?;
        Ok((view.state.applied_index, page))
    }
}

fn decisions_after(pin: &Pin, after: Option<(GroupId, Revision)>) -> Result<Decisions, StoreError> {
    let (mut page, mut bytes) = (Vec::new(), 0);
    let after = after.unwrap_or((META_GROUP, Revision(0)));
    for pair in pin.range(Bound::Included(keys::delivered(after.0)), after_prefix(b"n")) {
        let (key, forgotten) = pair?;
        let group =
            keys::parse_delivered(&key).ok_or_else(|| StoreError::Damaged("invalid key of a delivery".into()))?;
        let (_, from) = after.max((group, records::read(&forgotten)?));
        let from = keys::decision(group, Revision(from.0.saturating_add(1)));
        for pair in pin.range(Bound::Included(from), Bound::Included(keys::decision(group, Revision(u64::MAX)))) {
            let (key, value) = pair?;
            page.push((group, records::read(&value)?));
            bytes += key.len() + value.len();
            if bytes >= PAGE_BYTES {
                return Ok(page);
            }
        }
    }
    Ok(page)
}
