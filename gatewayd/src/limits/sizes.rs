//! Applies the limits on the length of a key and on the number of items in a page.

use mareedb_api::{ApiError, ErrorCode};
use mareedb_config::Limits;
use mareedb_config::bounds::KEY_BYTES_MAX;
use std::fmt::Arguments;

pub(crate) fn check_length(field: Arguments<'_>, key: &[u8], max: u64) -> Result<(), ApiError> {
    if key.len() as u64 <= max {
        return Ok(());
    }
    Err(ApiError::new(ErrorCode::KeyTooLarge, format!("{field} is {} bytes long; the limit is {max}", key.len())))
}

/// Returns the maximum length of an etcd key that has the largest value. etcd has no such limit, so the setting applies
/// only if it was lowered.
pub(crate) fn etcd_key_bytes_max(limits: &Limits) -> u64 {
    if limits.key_bytes_max < Limits::default().key_bytes_max {
        return limits.key_bytes_max;
    }
    // A key and its value must fit in the rings together.
    limits.request_bytes_max.saturating_sub(limits.value_bytes_max).min(KEY_BYTES_MAX as u64)
}

pub(crate) fn page_size(limit: u64, max: u64) -> u32 {
    let items = if limit == 0 { max } else { limit.min(max) };
    u32::try_from(items).unwrap_or(u32::MAX)
}
