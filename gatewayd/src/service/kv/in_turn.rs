//! Serves the requests whose responses may be large within the response budget (BODY-2, ADR 64).

use super::txn::is_historical_read;
use super::{KvService, Page, freshness};
use crate::auth::Caller;
use crate::limits::memory::{ITEM_OVERHEAD_BYTES, SMALL_BYTES, with_encoding};
use crate::limits::responses::{Charged, PendingResponse, results};
use mareedb_api::v1::op::Op;
use mareedb_api::{ApiError, v1};
use mareedb_config::bounds::OUTCOME_BYTES_MAX;
use prost::Message;
use std::pin::pin;

/// The size of the page that tries whether a range is small. It leaves room for its encoding in a small response.
const TRIAL_BYTES: u32 = 32 << 10;

const _: () = assert!(with_encoding(TRIAL_BYTES as usize) < SMALL_BYTES);

/// How a transaction gets the memory for its response.
#[derive(Debug, PartialEq, Eq)]
enum Plan {
    /// It has no effect, so it is repeated if its result does not fit.
    Repeat,
    /// It reserves this much before it is executed.
    Reserve(usize),
    /// It reads only single keys, which are usually small. Reserving the largest result would let few run at a time,
    /// so its results are charged when they arrive.
    Admit,
}

fn is_read(op: &v1::Op) -> bool {
    matches!(op.op, Some(Op::Get(_) | Op::Range(_) | Op::Count(_)))
}

fn plan(request: &v1::TxnRequest) -> Plan {
    let ops = || request.success.iter().chain(&request.failure);
    if ops().any(is_historical_read) {
        // These results are held while the rest of the transaction runs, which may return as much again.
        Plan::Reserve(with_encoding(2 * OUTCOME_BYTES_MAX))
    } else if ops().all(is_read) && request.signature.is_empty() {
        Plan::Repeat
    } else if ops().any(|op| matches!(&op.op, Some(Op::Range(range)) if range.limit != 1)) {
        Plan::Reserve(with_encoding(OUTCOME_BYTES_MAX))
    } else {
        Plan::Admit
    }
}

impl KvService {
    /// Reads one key like [`Self::get`], once its response fits.
    pub(crate) async fn get_in_turn(
        &self,
        caller: &Caller,
        request: v1::GetRequest,
    ) -> Result<Charged<v1::GetResponse>, ApiError> {
        let mut pending = self.router.pending_response(request.timeout_ms)?;
        // `PendingResponse::read` would copy the large future of each get.
        loop {
            let deadline = pending.deadline();
            let response = pending.attempt(pin!(self.get_until(caller, &request, deadline))).await?;
            if pending.cover(response.encoded_len()) {
                return Ok(pending.finish(response));
            }
            drop(response);
            pending.wait(0).await?;
        }
    }

    /// Returns the memory for the largest page with `limit` items.
    fn largest_page_bytes(&self, limit: u32) -> usize {
        let items = self.page_bytes_max() as usize + limit as usize * ITEM_OVERHEAD_BYTES;
        with_encoding(items.min(2 * self.page_bytes_max() as usize).max(self.router.memory.sizes.largest_page))
    }

    /// Reads one page of a range, whose memory `pending` then holds. A full page is read only once that is reserved.
    /// If there is none to spare, a short page shows whether the range has to queue at all. That read also waits for a
    /// leader or a revision, so that a request for an unavailable partition holds no memory that others need (PART-9).
    pub(crate) async fn page_in_turn(
        &self,
        caller: &Caller,
        request: &v1::RangeRequest,
        limit: u32,
        pending: &mut PendingResponse<'_>,
    ) -> Result<Page, ApiError> {
        let mut page = self.stored_page_in_turn(caller, request, limit, pending).await?;
        let leased = Vec::from_iter(page.items.iter_mut().filter(|item| item.lease != 0));
        let freshness = freshness(request.consistency, request.max_staleness_ms)?;
        self.fill_lease_times(leased, freshness, pending.deadline()).await;
        Ok(page)
    }

    /// Like [`Self::page_in_turn`], but leased keys outside the first partition have no expiry time.
    pub(super) async fn stored_page_in_turn(
        &self,
        caller: &Caller,
        request: &v1::RangeRequest,
        limit: u32,
        pending: &mut PendingResponse<'_>,
    ) -> Result<Page, ApiError> {
        let (largest, full_bytes) = (self.largest_page_bytes(limit), self.page_bytes_max());
        let mut must_wait = pending.has_missed();
        loop {
            if must_wait {
                pending.wait(largest).await?;
            }
            let is_trial = !pending.take_spare(largest);
            let max_bytes = if is_trial { TRIAL_BYTES.min(full_bytes / 2) } else { full_bytes };
            let deadline = pending.deadline();
            let page = pending.attempt(pin!(self.read_page(caller, request, (limit, max_bytes), deadline))).await?;
            let bytes = with_encoding(page.items.iter().map(Message::encoded_len).sum());
            must_wait = (is_trial && page.is_full) || !pending.cover(bytes);
            if !must_wait {
                return Ok(page);
            }
        }
    }

    /// Executes a transaction like [`Self::txn`], once there is memory for its response.
    pub(crate) async fn txn_in_turn(
        &self,
        caller: &Caller,
        request: v1::TxnRequest,
    ) -> Result<Charged<v1::TxnResponse>, ApiError> {
        let mut pending = self.router.pending_response(request.timeout_ms)?;
        let bytes = match plan(&request) {
            Plan::Repeat => {
                return pending
                    .read(|timeout_ms| self.txn(caller, v1::TxnRequest { timeout_ms, ..request.clone() }))
                    .await;
            }
            Plan::Reserve(bytes) => bytes,
            Plan::Admit => 0,
        };
        pending.wait(bytes).await?;
        let request = v1::TxnRequest { timeout_ms: pending.timeout_ms(), ..request };
        let response = pin!(async {
            let mut response = pin!(self.txn(caller, request));
            // PART-9: a transaction that may wait for an unavailable partition gives up its memory.
            if bytes > 0 {
                match self.router.unless_outage(b"", b"", response.as_mut()).await {
                    Some(response) => return response,
                    None => results::release(),
                }
            }
            response.await
        });
        results::charge(&self.router.memory, pending.into_capacity(), response).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::memory::Class;
    use crate::router::tests::TestNode;
    use mareedb_api::ErrorCode;
    use mareedb_config::Config;
    use mareedb_ipc::wire::Revision;
    use mareedb_ipc::wire::stable::command::{Item, OpResult, Outcome, TxnResult};

    fn txn(ops: &[&Op]) -> v1::TxnRequest {
        let success = ops.iter().map(|op| v1::Op { op: Some(Op::clone(op)) }).collect();
        v1::TxnRequest { success, ..Default::default() }
    }

    fn put() -> Op {
        Op::Put(v1::op::Put { key: "k".into(), ..Default::default() })
    }

    #[test]
    fn only_a_transaction_without_effects_is_repeated() {
        let range = |limit, revision| Op::Range(v1::op::Range { limit, revision, ..Default::default() });
        let (get, take) = (Op::Get(Default::default()), Op::Take(Default::default()));
        assert_eq!(plan(&txn(&[&get, &range(0, 0)])), Plan::Repeat);
        assert_eq!(plan(&v1::TxnRequest { failure: txn(&[&put()]).success, ..txn(&[&get]) }), Plan::Admit);
        assert_eq!(plan(&v1::TxnRequest { signature: "signed".into(), ..txn(&[&get]) }), Plan::Admit);
        assert_eq!(plan(&txn(&[&take, &range(1, 0)])), Plan::Admit);
        assert!(matches!(plan(&txn(&[&put(), &range(0, 0)])), Plan::Reserve(_)));
        assert!(matches!(plan(&txn(&[&range(1, 7)])), Plan::Reserve(_)));
    }

    #[tokio::test]
    async fn body_2_a_write_with_a_range_is_not_proposed_before_its_turn() {
        let mut node = TestNode::new(Config::default());
        node.set_leaders(1, 1);
        let (kv, budget) = (node.services.kv.clone(), node.router.memory.clone());
        let request = |timeout_ms| v1::TxnRequest { timeout_ms, ..txn(&[&put(), &Op::Range(Default::default())]) };
        let others = budget.fill(Class::Responses, 100);
        let late = Box::pin(kv.txn_in_turn(Caller::internal(), request(1))).await;
        assert_eq!(late.err().map(|error| error.code), Some(ErrorCode::Overloaded));
        let mut waiting = Box::pin(async { kv.txn_in_turn(Caller::internal(), request(60_000)).await.map(drop) });
        assert!(futures::poll!(waiting.as_mut()).is_pending() && node.has_no_call());
        assert_eq!(node.router.admission.usage().0, 0, "a waiting request holds no slot");
        drop(others);
        node.next_call(waiting.as_mut()).await;
        assert!(budget.reserved(Class::Responses) > OUTCOME_BYTES_MAX);
    }

    #[tokio::test]
    async fn body_2_a_write_with_a_get_passes_large_responses() {
        let mut node = TestNode::new(Config::default());
        node.set_leaders(1, 1);
        let (kv, _others) = (node.services.kv.clone(), node.router.memory.fill(Class::Responses, 100));
        let mut small = Box::pin(async { kv.txn_in_turn(Caller::internal(), large_result(60_000).0).await.map(drop) });
        node.next_call(small.as_mut()).await;
    }

    /// Returns a transaction that writes and gets a large value, and its outcome.
    fn large_result(timeout_ms: u64) -> (v1::TxnRequest, Outcome) {
        let get = Op::Get(v1::op::Get { key: "large".into(), ..Default::default() });
        let item = Item {
            key: "large".into(),
            value: vec![b'v'; 20_000].into(),
            create_revision: Revision(1),
            mod_revision: Revision(1),
            version: 1,
            expiry: None,
            by: String::new(),
        };
        let results = vec![OpResult::Get { item: Some(item) }, OpResult::Put];
        let outcome = Outcome::Done(TxnResult { succeeded: true, revision: Revision(7), results });
        (v1::TxnRequest { timeout_ms, ..txn(&[&get, &put()]) }, outcome)
    }

    #[tokio::test]
    async fn body_3_results_beyond_the_budget_are_fetched_again_with_the_same_command() {
        let mut node = TestNode::new(Config::default());
        node.set_leaders(1, 1);
        let (kv, budget) = (node.services.kv.clone(), node.router.memory.clone());
        let (request, outcome) = large_result(60_000);
        let mut running =
            Box::pin(async { kv.txn_in_turn(Caller::internal(), request).await.map(|it| it.0.encoded_len()) });
        let (call, command) = node.first_proposal(running.as_mut()).await;
        let others = budget.fill(Class::Responses, 200);
        node.respond_to_proposal(call, Ok(&outcome));
        while !budget.has_waiters(Class::Responses) {
            assert!(futures::poll!(running.as_mut()).is_pending() && node.has_no_call(), "BODY-3");
            tokio::task::yield_now().await;
        }
        assert_eq!(budget.reserved(Class::Responses), others.bytes(), "a waiting transaction holds no memory");
        // This is still too much for any read.
        others.resize(others.bytes() / 4 * 3);
        let (call, again) = node.next_proposal(running.as_mut()).await;
        assert_eq!(again, command, "ONCE-1");
        node.respond_to_proposal(call, Ok(&outcome));
        assert!(running.await.unwrap() > 20_000);
    }

    #[tokio::test]
    async fn a_transaction_whose_results_wait_beyond_its_timeout_reports_its_revision() {
        let mut node = TestNode::new(Config::default());
        node.set_leaders(1, 1);
        let (kv, budget) = (node.services.kv.clone(), node.router.memory.clone());
        let (request, outcome) = large_result(1_500);
        let mut running = Box::pin(async { kv.txn_in_turn(Caller::internal(), request).await.map(drop) });
        let (call, _) = node.first_proposal(running.as_mut()).await;
        let _others = budget.fill(Class::Responses, 200);
        node.respond_to_proposal(call, Ok(&outcome));
        let error = running.await.unwrap_err();
        assert!(error.code == ErrorCode::OutcomeUnknown && error.message.contains("revision 7"), "{error}");
    }
}
