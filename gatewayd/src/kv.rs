//! The key-value operations in the messages of the public contract, for REST and gRPC.

use crate::admission::Kind;
use crate::core::{Core, Freshness};
use bytes::Bytes;
use mareedb_api::v1::{self, Consistency};
use mareedb_api::{ApiError, ErrorCode, IDEMPOTENCY_KEY_BYTES_MAX};
use mareedb_config::bounds::KEY_BYTES_MAX;
use mareedb_ipc::wire::lasting::command::{
    ClientSignature, IdempotencyKey, Item, Op, OpResult, Txn, TxnResult,
};
use mareedb_ipc::wire::lasting::forwarded::Query;
use mareedb_ipc::wire::{Revision, encode};
use std::fmt::Arguments;
use std::time::Duration;
use tokio::time::Instant;

mod condition;
mod range;
mod signature;
mod txn;

pub use condition::{Condition, Versions};

pub(crate) use range::continue_at;
use range::{bounds, next_key};
use signature::Identity;

/// The longest bound of a range: the first key after the longest one that any node may have stored.
const BOUND_BYTES_MAX: u64 = KEY_BYTES_MAX as u64 + 1;
/// The longest bound in a transaction: the log carries none that is longer than a key (DET-1).
const TXN_BOUND_BYTES_MAX: u64 = KEY_BYTES_MAX as u64;

const _: () = assert!(
    IDEMPOTENCY_KEY_BYTES_MAX == mareedb_config::bounds::IDEMPOTENCY_KEY_BYTES_MAX,
    "the contract allows what storaged takes"
);

/// A page of a range.
pub struct Page {
    /// Ordered by key.
    pub items: Vec<v1::Item>,
    /// The revision that was read.
    pub revision: u64,
    /// First key of the next page, if there is one.
    pub next: Option<Bytes>,
}

impl Core {
    /// The deadline for this `timeout_ms`; 0: the default.
    ///
    /// # Errors
    /// BAD_REQUEST: it is more than the limit.
    pub fn deadline(&self, timeout_ms: u64) -> Result<Instant, ApiError> {
        let max = self.config.limits.timeout_ms_max;
        if timeout_ms > max {
            return Err(ApiError::bad_request(format!(
                "timeout_ms is {timeout_ms}, at most {max}"
            )));
        }
        let ms = if timeout_ms == 0 {
            mareedb_api::DEFAULT_TIMEOUT_MS.min(max)
        } else {
            timeout_ms
        };
        Ok(Instant::now() + Duration::from_millis(ms))
    }

    /// `at` names the key in the error.
    pub(crate) fn check_key(&self, at: Arguments<'_>, key: &[u8]) -> Result<(), ApiError> {
        if key.is_empty() {
            return Err(ApiError::bad_request(format!("{at} is empty")));
        }
        check_length(at, key, self.config.limits.key_bytes_max)
    }

    /// `at` names the value in the error.
    pub(crate) fn check_value(&self, at: Arguments<'_>, bytes: u64) -> Result<(), ApiError> {
        let max = self.config.limits.value_bytes_max;
        if bytes > max {
            return Err(ApiError::new(
                ErrorCode::ValueTooLarge,
                format!("{at} has {bytes} bytes, at most {max}"),
            ));
        }
        Ok(())
    }

    async fn transact(
        &self,
        mut txn: Txn,
        identity: Identity<'_>,
        deadline: Instant,
    ) -> Result<TxnResult, ApiError> {
        let idempotency = new_idempotency_key(&txn, identity.idempotency_key)?;
        let signature = self.signature(identity)?;
        // After the fingerprint: a repeated request may come through a node with another limit.
        for op in txn.success.iter_mut().chain(&mut txn.failure) {
            if let Op::Range { limit, .. } = op {
                let allowed = self.txn_items(*limit);
                if std::mem::replace(limit, allowed) != allowed && signature.is_some() {
                    let what = format!(
                        "a range of a signed transaction needs a limit from 1 to {}",
                        self.txn_items(0)
                    );
                    return Err(ApiError::bad_request(what));
                }
            }
        }
        self.carry_out("txn", txn, idempotency, signature, deadline)
            .await
    }

    /// Most items of a range in a transaction. In BFT mode all nodes go by the cluster's limit: the fingerprint is of what the log has (BFT-11).
    fn txn_items(&self, limit: u32) -> u32 {
        match self
            .view()
            .and_then(|view| Some(view.bft.as_ref()?.page_items))
        {
            Some(max) => items_within(limit.into(), max),
            None => self.page_items(limit.into()),
        }
    }

    async fn carry_out(
        &self,
        operation: &'static str,
        txn: Txn,
        idempotency: Option<IdempotencyKey>,
        signature: Option<Box<ClientSignature>>,
        deadline: Instant,
    ) -> Result<TxnResult, ApiError> {
        let slot = self.admit(Kind::Write)?;
        let (is_keyed, is_signed) = (idempotency.is_some(), signature.is_some());
        let done = self
            .write(operation, txn, idempotency, signature, deadline)
            .await;
        let done = done.map_err(|error| {
            if is_signed {
                signature::left_open(error)
            } else {
                error
            }
        });
        let done = done.map_err(|error| ApiError {
            // It takes effect once, whatever has become of it.
            retryable: error.retryable || (is_keyed && error.code == ErrorCode::OutcomeUnknown),
            ..error
        })?;
        slot.on_served();
        Ok(done)
    }

    /// Carries out one operation on a key if the condition holds.
    async fn write_if(
        &self,
        key: &Bytes,
        condition: &Condition,
        op: Op,
        identity: Identity<'_>,
        timeout_ms: u64,
    ) -> Result<TxnResult, ApiError> {
        condition.check(self)?;
        let deadline = self.deadline(timeout_ms)?;
        let operation = match op {
            Op::Delete { .. } => "delete",
            _ => "put",
        };
        let mut txn = Txn {
            compare: condition.compares(key),
            success: vec![op],
            failure: Vec::new(),
        };
        // Before that changes: a repeated request may find another revision.
        let idempotency = new_idempotency_key(&txn, identity.idempotency_key)?;
        let signature = self.signature(identity)?;
        if let Some(Versions::Of(revisions)) = &condition.if_match
            && revisions.len() != 1
        {
            let Some(first) = revisions.first() else {
                return Err(condition.not_met(key));
            };
            if self.is_bft() && idempotency.is_some() {
                let what =
                    "in BFT mode a write with an idempotency key takes one revision in If-Match";
                return Err(ApiError::new(ErrorCode::Unsupported, what)
                    .with_remedy("Name one revision, or leave the idempotency key out."));
            }
            // A transaction can compare with one revision: the one that the key has. If that changes a moment later, the new one is none of
            // these: revisions only grow, and who lists them has seen them all.
            // Boxed, since it is rare, and would take most of this future's memory.
            let now = Box::pin(self.revision_of(key, deadline)).await?;
            let revision = revisions.iter().find(|revision| **revision == now);
            let one = Condition {
                if_match: Some(Versions::Of(vec![*revision.unwrap_or(first)])),
                if_none_match: condition.if_none_match.clone(),
            };
            txn.compare = one.compares(key);
        }
        let done = self
            .carry_out(operation, txn, idempotency, signature, deadline)
            .await?;
        if !done.succeeded {
            return Err(condition.not_met(key));
        }
        Ok(done)
    }

    /// Reads the revision of a key's last change; 0: it is absent.
    async fn revision_of(&self, key: &Bytes, deadline: Instant) -> Result<u64, ApiError> {
        let query = Query::Get {
            key: key.clone(),
            revision: None,
        };
        let found = self
            .read(Kind::Get, key, query, Freshness::Linearizable, deadline)
            .await?;
        let item = found.items.first();
        Ok(item.map_or(0, |item| item.mod_revision.0))
    }

    /// Writes a value, if the request's own condition holds.
    ///
    /// # Errors
    /// See docs/errors.md.
    pub async fn put(&self, request: v1::PutRequest) -> Result<v1::PutResponse, ApiError> {
        let condition = Condition::of(request.if_absent, request.if_mod_revision);
        self.put_if(request, &condition).await
    }

    /// [`Core::put`] under this condition in place of the request's own.
    ///
    /// # Errors
    /// See docs/errors.md.
    pub async fn put_if(
        &self,
        request: v1::PutRequest,
        condition: &Condition,
    ) -> Result<v1::PutResponse, ApiError> {
        self.check_key(format_args!("the key"), &request.key)?;
        self.check_value(format_args!("the value"), request.value.len() as u64)?;
        let key = request.key;
        let op = Op::Put {
            key: key.clone(),
            value: request.value,
        };
        let identity = Identity {
            idempotency_key: &request.idempotency_key,
            signature: &request.signature,
        };
        let done = self
            .write_if(&key, condition, op, identity, request.timeout_ms)
            .await?;
        Ok(v1::PutResponse {
            revision: done.revision.0,
        })
    }

    /// Deletes a key, if the request's own condition holds.
    ///
    /// # Errors
    /// See docs/errors.md.
    pub async fn delete(&self, request: v1::DeleteRequest) -> Result<v1::DeleteResponse, ApiError> {
        let condition = Condition::of(false, request.if_mod_revision);
        self.delete_if(request, &condition).await
    }

    /// [`Core::delete`] under this condition in place of the request's own.
    ///
    /// # Errors
    /// See docs/errors.md.
    pub async fn delete_if(
        &self,
        request: v1::DeleteRequest,
        condition: &Condition,
    ) -> Result<v1::DeleteResponse, ApiError> {
        self.check_key(format_args!("the key"), &request.key)?;
        let key = request.key;
        let op = Op::Delete { key: key.clone() };
        let identity = Identity {
            idempotency_key: &request.idempotency_key,
            signature: &request.signature,
        };
        let done = self
            .write_if(&key, condition, op, identity, request.timeout_ms)
            .await?;
        let deleted = matches!(
            done.results.first(),
            Some(OpResult::Delete { deleted: true })
        );
        Ok(v1::DeleteResponse {
            deleted,
            revision: deleted.then_some(done.revision.0),
        })
    }

    /// Reads one key.
    ///
    /// # Errors
    /// See docs/errors.md; an absent key is no error here.
    pub async fn get(&self, request: v1::GetRequest) -> Result<v1::GetResponse, ApiError> {
        self.check_key(format_args!("the key"), &request.key)?;
        let deadline = self.deadline(request.timeout_ms)?;
        let freshness = freshness(request.consistency, request.max_staleness_ms)?;
        let kind = match freshness {
            Freshness::Linearizable => Kind::Get,
            Freshness::AtMost(_) | Freshness::Stale => Kind::Other,
        };
        let query = Query::Get {
            key: request.key.clone(),
            revision: at_revision(request.revision),
        };
        let response = self
            .read(kind, &request.key, query, freshness, deadline)
            .await?;
        Ok(v1::GetResponse {
            item: response.items.into_iter().next().map(to_item),
        })
    }

    /// Reads one page of a range, with at most `limit` items.
    ///
    /// # Errors
    /// See docs/errors.md.
    pub async fn page(&self, request: &v1::RangeRequest, limit: u32) -> Result<Page, ApiError> {
        let deadline = self.deadline(request.timeout_ms)?;
        self.page_by(request, limit, deadline).await
    }

    /// [`Core::page`] with a deadline that is known already.
    pub(crate) async fn page_by(
        &self,
        request: &v1::RangeRequest,
        limit: u32,
        deadline: Instant,
    ) -> Result<Page, ApiError> {
        let at = format_args!("the range");
        let (start, end) = bounds(at, &request.start, &request.end, request.prefix.as_ref())?;
        check_bounds(at, &start, &end, BOUND_BYTES_MAX)?;
        let max_bytes = self.config.limits.page_bytes_max;
        let query = Query::Range {
            start: start.clone(),
            end,
            limit,
            max_bytes: u32::try_from(max_bytes).unwrap_or(u32::MAX),
            revision: at_revision(request.revision),
            keys_only: request.keys_only,
        };
        let freshness = freshness(request.consistency, request.max_staleness_ms)?;
        let response = self
            .read(Kind::Other, &start, query, freshness, deadline)
            .await?;
        let next = response
            .items
            .last()
            .filter(|_| response.more)
            .map(|item| next_key(&item.key));
        Ok(Page {
            items: response.items.into_iter().map(to_item).collect(),
            revision: response.revision.0,
            next,
        })
    }

    /// Most items of a page for this `limit`; 0: as many as allowed.
    pub fn page_items(&self, limit: u64) -> u32 {
        items_within(limit, self.config.limits.page_items_max)
    }
}

fn items_within(limit: u64, max: u64) -> u32 {
    let items = if limit == 0 { max } else { limit.min(max) };
    u32::try_from(items).unwrap_or(u32::MAX)
}

/// The idempotency key with a fingerprint of the transaction; `None`: there is none.
fn new_idempotency_key(txn: &Txn, key: &str) -> Result<Option<IdempotencyKey>, ApiError> {
    if key.len() > IDEMPOTENCY_KEY_BYTES_MAX {
        return Err(ApiError::bad_request(format!(
            "the idempotency key has {} bytes, at most {IDEMPOTENCY_KEY_BYTES_MAX}",
            key.len()
        )));
    }
    Ok((!key.is_empty()).then(|| IdempotencyKey {
        key: key.to_owned(),
        fingerprint: xxhash_rust::xxh3::xxh3_128(&encode(txn)),
    }))
}

/// A key as text for an error message, cut if it is long.
pub(crate) fn display_key(key: &[u8]) -> String {
    const BYTES_MAX: usize = 100;
    match key.get(..BYTES_MAX) {
        Some(begin) if key.len() > BYTES_MAX => {
            format!(
                "the key '{}'... of {} bytes",
                begin.escape_ascii(),
                key.len()
            )
        }
        _ => format!("the key '{}'", key.escape_ascii()),
    }
}

fn check_length(at: Arguments<'_>, key: &[u8], max: u64) -> Result<(), ApiError> {
    if key.len() as u64 <= max {
        return Ok(());
    }
    Err(ApiError::new(
        ErrorCode::KeyTooLarge,
        format!("{at} has {} bytes, at most {max}", key.len()),
    ))
}

/// Bounds may be longer than the keys of this node: a page that ends at such a key goes on from there.
fn check_bounds(at: Arguments<'_>, start: &[u8], end: &[u8], max: u64) -> Result<(), ApiError> {
    check_length(format_args!("the start of {at}"), start, max)?;
    check_length(format_args!("the end of {at}"), end, max)
}

fn at_revision(revision: u64) -> Option<Revision> {
    (revision != 0).then_some(Revision(revision))
}

/// A limit loosens the strict consistency and not the stale one: nodes that do not know it then show more than is asked for, and not less.
fn freshness(consistency: i32, max_staleness_ms: u64) -> Result<Freshness, ApiError> {
    match (Consistency::try_from(consistency), max_staleness_ms) {
        (Ok(Consistency::Linearizable), 0) => Ok(Freshness::Linearizable),
        (Ok(Consistency::Linearizable), ms) => Ok(Freshness::AtMost(Duration::from_millis(ms))),
        (Ok(Consistency::Stale), 0) => Ok(Freshness::Stale),
        (Ok(Consistency::Stale), _) => Err(ApiError::bad_request(
            "a stale read takes what the node has, however old, and max_staleness_ms limits that: both are given",
        )
        .with_remedy("Leave the consistency out: max_staleness_ms is enough.")),
        (Err(_), _) => Err(ApiError::bad_request(format!("consistency {consistency}"))),
    }
}

fn to_item(item: Item) -> v1::Item {
    v1::Item {
        key: item.key,
        value: item.value,
        create_revision: item.create_revision.0,
        mod_revision: item.mod_revision.0,
        version: item.version,
    }
}

fn to_result(result: OpResult) -> v1::OpResult {
    use v1::op_result::{self, Result};
    let result = match result {
        OpResult::Put => Result::Put(op_result::Put {}),
        OpResult::Delete { deleted } => Result::Delete(op_result::Delete { deleted }),
        OpResult::Get { item } => Result::Get(op_result::Get {
            item: item.map(to_item),
        }),
        OpResult::Range { items, more } => Result::Range(op_result::Range {
            items: items.into_iter().map(to_item).collect(),
            more,
        }),
    };
    v1::OpResult {
        result: Some(result),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::tests::TestNode;
    use mareedb_config::Config;

    #[test]
    fn a_limit_loosens_linearizable_reads_and_no_others() {
        let freshness = |consistency: Consistency, ms| freshness(consistency.into(), ms);
        let second = Freshness::AtMost(Duration::from_secs(1));
        assert_eq!(freshness(Consistency::Linearizable, 1_000), Ok(second));
        assert_eq!(
            freshness(Consistency::Linearizable, 0),
            Ok(Freshness::Linearizable)
        );
        assert_eq!(freshness(Consistency::Stale, 0), Ok(Freshness::Stale));
        let both = freshness(Consistency::Stale, 1_000).unwrap_err();
        assert_eq!(both.code, ErrorCode::BadRequest, "{both}");
    }

    #[tokio::test]
    async fn a_page_may_end_at_a_key_that_is_longer_than_this_node_writes() {
        let mut config = Config::default();
        config.limits.key_bytes_max = 64;
        let core = TestNode::new(config).core;
        let key = vec![b'k'; KEY_BYTES_MAX];
        let next = next_key(&key);
        let at = format_args!("the range");
        let checked = |start: &[u8], end: &[u8]| check_bounds(at, start, end, BOUND_BYTES_MAX);
        assert_eq!(checked(&next, &next), Ok(()));
        let beyond = next_key(&next);
        for result in [
            core.check_key(at, &key),
            checked(&beyond, b""),
            checked(b"", &beyond),
        ] {
            assert_eq!(result.unwrap_err().code, ErrorCode::KeyTooLarge);
        }
        // The range itself takes it: only no group is known yet.
        let request = v1::RangeRequest {
            start: next,
            timeout_ms: 1,
            ..v1::RangeRequest::default()
        };
        let page = core.page(&request, 1).await;
        assert_eq!(
            page.err().map(|error| error.code),
            Some(ErrorCode::NotReady)
        );
    }

    #[test]
    fn keys_are_shown_as_text_and_cut() {
        assert_eq!(display_key(b"a\n\xff"), r"the key 'a\n\xff'");
        let long = display_key(&[b'k'; 4096]);
        assert!(
            long.len() < 150 && long.ends_with("of 4096 bytes"),
            "{long}"
        );
        assert_eq!(display_key(&[b'k'; 100]).len(), "the key ''".len() + 100);
    }
}
