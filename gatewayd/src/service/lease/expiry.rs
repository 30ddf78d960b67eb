//! Proposes the end of what is due, in the partitions that this node leads.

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

/// How often the leader looks what is due. Nothing that is new is due sooner: it has the shortest TTL and the state machine's grace.
const LOOK_INTERVAL: Duration = Duration::from_millis(500);
/// While anything can end, time is logged so often: what has passed since the last entry is lost with the leader (LEASE-2).
const LOG_TIME_INTERVAL: Duration = Duration::from_secs(2);
/// The least time between two entries that end something, unless more is due than one ends.
const END_GAP: Duration = Duration::from_millis(25);
/// In BFT mode each node waits so much longer than the one before it, so that mostly one proposes.
const TURN: Duration = Duration::from_millis(150);

/// The partitions that this node leads, and in which something can end.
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

/// How much longer this node waits than the first one that may end what is due.
fn turn(router: &Router) -> Duration {
    let view = router.view().filter(|view| view.bft.is_some());
    let before = view.map_or(0, |view| view.members.iter().filter(|it| Some(it.id) < view.me.id).count());
    TURN * u32::try_from(before).unwrap_or(0)
}

/// Ends all that is due in a partition. If that fails, the next look finds it.
pub(super) async fn end_due(router: &Router, part: &Part) {
    while let Ok(Some(OpResult::End { more: true })) =
        router.write_in(part, "expire", Op::EndDue, Instant::now() + PROPOSAL_LIMIT).await
    {}
}

/// Proposes `EndDue` when it is time, for ever. This only says when to look: the state machine decides what ends, so a leader that hangs or was
/// replaced ends nothing early (LEASE-1).
pub(crate) async fn end_what_is_due(service: Arc<LeaseService>) {
    tokio::join!(biased; look_for_ever(&service.router), adopted::end_with_their_leases(&service, LOOK_INTERVAL));
}

/// When the last entry of a partition was written, which this node may have noticed only at its next look.
fn last_entry_at(status: &ReplicaStatus) -> Instant {
    let age = Duration::from_millis(wall_ms().saturating_sub(status.revision.unix_ms()));
    let now = Instant::now();
    now.checked_sub(age.min(LOOK_INTERVAL)).unwrap_or(now)
}

async fn look_for_ever(router: &Router) {
    // The expiry clock of each partition, and since when it shows so much.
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
                // Other entries move the clock all the time, and end nothing.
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
