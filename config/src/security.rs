//! Validates the TLS, audit log and sandbox settings. The node checks the files that they refer to when it uses them.

use crate::schema::{Config, TlsMode};
use crate::validate::{Findings, add_finding};

impl Config {
    /// Returns the setting and the path of each file with certificates or keys that the node reads.
    pub fn certificate_files(&self) -> impl Iterator<Item = (&'static str, &String)> {
        let (tls, etcd, has_own) = (&self.tls, &self.etcd, self.tls.mode != TlsMode::Off);
        let all = [
            ("tls.file", has_own.then_some(&tls.file)),
            ("tls.key_file", tls.key_file.as_ref().filter(|_| has_own)),
            ("tls.ca_file", tls.ca_file.as_ref().filter(|_| has_own)),
            ("tls.public_file", tls.public_file.as_ref()),
            ("etcd.cert_file", etcd.cert_file.as_ref().filter(|_| etcd.enabled)),
            ("etcd.key_file", etcd.key_file.as_ref().filter(|_| etcd.enabled)),
            ("etcd.client_ca_file", etcd.client_ca_file.as_ref().filter(|_| etcd.enabled)),
        ];
        all.into_iter().filter_map(|(setting, path)| Some((setting, path?)))
    }

    /// Returns the path that a setting of [`Config::certificate_files`] names, or an empty string if it is unset.
    pub fn certificate_path(&self, setting: &str) -> &str {
        self.certificate_files().find(|(name, _)| *name == setting).map_or("", |(_, path)| path)
    }
}

pub(crate) fn check_security(config: &Config, findings: &mut Findings) {
    let (etcd, audit) = (&config.etcd, &config.audit);
    let paths = config.certificate_files().chain(audit.file.iter().map(|path| ("audit.file", path)));
    for (key, path) in paths.chain(config.server.sandbox_reads.iter().map(|path| ("server.sandbox_reads", path))) {
        if !path.starts_with('/') {
            add_finding(findings, key, format!("'{path}' must be an absolute path"));
        }
    }
    if etcd.key_file.is_some() && etcd.cert_file.is_none() {
        add_finding(findings, "etcd.key_file", "requires etcd.cert_file");
    }
    if audit.strict && audit.file.is_none() {
        add_finding(
            findings,
            "audit.strict",
            "requires audit.file, because the node's regular log drops lines when its reader falls behind",
        );
    }
}
