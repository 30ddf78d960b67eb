//! Converts between public API messages and state machine messages.

use super::KvService;
use bytes::Bytes;
use mareedb_api::{ApiError, ErrorCode, v1};
use mareedb_config::bounds::{ON_EXPIRY_BYTES_MAX, TTL_MS_MAX, TTL_MS_MIN};
use mareedb_ipc::wire::stable::command::{Item, Op, OpResult, Order};
use mareedb_ipc::wire::stable::expiry::{ExpiryValue, KeyLifetime, OnExpiry};
use mareedb_ipc::wire::stable::local_query::Change;
use mareedb_planted::planted;
use std::fmt::Arguments;

/// The expiry settings that a request specifies for a key.
pub(crate) struct Lifetime {
    pub(crate) ttl_ms: u64,
    pub(crate) lease: u64,
    pub(crate) on_expiry: Option<v1::OnExpiry>,
}

/// Checks that a TTL is within the allowed range. `at` names the request in the error message.
pub(crate) fn check_ttl(at: Arguments<'_>, ttl_ms: u64) -> Result<(), ApiError> {
    if (TTL_MS_MIN..=TTL_MS_MAX).contains(&ttl_ms) {
        return Ok(());
    }
    Err(ApiError::bad_request(format!(
        "ttl_ms of {at} is {ttl_ms}, but must be between {TTL_MS_MIN} milliseconds and ten years"
    )))
}

/// Returns the lifetime of a key, or `None` if it does not expire. `has_expiry_action` is set if its expiry triggers a
/// write.
pub(super) fn life(
    at: Arguments<'_>,
    ttl_ms: u64,
    lease: u64,
    has_expiry_action: bool,
) -> Result<Option<KeyLifetime>, ApiError> {
    planted!(TtlShortened if ttl_ms > 0 && lease == 0 => return Ok(Some(KeyLifetime::Ttl(ttl_ms.min(100)))));
    match (ttl_ms, lease) {
        (0, 0) if has_expiry_action => {
            Err(ApiError::bad_request(format!("{at} specifies an action on expiry, which requires ttl_ms or lease")))
        }
        (0, 0) => Ok(None),
        (0, lease) => Ok(Some(KeyLifetime::Lease(lease))),
        (ttl_ms, 0) => check_ttl(at, ttl_ms).map(|()| Some(KeyLifetime::Ttl(ttl_ms))),
        _ => Err(ApiError::bad_request(format!("{at} has both ttl_ms and lease; specify only one"))),
    }
}

pub(super) fn order(number: i32) -> Result<Order, ApiError> {
    match v1::Order::try_from(number) {
        Ok(v1::Order::Key) => Ok(Order::Key),
        Ok(v1::Order::KeyDescending) => Ok(Order::KeyDescending),
        Ok(v1::Order::Newest) => Ok(Order::Newest),
        Ok(v1::Order::Oldest) => Ok(Order::Oldest),
        Err(_) => Err(ApiError::bad_request(format!("invalid order: {number}"))),
    }
}

impl KvService {
    /// Builds the operation for a put whose key and value have already been validated.
    pub(super) fn put_op(
        &self,
        at: Arguments<'_>,
        key: Bytes,
        value: Bytes,
        lifetime: Lifetime,
    ) -> Result<Op, ApiError> {
        let Some(life) = life(at, lifetime.ttl_ms, lifetime.lease, lifetime.on_expiry.is_some())? else {
            return Ok(Op::Put { key, value });
        };
        let on_expiry = lifetime.on_expiry.map(|put| self.router.on_expiry(put).map(Box::new)).transpose()?;
        if let Some(put) = &on_expiry {
            self.router.check_key(format_args!("the on_expiry key of {at}"), &put.key)?;
            if put.bytes() > ON_EXPIRY_BYTES_MAX {
                let message =
                    format!("on_expiry of {at} has {} bytes, but the limit is {ON_EXPIRY_BYTES_MAX}", put.bytes());
                return Err(ApiError::new(ErrorCode::ValueTooLarge, message)
                    .with_remedy("Omit the on_expiry value to reuse the value of the expiring key."));
            }
        }
        Ok(Op::PutExpiring { key, value, lifetime: life, on_expiry })
    }
}

pub(crate) fn to_item(item: Item) -> v1::Item {
    let expiry = item.expiry.map(|expiry| *expiry).unwrap_or_default();
    v1::Item {
        key: item.key,
        value: item.value,
        create_revision: item.create_revision.0,
        mod_revision: item.mod_revision.0,
        version: item.version,
        by: item.by,
        expires_unix_ms: expiry.unix_ms,
        lease: expiry.lease,
        on_expiry: expiry.on_expiry.map(|OnExpiry { key, value }| v1::OnExpiry {
            key,
            put_back: value == ExpiryValue::PutBack,
            value: value.given().cloned(),
        }),
    }
}

pub(crate) fn to_change(change: Change) -> v1::Change {
    v1::Change {
        revision: change.revision.0,
        key: change.key,
        item: change.item.map(to_item),
        previous: change.previous.map(to_item),
        expired: change.kind.is_expiry,
        by: change.by,
    }
}

pub(super) fn to_result(result: OpResult) -> v1::OpResult {
    use v1::op_result::{self, Result};
    let result = match result {
        OpResult::Put => Result::Put(op_result::Put {}),
        OpResult::Delete { deleted } => Result::Delete(op_result::Delete { deleted }),
        OpResult::Get { item } => Result::Get(op_result::Get { item: item.map(to_item) }),
        OpResult::Range { items, more } => {
            Result::Range(op_result::Range { items: items.into_iter().map(to_item).collect(), more })
        }
        OpResult::Count { count } => Result::Count(op_result::Count { count }),
        OpResult::DeleteRange { deleted, .. } => Result::DeleteRange(op_result::DeleteRange { deleted }),
        OpResult::Take { item, moved_to } => Result::Take(op_result::Take { item: item.map(to_item), moved_to }),
        // These results never occur in a client's transaction.
        OpResult::Done
        | OpResult::Renew { .. }
        | OpResult::Expire { .. }
        | OpResult::Restore { .. }
        | OpResult::Etcd(_)
        | OpResult::ExpiresElsewhere { .. }
        | OpResult::LeasesReleased { .. }
        | OpResult::LeasesClosed(_) => {
            return v1::OpResult::default();
        }
    };
    v1::OpResult { result: Some(result) }
}
