//! Sorts more leaves than fit in memory, by writing sorted runs to a file and merging them.

use super::leaves::Leaf;
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use tokio::sync::OwnedMutexGuard;
use xxhash_rust::xxh3::xxh3_64;

const LEAF_BYTES: usize = 16;
/// Maximum number of leaves in one read or write.
const CHUNK_LEAVES_MAX: usize = 4_096;

fn encode(leaf: Leaf) -> [u8; LEAF_BYTES] {
    (u128::from(leaf.revision) << 64 | u128::from(leaf.page)).to_le_bytes()
}

fn decode(bytes: [u8; LEAF_BYTES]) -> Leaf {
    let (halves, _) = bytes.as_chunks::<8>();
    Leaf { page: u64::from_le_bytes(halves[0]), revision: u64::from_le_bytes(halves[1]) }
}

/// A sorted part of the file.
struct Run {
    /// The bytes that have not been read yet.
    unread: Range<u64>,
    buffered: std::vec::IntoIter<Leaf>,
}

/// One sort. Its methods block, except for [`DiskSort::push`].
pub(super) struct DiskSort {
    file: OwnedMutexGuard<File>,
    /// The number of leaves that may be in memory.
    capacity: usize,
    unsorted: Vec<Leaf>,
    runs: Vec<Run>,
    /// The lowest remaining leaf of each run, with the index of that run.
    heads: BinaryHeap<Reverse<(Leaf, usize)>>,
    /// The sum of the hashes of the leaves that have been written and not returned yet.
    checksum: u64,
}

impl DiskSort {
    pub(super) fn new(file: OwnedMutexGuard<File>, capacity: usize) -> DiskSort {
        let unsorted = Vec::with_capacity(capacity);
        DiskSort { file, capacity, unsorted, runs: Vec::new(), heads: BinaryHeap::new(), checksum: 0 }
    }

    pub(super) fn push(&mut self, leaf: Leaf) {
        self.unsorted.push(leaf);
    }

    /// Writes a run once half of the memory is in use. The other half is room for the next page of keys.
    pub(super) fn spill(&mut self) -> io::Result<()> {
        if self.unsorted.len() >= self.capacity / 2 { self.write_run() } else { Ok(()) }
    }

    fn write_run(&mut self) -> io::Result<()> {
        self.unsorted.sort_unstable();
        let start = self.runs.last().map_or(0, |run| run.unread.end);
        let mut end = start;
        for chunk in self.unsorted.chunks(CHUNK_LEAVES_MAX) {
            let encoded = Vec::from_iter(chunk.iter().copied().map(encode));
            self.checksum = encoded.iter().fold(self.checksum, |sum, leaf| sum.wrapping_add(xxh3_64(leaf)));
            self.file.write_all_at(encoded.as_flattened(), end)?;
            end += encoded.as_flattened().len() as u64;
        }
        self.runs.push(Run { unread: start..end, buffered: Vec::new().into_iter() });
        self.unsorted.clear();
        Ok(())
    }

    /// Writes the last run, and starts to merge.
    pub(super) fn seal(&mut self) -> io::Result<()> {
        self.write_run()?;
        self.unsorted = Vec::new();
        (0..self.runs.len()).try_for_each(|index| self.advance(index))
    }

    /// Moves the next leaf of a run to `heads`.
    fn advance(&mut self, index: usize) -> io::Result<()> {
        let chunk_leaves = (self.capacity / 2 / self.runs.len()).clamp(1, CHUNK_LEAVES_MAX);
        let run = &mut self.runs[index];
        if run.buffered.as_slice().is_empty() {
            let left = usize::try_from(run.unread.end - run.unread.start).unwrap_or(usize::MAX) / LEAF_BYTES;
            let mut encoded = vec![[0; LEAF_BYTES]; left.min(chunk_leaves)];
            self.file.read_exact_at(encoded.as_flattened_mut(), run.unread.start)?;
            run.unread.start += encoded.as_flattened().len() as u64;
            run.buffered = Vec::from_iter(encoded.into_iter().map(decode)).into_iter();
        }
        self.heads.extend(run.buffered.next().map(|leaf| Reverse((leaf, index))));
        Ok(())
    }

    /// Returns up to `count` of the next leaves. ETCD-30: it fails before the last ones if the file has changed.
    pub(super) fn take(&mut self, count: usize) -> io::Result<Vec<Leaf>> {
        let mut leaves = Vec::new();
        while leaves.len() < count
            && let Some(Reverse((leaf, index))) = self.heads.pop()
        {
            self.checksum = self.checksum.wrapping_sub(xxh3_64(&encode(leaf)));
            leaves.push(leaf);
            self.advance(index)?;
        }
        if self.heads.is_empty() && self.checksum != 0 {
            return Err(io::Error::other("the file has returned other data than was written"));
        }
        Ok(leaves)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::sys::memfd::{MFdFlags, memfd_create};
    use std::sync::Arc;
    use tokio::sync::Mutex;

    #[test]
    fn leaves_are_sorted_in_any_memory_and_damage_is_detected() {
        let file = File::from(memfd_create(c"scratch", MFdFlags::MFD_CLOEXEC).unwrap());
        let (other_handle, file) = (file.try_clone().unwrap(), Arc::new(Mutex::new(file)));
        let leaves = Vec::from_iter((0..10_000).map(|page| Leaf { revision: page * 7_919 % 1_009, page }));
        let mut expected = leaves.clone();
        expected.sort_by_key(|leaf| leaf.key());
        for (capacity, is_damaged) in [(2, false), (300, false), (30_000, false), (300, true)] {
            let mut sort = DiskSort::new(file.clone().try_lock_owned().unwrap(), capacity);
            for leaf in &leaves {
                sort.push(*leaf);
                sort.spill().unwrap();
                assert!(sort.unsorted.len() <= capacity);
            }
            if is_damaged {
                other_handle.write_all_at(&[0xff], 5).unwrap();
            }
            sort.seal().unwrap();
            let parts: io::Result<Vec<_>> = (0..11).map(|_| sort.take(999)).collect();
            assert!(parts.ok().map(|parts| parts.concat()) == (!is_damaged).then(|| expected.clone()), "{capacity}");
        }
    }
}
