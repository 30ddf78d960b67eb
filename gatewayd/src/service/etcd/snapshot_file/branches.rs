//! Sends the branches above the keys, which list the leaves in the order of their revisions.

use super::disk_sort::DiskSort;
use super::leaves::{Leaf, Lowest, Survey, Totals};
use super::output::Output;
use crate::bolt::Tree;
use crate::limits::memory::Reservation;
use crate::service::etcd::EtcdError;
use crate::service::etcd::replica_keys::ReplicaKeys;
use std::fs::File;
use std::io;
use std::sync::Arc;
use tokio::sync::{Mutex, OwnedMutexGuard};
use tonic::Code;

/// The number of leaves whose branches make one part of the file.
const LEAVES_PER_PART: usize = 16_384;

/// A sort with the memory that is reserved for it.
type Sorting = (DiskSort, Reservation);

/// Runs a step on another thread, which keeps the file and the memory even if the call is cancelled.
async fn offload<T: Send + 'static>(
    mut sorting: Sorting,
    step: fn(&mut DiskSort) -> io::Result<T>,
) -> io::Result<(Sorting, T)> {
    let work = move || step(&mut sorting.0).map(|result| (sorting, result));
    tokio::task::spawn_blocking(work).await.expect("a panic terminates the process")
}

/// The branches of one snapshot.
pub(super) struct Branches<'a> {
    pub(super) keys: &'a ReplicaKeys,
    pub(super) totals: Totals,
    /// The page at which the leaves start.
    pub(super) first_page: u64,
    pub(super) tree: &'a mut Tree,
    pub(super) output: &'a mut Output,
}

impl Branches<'_> {
    /// Sorts the leaves in `scratch` if they do not fit in memory, unless it is in use or cannot be written.
    pub(super) async fn send(mut self, scratch: Option<Arc<Mutex<File>>>) -> Result<(), EtcdError> {
        let capacity = self.output.router.memory.sizes.sort / size_of::<Leaf>();
        let file = scratch.filter(|_| self.totals.keys > capacity as u64).and_then(|it| it.try_lock_owned().ok());
        if let Some(file) = file {
            match self.write_runs(file, capacity).await? {
                Ok(sorting) => return self.send_merged(sorting).await,
                Err(error) => tracing::warn!(%error, "cannot sort an etcd snapshot on disk, so it will take longer"),
            }
        }
        self.send_in_passes(capacity).await
    }

    /// Writes all leaves to the file in one pass over the keys.
    async fn write_runs(
        &mut self,
        file: OwnedMutexGuard<File>,
        capacity: usize,
    ) -> Result<io::Result<Sorting>, EtcdError> {
        tracing::info!(keys = self.totals.keys, "sorting an etcd snapshot on disk");
        let memory = self.output.router.memory.sort(capacity * size_of::<Leaf>()).await;
        let (mut sorting, mut survey) =
            ((DiskSort::new(file, capacity), memory), Survey::new(self.keys, self.first_page));
        while survey.advance(|leaf| sorting.0.push(leaf)).await? {
            sorting = match offload(sorting, DiskSort::spill).await {
                Ok((sorting, ())) => sorting,
                Err(error) => return Ok(Err(error)),
            };
        }
        survey.totals.check(self.totals)?;
        Ok(offload(sorting, DiskSort::seal).await.map(|(sorting, ())| sorting))
    }

    async fn send_merged(&mut self, mut sorting: Sorting) -> Result<(), EtcdError> {
        let unreadable = |error: io::Error| {
            EtcdError::Other(
                Code::Unavailable,
                format!("cannot read the node's temporary file: {error}; save it again"),
            )
        };
        loop {
            let part: Vec<Leaf>;
            (sorting, part) = offload(sorting, |sort| sort.take(LEAVES_PER_PART)).await.map_err(unreadable)?;
            if part.is_empty() {
                return Ok(());
            }
            self.send_part(&part).await?;
        }
    }

    /// Each pass over the keys finds as many of the next leaves as fit in memory.
    async fn send_in_passes(&mut self, capacity: usize) -> Result<(), EtcdError> {
        let (mut left, mut after) = (self.totals.keys, None);
        while left > 0 {
            let count = capacity.min(usize::try_from(left).unwrap_or(usize::MAX));
            let memory = self.output.router.memory.sort(count * size_of::<Leaf>()).await;
            let mut lowest = Lowest::new(count, after);
            Survey::new(self.keys, self.first_page).finish(|leaf| lowest.offer(leaf)).await?.check(self.totals)?;
            let sorted = tokio::task::spawn_blocking(move || (lowest.into_sorted(), memory));
            let (sorted, _memory) = sorted.await.expect("a panic terminates the process");
            for part in sorted.chunks(LEAVES_PER_PART) {
                self.send_part(part).await?;
            }
            (left, after) = (left - count as u64, sorted.last().copied());
        }
        Ok(())
    }

    async fn send_part(&mut self, leaves: &[Leaf]) -> Result<(), EtcdError> {
        let frame = self.output.frame().await;
        for leaf in leaves {
            self.tree.add(&mut self.output.writer, leaf.key(), leaf.page);
        }
        self.output.send(frame).await
    }
}
