//! The key-value operations of the public API, shared by REST and gRPC.

mod collect;
mod condition;
pub(crate) mod convert;
mod history;
mod in_turn;
mod lease_times;
mod range;
mod retention;
mod signature;
mod ttl;
mod txn;

pub use condition::{Condition, Versions};
pub use range::Page;
pub(crate) use range::{continue_at, key_range};

use crate::auth::Caller;
use crate::limits::admission::Kind;
use crate::limits::sizes::{check_length, page_size};
use crate::router::{Freshness, RETRY_DELAY, Router};
use bytes::Bytes;
use convert::{Lifetime, to_item};
use mareedb_api::v1::Consistency;
use mareedb_api::{ApiError, ErrorCode, IDEMPOTENCY_KEY_BYTES_MAX, v1};
use mareedb_config::bounds::KEY_BYTES_MAX;
use mareedb_ipc::wire::encode;
use mareedb_ipc::wire::stable::command::{
    ClientSignature, Compare, CompareOp, CompareTarget, IdempotencyKey, Op, OpResult, Txn, TxnResult,
};
use mareedb_ipc::wire::stable::forwarded::Query;
use signature::Identity;
use std::fmt::Arguments;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Maximum length of a range bound, which fits the successor of the longest key that any node may have stored.
const BOUND_BYTES_MAX: u64 = KEY_BYTES_MAX as u64 + 1;
/// Maximum length of a range bound in a transaction. The log accepts no bound longer than a key (DET-1).
const TXN_BOUND_BYTES_MAX: u64 = KEY_BYTES_MAX as u64;

const _: () = assert!(
    IDEMPOTENCY_KEY_BYTES_MAX == mareedb_config::bounds::IDEMPOTENCY_KEY_BYTES_MAX,
    "the API and storaged must have the same idempotency key limit"
);

/// Reads and writes keys: gets, puts, ranges, transactions and history.
pub struct KvService {
    /// Executes the requests, and holds their limits.
    pub router: Arc<Router>,
}

impl KvService {
    /// Creates a service that executes its requests through `router`.
    pub fn new(router: Arc<Router>) -> Arc<KvService> {
        Arc::new(KvService { router })
    }

    async fn transact(
        &self,
        caller: &Caller,
        mut txn: Txn,
        identity: Identity<'_>,
        deadline: Instant,
    ) -> Result<TxnResult, ApiError> {
        let has_range = txn.ops().any(|op| matches!(op, Op::Range { .. } | Op::Sorted { .. }));
        let items_max = match if has_range { self.txn_items_max(deadline).await } else { Ok(0) } {
            Ok(items_max) => items_max,
            Err(error) if identity.signature.is_empty() => return Err(error),
            Err(error) => return Err(ApiError { retryable: true, ..signature::to_outcome_unknown(error) }),
        };
        let idempotency = new_idempotency_key(&txn, identity.idempotency_key)?;
        let signature = self.signature(identity)?;
        // Clamp the limits after fingerprinting, because a retry may arrive at a node with a different limit.
        for op in txn.success.iter_mut().chain(&mut txn.failure) {
            if let Op::Range { limit, .. } | Op::Sorted { limit, .. } = op {
                let allowed = page_size(u64::from(*limit), items_max);
                if std::mem::replace(limit, allowed) != allowed && signature.is_some() {
                    let message = format!("a range in a signed transaction requires a limit between 1 and {items_max}");
                    return Err(ApiError::bad_request(message));
                }
            }
        }
        self.execute(caller, "txn", txn, idempotency, signature, deadline).await
    }

    /// Executes a single unsigned operation and returns its revision and result.
    pub(crate) async fn write_one(
        &self,
        caller: &Caller,
        operation: &'static str,
        op: Op,
        idempotency_key: &str,
        deadline: Instant,
    ) -> Result<(u64, Option<OpResult>), ApiError> {
        let txn = Txn::from(op);
        let idempotency = new_idempotency_key(&txn, idempotency_key)?;
        let mut result = self.execute(caller, operation, txn, idempotency, None, deadline).await?;
        Ok((result.revision.0, result.results.pop()))
    }

    /// Returns the maximum number of items of a range in a transaction. In BFT mode all nodes use the cluster's limit,
    /// because the fingerprint covers the transaction as it is logged (BFT-11). It is unknown until the validator runs.
    async fn txn_items_max(&self, deadline: Instant) -> Result<u64, ApiError> {
        if !self.router.is_bft() {
            return Ok(self.router.config.limits.page_items_max);
        }
        loop {
            let seen = self.router.view();
            if let Some(bft) = seen.as_ref().and_then(|view| view.bft.as_ref()) {
                return Ok(bft.page_items);
            }
            if Instant::now() >= deadline || seen.as_ref().is_some_and(|view| view.blocked.is_some()) {
                return Err(self.router.not_ready());
            }
            let _slot = self.router.admit(Kind::Write)?;
            self.router.wait_for_view_after(seen.as_ref(), RETRY_DELAY, deadline).await;
        }
    }

    async fn execute(
        &self,
        caller: &Caller,
        operation: &'static str,
        txn: Txn,
        idempotency: Option<IdempotencyKey>,
        signature: Option<Box<ClientSignature>>,
        deadline: Instant,
    ) -> Result<TxnResult, ApiError> {
        if signature.is_some() {
            signature::check_signable(&txn)?;
        }
        let slot = self.router.admit(Kind::Write)?;
        let (is_keyed, is_signed) = (idempotency.is_some(), signature.is_some());
        let result = self.router.write(caller, operation, txn, idempotency, signature, deadline).await;
        let result = result.map_err(|error| if is_signed { signature::to_outcome_unknown(error) } else { error });
        let result = result.map_err(|error| ApiError {
            // An idempotency key makes a retry safe, whatever the outcome was.
            retryable: error.retryable || (is_keyed && error.code == ErrorCode::OutcomeUnknown),
            ..error
        })?;
        slot.on_served();
        Ok(result)
    }

    /// Executes a single operation on a key if the condition holds.
    async fn write_if(
        &self,
        caller: &Caller,
        key: &Bytes,
        condition: &Condition,
        op: Op,
        identity: Identity<'_>,
        timeout_ms: u64,
    ) -> Result<TxnResult, ApiError> {
        condition.check(&self.router)?;
        let deadline = self.router.deadline(timeout_ms)?;
        let operation = match op {
            Op::Delete { .. } => "delete",
            _ => "put",
        };
        let mut txn = Txn { compare: condition.compares(key), success: vec![op], failure: Vec::new() };
        // Compute the fingerprint before rewriting the comparisons, because a retry may find a different revision.
        let idempotency = new_idempotency_key(&txn, identity.idempotency_key)?;
        let signature = self.signature(identity)?;
        if let Some(Versions::Of(revisions)) = &condition.if_match
            && revisions.len() != 1
        {
            let Some(first) = revisions.first() else {
                return Err(condition.not_met(key));
            };
            if self.router.is_bft() && idempotency.is_some() {
                let message = "in BFT mode a write with an idempotency key supports only one revision in If-Match";
                return Err(ApiError::new(ErrorCode::Unsupported, message)
                    .with_remedy("Specify a single revision, or omit the idempotency key."));
            }
            // A transaction can match only one revision, so use the key's current one. If the key changes in the
            // meantime, its new revision cannot be in the list: revisions only increase, and the client has already
            // seen all that it lists.
            // Boxed because this case is rare and would dominate the size of this future.
            let now = Box::pin(self.revision_of(caller, key, deadline)).await?;
            let revision = revisions.iter().find(|revision| **revision == now);
            let one = Condition {
                if_match: Some(Versions::Of(vec![*revision.unwrap_or(first)])),
                if_none_match: condition.if_none_match.clone(),
            };
            txn.compare = one.compares(key);
        }
        let result = self.execute(caller, operation, txn, idempotency, signature, deadline).await?;
        if !result.succeeded {
            return Err(condition.not_met(key));
        }
        Ok(result)
    }

    /// Reads the modification revision of a key, or 0 if the key is absent.
    async fn revision_of(&self, caller: &Caller, key: &Bytes, deadline: Instant) -> Result<u64, ApiError> {
        let query = Query::Get { key: key.clone(), revision: None };
        let found = self.router.read(caller, Kind::Get, key, query, Freshness::Linearizable, deadline).await?;
        let item = found.items.first();
        Ok(item.map_or(0, |item| item.mod_revision.0))
    }

    /// Writes a value, if the request's own condition holds.
    ///
    /// # Errors
    /// See docs/errors.md.
    pub async fn put(&self, caller: &Caller, request: v1::PutRequest) -> Result<v1::PutResponse, ApiError> {
        let condition = Condition::of(request.if_absent, request.if_mod_revision);
        self.put_if(caller, request, &condition).await
    }

    /// Writes a value like [`Self::put`], but uses `condition` instead of the request's own.
    ///
    /// # Errors
    /// See docs/errors.md.
    pub async fn put_if(
        &self,
        caller: &Caller,
        request: v1::PutRequest,
        condition: &Condition,
    ) -> Result<v1::PutResponse, ApiError> {
        self.router.check_key(format_args!("the key"), &request.key)?;
        self.router.check_value(format_args!("the value"), request.value.len() as u64)?;
        let key = request.key;
        let lifetime = Lifetime { ttl_ms: request.ttl_ms, lease: request.lease, on_expiry: request.on_expiry };
        let op = self.put_op(format_args!("the put"), key.clone(), request.value, lifetime)?;
        let identity = Identity { idempotency_key: &request.idempotency_key, signature: &request.signature };
        let result = self.write_if(caller, &key, condition, op, identity, request.timeout_ms).await?;
        Ok(v1::PutResponse { revision: result.revision.0 })
    }

    /// Writes a key with a lease, in a transaction that also involves the partitions of `others`. Returns its revision.
    pub(crate) async fn put_together_with(
        &self,
        caller: &Caller,
        (key, value, lease): (Bytes, Bytes, u64),
        others: &[Bytes],
        deadline: Instant,
    ) -> Result<u64, ApiError> {
        self.router.check_key(format_args!("the key"), &key)?;
        self.router.check_value(format_args!("the value"), value.len() as u64)?;
        let op = self.put_op(format_args!("the put"), key, value, Lifetime { ttl_ms: 0, lease, on_expiry: None })?;
        let always =
            |key: &Bytes| Compare { key: key.clone(), target: CompareTarget::Version(u64::MAX), op: CompareOp::Less };
        let txn = Txn { compare: others.iter().map(always).collect(), ..op.into() };
        Ok(self.execute(caller, "put", txn, None, None, deadline).await?.revision.0)
    }

    /// Deletes a key, if the request's own condition holds.
    ///
    /// # Errors
    /// See docs/errors.md.
    pub async fn delete(&self, caller: &Caller, request: v1::DeleteRequest) -> Result<v1::DeleteResponse, ApiError> {
        let condition = Condition::of(false, request.if_mod_revision);
        self.delete_if(caller, request, &condition).await
    }

    /// Deletes a key like [`Self::delete`], but uses `condition` instead of the request's own.
    ///
    /// # Errors
    /// See docs/errors.md.
    pub async fn delete_if(
        &self,
        caller: &Caller,
        request: v1::DeleteRequest,
        condition: &Condition,
    ) -> Result<v1::DeleteResponse, ApiError> {
        self.router.check_key(format_args!("the key"), &request.key)?;
        let key = request.key;
        let op = Op::Delete { key: key.clone() };
        let identity = Identity { idempotency_key: &request.idempotency_key, signature: &request.signature };
        let result = self.write_if(caller, &key, condition, op, identity, request.timeout_ms).await?;
        let deleted = matches!(result.results.first(), Some(OpResult::Delete { deleted: true }));
        Ok(v1::DeleteResponse { deleted, revision: deleted.then_some(result.revision.0) })
    }

    /// Reads one key.
    ///
    /// # Errors
    /// See docs/errors.md. An absent key is not an error.
    pub async fn get(&self, caller: &Caller, request: v1::GetRequest) -> Result<v1::GetResponse, ApiError> {
        self.get_until(caller, &request, self.router.deadline(request.timeout_ms)?).await
    }

    async fn get_until(
        &self,
        caller: &Caller,
        request: &v1::GetRequest,
        deadline: Instant,
    ) -> Result<v1::GetResponse, ApiError> {
        self.router.check_key(format_args!("the key"), &request.key)?;
        let freshness = freshness(request.consistency, request.max_staleness_ms)?;
        let kind = match freshness {
            Freshness::Linearizable => Kind::Get,
            Freshness::AtMost(_) | Freshness::Stale => Kind::Other,
        };
        let query = Query::Get {
            key: request.key.clone(),
            revision: self.revision_for(caller, request.revision, request.at_unix_ms, deadline).await?,
        };
        let response = self.router.read(caller, kind, &request.key, query, freshness, deadline).await?;
        let age_ms = freshness.age_ms(self.router.age_of_read(freshness, &request.key, &response));
        let mut item = response.items.into_iter().next().map(to_item);
        if let Some(item) = item.as_mut().filter(|item| item.lease != 0) {
            Box::pin(self.fill_lease_times(vec![item], freshness, deadline)).await;
        }
        Ok(v1::GetResponse { age_ms, item })
    }
}

/// Returns the milliseconds until `deadline`. The result is at least 1, because 0 selects the default timeout.
pub(crate) fn remaining_ms(deadline: Instant) -> u64 {
    let remaining = deadline.saturating_duration_since(Instant::now());
    u64::try_from(remaining.as_millis()).unwrap_or(u64::MAX).max(1)
}

/// Pairs an idempotency key with the transaction's fingerprint. Returns `None` if the key is empty.
fn new_idempotency_key(txn: &Txn, key: &str) -> Result<Option<IdempotencyKey>, ApiError> {
    if key.len() > IDEMPOTENCY_KEY_BYTES_MAX {
        return Err(ApiError::bad_request(format!(
            "the idempotency key has {} bytes, but the limit is {IDEMPOTENCY_KEY_BYTES_MAX}",
            key.len()
        )));
    }
    Ok((!key.is_empty())
        .then(|| IdempotencyKey { key: key.to_owned(), fingerprint: xxhash_rust::xxh3::xxh3_128(&encode(txn)) }))
}

/// Checks the length of range bounds. They may exceed this node's key limit, because pagination must be able to
/// continue after a longer key.
fn check_bounds(at: Arguments<'_>, start: &[u8], end: &[u8], max: u64) -> Result<(), ApiError> {
    check_length(format_args!("the start of {at}"), start, max)?;
    check_length(format_args!("the end of {at}"), end, max)
}

/// Returns the freshness that a read requests. A staleness bound relaxes a linearizable read instead of restricting a
/// stale one, so nodes that do not know the field return fresher data than requested, never older.
fn freshness(consistency: i32, max_staleness_ms: u64) -> Result<Freshness, ApiError> {
    match (Consistency::try_from(consistency), max_staleness_ms) {
        (Ok(Consistency::Linearizable), 0) => Ok(Freshness::Linearizable),
        (Ok(Consistency::Linearizable), ms) => Ok(Freshness::AtMost(Duration::from_millis(ms))),
        (Ok(Consistency::Stale), 0) => Ok(Freshness::Stale),
        (Ok(Consistency::Stale), _) => Err(ApiError::bad_request(
            "max_staleness_ms cannot be combined with stale consistency, which allows data of any age",
        )
        .with_remedy("Omit the consistency and set only max_staleness_ms.")),
        (Err(_), _) => Err(ApiError::bad_request(format!("invalid consistency: {consistency}"))
            .with_remedy("Use linearizable or stale consistency.")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::daemons::tests::later;
    use crate::router::tests::{TestNode, view};
    use crate::text::display_key;
    use mareedb_api::keys::next_key;
    use mareedb_config::Config;
    use mareedb_ipc::wire::bft::BftView;
    use mareedb_ipc::wire::decode;
    use mareedb_ipc::wire::gateway::FromConsensus;
    use mareedb_ipc::wire::stable::command::Command;
    use mareedb_ipc::wire::view::ClusterView;

    #[test]
    fn max_staleness_relaxes_only_linearizable_reads() {
        let freshness = |consistency: Consistency, ms| freshness(consistency.into(), ms);
        let second = Freshness::AtMost(Duration::from_secs(1));
        assert_eq!(freshness(Consistency::Linearizable, 1_000), Ok(second));
        assert_eq!(freshness(Consistency::Linearizable, 0), Ok(Freshness::Linearizable));
        assert_eq!(freshness(Consistency::Stale, 0), Ok(Freshness::Stale));
        let both = freshness(Consistency::Stale, 1_000).unwrap_err();
        assert_eq!(both.code, ErrorCode::BadRequest, "{both}");
    }

    #[tokio::test]
    async fn a_page_may_end_at_a_key_that_is_longer_than_this_node_writes() {
        let mut config = Config::default();
        config.limits.key_bytes_max = 64;
        let router = TestNode::new(config).router;
        let key = vec![b'k'; KEY_BYTES_MAX];
        let next = next_key(&key);
        let at = format_args!("the range");
        let checked = |start: &[u8], end: &[u8]| check_bounds(at, start, end, BOUND_BYTES_MAX);
        assert_eq!(checked(&next, &next), Ok(()));
        let beyond = next_key(&next);
        for result in [router.check_key(at, &key), checked(&beyond, b""), checked(b"", &beyond)] {
            assert_eq!(result.unwrap_err().code, ErrorCode::KeyTooLarge);
        }
        // The range request accepts the bound, and fails only because no group is known yet.
        let (request, deadline) = (v1::RangeRequest { start: next, ..Default::default() }, router.deadline(1).unwrap());
        let page = KvService::new(router).page_with_deadline(Caller::internal(), &request, 1, deadline).await;
        assert_eq!(page.err().map(|error| error.code), Some(ErrorCode::NotReady));
    }

    #[test]
    fn displayed_keys_are_escaped_and_truncated() {
        assert_eq!(display_key(b"a\n\xff"), r"the key 'a\n\xff'");
        let long = display_key(&[b'k'; 4096]);
        assert!(long.len() < 150 && long.ends_with("of 4096 bytes"), "{long}");
        assert_eq!(display_key(&[b'k'; 100]).len(), "the key ''".len() + 100);
    }

    #[tokio::test]
    async fn bft_11_a_range_gets_the_limit_of_the_cluster_even_before_the_validator_runs() {
        let mut config = Config::default();
        config.cluster.bft_mode = true;
        config.limits.page_items_max = 10;
        let mut node = TestNode::new(config);
        let kv = node.services.kv.clone();
        let range = |limit| Txn::from(Op::Range { start: "a".into(), end: "b".into(), limit });
        let identity = Identity { idempotency_key: "once", signature: "" };
        let mut write = Box::pin(kv.transact(Caller::internal(), range(0), identity, later()));
        assert!(futures::poll!(write.as_mut()).is_pending());
        let bft = BftView { has_quorum: true, page_items: 100, ..BftView::default() };
        node.consensus_sends(&FromConsensus::View(Box::new(ClusterView { bft: Some(bft), ..view(1, 1) })));
        let (_, command) = node.first_proposal(write.as_mut()).await;
        let command: Command = decode(&command).unwrap();
        let Command::Write { txn, .. } = command else { panic!("{command:?}") };
        assert_eq!(txn, range(100));
    }
}
