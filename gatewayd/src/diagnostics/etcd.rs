//! Summarises the state of the etcd API, and warns before its key space runs out of quota or disk space.
//!
//! A missing leader or quorum is reported in the same way as for a partition.

use super::DiagnosticInput;
use super::explain::{Explain, finding};
use crate::text::{bytes, count, sanitize, sentence};
use crate::view::node_name;
use mareedb_api::v1;
use mareedb_api::values::EtcdApiState;
use mareedb_ipc::wire::ETCD_GROUP;
use mareedb_ipc::wire::view::ClusterView;

const RUNBOOK: &str = "docs/runbooks/etcd-space.md";

// The alerts in packaging/prometheus/alerts.yml use the same thresholds.
/// Share of the quota from which it is reported as nearly used.
const QUOTA_PERCENT: u64 = 80;
/// A smaller history is never reported, because the files also hold up to `storage.proofs_bytes` of TamperLock leaves.
const HISTORY_BYTES_MIN: u64 = 250_000_000;
/// A larger history is reported regardless of the free disk space.
const HISTORY_BYTES_MAX: u64 = 2_000_000_000;
/// Time without a compaction after which clients are assumed not to compact. Kubernetes compacts every five minutes.
const UNCOMPACTED_MS: u64 = 3_600_000;

/// Returns the status of the etcd API, or `None` if the cluster does not use it.
pub(super) fn status(input: &DiagnosticInput<'_>, view: &ClusterView) -> Option<v1::EtcdStatus> {
    let urls = view.members.iter().filter_map(|member| crate::view::etcd_url(member, input.requires_tls));
    let endpoints: Vec<String> = urls.map(|url| sanitize(&url)).collect();
    let is_enabled = input.is_etcd_enabled || !endpoints.is_empty();
    let group = view.group(ETCD_GROUP);
    let leader = group.filter(|group| group.quorum_ok).and_then(|group| group.leader).map(|id| node_name(view, id));
    let reports = view.members.iter().filter_map(|member| input.recent_stats(&member.name));
    // Lease changes and compactions do not advance the revision, so the newer report wins a tie.
    let reports = reports.filter_map(|report| Some((report.etcd?, report.at_unix_ms)));
    let usage = reports.max_by_key(|(usage, at_ms)| (usage.revision, *at_ms)).map(|(usage, _)| usage);
    let (state, mut summary) = match (group, &leader) {
        (None, _) if !is_enabled => return None,
        (None, _) => (EtcdApiState::Starting, "starting".to_owned()),
        _ if !is_enabled => (EtcdApiState::Disabled, "disabled on all members".to_owned()),
        (_, None) => (EtcdApiState::NoLeader, "no leader".to_owned()),
        _ if usage.is_some_and(|usage| usage.restoring) => {
            (EtcdApiState::Starting, "not served until the import or restore completes".to_owned())
        }
        _ if input.awaits_etcd_data && usage.is_none_or(|usage| usage.revision <= 1) => {
            (EtcdApiState::Starting, "not served until an import or restore fills it (etcd.await_data)".to_owned())
        }
        (_, Some(leader)) => (EtcdApiState::Serving, format!("serving, leader {leader}")),
    };
    if let Some(usage) = usage {
        let leases = count(usize::try_from(usage.leases).unwrap_or(usize::MAX), "lease");
        summary += &format!(", revision {}, {} of data, {leases}", usage.revision, bytes(usage.data_bytes));
    }
    Some(v1::EtcdStatus { state: state.into(), summary, endpoints, leader, usage })
}

/// Returns the findings about the etcd API. They do not affect the verdict, which a rolling upgrade waits for.
pub(super) fn notices(input: &DiagnosticInput<'_>, view: &ClusterView, status: &v1::EtcdStatus) -> Vec<v1::Reason> {
    let history = view.members.iter().find_map(|member| history_grows(input.recent_stats(&member.name)?));
    let restoring = status.usage.filter(|usage| usage.restoring).map(|_| restoring());
    [restoring, status.usage.as_ref().and_then(quota_low), history].into_iter().flatten().collect()
}

fn restoring() -> v1::Reason {
    let message = "etcd requests fail because an import or restore of the etcd keys is in progress or was interrupted";
    finding("ETCD_RESTORING", message)
        .with_summary("The etcd keys are incomplete", sentence(message))
        .with_command("If it was interrupted, run it again, or discard its keys:", "maree-db-cli restore --abandon")
        .with_runbook("docs/backup.md")
}

fn quota_low(usage: &v1::EtcdUsage) -> Option<v1::Reason> {
    let percent = usage.data_bytes.saturating_mul(100).checked_div(usage.quota_bytes)?;
    (percent >= QUOTA_PERCENT).then(|| {
        let message = format!(
            "the etcd keys use {} of their quota of {}: delete keys, or raise etcd.quota_bytes on all members",
            bytes(usage.data_bytes),
            bytes(usage.quota_bytes)
        );
        let explanation = format!("Writes that would exceed the quota are rejected. {}", sentence(&message));
        finding("ETCD_QUOTA_LOW", message)
            .with_summary(format!("The etcd keys use {percent} % of their quota"), explanation)
            .with_runbook(RUNBOOK)
    })
}

/// Returns a finding if old versions make up most of a large replica, and nothing removes them.
fn history_grows(report: &v1::VitalsResponse) -> Option<v1::Reason> {
    let usage = report.etcd?;
    let free_bytes = report.status.as_ref()?.disk.as_ref()?.free_bytes;
    let history_bytes = usage.disk_bytes.saturating_sub(usage.data_bytes);
    let threshold = (free_bytes / 10).clamp(HISTORY_BYTES_MIN, HISTORY_BYTES_MAX).max(usage.data_bytes);
    let is_compacted = usage.history_ms > 0
        || usage.compact_revision >= usage.revision
        || (usage.compact_revision > 0 && usage.uncompacted_ms < UNCOMPACTED_MS);
    (history_bytes > threshold && !is_compacted).then(|| {
        let message = format!(
            "old versions of etcd keys use about {} and will fill the disk, because no client compacts them: set \
             etcd.history_ms on all members",
            bytes(history_bytes)
        );
        let explanation = format!("{} The quota does not limit old versions.", sentence(&message));
        finding("ETCD_HISTORY_GROWS", message)
            .with_summary("The etcd history grows without compaction", explanation)
            .with_command("To discard all old versions now:", format!("etcdctl compact {}", usage.revision))
            .with_runbook(RUNBOOK)
    })
}
