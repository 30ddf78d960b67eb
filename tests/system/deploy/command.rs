//! Tests of the executable's command line.

use mareedb_ipc::ExitCode;
use std::path::Path;
use std::process::{Command, Output};

fn server(arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_maree-db-server")).args(arguments).output().expect("the server should run")
}

fn check(text: &str) -> (Output, tempfile::TempDir) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("maree-db.toml");
    std::fs::write(&path, text).unwrap();
    let output = server(&["--config", path.to_str().unwrap(), "--check"]);
    (output, dir)
}

fn code(exit: ExitCode) -> Option<i32> {
    Some(exit.code().into())
}

#[test]
fn version_and_help_go_to_stdout() {
    let version = server(&["--version"]);
    assert_eq!(version.status.code(), code(ExitCode::Done));
    let text = String::from_utf8_lossy(&version.stdout).into_owned();
    assert_eq!(text.trim(), format!("maree-db-server {}", env!("CARGO_PKG_VERSION")));
    let help = server(&["--help"]);
    assert_eq!(help.status.code(), code(ExitCode::Done));
    assert!(String::from_utf8_lossy(&help.stdout).contains("/etc/mareedb/maree-db.toml"));
}

#[test]
fn invalid_arguments_exit_with_the_usage_code() {
    let output = server(&["--confg", "x"]);
    assert_eq!(output.status.code(), code(ExitCode::Usage));
    assert!(String::from_utf8_lossy(&output.stderr).contains("--confg"));
}

#[test]
fn a_valid_config_passes_the_check() {
    let (output, _dir) = check("[cluster]\nenabled = false\n");
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert_eq!(output.status.code(), code(ExitCode::Done), "{output:?}");
    assert!(text.contains("ok"), "{text}");
}

#[test]
fn the_packaged_example_passes_the_check() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../packaging/maree-db.toml");
    let output = server(&["--config", path.to_str().unwrap(), "--check"]);
    assert_eq!(output.status.code(), code(ExitCode::Done), "{output:?}");
}

#[test]
fn an_invalid_config_is_reported_with_its_problems() {
    let (output, _dir) = check("[server]\nrest_prt = 1\n");
    assert_eq!(output.status.code(), code(ExitCode::Config));
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(text.contains("rest_prt"), "{text}");
    let (output, _dir) = check("[log]\nlevel = \"loud=very\"\n");
    assert_eq!(output.status.code(), code(ExitCode::Config));
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(text.contains("loud=very"), "{text}");
}

#[test]
fn a_missing_config_is_reported_with_its_path() {
    let output = server(&["--config", "/nonexistent/maree-db.toml", "--check"]);
    assert_eq!(output.status.code(), code(ExitCode::Config));
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(text.contains("/nonexistent/maree-db.toml"), "{text}");
}

/// A failed start prints the problem, its location, its cause and the remedy in every log format, even if `log.level`
/// is off.
#[test]
fn a_failed_start_prints_the_cause_and_a_remedy() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("data");
    std::fs::write(&file, b"in the way").unwrap();
    for log in ["format = \"text\"", "format = \"json\"", "level = \"off\""] {
        let path = dir.path().join("maree-db.toml");
        let text = format!("[server]\ndata_dir = {file:?}\nlisten_addr = \"127.0.0.1\"\n[log]\n{log}\n");
        std::fs::write(&path, text).unwrap();
        let output = server(&["--config", path.to_str().unwrap()]);
        assert_eq!(output.status.code(), code(ExitCode::CannotCreate));
        let text = String::from_utf8_lossy(&output.stderr).into_owned();
        for part in [file.to_str().unwrap(), "not a directory", "What to do:"] {
            assert!(text.contains(part), "{log}: {part}: {text}");
        }
        if log.contains("json") {
            let last = text.lines().last().unwrap();
            let object: serde_json::Value = serde_json::from_str(last).expect("the line should be JSON");
            assert_eq!(object["daemon"], "supervisor");
            assert!(object["pid"].is_u64());
        }
    }
}

/// The executable does not run as a daemon if its inherited environment did not come from a supervisor.
#[test]
fn a_forged_daemon_environment_is_rejected() {
    let output = Command::new(env!("CARGO_BIN_EXE_maree-db-server")).env(mareedb_ipc::ENV, "00ff").output().unwrap();
    assert_eq!(output.status.code(), code(ExitCode::Internal));
}

#[test]
fn check_rejects_a_shard_core_that_does_not_exist() {
    let (output, _dir) = check("[storage]\nshard_cores = [99999]\n");
    assert_eq!(output.status.code(), code(ExitCode::Config), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("no CPU 99999"), "{output:?}");
}

#[test]
fn too_few_tasks_for_the_configured_threads_are_reported_before_the_start() {
    let dir = tempfile::tempdir().unwrap();
    let (path, data) = (dir.path().join("maree-db.toml"), dir.path().join("data"));
    let text = format!("[server]\ndata_dir = {data:?}\ngateway_workers = 4\n[storage]\nshards = 4\n");
    std::fs::write(&path, text).unwrap();
    for (arguments, exit) in [(&["--check"][..], ExitCode::Done), (&[][..], ExitCode::OsUnfit)] {
        let mut command = Command::new("prlimit");
        command.args(["--nproc=159", env!("CARGO_BIN_EXE_maree-db-server"), "--config"]).arg(&path).args(arguments);
        let output = command.output().unwrap();
        assert_eq!(output.status.code(), code(exit), "{output:?}");
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(said.contains("159 tasks, but 160 are needed") && said.contains("lower storage.shards"), "{output:?}");
    }
}
