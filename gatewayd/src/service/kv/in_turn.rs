//! Serves the requests whose responses may be large within the response budget (BODY-2, ADR 64).

use super::txn::is_historical_read;
use super::{KvService, Page};
use crate::auth::Caller;
use crate::limits::memory::SMALL_BYTES;
use crate::limits::responses::{Charged, Turn};
use mareedb_api::v1::op::Op;
use mareedb_api::{ApiError, v1};
use mareedb_config::bounds::OUTCOME_BYTES_MAX;
use prost::Message;
use std::pin::pin;

/// An upper bound on the size of an item's numbers and field names in any encoding.
const ITEM_OVERHEAD_BYTES: usize = 128;
/// The size of the page that tries whether a range is small. It leaves room for its encoding in a small response.
const TRIAL_BYTES: u32 = 32 << 10;

const _: () = assert!(with_encoding(TRIAL_BYTES as usize) < SMALL_BYTES);

/// Returns the memory to reserve for data, which may be sent in base64.
const fn with_encoding(bytes: usize) -> usize {
    bytes / 2 * 3
}

/// How a transaction gets the memory for its response.
#[derive(Debug, PartialEq, Eq)]
enum Plan {
    /// It has no effect, so it is repeated if its result does not fit.
    Repeat,
    /// It reserves this much before it is executed.
    Reserve(usize),
    /// It reads only single keys, which are usually small. Reserving the largest result would let few run at a time.
    Admit,
}

fn plan(request: &v1::TxnRequest) -> Plan {
    let ops = || request.success.iter().chain(&request.failure);
    let is_read = |op: &v1::Op| matches!(op.op, Some(Op::Get(_) | Op::Range(_) | Op::Count(_)));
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
        let turn = self.router.turn(request.timeout_ms)?;
        turn.read(|timeout_ms| self.get(caller, v1::GetRequest { timeout_ms, ..request.clone() })).await
    }

    /// Returns the memory for the largest page with `limit` items.
    fn largest_page_bytes(&self, limit: u32) -> usize {
        let items = self.page_bytes_max() as usize + limit as usize * ITEM_OVERHEAD_BYTES;
        with_encoding(items.min(2 * self.page_bytes_max() as usize).max(self.router.budgets.largest_page))
    }

    /// Reads one page of a range, whose memory `turn` then holds. A full page is read only once its memory is reserved.
    /// If there is none to spare, a short page shows whether the range has to queue at all. That read also waits for a
    /// leader or a revision, so that a request for an unavailable partition holds no memory that others need (PART-9).
    pub(crate) async fn page_in_turn(
        &self,
        caller: &Caller,
        request: &v1::RangeRequest,
        limit: u32,
        turn: &mut Turn<'_>,
    ) -> Result<Page, ApiError> {
        let (largest, full_bytes) = (self.largest_page_bytes(limit), self.page_bytes_max());
        let mut must_wait = turn.has_missed();
        loop {
            if must_wait {
                turn.wait(largest).await?;
            }
            let is_trial = !turn.take_spare(largest);
            let max_bytes = if is_trial { TRIAL_BYTES.min(full_bytes / 2) } else { full_bytes };
            let page = self.read_page(caller, request, (limit, max_bytes), turn.deadline()).await?;
            let bytes = with_encoding(page.items.iter().map(Message::encoded_len).sum());
            must_wait = (is_trial && page.is_full) || !turn.cover(bytes);
            if !must_wait {
                return Ok(page);
            }
        }
    }

    /// Executes a transaction like [`Self::txn`], once there is memory for its response.
    pub(crate) async fn txn_in_turn(
        &self,
        caller: &Caller,
        mut request: v1::TxnRequest,
    ) -> Result<Charged<v1::TxnResponse>, ApiError> {
        let mut turn = self.router.turn(request.timeout_ms)?;
        let bytes = match plan(&request) {
            Plan::Repeat => {
                return turn
                    .read(|timeout_ms| self.txn(caller, v1::TxnRequest { timeout_ms, ..request.clone() }))
                    .await;
            }
            Plan::Reserve(bytes) => bytes,
            Plan::Admit => 0,
        };
        turn.wait(bytes).await?;
        request.timeout_ms = turn.timeout_ms();
        let mut response = pin!(self.txn(caller, request));
        // PART-9: a transaction that may wait for an unavailable partition gives up its memory.
        if bytes > 0
            && let Some(response) = self.router.unless_outage(b"", b"", response.as_mut()).await
        {
            return Ok(turn.finish(response?));
        }
        turn.release();
        Ok(turn.finish(response.await?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::router::tests::TestNode;
    use mareedb_api::ErrorCode;
    use mareedb_config::Config;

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
        let (kv, budget) = (node.services.kv.clone(), node.router.response_bytes.clone());
        let request = |timeout_ms| v1::TxnRequest { timeout_ms, ..txn(&[&put(), &Op::Range(Default::default())]) };
        assert!(budget.reserve(budget.max(), budget.max()));
        let late = Box::pin(kv.txn_in_turn(Caller::internal(), request(1))).await;
        assert_eq!(late.err().map(|error| error.code), Some(ErrorCode::Overloaded));
        let mut waiting = Box::pin(async { kv.txn_in_turn(Caller::internal(), request(60_000)).await.map(drop) });
        assert!(futures::poll!(waiting.as_mut()).is_pending() && node.has_no_call());
        assert_eq!(node.router.admission.usage().0, 0, "a waiting request holds no slot");
        budget.release(budget.max());
        node.next_call(waiting.as_mut()).await;
        assert!(budget.ledger.reserved() > OUTCOME_BYTES_MAX);
    }
}
