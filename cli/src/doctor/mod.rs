//! The `doctor` command, which checks a node's machine before the first start or during troubleshooting.
//!
//! Every check has a timeout and reports when it cannot complete, because a hang often points to the problem.

mod file_system;
mod files;
mod finding;
mod machine;
mod network;
mod node;
mod process;
mod security;
mod system;

pub use finding::Report;
pub use machine::settings;

use crate::failure::{Exit, Failure};
use crate::output::{self, Format};
use finding::{Finding, Severity};
use machine::Machine;
use mareedb_client::Security;
use std::path::Path;
use std::time::Duration;

/// The name of a check and the function that performs it.
type Check = (&'static str, fn(&Machine) -> Vec<Finding>);

/// Timeout for one local check.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Checks this machine for the node configured in `file`, and prints the findings.
///
/// # Errors
/// Returns an error if the output cannot be written.
pub async fn run(file: &Path, endpoints: &[String], security: &Security, format: Format) -> Result<Exit, Failure> {
    let report = report(file, endpoints, security).await;
    let printed = match format {
        Format::Table => output::bytes(report.text().as_bytes()),
        Format::Json => output::json(&report),
    };
    match printed {
        Ok(_) | Err(Failure::Closed) if !report.is_well => Ok(Exit::CheckFailed),
        printed => printed,
    }
}

/// Runs all checks and returns their findings.
pub async fn report(file: &Path, endpoints: &[String], security: &Security) -> Report {
    let (machine, mut findings) = Machine::inspect(file, security).await;
    // These checks depend on the configuration, so they are skipped if it is unusable.
    let config_checks: [Check; 4] = [
        ("data directory", files::directory),
        ("file system", file_system::check),
        ("disk space", files::space),
        ("disk speed", files::disk_speed),
    ];
    let system_checks: [Check; 4] = [
        ("limits", system::limits),
        ("memory", system::memory),
        ("io_uring", system::io_uring),
        ("clock", system::time_service),
    ];
    let config_checks = config_checks.into_iter().filter(|_| machine.is_configured);
    for (name, check) in config_checks.chain(system_checks) {
        findings.extend(run_with_timeout(name, &machine, TIMEOUT, check).await);
    }
    if !machine.is_configured && endpoints.is_empty() {
        return Report::new(findings);
    }
    findings.extend(run_with_timeout("node", &machine, TIMEOUT, node::responsiveness).await);
    let own = network::own_status(&machine).await;
    let status = network::status(&machine, endpoints).await;
    if machine.is_configured {
        findings.extend(network::ports(&machine).await);
        let members = status.as_ref().map(|status| &status.members[..]);
        findings.extend(network::peers(&machine, members.unwrap_or_default()).await);
    }
    let join_problems = node::join_problems(own.as_ref());
    // If no node returned a member list, the cluster check would only repeat this node's reasons.
    let is_alone = status.as_ref().is_none_or(|status| status.members.is_empty());
    let already_reported = is_alone && !join_problems.is_empty();
    findings.extend(join_problems);
    findings.extend(security::findings(&machine));
    let notices = own.iter().chain(&status).map(|status| &status.notices[..]);
    let notices = notices.collect::<Vec<_>>().concat();
    findings.extend(node::daemons(&machine, &notices));
    if !already_reported {
        let name = machine.node.as_ref().map_or("", |node| &node.name);
        findings.extend(network::cluster(status.as_ref(), name));
    }
    Report::new(findings)
}

/// Runs a check with a timeout. A check that hangs in the kernel keeps its thread until the process exits.
async fn run_with_timeout(
    name: &'static str,
    machine: &Machine,
    timeout: Duration,
    check: fn(&Machine) -> Vec<Finding>,
) -> Vec<Finding> {
    let machine = machine.clone();
    let checking = tokio::task::spawn_blocking(move || check(&machine));
    match tokio::time::timeout(timeout, checking).await {
        Ok(Ok(findings)) => findings,
        Ok(Err(error)) => vec![Finding::new(name, Severity::Unknown, error.to_string(), "", "")],
        Err(_) => vec![Finding::new(
            name,
            Severity::Bad,
            format!("timed out after {} s", timeout.as_secs()),
            "An unresponsive disk or file system also blocks the node.",
            "Check for disk errors: dmesg | tail",
        )],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_check_that_hangs_is_a_finding() {
        let hangs = |_: &Machine| -> Vec<Finding> {
            std::thread::park_timeout(Duration::from_secs(1));
            Vec::new()
        };
        let timeout = Duration::from_millis(10);
        let findings = run_with_timeout("disk speed", &Machine::default(), timeout, hangs).await;
        assert_eq!((findings.len(), findings[0].level), (1, Severity::Bad));
    }
}
