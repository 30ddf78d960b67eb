//! The command `doctor`: checks this machine for a node, before its first start or when it is in trouble.
//!
//! Each check has a time limit, and those that cannot look say so: what hangs is often what is wrong.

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

/// The name of a check, and what it does.
type Check = (&'static str, fn(&Machine) -> Vec<Finding>);

/// Time for a check of this machine.
const LIMIT: Duration = Duration::from_secs(5);

/// Checks this machine for the node of a configuration file, and prints the findings.
///
/// # Errors
/// The output cannot be written.
pub async fn run(file: &Path, endpoints: &[String], security: &Security, format: Format) -> Result<Exit, Failure> {
    let report = report(file, endpoints, security).await;
    let shown = match format {
        Format::Table => output::bytes(report.text().as_bytes()),
        Format::Json => output::json(&report),
    };
    match shown {
        Ok(_) | Err(Failure::Closed) if !report.is_well => Ok(Exit::Unwell),
        shown => shown,
    }
}

/// The findings of all checks.
pub async fn report(file: &Path, endpoints: &[String], security: &Security) -> Report {
    let (machine, mut findings) = Machine::look(file, security).await;
    // What only the settings tell is not guessed.
    let of_settings: [Check; 3] =
        [("data directory", files::directory), ("disk space", files::space), ("disk speed", files::disk_speed)];
    let of_system: [Check; 4] = [
        ("limits", system::limits),
        ("memory", system::memory),
        ("io_uring", system::io_uring),
        ("clock", system::time_service),
    ];
    let of_settings = of_settings.into_iter().filter(|_| machine.is_configured);
    for (name, check) in of_settings.chain(of_system) {
        findings.extend(limited(name, &machine, LIMIT, check).await);
    }
    if !machine.is_configured && endpoints.is_empty() {
        return Report::new(findings);
    }
    findings.extend(limited("node", &machine, LIMIT, node::silent).await);
    let own = network::own_status(&machine).await;
    let status = network::status(&machine, endpoints).await;
    if machine.is_configured {
        findings.extend(network::ports(&machine).await);
        let members = status.as_ref().map(|status| &status.members[..]);
        findings.extend(network::peers(&machine, members.unwrap_or_default()).await);
    }
    let refused = node::refused(own.as_ref());
    // Then nobody else has told more.
    let is_alone = status.as_ref().is_none_or(|status| status.members.is_empty());
    let is_told = is_alone && !refused.is_empty();
    findings.extend(refused);
    findings.extend(security::findings(&machine));
    let notices = own.iter().chain(&status).map(|status| &status.notices[..]);
    let notices = notices.collect::<Vec<_>>().concat();
    findings.extend(node::daemons(&machine, &notices));
    if !is_told {
        let name = machine.node.as_ref().map_or("", |node| &node.name);
        findings.extend(network::cluster(status.as_ref(), name));
    }
    Report::new(findings)
}

/// Runs a check for so long. One that hangs in the kernel goes on in its thread, which the end of the process ends.
async fn limited(
    name: &'static str,
    machine: &Machine,
    limit: Duration,
    check: fn(&Machine) -> Vec<Finding>,
) -> Vec<Finding> {
    let machine = machine.clone();
    let checking = tokio::task::spawn_blocking(move || check(&machine));
    match tokio::time::timeout(limit, checking).await {
        Ok(Ok(findings)) => findings,
        Ok(Err(error)) => vec![Finding::new(name, Severity::Unknown, error.to_string(), "", "")],
        Err(_) => vec![Finding::new(
            name,
            Severity::Bad,
            format!("not done after {} s", limit.as_secs()),
            "A disk or a file system that does not answer holds up the node, too.",
            "dmesg | tail shows errors of disks",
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
        let limit = Duration::from_millis(10);
        let findings = limited("disk speed", &Machine::default(), limit, hangs).await;
        assert_eq!((findings.len(), findings[0].level), (1, Severity::Bad));
    }
}
