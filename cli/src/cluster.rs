//! The commands `cluster status`, `elections`, `monitor`, `transfer-leadership` and so on.

use crate::bft;
use crate::failure::{Exit, Failure};
use crate::members;
use crate::monitor;
use crate::output::{self, Format};
use crate::wait::Awaited;
use clap::Subcommand;
use mareedb_api::rest::{ClusterStatus, Elections, Encoding, TransferAnswer};
use mareedb_api::v1;
use mareedb_api::values::{MemberRole, Verdict};
use mareedb_client::Connection;
use mareedb_client::Repeat;
use std::time::{Duration, SystemTime};

/// Commands about the cluster.
#[derive(Subcommand)]
pub enum Command {
    /// Verdict, leader, members, lag; exit code 0 healthy, 10 degraded, 11 no quorum or forming.
    Status,
    /// The last elections.
    Elections,
    /// In BFT mode: the validators, their votes, and evidence against them. Exit codes as of status.
    Bft,
    /// In BFT mode: lets only signed writes change the keys with a prefix. Run it on a quorum of the validators.
    Guard(bft::Guard),
    /// The members, refreshed until Ctrl-C, also while no node answers.
    Monitor {
        /// Time between two looks.
        #[arg(long, default_value = "2s", value_parser = crate::duration, allow_hyphen_values = true)]
        interval: Duration,
        /// Looks so many times, then ends; 0: for ever.
        #[arg(long, default_value_t = 0)]
        count: u64,
    },
    /// Moves leadership to another node.
    TransferLeadership {
        /// Name of the node; without it the one with the longest log.
        #[arg(long)]
        to: Option<String>,
    },
    /// Waits until a node is back after a restart or an upgrade, and the cluster is healthy.
    Wait {
        /// Waits for nothing but a healthy cluster.
        #[arg(long)]
        healthy: bool,
        /// Name of the node; without it all of them.
        #[arg(long)]
        node: Option<String>,
        /// The version that it has to run.
        #[arg(long)]
        version: Option<String>,
        /// Gives up after so long.
        #[arg(long, default_value = "10m", value_parser = crate::long_duration, allow_hyphen_values = true)]
        limit: Duration,
        /// With --healthy: the same as --limit. Otherwise how long a request may take, as in other commands.
        #[arg(long, value_parser = crate::long_duration, allow_hyphen_values = true)]
        timeout: Option<Duration>,
    },
    /// Adds a node, which is started and waits; returns once it has the data. After an interruption it can be given again.
    AddNode {
        /// `HOST:7001` of the node, or its name to cancel.
        addr: String,
        /// Name of the member whose place it takes, since that one is lost for good.
        #[arg(long, value_name = "NAME")]
        replace: Option<String>,
        /// The node never votes: it serves reads, and takes no dead member's place.
        #[arg(long)]
        reads_only: bool,
        /// Takes back what is under way with this node.
        #[arg(long, conflicts_with_all = ["replace", "reads_only"])]
        cancel: bool,
    },
    /// Removes a member: hands over what it has, then it is gone.
    RemoveNode {
        /// Its name.
        name: String,
        /// It is gone for good, and not waited for.
        #[arg(long)]
        force: bool,
    },
    /// Changes of the members that are under way.
    Jobs,
    /// Moves leadership and new clients away from a node before it is stopped. A restart ends that.
    Drain {
        /// Its name.
        name: String,
        /// Only says whether the others could go on without it.
        #[arg(long)]
        dry_run: bool,
        /// With spread partitions: does not wait until they have moved to the other nodes. For a short stop, as in an upgrade.
        #[arg(long)]
        no_wait: bool,
    },
    /// Takes a drain back.
    Undrain {
        /// Its name.
        name: String,
    },
    /// Finishes an upgrade, when all nodes run the new release: none of them can go back from then on.
    ///
    /// In BFT mode, run it on a quorum of the nodes.
    Finalize,
}

/// Requests the cluster's status from a node: from the next one if that belongs to no cluster, as after its removal.
pub async fn get_status(connection: &Connection) -> Result<v1::ClusterStatusResponse, Failure> {
    let mut first = None;
    for _ in 0..connection.endpoints().len() {
        let asked = connection
            .call(Repeat::Read, async |channel, _| {
                Connection::cluster(channel).status(v1::ClusterStatusRequest {}).await
            })
            .await;
        let status = match asked {
            Ok(status) => status.into_inner(),
            Err(failure) => return first.ok_or_else(|| failure.into()),
        };
        if !status.members.is_empty() {
            return Ok(status);
        }
        first.get_or_insert(status);
        connection.next_endpoint();
    }
    first.ok_or_else(|| Failure::Usage("no endpoint is given".into()))
}

/// A status as the JSON document of the REST API.
pub fn document(status: &v1::ClusterStatusResponse) -> Result<ClusterStatus, Failure> {
    ClusterStatus::from_proto(status, Encoding::Base64).map_err(|error| Failure::Local(error.to_string()))
}

impl Command {
    pub async fn run(self, connection: Connection, format: Format) -> Result<Exit, Failure> {
        match self {
            Command::Status => status(&connection, format).await,
            Command::Bft => bft::status(&connection, format).await,
            Command::Guard(guard) => guard.run(&connection, format).await,
            Command::Elections => elections(&connection, format).await,
            Command::Monitor { interval, count } => monitor::run(&connection, interval, count, format).await,
            Command::TransferLeadership { to } => transfer(&connection, to, format).await,
            Command::Wait { healthy, node, version, limit, timeout } => {
                let is_alone = healthy && node.is_none() && version.is_none();
                let awaited = Awaited {
                    only_healthy: is_alone,
                    node,
                    version,
                    limit: timeout.filter(|_| healthy).unwrap_or(limit),
                };
                if healthy {
                    let connection = connection.with_timeout(crate::TIMEOUT);
                    return awaited.run(&connection, format).await;
                }
                if let Some(timeout) = timeout.filter(|timeout| *timeout > crate::TIMEOUT_MAX) {
                    let why = "a request may take 60s at most: --limit says how long to wait";
                    return Err(Failure::Usage(format!("--timeout {timeout:?}: {why}")));
                }
                awaited.run(&connection, format).await
            }
            Command::AddNode { addr, cancel: true, .. } => members::cancel(&connection, addr, format).await,
            Command::AddNode { addr, replace, reads_only, .. } => {
                let request =
                    v1::AddNodeRequest { addr, replace: replace.unwrap_or_default(), reads_only, timeout_ms: 0 };
                members::add(&connection, request, format).await
            }
            Command::RemoveNode { name, force } => members::remove(&connection, name, force, format).await,
            Command::Jobs => members::jobs(&connection, format).await,
            Command::Drain { name, dry_run, no_wait } => {
                members::drain(&connection, name, (dry_run, no_wait), format).await
            }
            Command::Undrain { name } => members::undrain(&connection, name, format).await,
            Command::Finalize => members::finalize(&connection, format).await,
        }
    }
}

async fn status(connection: &Connection, format: Format) -> Result<Exit, Failure> {
    let status = get_status(connection).await?;
    let shown = match format {
        Format::Table => output::bytes(screen(&status).as_bytes()),
        Format::Json => output::json(&document(&status)?),
    };
    let exit = match status.verdict.parse::<Verdict>() {
        Ok(Verdict::Healthy) => Exit::Done,
        Ok(Verdict::Degraded) => Exit::Degraded,
        _ => Exit::NoQuorum,
    };
    output::verdict(shown, exit)
}

/// The host of `ip:port`.
pub fn host(addr: &str) -> &str {
    addr.rsplit_once(':').map_or(addr, |(host, _)| host)
}

/// The first lines in Raft mode.
/// Whether the node that has answered was removed from its cluster.
pub fn is_removed(status: &v1::ClusterStatusResponse) -> bool {
    status.reasons.iter().any(|reason| reason.code == "REMOVED")
}

fn raft_lines(status: &v1::ClusterStatusResponse) -> String {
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
            out.push_str("Cluster not operational until the restore is whole.\n");
        }
        Ok(Verdict::Healthy | Verdict::Degraded) => {
            out.push_str(&format!("Cluster operational. Quorum: {}/{}.\n", status.quorum, voters));
        }
        Ok(Verdict::Forming) => out.push_str("Cluster is forming.\n"),
        // The node is in no cluster, or does not know its members.
        _ if status.members.is_empty() => {}
        _ => out.push_str(&format!(
            "Cluster not operational: writes and linearizable reads wait. Quorum: {}/{}.\n",
            status.quorum, voters
        )),
    }
    out
}

/// The first lines in BFT mode.
fn bft_lines(status: &v1::ClusterStatusResponse, bft: &v1::BftStatus) -> String {
    let promise = if bft.is_safe {
        "All safety properties guaranteed."
    } else if bft.has_quorum {
        "Safety is in doubt: too few validators are known to be sound, or copies differ."
    } else {
        "Cluster not operational: writes and linearizable reads wait."
    };
    format!(
        "Cluster: {} (BFT mode active)\nMembers: {}/{} online\nBFT tolerance: {} Byzantine faults\n{promise}\nQuorum: {}/{}.\n",
        status.verdict.to_uppercase().replace('_', " "),
        status.members_online,
        status.members_total,
        bft.tolerance,
        bft.quorum,
        bft.validators.len()
    )
}

fn screen(status: &v1::ClusterStatusResponse) -> String {
    let mut out = match &status.bft {
        // Its verdict is no_quorum, because it serves nothing.
        _ if is_removed(status) => {
            format!("Cluster: UNKNOWN ({} is no longer a member: ask another node)\n", status.observed_by)
        }
        Some(bft) => bft_lines(status, bft),
        None => raft_lines(status),
    };
    for reason in &status.reasons {
        out.push_str(&with_steps(reason));
    }
    if status.members_total > 0 && !is_removed(status) {
        let count = status.failures_tolerated;
        out.push_str(&format!("Can still lose: {count} node{}.\n", if count == 1 { "" } else { "s" }));
    }
    for notice in &status.notices {
        out.push_str(&with_steps(notice));
    }
    if let Some(licence) = &status.licence {
        out.push_str(&format!("Licence: {}\n", licence.summary));
    }
    out
}

/// A reason with the steps that come with it, each command on a line of its own, to be copied. Released nodes send no steps.
fn with_steps(reason: &v1::Reason) -> String {
    let mut out = format!("{}: {}\n", reason.code, reason.message);
    for step in &reason.steps {
        let text = step.text.trim_end_matches(['.', ':']);
        let what = if step.command.is_empty() { &step.link } else { &step.command };
        out.push_str(&format!("  {text}:\n    {what}\n"));
    }
    out
}

async fn elections(connection: &Connection, format: Format) -> Result<Exit, Failure> {
    let answer = connection
        .call(Repeat::Read, async |channel, _| Connection::cluster(channel).elections(v1::ElectionsRequest {}).await)
        .await?
        .into_inner();
    if format == Format::Json {
        return output::json(&Elections::from(&answer));
    }
    output::bytes(election_table(&answer).as_bytes())
}

fn election_table(answer: &v1::ElectionsResponse) -> String {
    let widest = |names: &mut dyn Iterator<Item = usize>| names.max().unwrap_or(0);
    let leader = widest(&mut answer.items.iter().map(|election| election.leader.len())).max(6);
    let mut out = format!("{:<20}  {:>5}  {:>6}  {:<leader$}  REASON\n", "TIME", "GROUP", "TERM", "LEADER");
    for election in &answer.items {
        let at = SystemTime::UNIX_EPOCH + Duration::from_millis(election.at_unix_ms);
        out.push_str(&format!(
            "{:<20}  {:>5}  {:>6}  {:<leader$}  {}\n",
            humantime::format_rfc3339_seconds(at),
            election.group,
            election.term,
            election.leader,
            election.reason
        ));
    }
    out
}

async fn transfer(connection: &Connection, to: Option<String>, format: Format) -> Result<Exit, Failure> {
    let before = get_status(connection).await?;
    let request = v1::TransferLeadershipRequest { to: to.unwrap_or_default(), timeout_ms: 0 };
    // Never sent again, since it might move the leadership once more.
    let done = connection
        .call(Repeat::Never, |channel, timeout_ms| {
            let mut request = request.clone();
            request.timeout_ms = timeout_ms;
            async move { Connection::cluster(channel).transfer_leadership(request).await }
        })
        .await?
        .into_inner();
    if format == Format::Json {
        return output::json(&TransferAnswer::from(&done));
    }
    let mut text = format!("Leader transferred to {}.", done.leader);
    if let Some(old) = before.leader.filter(|old| *old != done.leader) {
        text.push_str(&format!(" {old} is now follower."));
    }
    output::line(&text)
}

#[cfg(test)]
mod tests {
    use super::*;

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
            screen(&healthy()),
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
        let text = screen(&status);
        assert!(text.ends_with("\nLicence: Example Ltd, expired on 2026-11-30\n"), "{text}");
    }

    #[test]
    fn the_output_has_the_reasons_of_a_bad_verdict() {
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
        let text = screen(&status);
        assert!(text.starts_with("Cluster: DEGRADED\n"), "{text}");
        assert!(text.contains("Members: 2/3 online\n"), "{text}");
        assert!(text.contains("node3 192.168.1.12:7001 follower down\n"), "{text}");
        assert!(text.contains("MEMBER_DOWN: node3 is down\n"), "{text}");
        assert!(text.ends_with("Can still lose: 0 nodes.\n"), "{text}");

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
        let text = screen(&status);
        let expected = "MEMBER_DOWN: node3 is down\n  On node3, start it:\n    systemctl start mareedb\n  \
                        See what node1 says:\n    http://192.168.1.10:8080/cluster\nCan still lose: 0 nodes.\n";
        assert!(text.ends_with(expected), "{text}");

        let mut status = healthy();
        status.verdict = "no_quorum".into();
        status.leader = None;
        let text = screen(&status);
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
            screen(&forming),
            "Cluster: FORMING\nLeader: none\nCluster is forming.\nFORMING: waiting for 192.168.1.12:7001\n"
        );
    }
}
