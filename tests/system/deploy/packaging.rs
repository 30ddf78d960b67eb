//! Checks the files shipped with the executable: the systemd unit, the example configuration and the exit code
//! reference.

use mareedb_config::Config;
use mareedb_ipc::ExitCode;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

fn read(path: &str) -> String {
    std::fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// Returns the systemd unit's settings. If a key is repeated, the last value wins.
fn unit() -> BTreeMap<String, String> {
    read("packaging/mareedb.service")
        .lines()
        .filter(|line| !line.starts_with('#'))
        .filter_map(|line| line.split_once('='))
        .map(|(key, value)| (key.to_owned(), value.to_owned()))
        .collect()
}

#[test]
fn the_unit_has_the_settings_that_the_supervisor_relies_on() {
    let unit = unit();
    for (key, value) in [
        ("Type", "notify"),
        ("NotifyAccess", "main"),
        ("KillMode", "mixed"),
        ("Restart", "on-failure"),
        ("LimitMEMLOCK", "64M"),
        ("ExecStart", "maree-db-server --config /etc/mareedb/maree-db.toml"),
    ] {
        assert_eq!(unit.get(key).map(String::as_str), Some(value), "{key}");
    }
    let seconds = |key: &str| -> u64 { unit[key].trim_end_matches('s').parse().unwrap() };
    let stop_limit_ms = Config::default().server.stop_limit_ms;
    assert!(seconds("TimeoutStopSec") * 1000 > stop_limit_ms, "systemd must not cut a graceful stop short");
    assert!(seconds("WatchdogSec") >= 5);
    let files: u64 = unit["LimitNOFILE"].parse().unwrap();
    assert!(files >= Config::default().limits.connections_max * 2 + 1024);
}

/// The unit and docs/exit-codes.md list the same exit codes as the supervisor.
#[test]
fn systemd_does_not_restart_after_exits_that_need_an_operator() {
    let final_exits: Vec<ExitCode> = ExitCode::ALL.into_iter().filter(|exit| exit.needs_operator()).collect();
    let numbers: Vec<String> = final_exits.iter().map(|exit| exit.code().to_string()).collect();
    assert_eq!(unit()["RestartPreventExitStatus"], numbers.join(" "));
    let page = read("docs/exit-codes.md");
    let (last, others) = numbers.split_last().unwrap();
    let listed = format!("{} and {last}", others.join(", "));
    assert!(page.contains(&listed), "the page does not list {listed}");
    // `DiskFault` has its own table row.
    let others = final_exits.iter().filter(|exit| **exit != ExitCode::DiskFault);
    let (names, numbers): (Vec<String>, Vec<String>) =
        others.map(|exit| (format!("{exit:?}"), exit.code().to_string())).unzip();
    let row = format!("| {} ({}) |", names.join(", "), numbers.join(", "));
    assert!(page.contains(&row), "the page does not list {row}");
}

/// The unit has no start limit. A limit would count an operator's restarts, and would give up on a node that starts
/// before its address is available (exit 69) or before the previous process has released the lock (exit 75). A later
/// start succeeds in both cases.
#[test]
fn the_unit_has_no_start_limit() {
    let unit = unit();
    assert_eq!(unit["StartLimitIntervalSec"], "0");
    assert!(!unit.contains_key("StartLimitBurst"));
    for exit in [ExitCode::Unavailable, ExitCode::Locked] {
        assert!(!exit.needs_operator(), "{exit:?}");
    }
    let pause_s: u64 = unit["RestartSec"].trim_end_matches('s').parse().unwrap();
    assert!((1..=5).contains(&pause_s), "the restart delay should avoid both a busy loop and a long outage");
}

#[test]
fn systemd_accepts_the_unit() {
    let dir = tempfile::tempdir().unwrap();
    // systemd-analyze requires the executable to exist, so point the unit at the one under test.
    let local_unit = read("packaging/mareedb.service")
        .replace("=maree-db-server ", concat!("=", env!("CARGO_BIN_EXE_maree-db-server"), " "));
    let path = dir.path().join("mareedb.service");
    std::fs::write(&path, local_unit).unwrap();
    let output = match Command::new("systemd-analyze").arg("verify").arg(&path).output() {
        Ok(output) => output,
        Err(error) => {
            eprintln!("SKIPPED systemd_accepts_the_unit: systemd-analyze: {error}");
            return;
        }
    };
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.success(), "{text}");
    assert!(!text.contains("mareedb.service"), "{text}");
}

#[test]
fn the_files_of_the_debian_package_exist() {
    let manifest = read("server/Cargo.toml");
    let (_, metadata) = manifest.split_once("[package.metadata.deb]").unwrap();
    let (metadata, _) = metadata.split_once("\n[").unwrap();
    let sources: Vec<&str> = metadata.split('"').filter(|text| text.starts_with("../")).collect();
    assert!(sources.len() >= 4, "{sources:?}");
    for source in sources {
        assert!(root().join("server").join(source).exists(), "{source}");
    }
    for script in ["postinst", "postrm"] {
        let script = read(&format!("packaging/debian/{script}"));
        assert!(script.contains("\n#DEBHELPER#\n"), "{script}");
    }
}

/// A machine that reboots between installation and configuration must not form its own cluster.
#[test]
fn a_packaged_node_does_not_start_before_it_is_configured() {
    let text = read("packaging/debian/maree-db.toml");
    let config = mareedb_config::parse(&text, "maree-db.toml").unwrap();
    let (key, _) =
        mareedb_config::missing_peers_problem(&config.cluster).expect("the configuration should be rejected");
    assert_eq!(key, "cluster.peers");
    let all = text.replace("\n#", "\n").replace("\n ", "\n# ");
    mareedb_config::parse(&all, "maree-db.toml").unwrap_or_else(|problems| panic!("{problems}"));
}

/// docs/exit-codes.md lists exactly the existing exit codes, each with its meaning and remedy.
#[test]
fn the_exit_codes_are_documented() {
    let page = read("docs/exit-codes.md");
    let rows: Vec<&str> = page
        .lines()
        .filter(|line| line.strip_prefix("| ").is_some_and(|rest| rest.starts_with(|c: char| c.is_ascii_digit())))
        .collect();
    let expected: Vec<String> = ExitCode::ALL
        .into_iter()
        .map(|exit| format!("| {} | {exit:?} | {} | {} |", exit.code(), exit.meaning(), exit.remedy()))
        .collect();
    assert_eq!(rows, expected);
}
