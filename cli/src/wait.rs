//! The `cluster wait` command, which waits for nodes to rejoin. It is intended for scripted rolling restarts and
//! upgrades.

use crate::cluster::{document, get_status};
use crate::connect::AdminSocket;
use crate::failure::{Exit, Failure};
use crate::output::{self, Format};
use mareedb_api::v1;
use mareedb_api::values::{MemberStatus, Verdict};
use mareedb_api::{ApiError, ErrorCode};
use mareedb_client::Connection;
use std::time::{Duration, Instant};

/// Interval between polls.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Minimum timeout for a poll, even when the time limit is about to expire.
const POLL_TIMEOUT_MIN: Duration = Duration::from_millis(500);

/// The condition to wait for.
pub struct Condition {
    /// Whether to check only the cluster's verdict.
    pub only_healthy: bool,
    /// The node to wait for, or `None` for all nodes.
    pub node: Option<String>,
    /// The version that the node must run, or `None` for any version.
    pub version: Option<String>,
    /// Maximum time to wait.
    pub limit: Duration,
}

impl Condition {
    /// Waits until the selected nodes are online with the required version and the cluster is healthy.
    pub async fn run(
        self,
        mut connection: Connection,
        socket: Option<AdminSocket>,
        format: Format,
    ) -> Result<Exit, Failure> {
        let started = Instant::now();
        let mut last_reason = String::new();
        loop {
            // An unresponsive node must not extend the wait beyond the limit.
            let left = self.limit.saturating_sub(started.elapsed()).max(POLL_TIMEOUT_MIN);
            let status = get_status(&connection.with_timeout(connection.timeout().min(left))).await;
            // The admin socket did not exist yet if this command was started before the node.
            if status.is_err()
                && let Some(local) = socket.as_ref().and_then(|socket| socket.upgrade(&connection))
            {
                connection = local;
                continue;
            }
            let (reason, exit) = match status {
                Ok(status) => match self.unmet_reason(&status)? {
                    Some(reason) => (reason, exit_code(&status)),
                    None if format == Format::Json => return output::json(&document(&status)?),
                    None => return output::bytes(self.report(&status).as_bytes()),
                },
                // The endpoint may be the node that is restarting.
                Err(failure @ Failure::NoConnection(_)) => ("no node responded".to_owned(), failure.exit()),
                Err(Failure::Api(error)) if error.code == ErrorCode::NotReady => (error.message, Exit::Failed),
                Err(failure) => return Err(failure),
            };
            if started.elapsed() >= self.limit {
                output::to_stderr(&format!("error: gave up waiting: {reason}\n"));
                return Ok(exit);
            }
            if reason != last_reason {
                // A node that has just started usually finds its peers quickly, so show the remedy only if the wait
                // times out.
                let message = reason.split_once(": start the others").map_or(&*reason, |(message, _)| message);
                let prefix = if message.starts_with("waiting ") { "" } else { "waiting: " };
                output::to_stderr(&format!("{prefix}{message}\n"));
                last_reason = reason;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns why the condition is not met yet, or `None` if it is met.
    ///
    /// # Errors
    /// Returns an error if the selected node is not a member.
    fn unmet_reason(&self, status: &v1::ClusterStatusResponse) -> Result<Option<String>, Failure> {
        let is_awaited = |member: &&v1::Member| self.node.as_ref().is_none_or(|node| *node == member.name);
        let awaited: Vec<&v1::Member> = status.members.iter().filter(is_awaited).collect();
        // A node that is starting or has no quorum may not know the members that were added later.
        let knows_members = !status.members.is_empty()
            && status.verdict != Verdict::NoQuorum.as_str()
            && status.reasons.iter().all(|reason| reason.code != "STARTING");
        if let (Some(node), true) = (&self.node, awaited.is_empty() && knows_members) {
            let message = format!("no member is called '{node}'");
            return Err(ApiError::new(ErrorCode::NotFound, message)
                .with_remedy("Run maree-db-cli cluster status to list the members.")
                .into());
        }
        // Such a node shows the members of an earlier release as down.
        if let Some(waiting) = crate::cluster::migration_wait(status) {
            return Ok(Some(waiting.message.clone()));
        }
        for member in awaited.into_iter().filter(|_| !self.only_healthy) {
            if member.status != MemberStatus::Ok.as_str() {
                return Ok(Some(format!("{} is {}", member.name, member.status)));
            }
            if self.version.as_ref().is_some_and(|version| *version != member.version) {
                return Ok(Some(format!("{} runs {}", member.name, member.version)));
            }
        }
        if status.verdict == Verdict::Healthy.as_str() {
            return Ok(None);
        }
        let reason = status.reasons.first().map(|reason| &reason.message);
        Ok(Some(reason.unwrap_or(&status.verdict).clone()))
    }

    fn report(&self, status: &v1::ClusterStatusResponse) -> String {
        if self.only_healthy {
            return "Cluster: HEALTHY\n".into();
        }
        let is_upgrade = self.version.as_ref().is_some_and(|version| is_upgrade(status, version));
        let mut text = match (&self.node, &self.version) {
            (Some(node), Some(version)) if !is_upgrade => format!("{node} rejoined cluster, running {version}.\n"),
            (Some(node), Some(version)) => {
                format!("{node} upgraded to {version} and rejoined cluster.\n")
            }
            (Some(node), None) => format!("{node} rejoined cluster.\n"),
            (None, Some(_)) => String::new(),
            (None, None) => "All nodes online.\n".to_owned(),
        };
        if let Some(version) = &self.version
            && status.members.iter().all(|member| member.version == *version)
        {
            let conclusion = if is_upgrade { " Rolling upgrade complete." } else { "" };
            text.push_str(&format!("All nodes running {version}.{conclusion}\n"));
        }
        text
    }
}

/// Returns whether there is evidence of an upgrade to `version`. A node does not report its previous version, so the
/// end of a rollback looks like a plain restart.
fn is_upgrade(status: &v1::ClusterStatusResponse, version: &str) -> bool {
    let known = || status.members.iter().map(|member| &*member.version).chain([env!("CARGO_PKG_VERSION")]);
    let can_finalize = status.notices.iter().any(|notice| notice.code == "UPGRADE_CAN_BE_FINISHED");
    !known().any(|other| is_older(version, other)) && (can_finalize || known().any(|other| is_older(other, version)))
}

/// Returns whether `version` precedes `other`. The result is false if either is unknown.
pub fn is_older(version: &str, other: &str) -> bool {
    let numbers =
        |text: &str| -> Option<Vec<u64>> { text.split(['.', '-', '+']).take(3).map(|it| it.parse().ok()).collect() };
    numbers(version).zip(numbers(other)).is_some_and(|(version, other)| version < other)
}

/// Returns the exit code for a wait that timed out. It matches that of `cluster status`, except that a healthy cluster
/// counts as degraded.
fn exit_code(status: &v1::ClusterStatusResponse) -> Exit {
    match status.verdict.parse::<Verdict>() {
        Ok(Verdict::Healthy | Verdict::Degraded) => Exit::Degraded,
        _ => Exit::NoQuorum,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(versions: [&str; 3], states: [&str; 3]) -> v1::ClusterStatusResponse {
        let members = (1..).zip(versions).zip(states);
        let members = members.map(|((id, version), status)| v1::Member {
            name: format!("node{id}"),
            version: version.into(),
            status: status.into(),
            ..v1::Member::default()
        });
        v1::ClusterStatusResponse {
            verdict: "healthy".into(),
            members: members.collect(),
            ..v1::ClusterStatusResponse::default()
        }
    }

    fn condition(node: Option<&str>, version: Option<&str>) -> Condition {
        Condition {
            only_healthy: false,
            node: node.map(str::to_owned),
            version: version.map(str::to_owned),
            limit: Duration::ZERO,
        }
    }

    #[test]
    fn a_rolling_upgrade_has_the_documented_output() {
        let half = status(["0.1.0", "1.1.0", "0.1.0"], ["ok"; 3]);
        let node2 = condition(Some("node2"), Some("1.1.0"));
        assert_eq!(node2.unmet_reason(&half).unwrap(), None);
        assert_eq!(node2.report(&half), "node2 upgraded to 1.1.0 and rejoined cluster.\n");
        let all = condition(None, Some("1.1.0"));
        assert_eq!(all.unmet_reason(&half).unwrap().unwrap(), "node1 runs 0.1.0");
        let done = status(["1.1.0"; 3], ["ok"; 3]);
        assert_eq!(all.unmet_reason(&done).unwrap(), None);
        assert_eq!(all.report(&done), "All nodes running 1.1.0. Rolling upgrade complete.\n");
        let last = condition(Some("node1"), Some("1.1.0")).report(&done);
        assert_eq!(last.lines().count(), 2, "{last}");
    }

    #[test]
    fn a_rollback_is_not_called_an_upgrade() {
        let report =
            |versions: [&str; 3]| condition(Some("node1"), Some(versions[0])).report(&status(versions, ["ok"; 3]));
        assert_eq!(report(["9.9.0", "9.10.0", ""]), "node1 rejoined cluster, running 9.9.0.\n");
        assert_eq!(report(["9.10.0", "9.9.0", ""]), "node1 upgraded to 9.10.0 and rejoined cluster.\n");
        assert_eq!(report(["0.3.0"; 3]), "node1 rejoined cluster, running 0.3.0.\nAll nodes running 0.3.0.\n");
        // The CLI is usually replaced together with the last node.
        let own = env!("CARGO_PKG_VERSION");
        assert!(!report([own; 3]).contains("upgrade"));
        let mut upgraded = status([own; 3], ["ok"; 3]);
        upgraded.notices.push(v1::Reason { code: "UPGRADE_CAN_BE_FINISHED".into(), ..v1::Reason::default() });
        assert!(is_upgrade(&upgraded, own));
    }

    #[test]
    fn a_member_that_a_starting_node_does_not_list_is_awaited() {
        let node4 = condition(Some("node4"), None);
        let mut status = status(["1.1.0"; 3], ["ok"; 3]);
        for (verdict, code, waits) in [
            (Verdict::NoQuorum, "NO_QUORUM", true),
            (Verdict::Degraded, "STARTING", true),
            (Verdict::Degraded, "MEMBER_DOWN", false),
        ] {
            status.verdict = verdict.into();
            status.reasons = vec![v1::Reason { code: code.into(), ..v1::Reason::default() }];
            assert_eq!(matches!(node4.unmet_reason(&status), Ok(Some(_))), waits, "{code}");
        }
    }

    #[test]
    fn waiting_for_healthy_checks_only_the_verdict() {
        let healthy = Condition { only_healthy: true, ..condition(None, None) };
        let mut status = status(["1.1.0"; 3], ["ok", "draining", "ok"]);
        assert_eq!(healthy.unmet_reason(&status).unwrap(), None);
        assert_eq!(healthy.report(&status), "Cluster: HEALTHY\n");
        status.verdict = "degraded".into();
        assert_eq!(healthy.unmet_reason(&status).unwrap().unwrap(), "degraded");
    }

    #[test]
    fn waits_for_down_nodes_and_a_healthy_cluster() {
        let mut down = status(["1.1.0"; 3], ["ok", "down", "ok"]);
        assert_eq!(condition(None, None).unmet_reason(&down).unwrap().unwrap(), "node2 is down");
        let other = condition(Some("node3"), None);
        assert_eq!(other.unmet_reason(&down).unwrap(), None);
        down.verdict = "degraded".into();
        down.reasons.push(v1::Reason {
            code: "MEMBER_DOWN".into(),
            message: "node2 is down".into(),
            ..v1::Reason::default()
        });
        assert_eq!(other.unmet_reason(&down).unwrap().unwrap(), "node2 is down");
        assert!(condition(Some("node9"), None).unmet_reason(&down).is_err());
        // A starting node does not know any members yet.
        down.members.clear();
        assert!(condition(Some("node9"), None).unmet_reason(&down).unwrap().is_some());
    }
}
