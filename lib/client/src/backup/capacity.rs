//! Asks the cluster whether an import fits into its quota and onto its disks.

use crate::{Client, Error, ErrorCode, Repeat, call, v1};
use bytes::Bytes;

/// The size from which a value is stored outside the tables.
const LARGE_VALUE_BYTES: usize = 4 << 10;

/// Adds a key to the totals of its range.
pub(super) fn count(addition: &mut v1::Addition, key: &[u8], value: &[u8]) {
    let bytes = (key.len() + value.len()) as u64;
    addition.keys += 1;
    addition.bytes += bytes;
    addition.small_bytes += if value.len() < LARGE_VALUE_BYTES { bytes } else { 0 };
}

/// What an import writes to each range of the native keys.
#[derive(Clone, Debug)]
pub struct Additions {
    /// The ranges in key order, each with the size of the keys and values that are overwritten in it.
    ranges: Vec<(v1::Addition, u64)>,
}

impl Additions {
    pub(super) fn new(starts: impl IntoIterator<Item = Bytes>) -> Additions {
        Additions {
            ranges: starts.into_iter().map(|start| (v1::Addition { start, ..Default::default() }, 0)).collect(),
        }
    }

    /// Counts the next key, which takes the place of `overwritten_bytes` of keys and values.
    pub fn add(&mut self, key: &[u8], value: &[u8], overwritten_bytes: u64) {
        let upto = self.ranges.partition_point(|(it, _)| it.start <= key);
        // The caller may not write a key before the first range.
        let Some((addition, overwritten)) = self.ranges[..upto].last_mut() else { return };
        count(addition, key, value);
        *overwritten += overwritten_bytes;
        addition.growth_bytes = addition.growth_bytes.max(addition.bytes.saturating_sub(*overwritten));
    }

    /// Returns the totals for the best case, in which the import overwrites all that the ranges contain.
    #[must_use]
    pub fn at_best(&self) -> Additions {
        let best =
            |(it, overwritten): &(v1::Addition, u64)| (v1::Addition { growth_bytes: 0, ..it.clone() }, *overwritten);
        Additions { ranges: self.ranges.iter().map(best).collect() }
    }

    /// Returns the totals of all ranges, because a replacement also frees the space of those that it leaves empty.
    pub(super) fn into_replacement(self) -> impl Iterator<Item = v1::Addition> {
        self.ranges.into_iter().map(|(it, _)| it)
    }

    fn to_messages(&self) -> Vec<v1::Addition> {
        self.ranges.iter().filter(|(it, _)| it.bytes > 0).map(|(it, _)| it.clone()).collect()
    }
}

impl Client {
    /// Returns `None` if the node is of release 0.4.0, which cannot make the check.
    pub(super) async fn check_import(
        &self,
        additions: Vec<v1::Addition>,
        replace: bool,
    ) -> Result<Option<v1::CheckImportResponse>, Error> {
        let request = v1::CheckImportRequest { additions, replace, timeout_ms: 0 };
        match call!(self.connection, Repeat::Read, backups.check_import(request)).await {
            Err(error) if error.code() == Some(ErrorCode::Unsupported) => Ok(None),
            response => response.map(Some),
        }
    }

    /// Returns empty totals for [`Client::check_additions`], or `None` if the node cannot make that check.
    ///
    /// # Errors
    /// Returns an [`Error`] if the request fails.
    pub async fn new_additions(&self) -> Result<Option<Additions>, Error> {
        Ok(self.check_import(Vec::new(), false).await?.map(|response| Additions::new(response.starts)))
    }

    /// Checks that the cluster has room for these writes, without changing anything.
    ///
    /// # Errors
    /// Returns `QUOTA_EXCEEDED` if the quota or the disks are too small, or another [`Error`] if the request fails.
    pub async fn check_additions(&self, additions: &Additions) -> Result<(), Error> {
        self.check_import(additions.to_messages(), false).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_growth_of_a_range_is_its_peak() {
        let mut additions = Additions::new(["b", "m", "x"].map(Bytes::from));
        for (key, value_bytes, overwritten) in [("a", 9, 0), ("b", 99, 30), ("c", 0, 61), ("m", 4_999, 6_000)] {
            additions.add(key.as_bytes(), &vec![0; value_bytes], overwritten);
        }
        let totals =
            additions.to_messages().into_iter().map(|it| (it.start, it.bytes, it.small_bytes, it.growth_bytes));
        assert_eq!(Vec::from_iter(totals), [("b".into(), 101, 101, 70), ("m".into(), 5_000, 0, 0)]);
    }
}
