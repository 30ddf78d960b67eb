//! The command `cluster wait`: returns once nodes have come back, for scripts that restart or upgrade one after the other.

use crate::cluster::{document, get_status};
use crate::failure::{Exit, Failure};
use crate::output::{self, Format};
use mareedb_api::v1;
use mareedb_api::values::{MemberStatus, Verdict};
use mareedb_api::{ApiError, ErrorCode};
use mareedb_client::Connection;
use std::time::{Duration, Instant};

/// Time between two looks.
const INTERVAL: Duration = Duration::from_millis(200);
/// Time that a look has even at the end of the limit.
const SHORTEST: Duration = Duration::from_millis(500);

/// What is waited for.
pub struct Awaited {
    /// Nothing but the cluster's verdict matters.
    pub only_healthy: bool,
    /// The node; `None`: all.
    pub node: Option<String>,
    /// The version that it has to run; `None`: any.
    pub version: Option<String>,
    /// For how long.
    pub limit: Duration,
}

impl Awaited {
    /// Waits until the node, or each, is online with that version, and the cluster is healthy.
    pub async fn run(self, connection: &Connection, format: Format) -> Result<Exit, Failure> {
        let began = Instant::now();
        let mut shown = String::new();
        loop {
            // A node that does not answer holds up nothing beyond the limit.
            let left = self.limit.saturating_sub(began.elapsed()).max(SHORTEST);
            let connection = &connection.with_timeout(connection.timeout().min(left));
            let (why, exit) = match get_status(connection).await {
                Ok(status) => match self.missing(&status)? {
                    Some(why) => (why, exit_code(&status)),
                    None if format == Format::Json => return output::json(&document(&status)?),
                    None => return output::bytes(self.report(&status).as_bytes()),
                },
                // The node that is asked may be the one that restarts.
                Err(failure @ Failure::NoConnection(_)) => ("no node answers".to_owned(), failure.exit()),
                Err(Failure::Api(error)) if error.code == ErrorCode::NotReady => (error.message, Exit::Failed),
                Err(failure) => return Err(failure),
            };
            if began.elapsed() >= self.limit {
                output::to_stderr(&format!("error: gave up waiting: {why}\n"));
                return Ok(exit);
            }
            if why != shown {
                // A node that has just started hears of the others in a moment. What to do if it does not is said in the end.
                let what = why.split_once(": start the others").map_or(&*why, |(what, _)| what);
                output::to_stderr(&format!("waiting: {what}\n"));
                shown = why;
            }
            tokio::time::sleep(INTERVAL).await;
        }
    }

    /// What is still missing; `None`: nothing.
    ///
    /// # Errors
    /// There is no such node.
    fn missing(&self, status: &v1::ClusterStatusResponse) -> Result<Option<String>, Failure> {
        let is_awaited = |member: &&v1::Member| self.node.as_ref().is_none_or(|node| *node == member.name);
        let awaited: Vec<&v1::Member> = status.members.iter().filter(is_awaited).collect();
        if let (Some(node), true) = (&self.node, awaited.is_empty() && !status.members.is_empty()) {
            let why = format!("no member is called '{node}'");
            return Err(ApiError::new(ErrorCode::NotFound, why)
                .with_remedy("maree-db-cli cluster status lists the members.")
                .into());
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
        let mut text = match (&self.node, &self.version) {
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
            text.push_str(&format!("All nodes running {version}. Rolling upgrade complete.\n"));
        }
        text
    }
}

/// The exit code of `cluster status`, but for a healthy cluster that lacks what is waited for.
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

    fn awaited(node: Option<&str>, version: Option<&str>) -> Awaited {
        Awaited {
            only_healthy: false,
            node: node.map(str::to_owned),
            version: version.map(str::to_owned),
            limit: Duration::ZERO,
        }
    }

    #[test]
    fn a_rolling_upgrade_has_the_documented_output() {
        let half = status(["0.1.0", "1.1.0", "0.1.0"], ["ok"; 3]);
        let node2 = awaited(Some("node2"), Some("1.1.0"));
        assert_eq!(node2.missing(&half).unwrap(), None);
        assert_eq!(node2.report(&half), "node2 upgraded to 1.1.0 and rejoined cluster.\n");
        let all = awaited(None, Some("1.1.0"));
        assert_eq!(all.missing(&half).unwrap().unwrap(), "node1 runs 0.1.0");
        let done = status(["1.1.0"; 3], ["ok"; 3]);
        assert_eq!(all.missing(&done).unwrap(), None);
        assert_eq!(all.report(&done), "All nodes running 1.1.0. Rolling upgrade complete.\n");
        let last = awaited(Some("node1"), Some("1.1.0")).report(&done);
        assert_eq!(last.lines().count(), 2, "{last}");
    }

    #[test]
    fn only_the_verdict_counts_where_a_healthy_cluster_is_awaited() {
        let healthy = Awaited { only_healthy: true, ..awaited(None, None) };
        let mut status = status(["1.1.0"; 3], ["ok", "draining", "ok"]);
        assert_eq!(healthy.missing(&status).unwrap(), None);
        assert_eq!(healthy.report(&status), "Cluster: HEALTHY\n");
        status.verdict = "degraded".into();
        assert_eq!(healthy.missing(&status).unwrap().unwrap(), "degraded");
    }

    #[test]
    fn it_waits_for_what_is_down_and_for_a_healthy_cluster() {
        let mut down = status(["1.1.0"; 3], ["ok", "down", "ok"]);
        assert_eq!(awaited(None, None).missing(&down).unwrap().unwrap(), "node2 is down");
        let other = awaited(Some("node3"), None);
        assert_eq!(other.missing(&down).unwrap(), None);
        down.verdict = "degraded".into();
        down.reasons.push(v1::Reason {
            code: "MEMBER_DOWN".into(),
            message: "node2 is down".into(),
            ..v1::Reason::default()
        });
        assert_eq!(other.missing(&down).unwrap().unwrap(), "node2 is down");
        assert!(awaited(Some("node9"), None).missing(&down).is_err());
        // A node that starts knows no members yet.
        down.members.clear();
        assert!(awaited(Some("node9"), None).missing(&down).unwrap().is_some());
    }
}
