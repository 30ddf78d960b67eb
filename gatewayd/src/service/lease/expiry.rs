//! Proposes the expiry of keys and leases in the partitions that this node leads.

use super::idle_keys::IdleKeys;
use super::{LeaseService, PROPOSAL_TIMEOUT, adopted, endings, narrowing};
use crate::router::{PartitionRef, Router};
use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use mareedb_ipc::wire::stable::command::{Item, Op, OpResult};
use mareedb_ipc::wire::stable::etcd::EtcdRequest;
use mareedb_ipc::wire::stable::local_query::{LocalQuery, LocalQueryKind, LocalQueryResponse, ReplicaStatus};
use mareedb_ipc::wire::{ETCD_GROUP, FIRST_DATA_GROUP, GroupId};
use mareedb_ipc::world::wall_ms;
use mareedb_planted::planted;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

/// The interval at which the leader checks for expiries. No new key or lease can expire sooner, given the minimum TTL
/// and the state machine's grace period.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The interval at which time is logged while anything can expire. The time since the last entry is lost if the leader
/// fails (LEASE-2).
const LOG_TIME_INTERVAL: Duration = Duration::from_secs(2);
/// The same interval for the etcd group, which treats a gap of 1.5 s between entries as an outage (ETCD-15).
const ETCD_LOG_TIME_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of expiry entries in flight for the etcd group, in which each ends only one lease.
const ETCD_ENTRIES_MAX: u64 = 256;
/// Minimum interval between expiry entries, unless more is due than one entry can expire.
const EXPIRY_GAP: Duration = Duration::from_millis(25);
/// Maximum numbers of waiting and of running reports of keys that expire across partitions. Each has up to about 1 MiB.
const REPORTS_QUEUED_MAX: usize = 8;
const REPORTS_RUNNING_MAX: usize = 4;
/// In BFT mode, the extra delay of each node after the previous one, so that usually only one node proposes.
const STAGGER: Duration = Duration::from_millis(150);

/// The partitions that this node leads and in which something can expire.
#[derive(Default)]
pub(super) struct Expiring {
    /// Those with expiring keys, leases or history.
    pub(super) groups: Vec<(PartitionRef, ReplicaStatus)>,
    /// Those with many idempotency keys, and the milliseconds until these have to be removed.
    idempotency_ms: Vec<(PartitionRef, u64)>,
}

pub(super) async fn expiring(router: &Router) -> Expiring {
    let leads_some = |view: &Arc<mareedb_ipc::wire::view::ClusterView>| {
        view.bft.is_some() || view.groups.iter().any(|group| !group.id.is_meta() && group.leader == view.me.id)
    };
    let Some(view) = router.view().filter(|view| view.has_metadata && leads_some(view)) else {
        return Expiring::default();
    };
    let (local_query, until) = (
        LocalQuery { group: FIRST_DATA_GROUP, epoch: 0, min_index: 0, kind: LocalQueryKind::Expiring },
        Instant::now() + PROPOSAL_TIMEOUT,
    );
    let Ok(Ok(Ok(LocalQueryResponse::Expiries(all)))) =
        timeout_at(until, router.calls().local_query(local_query, until, false)).await
    else {
        return Expiring::default();
    };
    let led = |group| view.group(group).filter(|_| router.leads(group)).map(PartitionRef::of);
    let groups = all.groups.into_iter().filter(|(_, status)| !status.is_restoring);
    Expiring {
        groups: groups.filter_map(|(group, status)| Some((led(group)?, status))).collect(),
        idempotency_ms: all.idempotency_ms.into_iter().filter_map(|(group, ms)| Some((led(group)?, ms))).collect(),
    }
}

/// Returns this node's delay relative to the first node that may propose an expiry.
fn stagger(router: &Router) -> Duration {
    let view = router.view().filter(|view| view.bft.is_some());
    let before = view.map_or(0, |view| view.members.iter().filter(|it| Some(it.id) < view.me.id).count());
    STAGGER * u32::try_from(before).unwrap_or(0)
}

/// Expires everything that is due in a partition. After a failure, the next poll retries.
///
/// `report` gets the keys whose `on_expiry` writes to another partition. Those that it ignores are reported again
/// later. Returns whether an entry has found that nothing more is due.
pub(crate) async fn expire_due(router: &Router, part: &PartitionRef, report: impl Fn(Vec<Item>)) -> bool {
    let deadline = || Instant::now() + PROPOSAL_TIMEOUT;
    // ETCD-15: an entry that is proposed without a quorum would end leases as soon as the quorum returns.
    if part.group.is_etcd() && router.await_read_index(part.group, deadline()).await.is_err() {
        return false;
    }
    let mut wanted = 1;
    loop {
        let (entries, share) = if part.group.is_etcd() { router.share_lease_history(wanted) } else { (1, None) };
        let op = match share {
            Some(history_bytes_max) if entries > 1 => {
                Op::Etcd(Box::new(EtcdRequest::ExpireWithinShare { history_bytes_max }))
            }
            Some(history_bytes_max) => Op::Etcd(Box::new(EtcdRequest::ExpireWithin { history_bytes_max })),
            None => Op::ExpireDue,
        };
        let mut results = join_all((0..entries).map(|_| router.write_in(part, "expire", op.clone(), deadline()))).await;
        if let [Ok(Some(OpResult::ExpiresElsewhere { items }))] = &mut results[..] {
            report(std::mem::take(items));
            continue;
        }
        if !results.iter().all(|result| matches!(result, Ok(Some(OpResult::Expire { more: true })))) {
            return results.iter().any(|result| matches!(result, Ok(Some(OpResult::Expire { more: false }))));
        }
        wanted = ETCD_ENTRIES_MAX.min(2 * entries);
    }
}

/// Proposes `ExpireDue` whenever an expiry is due. Never returns.
///
/// A proposal only triggers a check. The state machine decides what expires, so a stalled or deposed leader cannot
/// expire anything early (LEASE-1).
pub(crate) async fn run_expiry(service: Arc<LeaseService>) {
    // A backlog in one key space must not delay the other.
    let expired = Notify::new();
    let (reports, reported) = mpsc::channel(REPORTS_QUEUED_MAX);
    let [native, etcd] = [false, true].map(|is_etcd| poll_expiries(&service.router, is_etcd, &expired, &reports));
    let across = run_expiries_across(&service.router, reported);
    let endings = endings::run_endings(&service.router, &expired, POLL_INTERVAL);
    let adopted = adopted::run_adopted_expiry(&service, POLL_INTERVAL);
    tokio::join!(biased; native, etcd, endings, adopted, across, narrowing::run_narrowing(&service.router));
}

/// Expires the keys whose `on_expiry` writes to another partition. PART-9: their transactions may have to wait, so they
/// run apart from the polls.
async fn run_expiries_across(router: &Router, mut reported: mpsc::Receiver<Vec<Item>>) {
    let mut running = FuturesUnordered::new();
    loop {
        tokio::select! {
            biased;
            // A key that has not expired is reported again.
            Some(_) = running.next() => {}
            Some(items) = reported.recv(), if running.len() < REPORTS_RUNNING_MAX => {
                running.push(router.expire_across(items, Instant::now() + PROPOSAL_TIMEOUT));
            }
            else => return,
        }
    }
}

/// Estimates when a partition's last entry was written, which may be up to one poll before this node noticed it.
fn last_entry_at(group: GroupId, status: &ReplicaStatus) -> Instant {
    if group.is_etcd() {
        // Its revisions are not times.
        return Instant::now();
    }
    let age = Duration::from_millis(wall_ms().saturating_sub(status.revision.unix_ms()));
    let now = Instant::now();
    now.checked_sub(age.min(POLL_INTERVAL)).unwrap_or(now)
}

/// Returns whether this node has to end etcd leases.
///
/// RESTORE-6: nobody can renew them while no member serves the etcd API, as after a restore with its port closed. Time
/// is then not logged either, so it counts as an outage (ETCD-15).
fn ends_etcd_leases(router: &Router) -> bool {
    let is_served_elsewhere =
        || router.view().is_some_and(|view| view.members.iter().any(|member| !member.etcd_url.is_empty()));
    planted!(LeasesEndWhileDisabled => return router.leads(ETCD_GROUP));
    router.leads(ETCD_GROUP) && (router.config.etcd.enabled || is_served_elsewhere())
}

/// Polls one key space. `expired` is notified when leases of the first partition may have expired. `reports` gets
/// the keys for [`run_expiries_across`].
async fn poll_expiries(router: &Router, is_etcd: bool, expired: &Notify, reports: &mpsc::Sender<Vec<Item>>) {
    // Each partition's expiry clock and the time at which it reached that value.
    let mut clocks: BTreeMap<GroupId, (u64, Instant)> = BTreeMap::new();
    let mut idle_keys = IdleKeys::default();
    loop {
        let all = if is_etcd && !ends_etcd_leases(router) { Expiring::default() } else { expiring(router).await };
        let stagger = stagger(router);
        // The partitions that get an entry, each with its delay.
        let (mut next_poll, mut due) = (Instant::now() + POLL_INTERVAL, Vec::new());
        for (part, status) in all.groups.into_iter().filter(|(part, _)| part.group.is_etcd() == is_etcd) {
            planted!(ExpiryNotProposed => continue);
            let Some(due_ms) = status.due_ms else {
                continue;
            };
            let seen =
                clocks.entry(part.group).or_insert_with(|| (status.clock_ms, last_entry_at(part.group, &status)));
            if seen.0 != status.clock_ms {
                *seen = (status.clock_ms, last_entry_at(part.group, &status));
            }
            let remaining = Duration::from_millis(due_ms.saturating_sub(status.clock_ms));
            let interval = if part.group.is_etcd() { ETCD_LOG_TIME_INTERVAL } else { LOG_TIME_INTERVAL };
            let at = seen.1 + remaining.min(interval) + stagger;
            if at > Instant::now() && !remaining.is_zero() {
                next_poll = next_poll.min(at);
                continue;
            }
            // Other entries keep advancing the clock without expiring anything, so stagger an overdue expiry here.
            due.push((part, if remaining.is_zero() { stagger } else { Duration::ZERO }));
        }
        let with_keys = all.idempotency_ms.iter().filter(|(part, _)| part.group.is_etcd() == is_etcd);
        idle_keys.update(with_keys.clone().map(|(part, ms)| (part.group, *ms)), Instant::now());
        let idle = idle_keys.next(Instant::now());
        if due.iter().all(|(part, _)| Some(part.group) != idle) {
            let parts = with_keys.filter(|(part, _)| Some(part.group) == idle);
            due.extend(parts.map(|(part, _)| (part.clone(), Duration::ZERO)));
        }
        if !due.is_empty() {
            let expire = async |(part, delay)| {
                sleep(delay).await;
                expire_due(router, &part, |items| drop(reports.try_send(items))).await;
                if part.is_first() {
                    expired.notify_one();
                }
            };
            join_all(due.into_iter().map(expire)).await;
            next_poll = Instant::now() + EXPIRY_GAP;
        }
        if idle.is_some() {
            idle_keys.pause(Instant::now(), stagger);
        }
        sleep_until(idle_keys.paused_until(Instant::now()).map_or(next_poll, |end| end.min(next_poll))).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::router::tests::{TestNode, split_view};
    use mareedb_api::v1;
    use mareedb_ipc::wire::gateway::{FromConsensus, ToConsensus};
    use mareedb_ipc::wire::stable::command::{Command, Outcome, TxnResult};
    use mareedb_ipc::wire::{Revision, decode};
    use std::pin::pin;

    #[tokio::test]
    async fn etcd_16_leases_that_end_together_share_half_of_the_free_space_in_large_parts() {
        let (mut node, view) = (TestNode::new(Default::default()), split_view());
        let (router, part) = (node.router.clone(), PartitionRef::of(view.group(ETCD_GROUP).unwrap()));
        node.consensus_sends(&FromConsensus::View(Box::new(view)));
        let mut stats = v1::VitalsResponse::default();
        let disk = stats.status.get_or_insert_default().disk.get_or_insert_default();
        (disk.free_bytes, disk.data_bytes) = (1 << 30, 1 << 30);
        router.disk_space.report("node2", &stats, |_| true);

        let mut expiry = pin!(expire_due(&router, &part, drop));
        let ToConsensus::ReadIndex { call, .. } = node.next_call(expiry.as_mut()).await else { panic!() };
        node.consensus_sends(&FromConsensus::ReadIndex { call, result: Ok(1) });
        let mut first = Some(node.first_proposal(expiry.as_mut()).await);
        for entries in [1, 2, 3, 3] {
            let mut proposals = Vec::from_iter(first.take());
            while proposals.len() < entries {
                proposals.push(node.next_proposal(expiry.as_mut()).await);
            }
            assert!(node.has_no_call());
            for (call, command) in proposals {
                let command = decode(&command).unwrap();
                let (Command::WriteBy { txn, .. } | Command::WriteAfter { txn, .. }) = command else {
                    panic!("{command:?}")
                };
                let history_bytes_max = (1 << 29) / entries as u64;
                let expected = match entries {
                    1 => EtcdRequest::ExpireWithin { history_bytes_max },
                    _ => EtcdRequest::ExpireWithinShare { history_bytes_max },
                };
                assert_eq!(txn.etcd(), Some(&expected));
                let results = vec![OpResult::Expire { more: true }];
                let outcome = Outcome::Done(TxnResult { succeeded: true, revision: Revision(1), results });
                node.respond_to_proposal(call, Ok(&outcome));
            }
        }
    }
}
