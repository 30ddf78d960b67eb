//! A seeded pseudo-random number generator (SplitMix64), whose output is identical on every machine and in every
//! version.

use std::ops::Range;

/// A stream of pseudo-random numbers.
#[derive(Clone, Debug)]
pub struct Random(u64);

impl Random {
    /// Creates the stream for a seed.
    pub fn new(seed: u64) -> Random {
        Random(seed)
    }

    /// Derives an independent stream from `purpose` and `number`. Consuming other forks does not affect it.
    pub fn fork(&self, purpose: &str, number: u64) -> Random {
        let mut state = self.0 ^ number.wrapping_mul(0xD6E8_FEB8_6659_FD93);
        for byte in purpose.bytes() {
            state = Random(state ^ u64::from(byte)).next_u64();
        }
        Random(state)
    }

    /// Creates one of several streams for a seed, selected by `purpose`.
    pub fn of(seed: u64, purpose: u64) -> Random {
        let mut random = Random(seed ^ purpose.wrapping_mul(0xA076_1D64_78BD_642F));
        random.next_u64();
        Random(random.next_u64())
    }

    /// Returns the next number.
    pub fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        mixed ^ (mixed >> 31)
    }

    /// Returns a number below `bound`, or 0 if `bound` is 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        // The modulo bias is negligible for tests.
        self.next_u64() % bound.max(1)
    }

    /// Returns a number in the half-open `range`.
    pub fn within(&mut self, range: Range<u64>) -> u64 {
        range.start + self.below(range.end - range.start)
    }

    /// Returns a number from `range.0` to `range.1` inclusive.
    pub fn between(&mut self, range: (u64, u64)) -> u64 {
        range.0 + self.below(range.1.saturating_sub(range.0) + 1)
    }

    /// Returns `true` with the given probability in percent.
    pub fn percent(&mut self, percent: u64) -> bool {
        self.below(100) < percent
    }

    /// Returns an index below `len`.
    pub fn index(&mut self, len: usize) -> usize {
        usize::try_from(self.below(len as u64)).expect("an index below len fits in a usize")
    }

    /// Picks an element of a slice.
    ///
    /// # Panics
    /// Panics if the slice is empty.
    pub fn pick<'a, T>(&mut self, of: &'a [T]) -> &'a T {
        &of[self.index(of.len())]
    }

    /// Returns `true` with the given probability in thousandths.
    pub fn chance(&mut self, per_mille: u64) -> bool {
        self.below(1000) < per_mille
    }

    /// Returns a duration from a shifted exponential distribution: at least 0.7 times `mean`, and 1.7 times `mean` on
    /// average.
    pub fn around(&mut self, mean: u64) -> u64 {
        let fraction = self.below(1 << 20) + 1;
        // Approximate -ln(fraction / 2^20) with integer arithmetic.
        let bits = u64::from(fraction.leading_zeros()) - 43;
        let low = (fraction << bits) & ((1 << 20) - 1);
        let milli = bits * 693 + (693 - low * 693 / (1 << 20));
        mean * milli / 1000
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forks_are_independent() {
        let mut root = Random::new(7);
        let before = root.fork("client", 1).next_u64();
        root.clone().next_u64();
        assert_eq!(root.fork("client", 1).next_u64(), before);
        assert_ne!(root.fork("client", 2).next_u64(), before);
        assert_ne!(root.fork("faults", 1).next_u64(), before);
        assert!((0..1000).all(|_| (3..=5).contains(&root.between((3, 5)))));
    }

    #[test]
    fn seed_and_purpose_determine_the_stream() {
        let take = |seed, purpose| {
            let mut random = Random::of(seed, purpose);
            [random.next_u64(), random.next_u64(), random.next_u64()]
        };
        assert_eq!(take(1, 0), take(1, 0));
        assert_ne!(take(1, 0), take(2, 0));
        assert_ne!(take(1, 0), take(1, 1));
    }

    #[test]
    fn around_has_the_documented_average() {
        let mut random = Random::of(7, 0);
        let sum: u64 = (0..100_000).map(|_| random.around(1000)).sum();
        let mean = sum / 100_000;
        assert!((1_600..1_800).contains(&mean), "{mean}");
    }
}
