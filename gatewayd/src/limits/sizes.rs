//! Applies the limits on the length of a key and on the number of items in a page.

use mareedb_api::{ApiError, ErrorCode};
use std::fmt::Arguments;

pub(crate) fn check_length(field: Arguments<'_>, key: &[u8], max: u64) -> Result<(), ApiError> {
    if key.len() as u64 <= max {
        return Ok(());
    }
    Err(ApiError::new(ErrorCode::KeyTooLarge, format!("{field} is {} bytes long; the limit is {max}", key.len())))
}

pub(crate) fn page_size(limit: u64, max: u64) -> u32 {
    let items = if limit == 0 { max } else { limit.min(max) };
    u32::try_from(items).unwrap_or(u32::MAX)
}
