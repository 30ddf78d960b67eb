//! Tests `doctor` and `debug bundle` on misconfigured or unhealthy machines.

use crate::fake::{Fake, Mode, cli};
use flate2::read::GzDecoder;
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs;
use std::io::Read;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};

/// Runs the CLI with the given configuration file.
fn run(file: &Path, arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_maree-db-cli"))
        .arg("--config")
        .arg(file)
        .args(arguments)
        .env_remove("MAREEDB_ENDPOINT")
        .stdin(Stdio::null())
        .output()
        .unwrap()
}

/// Returns an unused port.
fn free_port() -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.local_addr().unwrap().port()
}

/// Returns the configuration of a single node on loopback.
fn settings(data_dir: &Path, rest_port: u16) -> String {
    format!(
        "[server]\ndata_dir = \"{}\"\nlisten_addr = \"127.0.0.1\"\nrest_port = \
         {rest_port}\n[cluster]\nconsensus_port = {}\n",
        data_dir.display(),
        free_port()
    )
}

/// Returns the configuration of a node that listens at `endpoint` and has `other` as its peer.
fn cluster_settings(endpoint: &str, data_dir: &Path, other: &str) -> String {
    let (_, port) = endpoint.rsplit_once(':').unwrap();
    let rest_port = free_port();
    format!(
        "[server]\ndata_dir = \"{}\"\nlisten_addr = \"127.0.0.1\"\nrest_port = {rest_port}\n[cluster]\nenabled = \
         true\nconsensus_port = {port}\npeers = [\"{endpoint}\", \"{other}\"]\n",
        data_dir.display(),
    )
}

/// Returns the level and the message of each finding of `check`.
fn findings(output: &Output, check: &str) -> Vec<(String, String)> {
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    let text = |finding: &Value, field: &str| finding[field].as_str().unwrap().to_owned();
    let findings = report["findings"].as_array().unwrap().iter();
    findings
        .filter(|finding| finding["check"] == check)
        .map(|finding| (text(finding, "level"), text(finding, "what")))
        .collect()
}

fn doctor(file: &Path) -> Output {
    run(file, &["doctor", "-o", "json"])
}

#[test]
fn doctor_reports_why_config_is_unusable() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("maree-db.toml");
    let assert_finding = |reason: &str| {
        let output = doctor(&file);
        assert_eq!(output.status.code(), Some(12), "{output:?}");
        let found = findings(&output, "configuration");
        let is_expected = |(level, message): &(String, String)| level == "bad" && message.contains(reason);
        assert!(found.iter().any(is_expected), "{reason}: {found:?}");
    };
    assert_finding("cannot be read: No such file");
    fs::create_dir(&file).unwrap();
    assert_finding("cannot be read: Is a directory");
    fs::remove_dir(&file).unwrap();
    fs::write(&file, b"\xff\xfe[\0").unwrap();
    assert_finding("UTF-16");
    fs::write(&file, "[server]\nrest_prt = 1\n[cluster]\nbft_mode = 3\n").unwrap();
    assert_finding("2: server.rest_prt");
    assert_finding("4: cluster.bft_mode");
}

#[test]
fn doctor_accepts_windows_config_and_reports_port_in_use() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("maree-db.toml");
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port();
    // Write the file with a byte-order mark and Windows line endings.
    let text = settings(&dir.path().join("data"), port).replace('\n', "\r\n");
    fs::write(&file, format!("\u{feff}{text}")).unwrap();
    let output = doctor(&file);
    assert_eq!(findings(&output, "configuration")[0].0, "ok", "{output:?}");
    let ports = findings(&output, "ports");
    let expected = format!("another program listens on 127.0.0.1:{port}");
    assert_eq!(ports[0], ("bad".to_owned(), expected));
    assert_eq!(output.status.code(), Some(12));
    // A missing time service is not a problem, because a single node has no peer whose clock could differ.
    let clock = &findings(&output, "clock")[0];
    assert!(matches!(&*clock.0, "ok" | "note"), "{clock:?}");
    let speed = findings(&output, "disk speed");
    assert!(speed[0].1.contains("durable writes of 4 KiB"), "{speed:?}");
    let left: Vec<_> = fs::read_dir(dir.path()).unwrap().collect();
    assert_eq!(left.len(), 1, "only the configuration file should remain: {left:?}");
}

/// Runs `doctor` with its data directory on a new file system, which the shell command `mount` mounts at `volume`.
/// Returns `None` if this machine cannot mount it.
fn doctor_on(mount: &str, format: &str) -> Option<Output> {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("maree-db.toml"), settings(&dir.path().join("volume/data"), free_port())).unwrap();
    // The mount ends with its namespace, even if the test is killed.
    let script = format!(r#"mkdir volume && ({mount}) >&2 && touch mounted && exec "$@""#);
    let output = Command::new("unshare")
        .args(["--mount", "sh", "-c", &script, "sh", env!("CARGO_BIN_EXE_maree-db-cli")])
        .args(["--config", "maree-db.toml", "doctor", "-o", format])
        .current_dir(dir.path())
        .env_remove("MAREEDB_ENDPOINT")
        .output();
    output.ok().filter(|_| dir.path().join("mounted").exists())
}

#[test]
fn doctor_names_the_file_system_of_the_data_directory() {
    let image = |name: &str| format!("truncate -s 300M image && mkfs.{name} -q image && mount -o loop image volume");
    let overlay = "mkdir layers && mount -t tmpfs layers layers && mkdir layers/a layers/b layers/c && \
                   mount -t overlay -o lowerdir=layers/a,upperdir=layers/b,workdir=layers/c overlay volume";
    for (name, mount, expected) in [
        ("ext4", image("ext4"), "ok"),
        ("xfs", image("xfs"), "ok"),
        ("ext2", image("ext2"), "warn"),
        ("btrfs", image("btrfs"), "warn"),
        ("overlay", overlay.to_owned(), "warn"),
        // The later of two mounts at one path counts.
        ("tmpfs", image("ext4") + " && mount -t tmpfs data volume", "warn"),
    ] {
        let Some(output) = doctor_on(&mount, "json") else {
            eprintln!("SKIPPED: mounting {name} requires root, its mkfs program and support in the kernel");
            continue;
        };
        let [(level, message)] = &findings(&output, "file system")[..] else { panic!("{name}: {output:?}") };
        assert!(level == expected && message.contains(&format!("/volume/data is on {name}")), "{level}: {message}");
    }
    let Some(output) = doctor_on("mount -t tmpfs data volume", "table") else { return };
    let text = String::from_utf8_lossy(&output.stdout);
    let expected = "is on tmpfs, but only ext4 and XFS are supported\n        The data is only in memory.";
    assert!(text.contains(expected) && text.contains("Set server.data_dir to a directory on a local ext4"), "{text}");
    assert_eq!(output.status.code(), Some(12));
}

#[test]
fn doctor_reports_removed_node_despite_healthy_peers() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("maree-db.toml");
    let (removed, other) = (Fake::start(Mode::Removed), Fake::start(Mode::Normal));
    let text = cluster_settings(&removed.endpoint, dir.path(), &other.endpoint);
    fs::write(&file, text).unwrap();
    let output = doctor(&file);
    let expected = "This node was removed from its cluster".to_owned();
    assert_eq!(findings(&output, "node"), [("bad".to_owned(), expected)]);
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(text.contains("to add it again, empty"), "{text}");
    assert!(text.contains("docs/members.md"), "{text}");
    assert_eq!(output.status.code(), Some(12));
}

#[test]
fn doctor_reports_crash_looping_daemon() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("maree-db.toml");
    let (crashing, other) = (Fake::start(Mode::CrashLoop), Fake::start(Mode::Normal));
    let text = cluster_settings(&crashing.endpoint, dir.path(), &other.endpoint);
    fs::write(&file, text).unwrap();
    let found = findings(&doctor(&file), "daemons");
    assert_eq!((found.len(), &*found[0].0), (1, "warn"), "{found:?}");
    let message = &found[0].1;
    assert!(message.starts_with("storaged restarted 13 times") && message.ends_with("(SIGKILL)"), "{message}");
}

/// A child process that is stopped with SIGSTOP and killed on drop.
struct Stopped(Child);

impl Stopped {
    fn start() -> Stopped {
        let child = Stopped(Command::new("sleep").arg("60").spawn().unwrap());
        let pid = Pid::from_raw(child.0.id().cast_signed());
        kill(pid, Signal::SIGSTOP).unwrap();
        waitpid(pid, Some(WaitPidFlag::WUNTRACED)).unwrap();
        child
    }
}

impl Drop for Stopped {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn doctor_distinguishes_frozen_node_from_another_program() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("maree-db.toml");
    // The test process acts as the node: it holds the lock and the port, but never responds.
    let (_listener, endpoint) = crate::fake::stopped();
    let lock = fs::File::create(dir.path().join("LOCK")).unwrap();
    lock.lock().unwrap();
    let daemon = Stopped::start();
    fs::write(&file, cluster_settings(&endpoint, dir.path(), "127.0.0.1:1")).unwrap();
    let output = doctor(&file);
    let found = findings(&output, "node");
    assert_eq!((found.len(), &*found[0].0), (1, "bad"), "{found:?}");
    assert!(found[0].1.starts_with("this node does not respond"), "{found:?}");
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(text.contains(&format!("kill -CONT {}", daemon.0.id())), "{text}");
    let held = ("ok".to_owned(), format!("{endpoint} is held by this node"));
    let ports = findings(&doctor(&file), "ports");
    assert!(ports.contains(&held), "{ports:?}");

    // Once the lock is released, the listener is reported as another program.
    drop(lock);
    let ports = findings(&doctor(&file), "ports");
    let other = format!("another program listens on {endpoint}");
    assert!(ports.contains(&("bad".to_owned(), other)), "{ports:?}");
}

/// Returns the contents of a bundle's files, keyed by their path below the top-level directory.
fn unpacked(path: &Path) -> BTreeMap<String, String> {
    let mut archive = tar::Archive::new(GzDecoder::new(fs::File::open(path).unwrap()));
    let mut files = BTreeMap::new();
    for entry in archive.entries().unwrap() {
        let mut entry = entry.unwrap();
        let name = entry.path().unwrap().display().to_string();
        let (_, name) = name.split_once('/').unwrap();
        let mut text = String::new();
        entry.read_to_string(&mut text).unwrap();
        files.insert(name.to_owned(), text);
    }
    files
}

#[test]
fn bundle_contains_available_data_and_lists_missing_files() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("help.tar.gz");
    let config = dir.path().join("maree-db.toml");
    let port = free_port();
    let text = settings(dir.path(), port) + "# the code of the safe is 12345678\n";
    fs::write(&config, text).unwrap();
    let node = Fake::start(Mode::Normal);
    let bundle = ["debug", "bundle", file.to_str().unwrap()];
    let with_settings = [&["--config", config.to_str().unwrap()], &bundle[..]].concat();
    let output = cli(&[&node.endpoint], &with_settings).output().unwrap();
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    let files = unpacked(&file);
    for name in
        ["doctor.json", "versions.json", "cluster/status.json", "cluster/overview.json", "cluster/history-7d.json"]
    {
        assert!(files.contains_key(name), "{name}: {:?}", files.keys());
    }
    assert!(files["settings.json"].contains(&port.to_string()));
    assert!(!files.values().any(|text| text.contains("12345678")), "comments should be omitted");
    // This fake node does not implement the node status service.
    assert!(files["missing.json"].contains("nodes/node1/"), "{}", files["missing.json"]);

    // A second bundle must not overwrite the first.
    let original = fs::read(&file).unwrap();
    let output = cli(&[&node.endpoint], &bundle).output().unwrap();
    assert_eq!(output.status.code(), Some(64), "{output:?}");
    assert_eq!(fs::read(&file).unwrap(), original);
}

#[test]
fn bundle_waits_for_slow_history_while_a_node_is_frozen() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("help.tar.gz");
    let (_listener, frozen) = crate::fake::stopped();
    let node = Fake::start(Mode::Slow);
    let endpoints = [&*node.endpoint, &frozen, "127.0.0.1:1"];
    let bundle = ["debug", "bundle", file.to_str().unwrap()];
    let output = cli(&endpoints, &bundle).output().unwrap();
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    let files = unpacked(&file);
    for window in ["10m", "1h", "6h", "7d"] {
        let name = format!("cluster/history-{window}.json");
        assert!(files.contains_key(&name), "{}", files["missing.json"]);
    }
}

#[test]
fn bundle_is_created_when_no_node_responds() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("help.tar.gz");
    let output = cli(&["127.0.0.1:1"], &["debug", "bundle", file.to_str().unwrap()]).output().unwrap();
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    let missing = &unpacked(&file)["missing.json"];
    assert!(missing.contains("cluster/status.json") && missing.contains("127.0.0.1:1"), "{missing}");
}
