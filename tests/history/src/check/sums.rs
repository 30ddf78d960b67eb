//! Running sums of amounts over time.

/// Prefix sums of timestamped amounts.
pub(super) struct Sums {
    /// Times in ascending order, each with the sum of all amounts up to and including that time.
    steps: Vec<(u64, i128)>,
}

impl Sums {
    /// Builds the sums from (time, amount) pairs in any order.
    pub(super) fn new(mut amounts: Vec<(u64, i128)>) -> Sums {
        amounts.sort_unstable();
        let mut sum = 0;
        for (_, amount) in &mut amounts {
            sum += *amount;
            *amount = sum;
        }
        Sums { steps: amounts }
    }

    /// Returns the sum of all amounts before `time`.
    pub(super) fn before(&self, time: u64) -> i128 {
        self.at(self.steps.partition_point(|&(at, _)| at < time))
    }

    /// Returns the sum of all amounts up to and including `time`.
    pub(super) fn until(&self, time: u64) -> i128 {
        self.at(self.steps.partition_point(|&(at, _)| at <= time))
    }

    fn at(&self, count: usize) -> i128 {
        match count.checked_sub(1) {
            Some(last) => self.steps[last].1,
            None => 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Sums;

    #[test]
    fn until_is_inclusive_and_before_is_exclusive() {
        let sums = Sums::new(vec![(20, 5), (10, 1), (20, 2)]);
        assert_eq!((sums.before(10), sums.until(10)), (0, 1));
        assert_eq!((sums.before(20), sums.until(20)), (1, 8));
        assert_eq!((sums.before(99), sums.until(0)), (8, 0));
    }
}
