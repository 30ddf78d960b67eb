//! Upper and lower bounds of settings, which the code behind them needs. The daemons use the same constants, so that none refuses
//! what a configuration allows.
//!
//! The bounds under which storaged applies an entry (keys, values, outcomes, idempotency keys) are part of the log's format: with
//! another number, a node would get another outcome from the same entry (DET-1).

/// The longest key: the state machine's storage engine takes no longer one after escaping.
pub const KEY_BYTES_MAX: usize = 32_000;
/// The largest value.
pub const VALUE_BYTES_MAX: usize = 8 << 20;
/// The largest request, all keys and values together: a frame between nodes has to carry it with its headers.
pub const REQUEST_BYTES_MAX: usize = 7 << 20;
/// The longest idempotency key.
pub const IDEMPOTENCY_KEY_BYTES_MAX: usize = 255;
/// The largest outcome of a transaction: a value of the default `limits.value_bytes_max` with its key. It is stored, sent over
/// rings, and a pair of a snapshot.
pub const OUTCOME_BYTES_MAX: usize = 1600 << 10;
/// The largest batch of log entries; a larger entry is a batch of its own.
pub const BATCH_BYTES_MAX: usize = 1 << 20;
/// The smallest ring of a node. Tests use smaller ones, but a node would wait for room all the time.
pub const RING_BYTES_MIN: u64 = 1 << 20;
/// The largest ring.
pub const RING_BYTES_MAX: u64 = 4 << 30;
/// The fewest validators in BFT mode: two of them may lie.
pub const BFT_VALIDATORS_MIN: usize = 7;
/// The largest `cluster.max_clock_offset_ms` in BFT mode. TTLs last twice as much longer there.
pub const BFT_CLOCK_OFFSET_MS_MAX: u64 = 1_000;
/// The most members in BFT mode: each sends its votes to each.
pub const BFT_VALIDATORS_MAX: usize = 64;
/// The shortest TTL of a key or a lease.
pub const TTL_MS_MIN: u64 = 100;
/// The longest TTL, and the longest history of a prefix: ten years.
pub const TTL_MS_MAX: u64 = 3_650 * 86_400_000;
/// The largest key and value, together, that a key has written when it ends. Each of its versions and items carries them.
pub const ON_EXPIRY_BYTES_MAX: usize = 16 << 10;
/// Bytes of the name of a user or a role.
pub const USER_BYTES_MAX: usize = 64;
