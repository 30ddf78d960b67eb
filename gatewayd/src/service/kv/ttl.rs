//! When a key with a TTL really ends. The time that it stores is that of its write, and a TTL stands still without a leader (ADR 20).

use super::KvService;
use crate::auth::Fresh;
use crate::router::unexpected_answer;
use mareedb_api::ApiError;
use mareedb_ipc::wire::lasting::command::Item;
use mareedb_ipc::wire::lasting::inquiry::{Answer, Question};
use mareedb_ipc::world::wall_ms;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use tokio::time::Instant;

/// A smaller difference is the grace period of the state machine.
const TOLERANCE_MS: u64 = 1_000;

impl KvService {
    /// Moves the end of each item with a TTL by the time for which its partition's expiry clock stood still.
    pub(crate) async fn correct_expiry(&self, items: &mut [Item], deadline: Instant) -> Result<(), ApiError> {
        // Of each partition: a time since 1970, and what its expiry clock showed then.
        let mut clocks = BTreeMap::new();
        for item in items {
            let Some(expiry) = item.expiry.as_mut().filter(|expiry| expiry.lease == 0) else { continue };
            let part = self.router.part_of(&item.key);
            let (unix_ms, clock_ms) = match clocks.entry(part.group) {
                Entry::Occupied(known) => *known.get(),
                Entry::Vacant(unknown) => {
                    let answer = self.router.inquire_in(&part, Question::Status, Fresh::Linearizable, deadline).await?;
                    let Answer::Status(status) = answer else { return Err(unexpected_answer()) };
                    *unknown.insert((status.revision.unix_ms().min(wall_ms()), status.clock_ms))
                }
            };
            let end_ms = expiry.due_ms.checked_sub(clock_ms).map_or(0, |left_ms| unix_ms + left_ms);
            if end_ms > expiry.unix_ms + TOLERANCE_MS {
                expiry.unix_ms = end_ms;
            }
        }
        Ok(())
    }
}
