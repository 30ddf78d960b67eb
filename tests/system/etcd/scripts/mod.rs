//! Tests the etcdctl commands with which operators' scripts manage users and members.

mod accounts;
mod members;
mod users;

use crate::security::run;
use crate::support::real_etcd::etcd_program;
use mareedb_testbed::cluster::Node;
use mareedb_testbed::{etcd, tls};
use std::path::PathBuf;

/// Runs etcdctl against one node, with TLS if the node requires it.
#[derive(Clone)]
struct Etcdctl {
    program: PathBuf,
    options: Vec<String>,
}

impl Etcdctl {
    /// Returns an anonymous client, or reports the test as skipped if etcdctl is not available.
    fn new(node: &Node) -> Option<Etcdctl> {
        let program = etcd_program("etcdctl")?;
        let ca = tls::credentials(node).ca.map(|file| format!("--cacert={}", file.display()));
        let endpoint = format!("--endpoints={}://{}", if ca.is_some() { "https" } else { "http" }, node.etcd());
        let options = [endpoint, "--dial-timeout=30s".into(), "--command-timeout=60s".into()];
        Some(Etcdctl { program, options: options.into_iter().chain(ca).collect() })
    }

    /// Returns a client that logs in with `NAME:PASSWORD`.
    fn logged_in(&self, credentials: &str) -> Etcdctl {
        let mut client = self.clone();
        client.options.push(format!("--user={credentials}"));
        client
    }

    fn run(&self, line: &str, input: &str) -> (i32, String) {
        run(etcd::command(&self.program).args(&self.options).args(line.split(' ')), input)
    }

    #[track_caller]
    fn ok(&self, line: &str) -> String {
        let (code, text) = self.run(line, "");
        assert_eq!(code, 0, "{line}: {text}");
        text
    }

    #[track_caller]
    fn fails(&self, line: &str, reason: &str) {
        let (code, text) = self.run(line, "");
        assert!(code != 0 && text.contains(reason), "{line}: {code}: {text}");
    }
}
