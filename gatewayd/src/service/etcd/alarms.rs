//! The NOSPACE alarm. Unlike etcd's, it is not stored and blocks nothing: it shows that puts are being rejected for
//! lack of quota or disk space, and ends when they fit again.

use super::auth::finish_act;
use super::{EtcdError, EtcdService};
use crate::auth::{Caller, ReadConsistency, Requirement};
use crate::peer::frame::{Call, RejectedPut};
use crate::router::{PartitionRef, RETRY_DELAY, WriteKind};
use futures::future::join_all;
use mareedb_api::etcd as pb;
use mareedb_api::values::Power;
use mareedb_ipc::EtcdUsage;
use mareedb_ipc::wire::view::GroupView;
use mareedb_ipc::wire::{ETCD_GROUP, NodeId, Revision};
use pb::alarm_request::AlarmAction;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tonic::Code;

/// The data never exceeds its quota, so it counts as full when less than this, and less than 1 %, is left.
const MARGIN_BYTES: u64 = 64 << 10;
/// The time within which storaged publishes the size of the data.
const USAGE_DELAY: Duration = Duration::from_secs(1);
/// The time for which a call waits for the other members to take over a change of the alarm.
const SHARE_TIMEOUT: Duration = Duration::from_millis(500);
/// The minimum time between two messages about an alarm that is already raised.
const SHARE_INTERVAL: Duration = Duration::from_secs(1);

/// Returns whether the quota still has no space for a rejected put.
fn is_blocked(usage: &EtcdUsage, rejected: &RejectedPut) -> bool {
    let left = usage.quota_bytes.saturating_sub(usage.data_bytes);
    // A put that exceeds the whole quota says nothing about others. A usage from before the put may be too low.
    (1..=usage.quota_bytes).contains(&rejected.bytes) && (left < rejected.bytes || usage.revision < rejected.revision)
}

/// Returns whether the quota is nearly used up.
fn is_full(usage: &EtcdUsage) -> bool {
    let left = usage.quota_bytes.saturating_sub(usage.data_bytes);
    usage.quota_bytes > 0 && left <= MARGIN_BYTES.min(usage.quota_bytes / 100)
}

impl EtcdService {
    /// Raises the alarm on all members until a request of this size would fit.
    pub(crate) async fn on_put_rejected(&self, bytes: u64) {
        let Some(NodeId(node)) = self.router.view().and_then(|view| view.me.id) else { return };
        // The data that left no space may have been written through another member.
        let (etcd, deadline) = (PartitionRef::etcd(), Instant::now() + SHARE_TIMEOUT);
        let status = self.router.status_of(&etcd, ReadConsistency::Linearizable, deadline).await;
        let Revision(revision) = status.map_or_else(|_| self.reported.revision(), |status| status.revision);
        let rejected = Some(RejectedPut { node, bytes, revision });
        let is_due = {
            let before = std::mem::replace(&mut *self.router.disk_space.rejected_put.lock(), rejected);
            let mut shared_at = self.alarm_shared_at.lock();
            let is_due = before.is_none() || shared_at.is_none_or(|at| at.elapsed() >= SHARE_INTERVAL);
            if is_due {
                *shared_at = Some(Instant::now());
            }
            is_due
        };
        if is_due {
            self.share_alarm(rejected).await;
        }
    }

    /// Sends the last rejected put to the other members. One that misses it learns of the next.
    async fn share_alarm(&self, rejected: Option<RejectedPut>) {
        let Some(view) = self.router.view().filter(|view| view.has_metadata) else { return };
        let (mut calls, deadline) = (Vec::new(), Instant::now() + SHARE_TIMEOUT);
        for member in &view.members {
            if member.online && Some(member.id) != view.me.id {
                calls.push(self.router.forward(&member.addr, deadline, Call::Alarm(rejected)));
            }
        }
        join_all(calls).await;
    }

    /// Returns the size of the local replica, or what the leader has reported if there is none.
    fn usage(&self, group: &GroupView) -> EtcdUsage {
        let quota_bytes = self.router.config.etcd.quota_bytes;
        match self.router.disk_space.etcd_usage() {
            // storaged may have published a new replica before it had its quota.
            Some(usage) if usage.revision <= 1 && usage.quota_bytes == 0 => EtcdUsage { quota_bytes, ..usage },
            Some(usage) => usage,
            // It has not published a new replica at all yet, so every rejected put is more recent.
            None if group.local.is_some() => EtcdUsage { quota_bytes, ..EtcdUsage::default() },
            // The report has no revision, so it counts as current.
            None => EtcdUsage {
                revision: u64::MAX,
                data_bytes: group.partition.as_ref().and_then(|partition| partition.bytes).unwrap_or(0),
                quota_bytes,
                ..EtcdUsage::default()
            },
        }
    }

    /// Returns the ids of the members that have the alarm: those whose disks block puts, the one that has rejected a
    /// put, or this one for a full quota.
    pub(crate) fn members_without_space(&self) -> Vec<u64> {
        let Some(view) = self.router.view() else { return Vec::new() };
        let Some(group) = view.group(ETCD_GROUP) else { return Vec::new() };
        let mut nodes = Vec::from_iter(self.router.blocking_disks(&view, group, WriteKind::Put).iter().map(|it| it.id));
        if nodes.is_empty() {
            let (usage, rejected) = (self.usage(group), *self.router.disk_space.rejected_put.lock());
            let raised_by = rejected.filter(|put| is_blocked(&usage, put)).map(|put| NodeId(put.node));
            nodes.extend(raised_by.or(view.me.id.filter(|_| is_full(&usage))));
        }
        nodes.into_iter().map(|node| self.member_id(node)).collect()
    }

    /// Makes all members forget the last rejected put, and returns the members whose alarm has ended.
    async fn disarm(&self, caller: &Caller, revision: Revision, deadline: Instant) -> Result<Vec<u64>, EtcdError> {
        let mut members = self.members_without_space();
        if members.is_empty() {
            return Ok(members);
        }
        let operator = Requirement::Privilege(Power::Operator);
        let grant = self.router.allow(caller, "operator", operator, ReadConsistency::Local, deadline).await?;
        let entry = self.begin_act(caller, &grant, "/etcdserverpb.Maintenance/Alarm", "disarm NOSPACE".into())?;
        *self.router.disk_space.rejected_put.lock() = None;
        self.share_alarm(None).await;
        // A script checks the health next, which must reflect the keys that it has just deleted.
        let until = deadline.min(Instant::now() + USAGE_DELAY);
        while self.router.disk_space.etcd_usage().is_some_and(|it| it.revision < revision.0) && Instant::now() < until {
            sleep(RETRY_DELAY).await;
        }
        let remaining = self.members_without_space();
        members.retain(|member| !remaining.contains(member));
        finish_act(entry, Ok(members))
    }

    /// Lists or disarms the alarms.
    pub(crate) async fn alarm(
        &self,
        caller: &Caller,
        request: pb::AlarmRequest,
        deadline: Instant,
    ) -> Result<pb::AlarmResponse, EtcdError> {
        let revision = self.maintenance_revision(deadline).await?;
        let members = match (request.action(), request.alarm()) {
            (AlarmAction::Activate, _) => {
                let message = "Maree-DB has no alarms to activate: maree-db-cli cluster status reports problems";
                return Err(EtcdError::Other(Code::Unimplemented, message.into()));
            }
            (AlarmAction::Get, pb::AlarmType::None | pb::AlarmType::Nospace) => self.members_without_space(),
            (AlarmAction::Deactivate, pb::AlarmType::Nospace) => self.disarm(caller, revision, deadline).await?,
            (AlarmAction::Get | AlarmAction::Deactivate, _) => Vec::new(),
        };
        let alarm = |member_id| pb::AlarmMember { member_id, alarm: pb::AlarmType::Nospace.into() };
        Ok(pb::AlarmResponse { header: self.header(revision), alarms: members.into_iter().map(alarm).collect() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_quota_is_full_within_its_margin_or_while_the_last_rejected_put_would_not_fit() {
        const GB: u64 = 1_000_000_000;
        for (quota_bytes, left, (bytes, revision), expected) in [
            (0, 0, (10, 9), false),
            (GB, MARGIN_BYTES + 1, (0, 0), false),
            (GB, MARGIN_BYTES, (0, 0), true),
            (1_000, 11, (0, 0), false),
            (1_000, 10, (0, 0), true),
            (1_000, 499, (500, 7), true),
            (1_000, 500, (500, 7), false),
            (1_000, 500, (500, 8), true),
            (1_000, 500, (1_001, 8), false),
        ] {
            let usage = EtcdUsage { quota_bytes, data_bytes: quota_bytes - left, revision: 7, ..EtcdUsage::default() };
            let has_alarm = is_full(&usage) || is_blocked(&usage, &RejectedPut { node: 1, bytes, revision });
            assert_eq!(has_alarm, expected, "{usage:?}, {bytes} bytes");
        }
    }
}
