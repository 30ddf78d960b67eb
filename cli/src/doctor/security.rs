//! Checks what protects this machine's node. What members tell of their certificates is among the cluster's findings.

use super::finding::{Finding, Severity};
use super::machine::Machine;
use mareedb_config::TlsMode;
use std::io::ErrorKind;

pub fn findings(machine: &Machine) -> Vec<Finding> {
    let Some(told) = machine.node.as_ref().and_then(|node| node.security.as_ref()) else {
        let is_hidden = std::fs::File::open(&machine.config.tls.file)
            .is_err_and(|error| error.kind() == ErrorKind::PermissionDenied);
        if is_hidden && machine.config.tls.mode != TlsMode::Off {
            let what = format!("you may not read {}", machine.config.tls.file);
            return vec![Finding::new(
                "certificate",
                Severity::Unknown,
                what,
                "",
                "Ask as root: sudo maree-db-cli doctor",
            )];
        }
        // A node with an unfit file does not start.
        let checked = (machine.config.tls.mode != TlsMode::Off).then(|| crate::cert::check_installed(&machine.config));
        let unfit = |why| {
            Finding::new(
                "certificate",
                Severity::Bad,
                why,
                "The node does not start.",
                "maree-db-cli cert install FILE, as root",
            )
        };
        return checked.and_then(Result::err).map(unfit).into_iter().collect();
    };
    let mut findings = Vec::new();
    // SEC-12
    if told.is_open {
        let what = "whoever reaches this node's ports may read and write all keys";
        findings.push(Finding::new("users", Severity::Note, what, "", "docs/users.md says how to close it"));
    }
    if !told.sandbox_gap.is_empty() {
        findings.push(Finding::new("sandbox", Severity::Note, &*told.sandbox_gap, "", "See docs/sandbox.md"));
    }
    findings
}
