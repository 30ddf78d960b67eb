//! The `cluster` command and its subcommands, such as `status`, `elections` and `transfer-leadership`.

use crate::address::host;
use crate::bft;
use crate::connect::AdminSocket;
use crate::failure::{Exit, Failure};
use crate::members;
use crate::monitor;
use crate::output::{self, Format};
use crate::partition;
use crate::wait::Condition;
use clap::Subcommand;
use mareedb_api::rest::{ClusterStatus, Elections, Encoding, TransferAnswer};
use mareedb_api::v1;
use mareedb_api::values::{MemberRole, Verdict};
use mareedb_client::Connection;
use mareedb_client::Repeat;
use std::time::{Duration, SystemTime};

/// Subcommands of `cluster`.
#[derive(Subcommand)]
pub enum Command {
    /// Show the cluster's health, leader, members and lag. Exit codes: 0 healthy, 10 degraded, 11 no quorum or forming.
    Status,
    /// Show recent leader elections.
    Elections,
    /// In BFT mode, show the validators, their votes and any evidence against them. Uses the same exit codes as status.
    Bft,
    /// In BFT mode, require signed writes for a key prefix. Run this on a quorum of the validators.
    Guard(bft::Guard),
    /// Show a live view of the members until Ctrl-C. Keeps running even if no node responds.
    Monitor {
        /// Time between refreshes.
        #[arg(long, default_value = "2s", value_parser = crate::duration, allow_hyphen_values = true)]
        interval: Duration,
        /// Exit after this many refreshes. Use 0 to run until interrupted.
        #[arg(long, default_value_t = 0)]
        count: u64,
    },
    /// Transfer leadership to another node.
    TransferLeadership {
        /// Name of the target node. Defaults to the node with the longest log.
        #[arg(long)]
        to: Option<String>,
    },
    /// Wait until a node has rejoined after a restart or an upgrade, and the cluster is healthy.
    Wait {
        /// Wait only for the cluster to be healthy.
        #[arg(long)]
        healthy: bool,
        /// Name of the node to wait for. Defaults to all nodes.
        #[arg(long)]
        node: Option<String>,
        /// Version that the node must be running.
        #[arg(long)]
        version: Option<String>,
        /// Maximum time to wait.
        #[arg(long, default_value = "10m", value_parser = crate::long_duration, allow_hyphen_values = true)]
        limit: Duration,
        /// Request timeout, as in other commands. With --healthy, this is an alias for --limit.
        #[arg(long, value_parser = crate::long_duration, allow_hyphen_values = true)]
        timeout: Option<Duration>,
    },
    /// Add a running node that is waiting to join, and wait until it has synced the data. Safe to rerun after an
    /// interruption.
    AddNode {
        /// Address of the node, as `HOST:7001`. With --cancel, the node's name is also accepted.
        addr: String,
        /// Name of a permanently lost member that the new node replaces.
        #[arg(long, value_name = "NAME")]
        replace: Option<String>,
        /// Add the node as a permanent non-voter. It serves reads and is never promoted to replace a failed member.
        #[arg(long)]
        reads_only: bool,
        /// Cancel the pending membership change for this node.
        #[arg(long, conflicts_with_all = ["replace", "reads_only"])]
        cancel: bool,
    },
    /// Remove a member after moving its leadership and partitions to other nodes.
    RemoveNode {
        /// Name of the node.
        name: String,
        /// Do not wait for the node. Use this only if it is permanently lost.
        #[arg(long)]
        force: bool,
    },
    /// List the membership changes in progress.
    Jobs,
    /// Move leadership and new clients away from a node before stopping it. To return it to service, restart it or
    /// run `cluster undrain`.
    Drain {
        /// Name of the node.
        name: String,
        /// Only check whether the cluster could continue without the node.
        #[arg(long)]
        dry_run: bool,
        /// Also move the node's spread replicas to other nodes. Use this before a long stop.
        #[arg(long)]
        move_replicas: bool,
        /// With --move-replicas, do not wait for the replicas to move.
        #[arg(long)]
        no_wait: bool,
    },
    /// Return a drained node to service.
    Undrain {
        /// Name of the node.
        name: String,
    },
    /// Finalize an upgrade once all nodes run the new release. A newer storage format then prevents downgrades.
    ///
    /// In BFT mode, run this on a quorum of the nodes.
    Finalize {
        /// If anyone can use the cluster, require credentials from other machines, as a new cluster does.
        #[arg(long)]
        close: bool,
        /// If anyone can use the cluster, leave it so until you run `auth close --defaults`.
        #[arg(long, conflicts_with = "close")]
        stay_open: bool,
    },
}

/// Requests the cluster status. Tries the next endpoint if a node belongs to no cluster, for example because it was
/// removed.
pub async fn get_status(connection: &Connection) -> Result<v1::ClusterStatusResponse, Failure> {
    let mut first = None;
    for _ in 0..connection.endpoints().len() {
        let result = connection
            .call(Repeat::Read, async |channel, _| {
                Connection::cluster(channel).status(v1::ClusterStatusRequest {}).await
            })
            .await;
        let status = match result {
            Ok(status) => status.into_inner(),
            Err(failure) => return first.ok_or_else(|| failure.into()),
        };
        if !status.members.is_empty() {
            return Ok(status);
        }
        first.get_or_insert(status);
        connection.next_endpoint();
    }
    first.ok_or_else(|| Failure::Usage("no endpoint specified: use --endpoint HOST:7001".into()))
}

/// Converts a cluster status to the JSON document of the REST API.
pub fn document(status: &v1::ClusterStatusResponse) -> Result<ClusterStatus, Failure> {
    ClusterStatus::from_proto(status, Encoding::Base64).map_err(|error| Failure::Local(error.to_string()))
}

impl Command {
    pub async fn run(
        self,
        connection: Connection,
        socket: Option<AdminSocket>,
        format: Format,
    ) -> Result<Exit, Failure> {
        match self {
            Command::Status => status(&connection, format).await,
            Command::Bft => bft::status(&connection, format).await,
            Command::Guard(guard) => guard.run(&connection, format).await,
            Command::Elections => elections(&connection, format).await,
            Command::Monitor { interval, count } => monitor::run(&connection, interval, count, format).await,
            Command::TransferLeadership { to } => transfer(&connection, to, format).await,
            Command::Wait { healthy, node, version, limit, timeout } => {
                let only_healthy = healthy && node.is_none() && version.is_none();
                let condition =
                    Condition { only_healthy, node, version, limit: timeout.filter(|_| healthy).unwrap_or(limit) };
                if healthy {
                    return condition.run(connection.with_timeout(crate::TIMEOUT), socket, format).await;
                }
                if let Some(timeout) = timeout.filter(|timeout| *timeout > crate::TIMEOUT_MAX) {
                    let reason = "the request timeout cannot exceed 60s: use --limit to set how long to wait";
                    return Err(Failure::Usage(format!("--timeout {timeout:?}: {reason}")));
                }
                condition.run(connection, socket, format).await
            }
            Command::AddNode { addr, cancel: true, .. } => members::cancel(&connection, addr, format).await,
            Command::AddNode { addr, replace, reads_only, .. } => {
                let request =
                    v1::AddNodeRequest { addr, replace: replace.unwrap_or_default(), reads_only, timeout_ms: 0 };
                members::add(&connection, request, format).await
            }
            Command::RemoveNode { name, force } => members::remove(&connection, name, force, format).await,
            Command::Jobs => members::jobs(&connection, format).await,
            Command::Drain { name, dry_run, move_replicas, no_wait } => {
                let request = v1::DrainNodeRequest { name, dry_run, move_replicas, ..Default::default() };
                members::drain(&connection, request, no_wait, format).await
            }
            Command::Undrain { name } => members::undrain(&connection, name, format).await,
            Command::Finalize { close, stay_open } => members::finalize(&connection, close, stay_open, format).await,
        }
    }
}

async fn status(connection: &Connection, format: Format) -> Result<Exit, Failure> {
    let status = get_status(connection).await?;
    let shown = match format {
        Format::Table => output::bytes(render(&status).as_bytes()),
        Format::Json => output::json(&document(&status)?),
    };
    let exit = match status.verdict.parse::<Verdict>() {
        Ok(Verdict::Healthy) => Exit::Success,
        Ok(Verdict::Degraded) => Exit::Degraded,
        _ => Exit::NoQuorum,
    };
    output::verdict(shown, exit)
}

/// Returns whether the responding node has been removed from its cluster.
pub fn is_removed(status: &v1::ClusterStatusResponse) -> bool {
    status.reasons.iter().any(|reason| reason.code == "REMOVED")
}

/// Returns the reason if the node waits for its migration. It then knows nothing about the health of the other members.
pub fn migration_wait(status: &v1::ClusterStatusResponse) -> Option<&v1::Reason> {
    status.reasons.iter().find(|reason| reason.code == "MIGRATION_WAITING")
}

/// Formats the status summary in Raft mode.
fn raft_lines(status: &v1::ClusterStatusResponse) -> String {
    if migration_wait(status).is_some() {
        let line = |member: &v1::Member| {
            let version = Some(member.version.as_str()).filter(|it| !it.is_empty()).unwrap_or("unknown");
            format!("{} {} release {version}\n", member.name, member.addr)
        };
        let members: String = status.members.iter().map(line).collect();
        return format!("{} is waiting to migrate its data, and serves no requests.\n{members}", status.observed_by);
    }
    let mut out = format!("Cluster: {}\n", status.verdict.to_uppercase().replace('_', " "));
    let leader = status.members.iter().find(|member| Some(&member.name) == status.leader.as_ref());
    match leader {
        Some(leader) => out.push_str(&format!("Leader: {} ({})\n", leader.name, host(&leader.addr))),
        None => out.push_str("Leader: none\n"),
    }
    if status.members_total > 0 {
        out.push_str(&format!("Members: {}/{} online\n", status.members_online, status.members_total));
    }
    for member in &status.members {
        let star = if Some(&member.name) == status.leader.as_ref() { "★ " } else { "" };
        out.push_str(&format!("{star}{} {} {} {}\n", member.name, member.addr, member.role, member.status));
    }
    if let Some(lag) = status.replication_lag_ms_max {
        out.push_str(&format!("Replication lag: max {lag}ms\n"));
    }
    let learner = MemberRole::Learner.as_str();
    let voters = status.members.iter();
    let voters = voters.filter(|member| member.role != learner).count();
    match status.verdict.parse::<Verdict>() {
        Ok(Verdict::Degraded) if status.reasons.iter().any(|reason| reason.code == "RESTORING") => {
            out.push_str("Cluster not operational until the restore is complete.\n");
        }
        Ok(Verdict::Degraded) if status.reasons.iter().any(|reason| reason.code == "GROUP_STALLED") => {
            out.push_str(&format!(
                "Cluster not fully operational: writes wait. Quorum: {}/{}.\n",
                status.quorum, voters
            ));
        }
        Ok(Verdict::Healthy | Verdict::Degraded) => {
            out.push_str(&format!("Cluster operational. Quorum: {}/{}.\n", status.quorum, voters));
        }
        Ok(Verdict::Forming) => out.push_str("Cluster is forming.\n"),
        // The node belongs to no cluster, or does not know the members.
        _ if status.members.is_empty() => {}
        _ if let Some(lines) = partial_outage(status) => out.push_str(&lines),
        _ => out.push_str(&format!(
            "Cluster not operational: writes and linearizable reads wait. Quorum: {}/{}.\n",
            status.quorum, voters
        )),
    }
    out
}

/// Lists the keys that have no leader, provided that the cluster and some other keys have one.
fn partial_outage(status: &v1::ClusterStatusResponse) -> Option<String> {
    let groups = status.groups.iter().filter(|group| group.id != 0);
    let (down, up): (Vec<_>, Vec<_>) = groups.partition(|group| group.leader.is_none());
    let line = |group: &&v1::Group| {
        // A caller who may not see the boundaries gets an empty range.
        let keys = if group.start == group.end { "its keys".into() } else { partition::keys(&group.start, &group.end) };
        format!("Unavailable: {} ({keys})\n", partition::name(group.id))
    };
    (status.leader.is_some() && !down.is_empty() && !up.is_empty()).then(|| {
        let lines: String = down.iter().map(line).collect();
        format!("Cluster partly operational: all keys are served except the following.\n{lines}")
    })
}

/// Formats the status summary in BFT mode.
fn bft_lines(status: &v1::ClusterStatusResponse, bft: &v1::BftStatus) -> String {
    let safety = if bft.is_safe {
        "All safety properties guaranteed."
    } else if bft.has_quorum {
        "Safety is not guaranteed: too few validators are known to be healthy, or replicas have diverged."
    } else {
        "Cluster not operational: writes and linearizable reads wait."
    };
    format!(
        "Cluster: {} (BFT mode active)\nMembers: {}/{} online\nBFT tolerance: {} Byzantine \
         faults\n{safety}\nQuorum: {}/{}.\n",
        status.verdict.to_uppercase().replace('_', " "),
        status.members_online,
        status.members_total,
        bft.tolerance,
        bft.quorum,
        bft.validators.len()
    )
}

fn render(status: &v1::ClusterStatusResponse) -> String {
    let mut out = match &status.bft {
        // A removed node reports `no_quorum` because it serves no requests, regardless of the cluster's health.
        _ if is_removed(status) => {
            format!("Cluster: UNKNOWN ({} is no longer a member: query another node)\n", status.observed_by)
        }
        Some(bft) => bft_lines(status, bft),
        None => raft_lines(status),
    };
    if let Some(etcd) = &status.etcd {
        out.push_str(&format!("etcd API: {}\n", etcd.summary));
        if !etcd.endpoints.is_empty() {
            out.push_str(&format!("etcd endpoints: {}\n", etcd.endpoints.join(",")));
        }
    }
    for reason in &status.reasons {
        out.push_str(&render_reason(reason));
    }
    if status.members_total > 0 && !is_removed(status) {
        let count = status.failures_tolerated;
        out.push_str(&format!("Can still lose: {count} node{}.\n", if count == 1 { "" } else { "s" }));
    }
    for notice in &status.notices {
        out.push_str(&render_reason(notice));
    }
    if let Some(licence) = &status.licence {
        out.push_str(&format!("Licence: {}\n", licence.summary));
    }
    out
}

/// Formats a reason and its remediation steps, with each command on its own line for easy copying.
fn render_reason(reason: &v1::Reason) -> String {
    let mut out = format!("{}: {}\n", reason.code, reason.message);
    for step in &reason.steps {
        let text = step.text.trim_end_matches(['.', ':']);
        let action = if step.command.is_empty() { &step.link } else { &step.command };
        out.push_str(&format!("  {text}:\n    {action}\n"));
    }
    out
}

async fn elections(connection: &Connection, format: Format) -> Result<Exit, Failure> {
    let response = connection
        .call(Repeat::Read, async |channel, _| Connection::cluster(channel).elections(v1::ElectionsRequest {}).await)
        .await?
        .into_inner();
    if format == Format::Json {
        return output::json(&Elections::from(&response));
    }
    output::bytes(election_table(&response).as_bytes())
}

fn election_table(response: &v1::ElectionsResponse) -> String {
    let widest = |names: &mut dyn Iterator<Item = usize>| names.max().unwrap_or(0);
    let leader = widest(&mut response.items.iter().map(|election| election.leader.len())).max(6);
    let mut out = format!("{:<20}  {:>5}  {:>6}  {:<leader$}  REASON\n", "TIME", "GROUP", "TERM", "LEADER");
    for election in &response.items {
        let at = SystemTime::UNIX_EPOCH + Duration::from_millis(election.at_unix_ms);
        out.push_str(&format!(
            "{:<20}  {:>5}  {:>6}  {:<leader$}  {}\n",
            humantime::format_rfc3339_seconds(at),
            partition::label(election.group),
            election.term,
            election.leader,
            election.reason
        ));
    }
    out
}

/// Describes the role of the node that has handed over the cluster's leadership.
fn former_leader(old: &str, groups: &[v1::Group]) -> String {
    let led = groups.iter().filter(|group| group.id != 0 && group.leader.as_deref() == Some(old));
    let led = match &Vec::from_iter(led.map(|group| partition::name(group.id)))[..] {
        [] => return format!(" {old} is now follower."),
        few @ ([_] | [_, _]) => few.join(" and "),
        many => format!("{} partitions", many.len()),
    };
    format!(" {old} still leads {led}. Before you stop it, run: maree-db-cli cluster drain {old}")
}

async fn transfer(connection: &Connection, to: Option<String>, format: Format) -> Result<Exit, Failure> {
    let before = get_status(connection).await?;
    let request = v1::TransferLeadershipRequest { to: to.unwrap_or_default(), timeout_ms: 0 };
    // Never retry, because a duplicate request could transfer leadership a second time.
    let response = connection
        .call(Repeat::Never, |channel, timeout_ms| {
            let mut request = request.clone();
            request.timeout_ms = timeout_ms;
            async move { Connection::cluster(channel).transfer_leadership(request).await }
        })
        .await?
        .into_inner();
    if format == Format::Json {
        return output::json(&TransferAnswer::from(&response));
    }
    let mut text = format!("Leader transferred to {}.", response.leader);
    if let Some(old) = before.leader.filter(|old| *old != response.leader) {
        // The transfer has succeeded even if the status is unavailable.
        let groups = get_status(connection).await.map_or(before.groups, |after| after.groups);
        text.push_str(&former_leader(&old, &groups));
    }
    output::line(&text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transfer_reports_what_the_former_leader_still_leads() {
        let groups = [v1::Group { id: 2, leader: Some("node1".into()), ..Default::default() }];
        assert!(former_leader("node1", &groups).starts_with(" node1 still leads partition 2. "));
        assert_eq!(former_leader("node2", &groups), " node2 is now follower.");
    }

    fn member(name: &str, addr: &str, role: &str, status: &str) -> v1::Member {
        v1::Member {
            name: name.into(),
            addr: addr.into(),
            role: role.into(),
            status: status.into(),
            ..v1::Member::default()
        }
    }

    fn healthy() -> v1::ClusterStatusResponse {
        v1::ClusterStatusResponse {
            schema_version: 1,
            verdict: "healthy".into(),
            leader: Some("node1".into()),
            members_total: 3,
            members_online: 3,
            quorum: 2,
            failures_tolerated: 1,
            replication_lag_ms_max: Some(2),
            members: vec![
                member("node1", "192.168.1.10:7001", "leader", "ok"),
                member("node2", "192.168.1.11:7001", "follower", "ok"),
                member("node3", "192.168.1.12:7001", "follower", "ok"),
            ],
            ..v1::ClusterStatusResponse::default()
        }
    }

    #[test]
    fn a_healthy_cluster_has_the_documented_output() {
        assert_eq!(
            render(&healthy()),
            "Cluster: HEALTHY\n\
             Leader: node1 (192.168.1.10)\n\
             Members: 3/3 online\n\
             ★ node1 192.168.1.10:7001 leader ok\n\
             node2 192.168.1.11:7001 follower ok\n\
             node3 192.168.1.12:7001 follower ok\n\
             Replication lag: max 2ms\n\
             Cluster operational. Quorum: 2/3.\n\
             Can still lose: 1 node.\n"
        );
    }

    #[test]
    fn the_licence_is_the_last_line() {
        let mut status = healthy();
        status.licence = Some(v1::Licence {
            state: "expired".into(),
            summary: "Example Ltd, expired on 2026-11-30".into(),
            ..v1::Licence::default()
        });
        let text = render(&status);
        assert!(text.ends_with("\nLicence: Example Ltd, expired on 2026-11-30\n"), "{text}");
    }

    #[test]
    fn output_lists_the_reasons_for_an_unhealthy_verdict() {
        let mut status = healthy();
        status.verdict = "degraded".into();
        status.members_online = 2;
        status.failures_tolerated = 0;
        status.members[2].status = "down".into();
        status.reasons.push(v1::Reason {
            code: "MEMBER_DOWN".into(),
            message: "node3 is down".into(),
            ..v1::Reason::default()
        });
        let text = render(&status);
        assert!(text.starts_with("Cluster: DEGRADED\n"), "{text}");
        assert!(text.contains("Members: 2/3 online\n"), "{text}");
        assert!(text.contains("node3 192.168.1.12:7001 follower down\n"), "{text}");
        assert!(text.contains("MEMBER_DOWN: node3 is down\n"), "{text}");
        assert!(text.ends_with("Can still lose: 0 nodes.\n"), "{text}");

        let mut stalled = status.clone();
        stalled.reasons[0].code = "GROUP_STALLED".into();
        assert!(render(&stalled).contains("Cluster not fully operational: writes wait."));

        status.reasons[0].steps = vec![
            v1::Step {
                text: "On node3, start it.".into(),
                command: "systemctl start mareedb".into(),
                ..v1::Step::default()
            },
            v1::Step {
                text: "See what node1 says".into(),
                link: "http://192.168.1.10:8080/cluster".into(),
                ..v1::Step::default()
            },
        ];
        let text = render(&status);
        let expected = "MEMBER_DOWN: node3 is down\n  On node3, start it:\n    systemctl start mareedb\n  \
                        See what node1 says:\n    http://192.168.1.10:8080/cluster\nCan still lose: 0 nodes.\n";
        assert!(text.ends_with(expected), "{text}");

        let mut status = healthy();
        status.verdict = "no_quorum".into();
        status.leader = None;
        let text = render(&status);
        assert!(text.starts_with("Cluster: NO QUORUM\nLeader: none\n"), "{text}");

        let forming = v1::ClusterStatusResponse {
            verdict: "forming".into(),
            reasons: vec![v1::Reason {
                code: "FORMING".into(),
                message: "waiting for 192.168.1.12:7001".into(),
                ..v1::Reason::default()
            }],
            ..v1::ClusterStatusResponse::default()
        };
        assert_eq!(
            render(&forming),
            "Cluster: FORMING\nLeader: none\nCluster is forming.\nFORMING: waiting for 192.168.1.12:7001\n"
        );
    }
}
