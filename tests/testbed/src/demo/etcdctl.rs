//! Shows that etcd's own command line client works with the cluster.

use mareedb_testbed::cluster::Cluster;
use mareedb_testbed::etcd;
use std::io::ErrorKind;

/// The arguments of each command, and a text that its output must contain.
const COMMANDS: [(&str, &str); 5] = [
    ("put /tide low", "OK"),
    ("put /tide high", "OK"),
    ("get /tide", "high"),
    ("get /tide --rev 2", "low"),
    ("member list", "node3"),
];

/// Runs each command against the next node, if etcdctl is installed.
#[allow(clippy::print_stdout, reason = "the demo prints its progress")]
pub fn show(cluster: &Cluster) -> Result<(), String> {
    for ((arguments, expected), node) in COMMANDS.into_iter().zip(cluster.nodes.iter().cycle()) {
        let arguments = format!("--endpoints {} {arguments}", node.etcd());
        // Before version 3.4, etcdctl uses the v2 API by default.
        let output = match etcd::command("etcdctl").env("ETCDCTL_API", "3").args(arguments.split(' ')).output() {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                println!("  skipped, because etcdctl is not installed (on Debian: apt-get install etcd-client)");
                return Ok(());
            }
            result => result.map_err(|error| format!("cannot run etcdctl: {error}"))?,
        };
        println!("  etcdctl {arguments}");
        let text = String::from_utf8_lossy(&output.stdout);
        text.lines().for_each(|line| println!("    {line}"));
        if !output.status.success() || !text.contains(expected) {
            let errors = String::from_utf8_lossy(&output.stderr);
            return Err(format!("`etcdctl {arguments}` should print {expected:?} ({}): {errors}", output.status));
        }
    }
    Ok(())
}
