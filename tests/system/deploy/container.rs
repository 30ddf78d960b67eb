//! Tests the image of packaging/Containerfile without a registry. The files that its last stage copies run as the
//! image's user and as pid 1, with a read-only root. io_uring is denied, as in the default seccomp profiles of Docker,
//! Podman and Kubernetes.

use mareedb_testbed::net::Network;
use nix::libc;
use std::fs;
use std::io;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The instructions of the Containerfile's last stage.
#[derive(Debug, Default)]
struct Image {
    /// The source and destination of each copied file.
    copies: Vec<(String, String)>,
    user: String,
    health: Vec<String>,
    entry: Vec<String>,
}

fn parse_last_stage(containerfile: &str) -> Image {
    let containerfile = containerfile.replace("\\\n", "");
    let last = containerfile.rfind("\nFROM ").expect("the Containerfile should have a final stage");
    let mut image = Image::default();
    let list = |text: &str| serde_json::from_str(text).expect("the arguments should be a JSON array");
    for line in containerfile[last..].lines() {
        let (instruction, rest) = line.split_once(' ').unwrap_or((line, ""));
        match instruction {
            "COPY" => {
                let words: Vec<&str> = rest.split(' ').filter(|word| !word.starts_with("--")).collect();
                let (to, from) = words.split_last().expect("COPY should have arguments");
                image.copies.extend(from.iter().map(|from| ((*from).to_owned(), (*to).to_owned())));
            }
            "USER" => image.user = rest.to_owned(),
            "HEALTHCHECK" => image.health = list(rest.split_once("CMD ").expect("HEALTHCHECK should have a command").1),
            "ENTRYPOINT" => image.entry = list(rest),
            _ => {}
        }
    }
    image
}

/// Copies a program and its shared libraries into `root`. In the real image, the base image provides the libraries.
fn install(program: &Path, root: &Path, to: &str) {
    fs::create_dir_all(root.join(to.trim_matches('/'))).unwrap();
    let name = program.file_name().unwrap();
    fs::copy(program, root.join(to.trim_matches('/')).join(name)).unwrap();
    let output = Command::new("ldd").arg(program).output().unwrap();
    let libraries = String::from_utf8(output.stdout).unwrap();
    for library in libraries.split_whitespace().filter(|word| word.starts_with('/')) {
        let destination = root.join(library.trim_start_matches('/'));
        fs::create_dir_all(destination.parent().unwrap()).unwrap();
        fs::copy(library, destination).unwrap();
    }
}

/// Installs a seccomp filter that makes all io_uring system calls fail with EPERM, as the default profiles do.
fn deny_io_uring() -> io::Result<()> {
    // Classic BPF opcodes.
    const LOAD: u16 = 0x20;
    const JUMP_IF_EQUAL: u16 = 0x15;
    const RETURN: u16 = 0x06;
    // io_uring_setup, io_uring_enter and io_uring_register have the same numbers on every architecture.
    const SYSCALLS: [u32; 3] = [425, 426, 427];
    let deny = libc::SECCOMP_RET_ERRNO | libc::EPERM.unsigned_abs();
    // SAFETY: these functions only build the instructions.
    let mut filter = unsafe {
        [
            libc::BPF_STMT(LOAD, 0),
            libc::BPF_JUMP(JUMP_IF_EQUAL, SYSCALLS[0], 3, 0),
            libc::BPF_JUMP(JUMP_IF_EQUAL, SYSCALLS[1], 2, 0),
            libc::BPF_JUMP(JUMP_IF_EQUAL, SYSCALLS[2], 1, 0),
            libc::BPF_STMT(RETURN, libc::SECCOMP_RET_ALLOW),
            libc::BPF_STMT(RETURN, deny),
        ]
    };
    let program = libc::sock_fprog { len: 6, filter: filter.as_mut_ptr() };
    // SAFETY: the kernel copies the filter during the call.
    let is_installed = unsafe {
        libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) == 0
            && libc::prctl(libc::PR_SET_SECCOMP, libc::SECCOMP_MODE_FILTER, &raw const program) == 0
    };
    if is_installed { Ok(()) } else { Err(io::Error::last_os_error()) }
}

#[test]
fn the_image_runs_under_a_default_container_profile() {
    if !Network::is_available() {
        eprintln!("SKIPPED the_image_runs_under_a_default_container_profile: requires root and the ip command");
        return;
    }
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let image = parse_last_stage(&fs::read_to_string(source.join("packaging/Containerfile")).unwrap());
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("root");
    for (from, to) in &image.copies {
        match from.strip_prefix("/src/target/release/") {
            Some("maree-db-server") => install(env!("CARGO_BIN_EXE_maree-db-server").as_ref(), &root, to),
            Some("maree-db-cli") => install(&crate::support::cli_path(), &root, to),
            // The empty directory on which the volume is mounted.
            _ if from == "/src/data" => fs::create_dir_all(root.join(to.trim_matches('/'))).unwrap(),
            _ => {
                let destination = root.join(to.trim_matches('/'));
                fs::create_dir_all(destination.parent().unwrap()).unwrap();
                fs::copy(source.join(from), destination).unwrap();
            }
        }
    }
    for mount_point in ["proc", "sys", "dev"] {
        fs::create_dir_all(root.join(mount_point)).unwrap();
    }
    let data = dir.path().join("volume");
    fs::create_dir(&data).unwrap();
    let (user, group) = image.user.split_once(':').unwrap();
    let owner = |id: &str| Some(id.parse().unwrap());
    std::os::unix::fs::chown(&data, owner(user), owner(group)).unwrap();
    // Emulate a container engine: set up the namespaces, mounts and user, start the entry point, and run the health
    // check alongside it as `docker exec` would.
    let script = r#"
        set -e
        mount --make-rprivate /
        ip link set lo up
        mount --bind "$ROOT" "$ROOT"
        for own in sys dev; do mount --rbind /$own "$ROOT/$own"; done
        mount --bind "$VOLUME" "$ROOT/var/lib/mareedb"
        mount -o remount,ro,bind "$ROOT"
        inside() { chroot --userspec="$AS" "$ROOT" "$@"; }
        unshare --pid --fork --kill-child sh -c 'mount -t proc proc "$ROOT/proc"; exec chroot --userspec="$AS" "$ROOT" '"$ENTRY" &
        node=$!
        until=$(($(date +%s) + 60))
        until inside $HEALTH > /dev/null 2>&1 && inside /usr/local/bin/maree-db-cli --timeout 1s put k v > /dev/null 2>&1; do
          kill -0 $node
          [ $(date +%s) -lt $until ]
          sleep 0.1
        done
        inside /usr/local/bin/maree-db-cli get k
        inside /usr/local/bin/maree-db-cli node status
        kill -TERM $(cat /proc/$node/task/$node/children)
        wait $node
    "#;
    let mut engine = Command::new("unshare");
    engine
        .args(["--mount", "--net", "--pid", "--fork", "--kill-child", "--mount-proc", "sh", "-c", script])
        .env("ROOT", &root)
        .env("VOLUME", &data)
        .env("AS", &image.user)
        .env("ENTRY", image.entry.join(" "))
        .env("HEALTH", image.health.join(" "));
    // SAFETY: between fork and exec only two system calls are made.
    unsafe { engine.pre_exec(deny_io_uring) };
    let output = engine.output().unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    let log = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stdout}\n{log}");
    assert!(stdout.starts_with('v'), "{stdout}");
    assert!(stdout.contains("The log uses threaded I/O"), "{stdout}");
    assert!(log.contains("seccomp"), "{log}");
}

/// Validates the configuration file embedded in packaging/kubernetes.yaml.
#[test]
fn the_settings_of_the_kubernetes_manifest_are_valid() {
    let source: PathBuf = Path::new(env!("CARGO_MANIFEST_DIR")).join("../packaging");
    let manifests = fs::read_to_string(source.join("kubernetes.yaml")).unwrap();
    let (_, settings) = manifests.split_once("maree-db.toml: |\n").unwrap();
    let lines = settings.lines().take_while(|line| line.starts_with("    "));
    let text: Vec<&str> = lines.map(|line| &line[4..]).collect();
    let config = mareedb_config::parse(&text.join("\n"), "kubernetes.yaml");
    assert!(config.unwrap().cluster.enabled);
}
