//! Defines which key-value pairs the state digest covers, and how each is hashed.

/// Keyspaces whose content replicas must agree on (DET-1). History and garbage differ by when they are collected, and expiry keys follow
/// from the idempotency keys.
pub(crate) fn is_in_digest(key: &[u8]) -> bool {
    matches!(key.first(), Some(b'd' | b'i' | b'k' | b'l' | b'o' | b'r' | b'v' | b'x'))
}

/// The hash that a pair adds to the digest: XXH3 of the key's length, key and value.
pub(crate) fn pair_hash(key: &[u8], value: &[u8]) -> u128 {
    /// Hashing such pairs in one piece takes a fifth of the time.
    const SHORT: usize = 512;
    let len = (key.len() as u64).to_le_bytes();
    let mut bytes = [0; SHORT];
    let (value_at, end) = (8 + key.len(), 8 + key.len() + value.len());
    if end <= SHORT {
        bytes[..8].copy_from_slice(&len);
        bytes[8..value_at].copy_from_slice(key);
        bytes[value_at..end].copy_from_slice(value);
        return xxhash_rust::xxh3::xxh3_128(&bytes[..end]);
    }
    let mut hasher = xxhash_rust::xxh3::Xxh3::new();
    hasher.update(&len);
    hasher.update(key);
    hasher.update(value);
    hasher.digest128()
}
