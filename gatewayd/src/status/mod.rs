//! Builds the cluster status from the cluster view, and the node status from the shared-memory status pages.

pub mod elections;

use crate::daemons::StatusPages;
use crate::diagnostics::{Diagnosis, Explain, finding, is_voter, level, member_status};
use crate::router::Router;
use crate::text::sentence;
use mareedb_api::values::{DaemonState, GroupKind, MemberRole, MemberStatus, NodeState, ReplicaKind, Verdict};
use mareedb_api::{ApiError, ErrorCode, SCHEMA_VERSION, v1};
use mareedb_config::StorageIo;
use mareedb_ipc::wire::view::{ClusterView, GroupView, MemberView};
use mareedb_ipc::wire::{ETCD_GROUP, META_GROUP, NodeId};
use mareedb_ipc::world::wall_ms;
use mareedb_ipc::{Cell, DaemonState as State, DaemonStatus, Gauge, GroupDigest, LinkUsage, NodeStatus, Role};

/// Builds the response to `GET /v1/cluster` before consensusd has reported a view.
pub(crate) fn before_view(router: &Router) -> v1::ClusterStatusResponse {
    let reason = router.not_ready().message;
    let starting = finding("CONSENSUS_STARTING", &reason)
        .level(level::BAD)
        .with_summary("This node is starting", sentence(&reason));
    v1::ClusterStatusResponse {
        schema_version: SCHEMA_VERSION,
        verdict: Verdict::NoQuorum.into(),
        reasons: vec![starting],
        observed_by: router.config.node_name(),
        ..v1::ClusterStatusResponse::default()
    }
}

/// Builds the response to `GET /v1/cluster`.
pub(crate) fn cluster(view: &ClusterView, diagnosis: Diagnosis, chains: &[v1::Chain]) -> v1::ClusterStatusResponse {
    let meta = view.group(META_GROUP);
    let leader = crate::view::cluster_leader(view);
    let online = view.members.iter().filter(|member| member.online).count();
    // Exclude joining members from the lag: the initial sync takes time, and nothing depends on them yet.
    let joined = view.members.iter().filter(|member| !member.joining);
    let count = |n: usize| u32::try_from(n).unwrap_or(u32::MAX);
    v1::ClusterStatusResponse {
        schema_version: SCHEMA_VERSION,
        is_status_only: false,
        cluster_id: view.me.cluster.map(|id| id.to_string()),
        verdict: diagnosis.verdict.into(),
        reasons: diagnosis.reasons,
        leader: leader.and_then(|leader| view.member(leader)).map(|member| member.name.clone()),
        term: meta.map_or(0, |meta| meta.term),
        members_total: count(view.members.len()),
        members_online: count(online),
        quorum: count(diagnosis.quorum),
        failures_tolerated: count(diagnosis.failures_tolerated),
        replication_lag_ms_max: joined.filter_map(|member| member.lag_ms).max(),
        bft_mode: view.bft.is_some(),
        bft: view.bft.is_some().then(|| crate::service::bft::document(view, chains)),
        members: view.members.iter().map(|one| member(view, one, leader, &diagnosis.quarantined)).collect(),
        groups: view.groups.iter().map(|group| group_status(view, group, &diagnosis.quarantined_groups)).collect(),
        observed_by: view.me.name.clone(),
        notices: diagnosis.notices,
        etcd: diagnosis.etcd,
        licence: crate::service::licence::status(view),
    }
}

fn member(view: &ClusterView, member: &MemberView, leader: Option<NodeId>, quarantined: &[String]) -> v1::Member {
    let role = if leader == Some(member.id) {
        MemberRole::Leader
    } else if view.bft.is_some() && member.voter {
        MemberRole::Validator
    } else if is_voter(view, member) {
        MemberRole::Follower
    } else {
        MemberRole::Learner
    };
    let status = if quarantined.contains(&member.name) { MemberStatus::Quarantined } else { member_status(member) };
    v1::Member {
        name: member.name.clone(),
        id: member.id.0,
        addr: member.addr.clone(),
        rest_addr: member.rest_addr.clone(),
        role: role.into(),
        status: status.into(),
        lag_ms: member.lag_ms,
        last_contact_ms: member.last_contact_ms,
        version: member.version.clone(),
    }
}

fn group_status(view: &ClusterView, group: &GroupView, quarantined: &[u64]) -> v1::Group {
    let name = |id: NodeId| match view.member(id) {
        Some(member) => member.name.clone(),
        None => id.to_string(),
    };
    let kind = match group.id {
        META_GROUP => GroupKind::Meta,
        // ETCD-8: clients of all releases route native keys only to groups of the kind `data`.
        ETCD_GROUP => GroupKind::Etcd,
        _ => GroupKind::Data,
    };
    v1::Group {
        id: u64::from(group.id.0),
        kind: kind.into(),
        start: group.range.start.clone(),
        end: group.range.end.clone(),
        epoch: group.range.epoch,
        // A quarantined replica may win an election, but it serves no requests.
        leader: group.leader.filter(|_| !quarantined.contains(&group.id.0.into())).map(name),
        term: group.term,
        commit_index: group
            .local
            .as_ref()
            .and_then(|local| Some(local.committed?.index))
            .or_else(|| group.partition.as_ref()?.committed),
        replicas: group
            .replicas
            .iter()
            .map(|(id, node, voter)| v1::Replica {
                id: id.0,
                node: name(*node),
                kind: if *voter { ReplicaKind::Voter } else { ReplicaKind::Learner }.into(),
            })
            .collect(),
    }
}

/// Builds the response to `GET /v1/node`.
///
/// # Errors
/// Returns `NOT_READY` if the supervisor's status page is still empty.
pub fn node(router: &Router, status_pages: &StatusPages) -> Result<v1::NodeStatusResponse, ApiError> {
    let node: NodeStatus = status_pages.supervisor.read(Cell::Node).ok_or_else(|| {
        ApiError::new(ErrorCode::NotReady, "the supervisor has not reported the node's status yet; retry shortly")
    })?;
    let now_ms = wall_ms();
    let view = router.view();
    let view = view.as_deref();
    let daemons: Vec<DaemonStatus> =
        Role::DAEMONS.iter().filter_map(|role| status_pages.supervisor.read(Cell::Daemon(*role))).collect();
    let links: Vec<LinkUsage> = status_pages.supervisor.read(Cell::Links).unwrap_or_default();
    let gauge = |gauge| status_pages.storage.get(gauge);
    Ok(v1::NodeStatusResponse {
        schema_version: SCHEMA_VERSION,
        name: view.map_or_else(|| router.config.node_name(), |view| view.me.name.clone()),
        id: view.and_then(|view| view.me.id).map(|id| id.0),
        incarnation: view.map(|view| view.me.incarnation.to_string()).unwrap_or_default(),
        cluster_id: view.and_then(|view| view.me.cluster).map(|id| id.to_string()),
        version: node.version,
        state: node_state(view, &daemons).into(),
        uptime_ms: now_ms.saturating_sub(node.started_unix_ms),
        daemons: daemons.into_iter().map(|daemon| daemon_status(daemon, now_ms)).collect(),
        links: links
            .into_iter()
            .map(|usage| v1::Link {
                from: usage.link.from.to_string(),
                to: usage.link.to.to_string(),
                capacity_bytes: usage.capacity,
                used_bytes: usage.used,
            })
            .collect(),
        groups: view.map_or_else(Vec::new, |view| replicas(view, status_pages)),
        disk: Some(v1::Disk {
            data_bytes: gauge(Gauge::DataBytes),
            free_bytes: gauge(Gauge::FreeBytes),
            fsync_us_p50: gauge(Gauge::FsyncUsP50),
            fsync_us_p99: gauge(Gauge::FsyncUsP99),
            io: match gauge(Gauge::UsesIoThreads) {
                1 => StorageIo::Threads.as_str().to_owned(),
                _ => StorageIo::IoUring.as_str().to_owned(),
            },
            io_reason: node.without_io_uring,
            encrypted: node.is_encrypted,
        }),
        security: Some(v1::Security {
            sandbox: node.sandbox.is_on,
            landlock: node.sandbox.landlock,
            seccomp: node.sandbox.has_seccomp,
            sandbox_gap: node.sandbox.gap().unwrap_or_default().into(),
            ..crate::service::security::status(router)
        }),
    })
}

fn node_state(view: Option<&ClusterView>, daemons: &[DaemonStatus]) -> NodeState {
    let all_run = daemons.iter().all(|daemon| daemon.state == State::Running);
    match view {
        None => NodeState::Starting,
        Some(view) if view.blocked.is_some() => NodeState::Refused,
        Some(view) if view.quarantine.is_some() => NodeState::Quarantined,
        Some(view) if view.forming.is_some() => NodeState::Forming,
        Some(view) if !view.ready => NodeState::Starting,
        Some(_) if !all_run => NodeState::Degraded,
        Some(_) => NodeState::Serving,
    }
}

/// Returns the status of the local replicas. The applied index comes from storaged, so that it matches the digest.
fn replicas(view: &ClusterView, status_pages: &StatusPages) -> Vec<v1::LocalReplica> {
    let digests: Vec<GroupDigest> = status_pages.storage.read(Cell::Digests).unwrap_or_default();
    let replica = |group: &GroupView| {
        let local = group.local.as_ref()?;
        let digest = digests.iter().find(|digest| digest.group == group.id);
        Some(v1::LocalReplica {
            id: u64::from(group.id.0),
            role: local.role.clone(),
            term: group.term,
            durable_index: local.durable.map(|at| at.index),
            commit_index: local.committed.map(|at| at.index),
            applied_index: digest.map(|digest| digest.applied_index).or(local.applied.map(|at| at.index)),
            digest: digest.map(|digest| digest.digest.clone()).unwrap_or_default(),
            shard: local.shard.into(),
        })
    };
    view.groups.iter().filter_map(replica).collect()
}

fn daemon_status(daemon: DaemonStatus, now_ms: u64) -> v1::Daemon {
    let state = match daemon.state {
        State::Running => DaemonState::Running,
        State::Restarting => DaemonState::Restarting,
        State::Hung => DaemonState::Hung,
        State::Failed => DaemonState::Failed,
    };
    v1::Daemon {
        name: daemon.role.to_string(),
        state: state.into(),
        pid: daemon.pid,
        epoch: daemon.starts,
        uptime_ms: now_ms.saturating_sub(daemon.started_unix_ms),
        restarts: daemon.restarts,
        rss_bytes: daemon.rss_bytes,
        heartbeat_age_ms: daemon.heartbeat_age_ms,
        threads: daemon.threads.into_iter().map(|(name, cpu_permille)| v1::Thread { name, cpu_permille }).collect(),
        last_exit: daemon.last_exit.map(|exit| v1::LastExit {
            at_unix_ms: exit.at_unix_ms,
            signal: exit.signal,
            code: exit.code,
            reason: exit.reason,
        }),
    }
}
