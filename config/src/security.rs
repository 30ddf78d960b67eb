//! Checks the settings of TLS, of the audit log and of the sandboxes. Whether their files are fit, the node finds out.

use crate::schema::Config;
use crate::validate::{Findings, add_finding};

pub(crate) fn check_security(config: &Config, findings: &mut Findings) {
    let (tls, audit) = (&config.tls, &config.audit);
    for (key, paths) in [
        ("tls.file", std::slice::from_ref(&tls.file)),
        ("tls.public_file", tls.public_file.as_slice()),
        ("audit.file", audit.file.as_slice()),
        ("server.sandbox_reads", &config.server.sandbox_reads),
    ] {
        for path in paths.iter().filter(|path| !path.starts_with('/')) {
            add_finding(findings, key, format!("has '{path}': a path that begins with / is wanted"));
        }
    }
    if audit.strict && audit.file.is_none() {
        add_finding(findings, "audit.strict", "needs audit.file: the node's own log drops lines when it is not read");
    }
}
