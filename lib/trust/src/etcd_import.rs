//! The checksum with which an import compares the keys of its source with those that a cluster has stored.
//!
//! The checksum of a set of keys is the wrapping sum of theirs, so both sides can update it with each change.

use crate::hash::sha256;

/// Returns the checksum of an etcd key. `numbers` are its create revision, mod revision, version and lease id.
pub fn key_checksum(key: &[u8], value: &[u8], numbers: [u64; 4]) -> u128 {
    let (length, numbers) = ((key.len() as u64).to_be_bytes(), numbers.map(u64::to_be_bytes));
    let hash = sha256(&[numbers.as_flattened(), &length, key, value]);
    u128::from_be_bytes(std::array::from_fn(|at| hash[at]))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Replicas store the sum, so the function must not change.
    #[test]
    fn checksum_is_stable() {
        assert_eq!(key_checksum(b"k", b"v", [1, 2, 3, 4]), 0x56c449f7be8ad591ab759b19cbaf277c);
    }
}
