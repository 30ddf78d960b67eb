//! Completes the results of a write with the items that its outcome does not contain.

use super::EtcdError;
use super::read::{Earlier, Executed, ExecutedSteps, Filter, List, Scan, Snapshot, everything};
use bytes::Bytes;
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::selector::item_bytes;
use mareedb_ipc::wire::stable::etcd::{RESPONSE_BYTES_MAX, Rejection, Selected, Span, Step, StepResult};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The results of historical reads, by the indexes of their steps.
pub(super) type History = BTreeMap<usize, (Selected, List)>;

/// Executes the historical reads of all branches. A failure is recorded in its step, because it fails the transaction
/// only if that branch is taken.
pub(super) async fn read_history(snapshot: &mut Snapshot, steps: &mut [Step]) -> Result<History, EtcdError> {
    let (mut history, mut bytes) = (History::new(), 0);
    // For each enclosing transaction, the index of the step between its branches and the size of the reads before it.
    let mut branches = Vec::new();
    for (index, step) in steps.iter_mut().enumerate() {
        if let Step::If { skip, .. } = step {
            branches.push((index + *skip, bytes));
        } else if let Some((_, before)) = branches.pop_if(|(between, _)| *between == index) {
            bytes = before;
        }
        let Step::Historical { selection, revision } = step else { continue };
        let scan = Scan::new(&selection.span, Some((*revision)?));
        let read = async {
            let (selected, mut list) = snapshot.select(selection, Filter::of(selection), scan).await?;
            bytes += list.measure(snapshot, RESPONSE_BYTES_MAX - bytes).await?;
            Ok((selected, list))
        };
        match read.await {
            Ok(result) => drop(history.insert(index, result)),
            Err(EtcdError::Compacted) => *revision = Err(Rejection::Compacted),
            Err(EtcdError::FutureRevision) => *revision = Err(Rejection::FutureRevision),
            Err(EtcdError::ResponseTooLarge) => *revision = Err(Rejection::TooLarge),
            Err(error) => return Err(error),
        }
    }
    Ok(history)
}

fn count(result: &StepResult) -> u64 {
    match result {
        StepResult::If(_) => 0,
        StepResult::Keys(Selected { count, .. }) | StepResult::Deferred { changed: count } => *count,
    }
}

impl Executed {
    /// Returns whether the outcome of a write can be sent as it is.
    pub(super) fn is_small_outcome(&self) -> bool {
        let sizes = self.results.iter().map(|(_, result)| match result {
            StepResult::If(_) => Some(0),
            StepResult::Keys(selected) => Some(selected.items.iter().map(item_bytes).sum::<usize>()),
            StepResult::Deferred { .. } => None,
        });
        sizes.sum::<Option<usize>>().is_some_and(|bytes| self.snapshot.charge_small(bytes).is_ok())
    }

    /// Moves the items of a write into lists. Items for which there is no spare memory are dropped and read again from
    /// the history, like those that the outcome has deferred.
    pub(super) async fn complete(&mut self, steps: Vec<Step>, mut history: History) -> Result<(), EtcdError> {
        let executed = self.results.iter().map(|(index, _)| steps.get(*index).cloned());
        let executed = Arc::new(ExecutedSteps::new(executed.collect::<Option<_>>().ok_or(EtcdError::TimedOut)?));
        let has_changed =
            executed.steps.iter().zip(&self.results).any(|(step, (_, it))| step.is_write() && count(it) > 0);
        let before = Revision(self.revision.0 - u64::from(has_changed));
        self.snapshot.advance_to(self.revision);
        for (position, (index, result)) in self.results.iter_mut().enumerate() {
            let StepResult::Keys(selected) = result else { continue };
            let mut list = List::default();
            if let Some(read) = history.remove(index) {
                (*selected, list) = read;
            } else if !list.keep(&mut self.snapshot, std::mem::take(&mut selected.items), true) {
                *result = StepResult::Deferred { changed: selected.count };
                continue;
            }
            self.lists.push((position, list));
        }
        drop((steps, history));
        for (position, (_, result)) in self.results.iter_mut().enumerate() {
            let StepResult::Deferred { changed } = *result else { continue };
            let (selection, changed) = match &executed.steps[position] {
                Step::Range(selection) => ((**selection).clone(), None),
                Step::Put { key, .. } => (everything(Span::new(key.clone(), Bytes::new())), Some(changed)),
                Step::Delete { span, .. } => (everything(span.clone()), Some(changed)),
                _ => return Err(EtcdError::TimedOut),
            };
            self.snapshot.hold(Some(before));
            let earlier = Earlier { executed: executed.clone(), count: position };
            let scan = Scan::within_write(&selection.span, before, earlier);
            let (selected, list) = self.snapshot.select(&selection, Filter::of(&selection), scan).await?;
            *result = StepResult::Keys(Selected { count: changed.unwrap_or(selected.count), ..selected });
            self.lists.push((position, list));
        }
        self.lists.sort_unstable_by_key(|(position, _)| *position);
        Ok(())
    }
}
