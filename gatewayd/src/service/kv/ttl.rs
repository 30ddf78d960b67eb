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
/// Maximum age of the last entry of a partition that has a leader and expiring keys.
const ENTRY_AGE_MS_MAX: u64 = 2_000;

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
                    // With tickets, the revision can be much older than the last entry, because some create none.
                    let now_ms = wall_ms();
                    let earliest_ms =
                        if self.router.is_partitioned() { now_ms.saturating_sub(ENTRY_AGE_MS_MAX) } else { 0 };
                    *unknown.insert((status.revision.unix_ms().clamp(earliest_ms, now_ms), status.clock_ms))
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::daemons::tests::later;
    use crate::router::tests::{TestNode, split_view, status_at};
    use mareedb_ipc::wire::Revision;
    use mareedb_ipc::wire::gateway::FromConsensus;
    use mareedb_ipc::wire::stable::expiry::Expiry;

    #[tokio::test]
    async fn an_expiry_includes_a_pause_after_which_the_partition_has_no_new_revision() {
        let mut node = TestNode::new(Default::default());
        node.consensus_sends(&FromConsensus::View(Box::new(split_view())));
        let (services, written) = (node.services.clone(), Revision::from_unix_ms(1_000));
        let mut items = [Item {
            key: "x".into(),
            value: "v".into(),
            create_revision: written,
            mod_revision: written,
            version: 1,
            expiry: Some(Box::new(Expiry { due_ms: 5_000, unix_ms: 6_000, ..Expiry::default() })),
            by: String::new(),
        }];
        let (status, started_ms) = (LocalQueryResponse::Status(status_at(written.0)), wall_ms());
        node.serve_queries(services.kv.correct_expiry(&mut items, later()), |_, _| Ok(status.clone())).await.unwrap();
        let expected = started_ms + 5_000 - ENTRY_AGE_MS_MAX..wall_ms() + 5_000;
        assert!(expected.contains(&items[0].expiry.as_ref().unwrap().unix_ms), "{items:?}");
    }
}
