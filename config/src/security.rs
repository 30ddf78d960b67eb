//! Validates the TLS, audit log and sandbox settings. The node checks the files that they refer to when it uses them.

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
            add_finding(findings, key, format!("'{path}' must be an absolute path"));
        }
    }
    if audit.strict && audit.file.is_none() {
        add_finding(
            findings,
            "audit.strict",
            "requires audit.file, because the node's regular log drops lines when its reader falls behind",
        );
    }
}
