//! Defines which key-value pairs the state digest covers, and how each is hashed.

/// Returns whether the key is in a keyspace that replicas must agree on (DET-1). History and garbage pairs depend on
/// when they are collected, and `e` pairs are derived from the idempotency keys.
pub(crate) fn is_in_digest(key: &[u8]) -> bool {
    matches!(key.first(), Some(b'd' | b'i'..=b'l' | b'n'..=b'r' | b'u'..=b'y'))
}

/// Returns a pair's contribution to the digest: the XXH3 of the key length, the key and the value.
pub(crate) fn pair_hash(key: &[u8], value: &[u8]) -> u128 {
    /// Pairs up to this size are hashed in one call, which is five times faster than streaming.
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
