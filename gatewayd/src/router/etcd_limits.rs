//! The limits on the size of etcd keys and commands (ADR 65).

use super::Router;
use crate::limits::sizes::{check_length, etcd_key_bytes_max};
use mareedb_api::{ApiError, ErrorCode};
use mareedb_config::bounds::{ETCD_KEY_BYTES_MAX, OUTCOME_BYTES_MAX};
use mareedb_config::{Limits, MESSAGE_EXTRA_BYTES};
use mareedb_ipc::wire::stable::command::{Op, OpResult, Txn, TxnResult};
use mareedb_ipc::wire::stable::etcd::{EtcdRequest, EtcdResult, Span, Step};
use mareedb_ipc::wire::stable::packed_steps;
use std::fmt::Arguments;
use std::sync::atomic::Ordering;

/// A transaction with more steps and conditions is packed. By default, only a nested one can have that many.
const UNPACKED_ELEMENTS_MAX: usize = 512;

/// Returns the maximum size of a key and its value together.
fn pair_bytes_max(limits: &Limits) -> u64 {
    limits.value_bytes_max + etcd_key_bytes_max(limits)
}

/// Returns the maximum length of a key whose value is small enough.
fn long_key_bytes_max(limits: &Limits) -> u64 {
    let short = etcd_key_bytes_max(limits);
    if limits.key_bytes_max < Limits::default().key_bytes_max {
        return short;
    }
    // A message may have the largest pair and one more key. It must fit the smallest rings that a member may have.
    let message = (limits.request_bytes_max.max(OUTCOME_BYTES_MAX as u64) + MESSAGE_EXTRA_BYTES).next_power_of_two();
    let spare = message.saturating_sub(pair_bytes_max(limits).max(OUTCOME_BYTES_MAX as u64) + 2 * MESSAGE_EXTRA_BYTES);
    spare.clamp(short, ETCD_KEY_BYTES_MAX as u64)
}

/// Returns how much larger than a request its command may be. The span of a single key has that key twice.
///
/// The result is limited so that the command fits the smallest log segment after the batch that precedes it.
pub(super) fn repeated_bytes(txn: &Txn, limits: &Limits) -> u64 {
    let Some(EtcdRequest::Steps { steps, .. }) = txn.etcd() else { return 0 };
    let of_span = |span: &Span| span.single_key().map_or(0, |key| key.len() as u64);
    let of_step = |step: &Step| match step {
        Step::If { conditions, .. } => conditions.iter().map(|condition| of_span(&condition.span)).sum(),
        Step::Range(selection) | Step::Historical { selection, .. } => of_span(&selection.span),
        Step::Delete { span, .. } => of_span(span),
        Step::Put { .. } | Step::Skip(_) => 0,
    };
    steps.iter().map(of_step).sum::<u64>().min(limits.request_bytes_max / 2)
}

/// Gives the results of packed steps the form of other results.
pub(super) fn unpack_results(result: &mut TxnResult) {
    if let [OpResult::Etcd(etcd)] = &mut result.results[..]
        && let EtcdResult::PackedSteps(results) = etcd
    {
        packed_steps::to_indexes(results);
        *etcd = EtcdResult::Steps(std::mem::take(results));
    }
}

impl Router {
    /// Returns the limit on the conditions and operations of a transaction. Every replica needs memory to apply them,
    /// so the member with the least memory determines it.
    pub(crate) fn txn_elements_max(&self) -> usize {
        self.memory.sizes.txn_elements.min(self.peers_txn_elements.load(Ordering::Relaxed))
    }

    /// Replaces the limits that the other members have reported.
    pub(crate) fn set_peers_txn_elements(&self, limits: impl Iterator<Item = u64>) {
        let lowest = limits.min().and_then(|limit| usize::try_from(limit).ok());
        self.peers_txn_elements.store(lowest.unwrap_or(usize::MAX), Ordering::Relaxed);
    }

    /// Returns whether a command would have these steps in packed form.
    pub(crate) fn packs(&self, steps: &[Step]) -> bool {
        let elements = |step: &Step| if let Step::If { conditions, .. } = step { 1 + conditions.len() } else { 1 };
        steps.iter().map(elements).sum::<usize>() > UNPACKED_ELEMENTS_MAX
    }

    /// Returns a transaction in the form that its command has.
    pub(super) fn for_command(&self, txn: &Txn) -> Txn {
        match txn.etcd() {
            Some(EtcdRequest::Steps { steps, restriction }) if self.packs(steps) => {
                let (steps, restriction) = (packed_steps::pack(steps), restriction.clone());
                Op::Etcd(Box::new(EtcdRequest::PackedSteps { steps, restriction })).into()
            }
            _ => txn.clone(),
        }
    }

    /// Checks the length of an etcd key that is written with a value of `value_bytes`. `field` names it in the error.
    pub(crate) fn check_etcd_key(&self, field: Arguments<'_>, key: &[u8], value_bytes: usize) -> Result<(), ApiError> {
        let limits = &self.config.limits;
        if key.len() as u64 <= etcd_key_bytes_max(limits) {
            return Ok(());
        }
        let (bytes, max) = ((key.len() + value_bytes) as u64, pair_bytes_max(limits));
        if bytes > max || key.len() > ETCD_KEY_BYTES_MAX {
            let max = if bytes > max { max } else { ETCD_KEY_BYTES_MAX as u64 };
            let message = format!("{field} and its value are {bytes} bytes long; the limit is {max}");
            return Err(ApiError::new(ErrorCode::ValueTooLarge, message));
        }
        check_length(field, key, long_key_bytes_max(limits))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_keys_are_allowed_as_far_as_the_smallest_valid_rings_hold_them() {
        let max = |value_bytes_max, request_bytes_max| {
            long_key_bytes_max(&Limits { value_bytes_max, request_bytes_max, ..Limits::default() })
        };
        assert_eq!(long_key_bytes_max(&Limits::default()), ETCD_KEY_BYTES_MAX as u64);
        assert_eq!(long_key_bytes_max(&Limits { key_bytes_max: 100, ..Limits::default() }), 100);
        assert_eq!(max(1536 << 10, 1600 << 10), 320 << 10);
        assert_eq!(max(3968 << 10, 4032 << 10), 32_000);
        assert_eq!(max(4 << 20, 5 << 20), ETCD_KEY_BYTES_MAX as u64);
    }
}
