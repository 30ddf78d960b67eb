//! The `tamperlock rebuild` and `tamperlock release` commands.

use super::status::{agrees, get_status};
use super::watch::{rebuilt_since, replicas, watch};
use crate::failure::{Exit, Failure};
use crate::output::{self, Format};
use crate::partition::{self, label, parse_id};
use clap::Args;
use mareedb_api::values::Healing;
use mareedb_api::{ApiError, ErrorCode, v1};
use mareedb_client::Connection;
use mareedb_client::Repeat;
use std::ops::ControlFlow::{self, Break, Continue};
use std::time::{Duration, Instant};

/// Rebuild a replica.
#[derive(Args)]
pub struct Rebuild {
    /// Name of the node.
    node: String,
    /// Node whose replica you trust. Defaults to a node in the agreeing majority.
    #[arg(long, value_name = "NODE")]
    from: Option<String>,
    /// Group ID. Defaults to the groups in which the node is quarantined or differs, or else to all its partitions.
    #[arg(long, value_parser = parse_id)]
    group: Option<u32>,
    /// Maximum time to wait.
    #[arg(long, default_value = "1h", value_parser = crate::long_duration, allow_hyphen_values = true)]
    limit: Duration,
}

impl Rebuild {
    pub async fn run(self, connection: &Connection, format: Format) -> Result<Exit, Failure> {
        let before = get_status(connection).await?;
        let call = connection.call(Repeat::Never, async |channel, timeout_ms| {
            let request = v1::RebuildRequest {
                node: self.node.clone(),
                from: self.from.clone().unwrap_or_default(),
                group: self.group.map(u64::from),
                timeout_ms,
            };
            Connection::trust(channel).rebuild(request).await
        });
        let response = call.await.map_err(Failure::from).map_err(with_tamperlock_remedy)?.into_inner();
        let started = Instant::now();
        let check = async |status: v1::TrustStatus| {
            // Shortly after the request, the status may still report that the replica is waiting for an operator.
            let is_current = started.elapsed() >= connection.timeout();
            let mut lines = Vec::new();
            for &group in &response.groups {
                // The status also omits a non-voter while the responding node restarts its own replica.
                let node = &response.node;
                if replicas(&status, group).iter().all(|replica| replica.node != *node)
                    && partition::list(connection).await.is_ok_and(|list| has_moved_away(&list, group, node))
                {
                    lines.push(format!("Group {}: {node} no longer has a replica to rebuild.", label(group)));
                    continue;
                }
                match progress(&response.node, group, (&before, &status), is_current) {
                    Break(Ok(line)) => lines.push(line),
                    Break(Err(failure)) => return Break(Err(failure)),
                    Continue(pending) => return Continue(format!("group {}: {pending}", label(group))),
                }
            }
            Break(Ok((status, lines)))
        };
        let (status, lines) = match watch(connection, self.limit, check).await? {
            Ok(outcome) => outcome?,
            Err(exit) => return Ok(exit),
        };
        match format {
            Format::Table => output::line(&lines.join("\n")),
            Format::Json => output::json(&status),
        }
    }
}

/// Returns whether the list shows that `node` has no replica of a partition. Without a leader, it may be incomplete.
fn has_moved_away(list: &v1::PartitionList, group: u64, node: &str) -> bool {
    partition::groups(list).any(|it| {
        let mut nodes = it.voters.iter().chain(&it.learners).chain(&it.arriving).chain(&it.leaving);
        it.id == group && it.leader.is_some() && nodes.all(|name| name != node)
    })
}

/// Returns the outcome of one replica's rebuild, or a description of the pending step. `is_current` is true once the
/// status can be assumed to reflect the rebuild request.
fn progress(
    node: &str,
    group: u64,
    (before, now): (&v1::TrustStatus, &v1::TrustStatus),
    is_current: bool,
) -> ControlFlow<Result<String, Failure>, String> {
    let Some(replica) = replicas(now, group).iter().find(|replica| replica.node == node) else {
        return Continue(format!("no status from {node}"));
    };
    let (rebuilt, group) = (rebuilt_since(before, group, replica), label(group));
    match (&replica.quarantine, rebuilt) {
        (Some(quarantine), _) if is_current && quarantine.healing == Healing::NeedsOperator.as_str() => {
            let reason = format!("{node} stays in quarantine in group {group}: {}", quarantine.healing_text);
            let remedy = "Check maree-db-cli tamperlock status. Use --from NODE to choose a replica that you trust.";
            Break(Err(ApiError::new(ErrorCode::PreconditionFailed, reason).with_remedy(remedy).into()))
        }
        (Some(quarantine), _) => Continue(quarantine.healing_text.clone()),
        (None, Some(rebuilt)) if agrees(replica) || is_current => {
            let from = rebuilt.from.as_deref().unwrap_or("the leader");
            Break(Ok(format!(
                "Group {group}: {node} was rebuilt from {from}. History: {}. Old files: {}",
                replica.agreement, rebuilt.old_files
            )))
        }
        (None, Some(_)) => Continue("comparing the rebuilt replica".into()),
        (None, None) => Continue(format!("{node} has not started the rebuild")),
    }
}

/// Release a node from quarantine.
#[derive(Args)]
pub struct Release {
    /// Name of the node.
    node: String,
    /// Group ID. Defaults to the groups in which the node is quarantined.
    #[arg(long, value_parser = parse_id)]
    group: Option<u32>,
}

impl Release {
    pub async fn run(self, connection: &Connection, format: Format) -> Result<Exit, Failure> {
        let call = connection.call(Repeat::Never, async |channel, timeout_ms| {
            let request = v1::ReleaseRequest { node: self.node.clone(), group: self.group.map(u64::from), timeout_ms };
            Connection::trust(channel).release(request).await
        });
        let response = call.await.map_err(Failure::from).map_err(with_tamperlock_remedy)?.into_inner();
        if format == Format::Json {
            return output::json(&response);
        }
        for group in response.groups.iter().copied().map(label) {
            output::line(&format!(
                "Group {group}: {} is released from quarantine. Its replica is unchanged.",
                response.node
            ))?;
        }
        Ok(Exit::Success)
    }
}

/// Replaces the remedy for an unknown outcome: the TamperLock status, not the cluster status, shows whether the request
/// arrived.
fn with_tamperlock_remedy(failure: Failure) -> Failure {
    match failure {
        Failure::Api(error) if error.code == ErrorCode::OutcomeUnknown => {
            error.with_remedy("Check maree-db-cli tamperlock status before you retry.").into()
        }
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_has_moved_away_only_if_its_partition_no_longer_lists_it() {
        let partition = v1::PartitionStatus {
            id: 2,
            leader: Some("node1".into()),
            voters: vec!["node1".into()],
            learners: vec!["node2".into()],
            ..Default::default()
        };
        let mut list = v1::PartitionList { partitions: vec![partition], ..Default::default() };
        assert_eq!(["node1", "node2", "node3"].map(|node| has_moved_away(&list, 2, node)), [false, false, true]);
        assert!(!has_moved_away(&list, 0, "node3"), "the meta group is not listed");
        list.partitions[0].leader = None;
        assert!(!has_moved_away(&list, 2, "node3"));
    }
}
