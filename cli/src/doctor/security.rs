//! Checks the local node's security. Certificate problems that members report appear in the cluster findings.

use super::finding::{Finding, Severity};
use super::machine::Machine;
use std::io::ErrorKind;

pub fn findings(machine: &Machine) -> Vec<Finding> {
    let Some(reported) = machine.node.as_ref().and_then(|node| node.security.as_ref()) else {
        let is_denied =
            |path: &&String| std::fs::File::open(path).is_err_and(|it| it.kind() == ErrorKind::PermissionDenied);
        let denied = machine.config.certificate_files().map(|(_, path)| path).find(is_denied);
        if let Some(path) = denied {
            let message = format!("you have no permission to read {path}");
            return vec![Finding::new(
                "certificate",
                Severity::Unknown,
                message,
                "",
                "Run as root: sudo maree-db-cli doctor",
            )];
        }
        // An unusable certificate file prevents the node from starting.
        let checked = crate::cert::check_installed(&machine.config);
        let unusable = |reason| {
            Finding::new(
                "certificate",
                Severity::Bad,
                reason,
                "The node cannot start.",
                "Run as root: maree-db-cli cert install FILE",
            )
        };
        return checked.err().map(unusable).into_iter().collect();
    };
    let mut findings = Vec::new();
    if !reported.sandbox_gap.is_empty() {
        findings.push(Finding::new("sandbox", Severity::Note, &*reported.sandbox_gap, "", "See docs/sandbox.md"));
    }
    findings
}
