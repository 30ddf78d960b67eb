//! Hashes many writes at once. A processor without SHA instructions takes eight in the time of two or three, one in each lane of AVX2.

use mareedb_trust::Hash;
use mareedb_trust::hash::sha256;
use mareedb_trust::leaf::Write;

/// Copies of writes that are to be hashed.
#[derive(Default)]
pub(in crate::state) struct Writes {
    /// What is hashed of each, one after the other.
    texts: Vec<u8>,
    ends: Vec<usize>,
}

impl Writes {
    /// With room for so many writes, whose keys and values have so many bytes in all.
    pub(in crate::state) fn with_capacity(writes: usize, bytes: usize) -> Writes {
        Writes { texts: Vec::with_capacity(bytes), ends: Vec::with_capacity(writes) }
    }

    pub(in crate::state) fn push(&mut self, write: Write<'_>) {
        self.texts.extend_from_slice(&write.header());
        self.texts.extend_from_slice(write.key);
        self.texts.extend_from_slice(write.value.unwrap_or_default());
        self.ends.push(self.texts.len());
    }

    pub(super) fn count(&self) -> usize {
        self.ends.len()
    }

    /// [`Write::hash`] of each.
    pub(in crate::state) fn hashes(&self) -> Vec<Hash> {
        let mut start = 0;
        let text = |end: &usize| &self.texts[std::mem::replace(&mut start, *end)..*end];
        let texts = self.ends.iter().map(text);
        #[cfg(target_arch = "x86_64")]
        if is_x86_feature_detected!("avx2") && !is_x86_feature_detected!("sha") {
            return avx2::hash_all(texts);
        }
        texts.map(|text| sha256(&[text])).collect()
    }
}

/// The crate is built for AVX2 alone: AVX-512 would lower the clock rate of just those processors that lack SHA instructions.
#[cfg(target_arch = "x86_64")]
mod avx2 {
    use super::{Hash, sha256};

    const LANES: usize = 8;
    /// The lanes together take as long as the longest text takes so many times alone.
    const LANES_COST: usize = 3;

    /// The processor must have AVX2.
    pub(super) fn hash_all<'a>(texts: impl Iterator<Item = &'a [u8]>) -> Vec<Hash> {
        let mut by_length: Vec<_> = texts.enumerate().collect();
        by_length.sort_unstable_by_key(|(_, text)| text.len());
        let mut hashes = vec![Hash::default(); by_length.len()];
        for group in by_length.rchunks(LANES) {
            let lengths = group.iter().map(|(_, text)| text.len());
            if lengths.clone().sum::<usize>() < LANES_COST * lengths.max().unwrap_or(0) {
                for (at, text) in group {
                    hashes[*at] = sha256(&[text]);
                }
                continue;
            }
            let lanes: [&[u8]; LANES] = std::array::from_fn(|lane| group[lane % group.len()].1);
            let mut hashed = [Hash::default(); LANES];
            tape_sha256::hash_many(&lanes[..group.len()], &mut hashed[..group.len()]);
            for ((at, _), hash) in group.iter().zip(hashed) {
                hashes[*at] = hash;
            }
        }
        hashes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::option;
    use proptest::prelude::*;

    proptest! {
        /// TL-1: replicas on different processors have the same chain.
        #[test]
        fn many_writes_have_the_hashes_of_single_ones(
            mut pairs in vec((vec(any::<u8>(), 0..80), option::of(vec(any::<u8>(), 0..300))), 0..30),
            same_length in option::of(0_usize..400),
        ) {
            let (mut writes, mut single) = (Writes::default(), Vec::new());
            for (key, value) in &mut pairs {
                if let Some(length) = same_length {
                    key.resize(length / 4, 1);
                    value.get_or_insert_default().resize(length, 2);
                }
                let write = Write { key, value: value.as_deref() };
                writes.push(write);
                single.push(write.hash());
            }
            prop_assert_eq!(&writes.hashes(), &single);
            // Also where this processor would not choose it.
            #[cfg(target_arch = "x86_64")]
            if is_x86_feature_detected!("avx2") {
                let starts = [0].iter().chain(&writes.ends);
                let texts = starts.zip(&writes.ends).map(|(start, end)| &writes.texts[*start..*end]);
                prop_assert_eq!(avx2::hash_all(texts), single);
            }
        }
    }
}
