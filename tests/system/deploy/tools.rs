//! Runs the checks that are written in other languages: the console in a browser, the alerts in Prometheus, and the
//! proofs in Go's verifier.

use crate::support::{are_installed, cli_path};
use mareedb_testbed::net::Network;
use std::path::Path;
use std::process::Command;

/// Runs a command in the root of the repository, with this build's executables in `MAREEDB_BIN`.
fn check(command: &mut Command) {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let status = command.current_dir(root).env("MAREEDB_BIN", cli_path().parent().unwrap()).status();
    assert!(status.as_ref().is_ok_and(|status| status.success()), "{command:?}: {status:?}");
}

/// Runs one file of `gatewayd/web/test/`.
fn check_console(file: &str) {
    let packages = concat!(env!("CARGO_MANIFEST_DIR"), "/../gatewayd/web/node_modules/.installed");
    if !are_installed(&["node", packages, "chromium-headless-shell|chromium|chromium-browser|google-chrome"]) {
        return;
    }
    let mut command = Command::new("sh");
    let mut script = format!("exec node gatewayd/web/test/{file}.ts");
    // Chromium aborts its requests when a network interface appears, and other tests create some.
    if Network::is_available() {
        command = Command::new("unshare");
        command.args(["--net", "sh"]);
        script.insert_str(0, "ip link set lo up && ");
    }
    check(command.args(["-c", &script]).env("NODE_OPTIONS", "--test-reporter=spec"));
}

#[test]
fn console_units() {
    check_console("unit");
}

#[test]
#[ignore = "runs in ./test --long"]
fn console_appearance() {
    check_console("looks");
}

#[test]
fn console_behaviour() {
    check_console("behaviour");
}

#[test]
fn console_on_real_nodes() {
    check_console("nodes");
}

#[test]
fn console_on_real_nodes_records_brief_faults() {
    check_console("events");
}

#[test]
#[ignore = "runs in ./test --long"]
fn console_on_real_nodes_keeps_its_history_through_long_outages() {
    check_console("outages");
}

#[test]
#[ignore = "runs in ./test --long"]
fn console_on_real_nodes_with_spread_placement() {
    check_console("spread");
}

#[test]
#[ignore = "runs in ./test --long"]
fn console_on_real_nodes_in_bft_mode() {
    check_console("validators");
}

#[test]
fn console_with_tls_and_users() {
    if are_installed(&["certutil"]) {
        check_console("secure");
    }
}

#[test]
fn alerts_and_dashboard_queries_work_on_real_nodes() {
    if are_installed(&["prometheus", "promtool"]) {
        check(Command::new("python3").arg("packaging/check"));
    }
}

#[test]
fn an_independent_verifier_accepts_the_proofs() {
    if are_installed(&["go", "/usr/share/gocode/src/golang.org/x/mod"]) {
        check(Command::new("bash").arg("scripts/outside-verifier"));
    }
}
