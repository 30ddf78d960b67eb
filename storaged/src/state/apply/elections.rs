//! Records the winner, time and cause of a group's last [`ELECTIONS_MAX`] elections.

use super::ApplyContext;
use super::batch::Batch;
use crate::state::error::StoreError;
use crate::state::tree::{Pin, after_prefix};
use crate::state::{keys, records};
use mareedb_ipc::wire::stable::command::{Cause, Election};
use mareedb_ipc::wire::{NodeId, Revision};
use std::ops::Bound;

/// Maximum number of stored elections. Older ones are removed.
pub(crate) const ELECTIONS_MAX: u64 = 1_000;

/// Records the election announced by a `Lead` command. Only the first in a term counts, because a leader logs another
/// one when its settings change.
pub(super) fn record(batch: &mut Batch, node: NodeId, cause: Cause, context: &ApplyContext) -> Result<(), StoreError> {
    if batch.state.elected_term >= context.term {
        return Ok(());
    }
    batch.state.elected_term = context.term;
    let election = Election { term: context.term, node, cause };
    let mut at = context.revision;
    if batch.state.uses_tickets() {
        // This entry has no revision, and the previous leader's clock may have been ahead.
        let later = batch.range(keys::election(at), after_prefix(b"v"), usize::MAX)?.pop();
        at = later.and_then(|(key, _)| keys::parse_election(&key)).map_or(at, Revision::next);
    }
    batch.put(keys::election(at), &election)?;
    batch.state.elections += 1;
    if batch.state.elections > ELECTIONS_MAX {
        let oldest = batch.range(b"v".to_vec(), after_prefix(b"v"), 1)?;
        for (key, _) in oldest {
            batch.remove(key)?;
            batch.state.elections -= 1;
        }
    }
    Ok(())
}

/// Returns the stored elections with their revisions, newest first.
pub(crate) fn read_all(pin: &Pin) -> Result<Vec<(Revision, Election)>, StoreError> {
    let mut elections = Vec::new();
    for pair in pin.range(Bound::Included(b"v".to_vec()), after_prefix(b"v")) {
        let (key, value) = pair?;
        let at = keys::parse_election(&key).ok_or_else(|| StoreError::Damaged("invalid election key".into()))?;
        elections.push((at, records::read(&value)?));
    }
    elections.reverse();
    Ok(elections)
}
