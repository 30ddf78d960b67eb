//! The commands `tamperlock rebuild` and `tamperlock release`.

use super::status::{agrees, get_status};
use super::watch::{copies, rebuilt_since, watch};
use crate::failure::{Exit, Failure};
use crate::output::{self, Format};
use clap::Args;
use mareedb_api::values::Healing;
use mareedb_api::{ApiError, ErrorCode, v1};
use mareedb_client::Connection;
use mareedb_client::Repeat;
use std::ops::ControlFlow::{self, Break, Continue};
use std::time::{Duration, Instant};

/// Rebuilds a copy.
#[derive(Args)]
pub struct Rebuild {
    /// Name of the node.
    node: String,
    /// Name of the node whose copy you trust; without it one of a majority that agrees.
    #[arg(long, value_name = "NODE")]
    from: Option<String>,
    /// Number of the group; without it those where the node is in quarantine or differs, or else all its partitions.
    #[arg(long)]
    group: Option<u32>,
    /// Gives up waiting after so long.
    #[arg(long, default_value = "1h", value_parser = crate::long_duration, allow_hyphen_values = true)]
    limit: Duration,
}

impl Rebuild {
    pub async fn run(self, connection: &Connection, format: Format) -> Result<Exit, Failure> {
        let before = get_status(connection).await?;
        let asked = connection.call(Repeat::Never, async |channel, timeout_ms| {
            let request = v1::RebuildRequest {
                node: self.node.clone(),
                from: self.from.clone().unwrap_or_default(),
                group: self.group.map(u64::from),
                timeout_ms,
            };
            Connection::trust(channel).rebuild(request).await
        });
        let order = asked.await.map_err(Failure::from).map_err(with_own_remedy)?.into_inner();
        let began = Instant::now();
        let look = |status: v1::TrustStatus| {
            // At first the status may still show the wait for the operator who has just come.
            let is_current = began.elapsed() >= connection.timeout();
            let mut lines = Vec::new();
            for &group in &order.groups {
                match progress(&order.node, group, (&before, &status), is_current) {
                    Break(Ok(line)) => lines.push(line),
                    Break(Err(failure)) => return Break(Err(failure)),
                    Continue(awaited) => return Continue(format!("group {group}: {awaited}")),
                }
            }
            Break(Ok((status, lines)))
        };
        let (status, lines) = match watch(connection, self.limit, look).await? {
            Ok(end) => end?,
            Err(exit) => return Ok(exit),
        };
        match format {
            Format::Table => output::line(&lines.join("\n")),
            Format::Json => output::json(&status),
        }
    }
}

/// How the rebuild of one copy has ended, or what it waits for. `is_current`: the status knows of the order by now.
fn progress(
    node: &str,
    group: u64,
    (before, now): (&v1::TrustStatus, &v1::TrustStatus),
    is_current: bool,
) -> ControlFlow<Result<String, Failure>, String> {
    let Some(copy) = copies(now, group).iter().find(|copy| copy.node == node) else {
        return Continue(format!("nothing is known of {node}"));
    };
    match (&copy.quarantine, rebuilt_since(before, group, copy)) {
        (Some(quarantine), _) if is_current && quarantine.healing == Healing::NeedsOperator.as_str() => {
            let why = format!("{node} stays in quarantine in group {group}: {}", quarantine.healing_text);
            let remedy = "See maree-db-cli tamperlock status. With --from NODE you name the copy that you trust.";
            Break(Err(ApiError::new(ErrorCode::PreconditionFailed, why).with_remedy(remedy).into()))
        }
        (Some(quarantine), _) => Continue(quarantine.healing_text.clone()),
        (None, Some(rebuilt)) if agrees(copy) || is_current => {
            let from = rebuilt.from.as_deref().unwrap_or("the leader");
            Break(Ok(format!(
                "Group {group}: {node} has a new copy from {from}; its history: {}. Its old files: {}",
                copy.agreement, rebuilt.old_files
            )))
        }
        (None, Some(_)) => Continue("the new copy is compared".into()),
        (None, None) => Continue(format!("{node} has not begun")),
    }
}

/// Ends a quarantine.
#[derive(Args)]
pub struct Release {
    /// Name of the node.
    node: String,
    /// Number of the group; without it those where the node is in quarantine.
    #[arg(long)]
    group: Option<u32>,
}

impl Release {
    pub async fn run(self, connection: &Connection, format: Format) -> Result<Exit, Failure> {
        let asked = connection.call(Repeat::Never, async |channel, timeout_ms| {
            let request = v1::ReleaseRequest { node: self.node.clone(), group: self.group.map(u64::from), timeout_ms };
            Connection::trust(channel).release(request).await
        });
        let order = asked.await.map_err(Failure::from).map_err(with_own_remedy)?.into_inner();
        if format == Format::Json {
            return output::json(&order);
        }
        for group in &order.groups {
            output::line(&format!("Group {group}: {} is released, with its copy as it is.", order.node))?;
        }
        Ok(Exit::Done)
    }
}

/// Whether an order has arrived is seen in the status of TamperLock, not in that of the cluster.
fn with_own_remedy(failure: Failure) -> Failure {
    match failure {
        Failure::Api(error) if error.code == ErrorCode::OutcomeUnknown => {
            error.with_remedy("See maree-db-cli tamperlock status before you ask again.").into()
        }
        other => other,
    }
}
