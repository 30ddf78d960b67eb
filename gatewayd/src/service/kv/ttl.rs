//! Computes the actual expiry time of keys with a TTL. The stored time is computed at the write, but TTLs are paused
//! while there is no leader (ADR 20).

use super::KvService;
use crate::auth::ReadConsistency;
use crate::router::unexpected_response;
use mareedb_api::ApiError;
use mareedb_ipc::wire::stable::command::Item;
use mareedb_ipc::wire::stable::local_query::{LocalQueryKind, LocalQueryResponse};
use mareedb_ipc::world::wall_ms;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use tokio::time::Instant;

/// Differences up to this size are ignored, because they come from the state machine's grace period.
const TOLERANCE_MS: u64 = 1_000;

impl KvService {
    /// Postpones the reported expiry of each item with a TTL by the time for which its partition's expiry clock was
    /// paused.
    pub(crate) async fn correct_expiry(&self, items: &mut [Item], deadline: Instant) -> Result<(), ApiError> {
        // Maps each partition to a Unix time and the value of its expiry clock at that time.
        let mut clocks = BTreeMap::new();
        for item in items {
            let Some(expiry) = item.expiry.as_mut().filter(|expiry| expiry.lease == 0) else { continue };
            let part = self.router.partition_of(&item.key);
            let (unix_ms, clock_ms) = match clocks.entry(part.group) {
                Entry::Occupied(known) => *known.get(),
                Entry::Vacant(unknown) => {
                    let response = self
                        .router
                        .query_partition(&part, LocalQueryKind::Status, ReadConsistency::Linearizable, deadline)
                        .await?;
                    let LocalQueryResponse::Status(status) = response else { return Err(unexpected_response()) };
                    *unknown.insert((status.revision.unix_ms().min(wall_ms()), status.clock_ms))
                }
            };
            let expires_ms = expiry.due_ms.checked_sub(clock_ms).map_or(0, |remaining_ms| unix_ms + remaining_ms);
            if expires_ms > expiry.unix_ms + TOLERANCE_MS {
                expiry.unix_ms = expires_ms;
            }
        }
        Ok(())
    }
}
