//! Checks whether an import fits into the quota and onto the disks, so that it does not stop halfway (RESTORE-11).

use super::BackupService;
use crate::auth::{Caller, Keys, ReadConsistency, Requirement};
use crate::router::{PartitionRef, unexpected_response};
use crate::text::bytes;
use crate::view::{count_voters, node_name};
use bytes::Bytes;
use mareedb_api::values::Power;
use mareedb_api::{ApiError, ErrorCode, v1};
use mareedb_ipc::wire::stable::local_query::{LocalQuery, LocalQueryKind, LocalQueryResponse};
use mareedb_ipc::wire::view::{ClusterView, GroupView, MemberView};
use mareedb_ipc::wire::{ETCD_GROUP, GroupId};
use mareedb_planted::planted;
use std::collections::{BTreeMap, BTreeSet};
use tokio::time::Instant;

/// A low estimate of the space that the tables need for each key, besides the key and its value (docs/performance.md).
const KEY_OVERHEAD_BYTES: u64 = 40;

/// What an import writes to one group.
struct Load<'a> {
    group: &'a GroupView,
    total: v1::Addition,
    /// The space of the keys and the history that the import deletes first.
    freed_bytes: u64,
}

/// Adds up the additions of each group. The start of a total is that of its first addition.
fn loads<'a>(view: &'a ClusterView, additions: &[v1::Addition]) -> Vec<Load<'a>> {
    let mut loads = BTreeMap::<(GroupId, bool), Load<'a>>::new();
    for addition in additions {
        let group = match view.group(ETCD_GROUP) {
            Some(etcd) if addition.etcd => Some(etcd),
            // The group will be created on the nodes of the first partition, unless the placement is spread.
            None if addition.etcd => view.partition_of(b"").filter(|_| view.partition_settings.spread.is_none()),
            _ => view.partition_of(&addition.start),
        };
        let Some(group) = group else { continue };
        let total = v1::Addition { start: addition.start.clone(), etcd: addition.etcd, ..Default::default() };
        let total = &mut loads.entry((group.id, addition.etcd)).or_insert(Load { group, total, freed_bytes: 0 }).total;
        total.keys = total.keys.saturating_add(addition.keys);
        total.bytes = total.bytes.saturating_add(addition.bytes);
        total.small_bytes = total.small_bytes.saturating_add(addition.small_bytes);
        total.growth_bytes = total.growth_bytes.saturating_add(addition.growth_bytes);
    }
    loads.into_values().collect()
}

impl BackupService {
    /// Checks an import, and returns the ranges for which its caller has to state the additions.
    pub(crate) async fn check_import(
        &self,
        caller: &Caller,
        request: v1::CheckImportRequest,
    ) -> Result<v1::CheckImportResponse, ApiError> {
        let (router, deadline) = (&*self.router, self.router.deadline(request.timeout_ms)?);
        let is_restore = request.replace || request.additions.iter().any(|it| it.etcd);
        let need = if is_restore { Requirement::Privilege(Power::Backup) } else { Requirement::AnyKey };
        let grant = router.allow(caller, "import", need, ReadConsistency::Linearizable, deadline).await?;
        for addition in request.additions.iter().filter(|_| !is_restore) {
            router.require(caller, "import", Requirement::Write(Keys::One(&addition.start)), Ok(grant.clone()))?;
        }
        let view = router.view().ok_or_else(|| router.not_ready())?;
        let mut loads = loads(&view, &request.additions);
        planted!(CapacityUnchecked => loads.clear());
        if !is_restore {
            self.check_quota(&view, &loads, deadline).await?;
        }
        // Only an import that would not fit otherwise needs the size of what it replaces.
        if request.replace && self.check_disks(&view, &loads).is_err() {
            for load in loads.iter_mut().filter(|it| it.total.etcd == it.group.id.is_etcd()) {
                let (live, on_disk) = self.sizes(&view, load.group, deadline).await?;
                load.freed_bytes = live.max(on_disk);
            }
        }
        self.check_disks(&view, &loads)?;
        // A boundary reveals a key prefix, so the caller learns only those among its own keys.
        let boundaries = view.partitions().iter().map(|group| group.range.start.clone());
        let boundaries = boundaries.filter(|start| grant.can_write(Keys::One(start)));
        let starts = BTreeSet::from_iter(grant.permissions().write.into_iter().map(Bytes::from).chain(boundaries));
        Ok(v1::CheckImportResponse { starts: starts.into_iter().collect() })
    }

    /// Returns the size of a group's keys and values, and that of its files. Without a local replica, both are the size
    /// that the leader has last reported.
    async fn sizes(&self, view: &ClusterView, group: &GroupView, deadline: Instant) -> Result<(u64, u64), ApiError> {
        let Some(me) = view.me.id.filter(|_| group.is_local() && !self.router.lacks_data_of(group.id)) else {
            let reported = group.partition.as_ref().and_then(|it| it.bytes).unwrap_or(0);
            return Ok((reported, reported));
        };
        let (PartitionRef { group, range }, kind) = (PartitionRef::of(group), LocalQueryKind::DataBytes);
        let min_index = self.router.await_read_index(group, deadline).await?;
        let query = LocalQuery { group, epoch: range.epoch, min_index, kind };
        match self.router.query_node(me, query, false, deadline).await {
            Ok(LocalQueryResponse::DataBytes { live, on_disk }) => Ok((live, on_disk)),
            Ok(_) => Err(unexpected_response()),
            Err(error) => Err(ApiError::new(ErrorCode::NotReady, format!("the size of {group} is unknown: {error}"))),
        }
    }

    async fn check_quota(&self, view: &ClusterView, loads: &[Load<'_>], deadline: Instant) -> Result<(), ApiError> {
        let quota = self.router.config.storage.quota_bytes;
        // The quota applies to each partition, so automatic splits below it make room.
        if quota == 0 || (view.bft.is_none() && (1..quota).contains(&view.partition_settings.split_bytes)) {
            return Ok(());
        }
        for Load { group, total, .. } in loads.iter().filter(|it| it.total.growth_bytes > 0 || it.total.bytes > quota) {
            let (used, _) = self.sizes(view, group, deadline).await?;
            // An import cannot overwrite more than there is.
            let needed = used.saturating_add(total.growth_bytes).max(total.bytes);
            if needed > quota.max(used) {
                let place = match view.partitions().len() {
                    1 => String::new(),
                    _ => format!(" in {}", group.id),
                };
                let reason =
                    format!("at least {needed} bytes of keys and values{place} would exceed the quota of {quota}");
                return Err(ApiError::new(ErrorCode::QuotaExceeded, reason));
            }
        }
        Ok(())
    }

    /// Fails unless each group has a quorum whose disks can hold all that the import adds to them.
    fn check_disks(&self, view: &ClusterView, loads: &[Load<'_>]) -> Result<(), ApiError> {
        // The new partitions would move to nodes that are not known yet.
        if view.partition_settings.spread.is_some() && view.partition_settings.split_bytes > 0 {
            return Ok(());
        }
        let lacks = |member: &MemberView| {
            let own = loads.iter().filter(|it| it.group.replicas.iter().any(|(_, node, _)| *node == member.id));
            let sum = |of: fn(&Load<'_>) -> u64| own.clone().map(of).fold(0, u64::saturating_add);
            let space = self.router.space_of(view, member)?;
            let (data, overhead) =
                (sum(|it| it.total.bytes), sum(|it| it.total.keys).saturating_mul(KEY_OVERHEAD_BYTES));
            let (stored, tables) =
                (data.saturating_add(overhead), sum(|it| it.total.small_bytes).saturating_add(overhead));
            let space = space.after_logging(data, self.router.config.storage.log_retain_bytes);
            space.shortfall(stored, tables, sum(|it| it.freed_bytes))
        };
        let short = BTreeMap::from_iter(view.members.iter().filter_map(|it| Some((it.id, lacks(it)?))));
        for Load { group, .. } in loads.iter().filter(|it| it.total.bytes > 0) {
            let (fitting, quorum) = count_voters(view, group, |member| !short.contains_key(&member.id));
            let voters = group.replicas.iter().filter(|(.., is_voter)| *is_voter);
            let describe =
                |node| Some(format!("{} lacks at least {}", node_name(view, node), bytes(*short.get(&node)?)));
            let lacking = Vec::from_iter(voters.filter_map(|(_, node, _)| describe(*node)));
            if fitting < quorum && !lacking.is_empty() {
                let reason = format!("the disks cannot hold the data and their reserve: {}", lacking.join(", "));
                return Err(ApiError::new(ErrorCode::QuotaExceeded, reason)
                    .with_remedy("Grow the volumes, or delete keys. Overwritten values also use space for a while."));
            }
        }
        Ok(())
    }
}
