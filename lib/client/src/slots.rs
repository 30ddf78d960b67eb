//! Generates idempotency keys from reusable slots, so that the cluster stores one record for each concurrent write
//! instead of one for each write (ADR 61).

use crate::Error;
use crate::connection::random;
use mareedb_planted::planted;
use parking_lot::Mutex;

/// A random id, and the sequence number of its last key.
struct Slot {
    id: u128,
    sequence: u64,
}

/// The slots that no write is using. Their number is at most the highest number of concurrent writes.
#[derive(Default)]
pub(crate) struct Slots {
    /// A stack, so that the records of slots that only a burst has needed expire.
    idle: Mutex<Vec<Slot>>,
}

/// A write's exclusive use of a slot. Dropping it discards the slot, because the write may still be in flight.
pub(crate) struct Claim<'a> {
    slots: &'a Slots,
    /// `None` if the caller has supplied the key.
    slot: Option<Slot>,
}

impl Slots {
    /// Sets `key` to the next key of an idle or new slot, unless the caller has supplied one.
    pub(crate) fn claim(&self, key: &mut String) -> Result<Claim<'_>, Error> {
        if !key.is_empty() {
            return Ok(Claim { slots: self, slot: None });
        }
        let idle = self.idle.lock().pop();
        let (id, sequence) = match idle {
            Some(slot) => (slot.id, slot.sequence + 1),
            None => (u128::from_be_bytes(random()?), 1),
        };
        *key = format!("mareedb-slot-{id:032x}-{sequence:016x}");
        Ok(Claim { slots: self, slot: Some(Slot { id, sequence }) })
    }
}

impl Claim<'_> {
    /// Releases the slot if the write's result is final, and passes the result on.
    pub(crate) fn finish<T>(self, result: Result<T, Error>) -> Result<T, Error> {
        // ONCE-3: this error gives the key to the caller for a retry, so the slot's record must not be replaced.
        let may_be_retried = matches!(result, Err(Error::OutcomeUnknown { .. }));
        planted!(UncertainSlotReused => let may_be_retried = false);
        if !may_be_retried && let Some(slot) = self.slot {
            self.slots.idle.lock().push(slot);
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mareedb_api::{ApiError, ErrorCode};
    use mareedb_planted::{Fault, plant};

    /// Starts a write. Returns its claim, and the slot and sequence number of its key.
    fn start(slots: &Slots) -> (Claim<'_>, String, u64) {
        let mut key = String::new();
        let claim = slots.claim(&mut key).unwrap();
        let (slot, sequence) = key.strip_prefix("mareedb-slot-").unwrap().split_once('-').unwrap();
        assert_eq!((slot.len(), sequence.len()), (32, 16));
        (claim, slot.to_owned(), u64::from_str_radix(sequence, 16).unwrap())
    }

    #[test]
    fn a_slot_serves_one_write_at_a_time_and_is_reused_after_a_final_result() {
        let slots = Slots::default();
        let (_in_flight, busy, _) = start(&slots);
        let (claim, first, _) = start(&slots);
        assert_ne!(first, busy);
        claim.finish(Ok(())).unwrap();
        let rejected = Error::Api(ApiError::new(ErrorCode::Overloaded, "busy"));
        for (expected, result) in (2_u64..).zip([Err(rejected), Err(Error::NoConnection(Vec::new())), Ok(()), Ok(())]) {
            let (claim, slot, sequence) = start(&slots);
            assert_eq!((&slot, sequence), (&first, expected));
            assert_eq!(claim.finish(result.clone()), result);
        }
    }

    #[test]
    fn a_supplied_key_is_kept_and_takes_no_slot() {
        let (slots, mut key) = (Slots::default(), String::from("order-17"));
        slots.claim(&mut key).unwrap().finish(Ok(())).unwrap();
        assert_eq!(key, "order-17");
        assert!(slots.idle.lock().is_empty());
    }

    #[test]
    fn once_3_a_slot_is_not_reused_after_an_unknown_outcome_or_a_cancellation() {
        let slots = Slots::default();
        let (claim, uncertain, _) = start(&slots);
        let error = ApiError::new(ErrorCode::OutcomeUnknown, "no response");
        assert!(claim.finish::<()>(Err(Error::OutcomeUnknown { error, idempotency_key: None })).is_err());
        // The claim is dropped, as it is with the future of a write.
        let (_, cancelled, _) = start(&slots);
        assert_ne!(cancelled, uncertain);
        assert!(slots.idle.lock().is_empty());
    }

    #[test]
    fn slot_test_detects_planted_fault() {
        plant(Some(Fault::UncertainSlotReused));
        let result = std::panic::catch_unwind(once_3_a_slot_is_not_reused_after_an_unknown_outcome_or_a_cancellation);
        plant(None);
        assert!(result.is_err());
    }
}
