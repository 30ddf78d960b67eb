//! Proposes the expiry of keys and leases in the partitions that this node leads.

use super::{LeaseService, PROPOSAL_LIMIT, adopted};
use crate::router::{Part, Router};
use futures::future::join_all;
use mareedb_ipc::wire::lasting::command::{Op, OpResult, WATCH_LEVEL};
use mareedb_ipc::wire::lasting::inquiry::{Answer, Inquiry, Question, ReplicaStatus};
use mareedb_ipc::wire::{FIRST_DATA_GROUP, GroupId};
use mareedb_ipc::world::wall_ms;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

/// The interval at which the leader checks for expiries. No new key or lease can expire sooner, given the minimum TTL
/// and the state machine's grace period.
const LOOK_INTERVAL: Duration = Duration::from_millis(500);
/// The interval at which time is logged while anything can expire. The time since the last entry is lost if the leader
/// fails (LEASE-2).
const LOG_TIME_INTERVAL: Duration = Duration::from_secs(2);
/// Minimum interval between expiry entries, unless more is due than one entry can expire.
const END_GAP: Duration = Duration::from_millis(25);
/// In BFT mode, the extra delay of each node after the previous one, so that usually only one node proposes.
const TURN: Duration = Duration::from_millis(150);

/// Returns the partitions that this node leads and that contain expiring keys or leases.
pub(super) async fn expiring(router: &Router) -> Vec<(Part, ReplicaStatus)> {
    let leads_some = |view: &Arc<mareedb_ipc::wire::view::ClusterView>| {
        view.bft.is_some() || view.partitions().iter().any(|group| group.leader == view.me.id)
    };
    let Some(view) = router.view().filter(|view| view.level >= WATCH_LEVEL && leads_some(view)) else {
        return Vec::new();
    };
    let (inquiry, until) = (
        Inquiry { group: FIRST_DATA_GROUP, epoch: 0, min_index: 0, question: Question::Expiring },
        Instant::now() + PROPOSAL_LIMIT,
    );
    let Ok(Ok(Ok(Answer::Expiring(all)))) = timeout_at(until, router.calls().inquire(inquiry, until, false)).await
    else {
        return Vec::new();
    };
    let led = all.into_iter().filter(|(group, status)| router.leads(*group) && !status.is_restoring);
    led.filter_map(|(group, status)| Some((Part::of(view.group(group)?), status))).collect()
}

/// Returns this node's delay relative to the first node that may propose an expiry.
fn turn(router: &Router) -> Duration {
    let view = router.view().filter(|view| view.bft.is_some());
    let before = view.map_or(0, |view| view.members.iter().filter(|it| Some(it.id) < view.me.id).count());
    TURN * u32::try_from(before).unwrap_or(0)
}

/// Expires everything that is due in a partition. After a failure, the next poll retries.
pub(super) async fn end_due(router: &Router, part: &Part) {
    while let Ok(Some(OpResult::End { more: true })) =
        router.write_in(part, "expire", Op::EndDue, Instant::now() + PROPOSAL_LIMIT).await
    {}
}

/// Proposes `EndDue` whenever an expiry is due. Never returns.
///
/// A proposal only triggers a check. The state machine decides what expires, so a stalled or deposed leader cannot
/// expire anything early (LEASE-1).
pub(crate) async fn end_what_is_due(service: Arc<LeaseService>) {
    tokio::join!(biased; look_for_ever(&service.router), adopted::end_with_their_leases(&service, LOOK_INTERVAL));
}

/// Estimates when a partition's last entry was written, which may be up to one poll before this node noticed it.
fn last_entry_at(status: &ReplicaStatus) -> Instant {
    let age = Duration::from_millis(wall_ms().saturating_sub(status.revision.unix_ms()));
    let now = Instant::now();
    now.checked_sub(age.min(LOOK_INTERVAL)).unwrap_or(now)
}

async fn look_for_ever(router: &Router) {
    // Each partition's expiry clock and the time at which it reached that value.
    let mut clocks: BTreeMap<GroupId, (u64, Instant)> = BTreeMap::new();
    loop {
        let (all, turn) = (expiring(router).await, turn(router));
        let (mut next_look, mut ends) = (Instant::now() + LOOK_INTERVAL, Vec::new());
        for (part, status) in all {
            let Some(due_ms) = status.due_ms else {
                continue;
            };
            let seen = clocks.entry(part.group).or_insert_with(|| (status.clock_ms, last_entry_at(&status)));
            if seen.0 != status.clock_ms {
                *seen = (status.clock_ms, last_entry_at(&status));
            }
            let left = Duration::from_millis(due_ms.saturating_sub(status.clock_ms));
            let at = seen.1 + left.min(LOG_TIME_INTERVAL) + turn;
            if at > Instant::now() && !left.is_zero() {
                next_look = next_look.min(at);
                continue;
            }
            ends.push(async move {
                // Other entries keep advancing the clock without expiring anything, so stagger an overdue expiry here.
                sleep(if left.is_zero() { turn } else { Duration::ZERO }).await;
                end_due(router, &part).await;
            });
        }
        if !ends.is_empty() {
            join_all(ends).await;
            next_look = Instant::now() + END_GAP;
        }
        sleep_until(next_look).await;
    }
}
