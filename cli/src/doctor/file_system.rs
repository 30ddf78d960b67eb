//! Checks that the data directory is on a file system that the manual supports (docs/install.md).

use super::files::io_error_finding;
use super::finding::{Finding, Severity};
use super::machine::Machine;
use nix::libc;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

const CHECK: &str = "file system";

const MOVE_REMEDY: &str = "Set server.data_dir to a directory on a local ext4 or XFS volume. To move existing data, \
                           see docs/runbooks/lost-node.md#moving-the-data-directory-to-another-disk";

/// Checks the type of the file system that has the data directory, or will have it after the first start.
pub fn check(machine: &Machine) -> Vec<Finding> {
    let dir = machine.data_dir();
    vec![match open_nearest(dir).map(|opened| type_of(&opened)) {
        Ok(Some(name)) => type_finding(dir, &name),
        Ok(None) => {
            let message = format!("the mount of {} is not listed in /proc/self/mountinfo", dir.display());
            Finding::new(CHECK, Severity::Unknown, message, "", "Run this command outside of a chroot")
        }
        Err(error) => io_error_finding(CHECK, dir, &error),
    }]
}

/// Opens `dir` or its nearest existing ancestor, which needs no permission to read it. A directory that may not be
/// searched is an error, because another file system could be mounted below it.
fn open_nearest(dir: &Path) -> io::Result<File> {
    for ancestor in dir.ancestors() {
        match File::options().read(true).custom_flags(libc::O_PATH | libc::O_DIRECTORY).open(ancestor) {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {}
            opened => return opened,
        }
    }
    Err(ErrorKind::NotFound.into())
}

/// Returns the kernel's name for the file system of an open file. `statfs` would return only a number, which is the
/// same for ext2, ext3 and ext4, and for all FUSE file systems.
fn type_of(file: &File) -> Option<String> {
    let info = fs::read_to_string(format!("/proc/self/fdinfo/{}", file.as_raw_fd())).ok()?;
    let mount_id = info.lines().find_map(|line| line.strip_prefix("mnt_id:"))?.trim();
    // The path of another mount need not be UTF-8.
    let mounts = fs::read("/proc/self/mountinfo").ok()?;
    type_of_mount(&String::from_utf8_lossy(&mounts), mount_id).map(str::to_owned)
}

/// Finds a mount's type in the format of proc_pid_mountinfo(5), which escapes the spaces in paths.
fn type_of_mount<'a>(mounts: &'a str, mount_id: &str) -> Option<&'a str> {
    let line = mounts.lines().find(|line| line.split(' ').next() == Some(mount_id))?;
    line.split_once(" - ")?.1.split(' ').next()
}

/// An unsupported file system is a warning, because the node starts and works on it.
fn type_finding(dir: &Path, name: &str) -> Finding {
    let found = format!("{} is on {name}", dir.display());
    let (impact, remedy) = match name {
        "ext4" | "xfs" => return Finding::ok(CHECK, found),
        "tmpfs" | "ramfs" => ("The data is only in memory. This node loses it when the machine restarts.", MOVE_REMEDY),
        "overlay" => (
            "In a container, this is the writable layer. This node loses its data when the container is removed.",
            "Mount a persistent ext4 or XFS volume at the data directory: docs/containers.md",
        ),
        "btrfs" | "zfs" | "bcachefs" => (
            "A copy-on-write file system needs new space for every write. The log is slower, and the space that the \
             node has reserved does not protect it when the disk is full.",
            MOVE_REMEDY,
        ),
        "nfs" | "nfs4" | "cifs" | "smb3" | "ceph" | "9p" | "lustre" => (
            "A network outage blocks all writes. The server also decides whether a write is durable, and whether the \
             directory's lock excludes a second node.",
            MOVE_REMEDY,
        ),
        _ => ("It has not been tested whether acknowledged writes survive a crash or a power loss there.", MOVE_REMEDY),
    };
    Finding::new(CHECK, Severity::Warn, format!("{found}, but only ext4 and XFS are supported"), impact, remedy)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_unsupported_file_system_is_named_with_its_risk() {
        let finding = |name| type_finding(Path::new("/data"), name);
        assert_eq!(["ext4", "xfs"].map(|name| finding(name).level), [Severity::Ok; 2]);
        for (name, risk) in [
            ("btrfs", "copy-on-write"),
            ("zfs", "copy-on-write"),
            ("tmpfs", "only in memory"),
            ("overlay", "container is removed"),
            ("nfs4", "network outage"),
            ("ext3", "not been tested"),
            ("fuse.sshfs", "not been tested"),
        ] {
            let finding = finding(name);
            assert_eq!(finding.level, Severity::Warn);
            assert_eq!(finding.what, format!("/data is on {name}, but only ext4 and XFS are supported"));
            assert!(finding.why.contains(risk) && finding.remedy.contains("ext4 or XFS"), "{finding:?}");
        }
    }

    #[test]
    fn a_mount_is_found_by_its_whole_id() {
        let mounts = "310 1 8:1 / / rw - ext4 /dev/sda1 rw\n\
                      31 310 0:40 /@db /a\\040-\\040b rw shared:1 master:2 - btrfs /dev/sdb rw\n";
        assert_eq!(["310", "31", "3"].map(|id| type_of_mount(mounts, id)), [Some("ext4"), Some("btrfs"), None]);
    }

    #[test]
    fn a_missing_directory_has_the_file_system_that_its_path_leads_to() {
        let dir = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("/proc", dir.path().join("link")).unwrap();
        let opened = open_nearest(&dir.path().join("link/missing/data")).unwrap();
        assert_eq!(type_of(&opened).as_deref(), Some("proc"));
    }
}
