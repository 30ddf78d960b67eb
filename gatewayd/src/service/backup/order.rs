//! Keeps the concurrent steps of a restore in order.
//!
//! A client sends several steps at a time, so that their transfer, replication and application overlap. They can
//! overtake each other on the way here. Safety does not depend on this module: the state machine rejects a step that
//! comes too early, and the client then repeats it.

use bytes::Bytes;
use mareedb_api::v1;
use mareedb_config::Config;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;

/// The longest wait for the preceding step, which may have gone to another node.
const WAIT_MAX: Duration = Duration::from_millis(500);
/// The number of sequences that are remembered. A restore sends to one partition and to the etcd key space at a time.
const SEQUENCES_MAX: usize = 8;
/// The number of concurrent steps that keeps the client, the log and the state machine busy.
const STEPS_MAX: u32 = 4;

/// Returns the number of steps that a client may have in flight. consensusd accepts commands for half of its log ring.
pub(super) fn steps_max(config: &Config) -> u32 {
    let fitting = config.ipc.log_ring_bytes / 2 / config.limits.request_bytes_max;
    u32::try_from(fitting).unwrap_or(STEPS_MAX).clamp(1, STEPS_MAX)
}

/// Identifies the steps whose records are numbered together, by the backup's id, the key space and the partition.
type Sequence = (u128, i32, Bytes);

/// The recent sequences, each with the number of the record that follows the steps that have been passed on.
#[derive(Default)]
pub(super) struct StepOrder(watch::Sender<VecDeque<(Sequence, u64)>>);

impl StepOrder {
    /// Waits until the steps before this one have been passed on. The caller must then propose it without delay.
    pub(super) async fn take_turn(&self, backup: u128, request: &v1::RestoreRequest) {
        let sequence = (backup, request.target, Bytes::copy_from_slice(&request.partition));
        let is_early = |(other, next): &(Sequence, u64)| *other == sequence && *next < request.first;
        let mut changes = self.0.subscribe();
        // After the timeout, the state machine decides whether the step is due.
        drop(timeout(WAIT_MAX, changes.wait_for(|recent| !recent.iter().any(is_early))).await);
        let end = request.first.saturating_add(request.records.len() as u64);
        self.0.send_modify(|recent| {
            let known = recent.iter().position(|(other, _)| *other == sequence).and_then(|at| recent.remove(at));
            recent.push_front((sequence, known.map_or(end, |(_, next)| next.max(end))));
            recent.truncate(SEQUENCES_MAX);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use std::pin::pin;

    fn step(first: u64) -> v1::RestoreRequest {
        v1::RestoreRequest { first, records: vec![v1::BackupRecord::default(); 10], ..Default::default() }
    }

    #[tokio::test]
    async fn a_step_waits_only_for_its_own_predecessor() {
        let (order, third) = (StepOrder::default(), step(20));
        assert!(order.take_turn(1, &step(0)).now_or_never().is_some());
        let mut early = pin!(order.take_turn(1, &third));
        assert!(early.as_mut().now_or_never().is_none());
        assert!(order.take_turn(2, &step(50)).now_or_never().is_some(), "another restore continues here");
        assert!(order.take_turn(1, &step(0)).now_or_never().is_some(), "a step is repeated");
        assert!(early.as_mut().now_or_never().is_none());
        assert!(order.take_turn(1, &step(10)).now_or_never().is_some());
        assert!(early.now_or_never().is_some());
    }
}
