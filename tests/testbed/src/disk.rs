//! Gives a node its own loop-mounted file system, which can be frozen (`fsfreeze`) or filled without affecting other
//! nodes.
//!
//! Invariant: dropping a [`Disk`] thaws and unmounts it. If a run is killed, the next run in the same directory does
//! so.

use nix::fcntl::{FallocateFlags, fallocate};
use nix::sys::statvfs::statvfs;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Size of the sparse image file. A node needs about a tenth of it.
const IMAGE_BYTES: u64 = 1 << 30;
const BALLAST: &str = "ballast";

/// A mounted file system.
#[derive(Debug)]
pub struct Disk {
    mount_path: PathBuf,
}

fn run_tool(name: &str, arguments: &[&dyn AsRef<std::ffi::OsStr>]) -> io::Result<()> {
    let mut command = Command::new(name);
    for argument in arguments {
        command.arg(argument.as_ref());
    }
    let output = command.stdin(Stdio::null()).output()?;
    if output.status.success() {
        return Ok(());
    }
    Err(io::Error::other(format!("{name}: {}", String::from_utf8_lossy(&output.stderr).trim())))
}

impl Disk {
    /// Returns whether this process can create a [`Disk`], by trying to create one in `dir`.
    pub fn is_available(dir: &Path) -> bool {
        let try_in = dir.join(format!("try-{}", std::process::id()));
        let works = nix::unistd::geteuid().is_root()
            && fs::create_dir_all(&try_in).is_ok()
            && Disk::sized(&try_in.join("image"), &try_in.join("mount"), 16 << 20)
                .is_ok_and(|disk| disk.freeze().is_ok() && disk.thaw().is_ok());
        let _ = fs::remove_dir_all(try_in);
        works
    }

    /// Creates an image and mounts it at `mount_path`.
    ///
    /// # Errors
    /// Returns an error if permission is denied or a tool is missing.
    pub fn new(image: &Path, mount_path: &Path) -> io::Result<Disk> {
        Disk::sized(image, mount_path, IMAGE_BYTES)
    }

    /// Like [`Disk::new`], with an image of the given size.
    ///
    /// # Errors
    /// See [`Disk::new`].
    pub fn sized(image: &Path, mount_path: &Path, bytes: u64) -> io::Result<Disk> {
        fs::create_dir_all(mount_path)?;
        File::create(image)?.set_len(bytes)?;
        // Reserve no blocks, because the nodes run as root and could use them.
        run_tool("mkfs.ext4", &[&"-q", &"-m", &"0", &image])?;
        run_tool("mount", &[&"-o", &"loop", &image, &mount_path])?;
        Ok(Disk { mount_path: mount_path.to_owned() })
    }

    /// Freezes the file system. All writes block until it is thawed.
    ///
    /// # Errors
    /// Returns an error if it is already frozen.
    pub fn freeze(&self) -> io::Result<()> {
        run_tool("fsfreeze", &[&"-f", &self.mount_path])
    }

    /// Thaws the file system, so that writes resume.
    ///
    /// # Errors
    /// Returns an error if it is not frozen.
    pub fn thaw(&self) -> io::Result<()> {
        run_tool("fsfreeze", &[&"-u", &self.mount_path])
    }

    /// Fills the disk until `left` bytes are free.
    ///
    /// # Errors
    /// Returns an error if a write fails for any reason other than a full disk.
    pub fn fill(&self, left: u64) -> io::Result<()> {
        let mut ballast = File::options().create(true).append(true).open(self.mount_path.join(BALLAST))?;
        let state = statvfs(&self.mount_path)?;
        let free = state.blocks_free() * state.fragment_size();
        let most = i64::try_from(free.saturating_sub(left + (4 << 20))).unwrap_or(0);
        if most > 0 {
            // Allocate all but 4 MiB first, since the file system may need some space itself. Then write the rest in
            // small chunks.
            let _ = fallocate(&ballast, FallocateFlags::FALLOC_FL_KEEP_SIZE, 0, most);
            ballast.set_len(u64::try_from(most).unwrap_or(0))?;
        }
        let chunk = vec![0xffu8; 64 << 10];
        loop {
            let state = statvfs(&self.mount_path)?;
            if state.blocks_free() * state.fragment_size() <= left {
                return Ok(());
            }
            if let Err(error) = ballast.write_all(&chunk).and_then(|()| ballast.sync_data()) {
                return match error.kind() {
                    io::ErrorKind::StorageFull => Ok(()),
                    _ => Err(error),
                };
            }
        }
    }

    /// Frees the space that [`Disk::fill`] allocated.
    pub fn free(&self) {
        // The ballast file may not exist.
        let _ = fs::remove_file(self.mount_path.join(BALLAST));
    }

    /// Thaws and frees the disk.
    pub fn heal(&self) {
        // The disk may not be frozen.
        let _ = self.thaw();
        self.free();
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        unmount(&self.mount_path);
    }
}

/// Thaws and lazily unmounts a file system. Processes that still use it keep it alive until they exit.
fn unmount(mount_path: &Path) {
    let _ = run_tool("fsfreeze", &[&"-u", &mount_path]);
    let _ = run_tool("umount", &[&"-l", &mount_path]);
}

/// Unmounts the images under `dir` that an earlier run left mounted. Other file systems stay mounted.
pub fn unmount_stale(dir: &Path) {
    // If the directory does not exist, there was no earlier run.
    let Ok(dir) = dir.canonicalize() else { return };
    let mounts = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    for mount_path in mounted_images(&mounts, &dir, backing_file) {
        unmount(&mount_path);
    }
}

/// Returns the backing file of a loop device.
fn backing_file(device: &str) -> Option<PathBuf> {
    let name = device.strip_prefix("/dev/")?;
    Some(fs::read_to_string(format!("/sys/block/{name}/loop/backing_file")).ok()?.trim_end().into())
}

/// Returns the mount points of the devices whose backing file is under `dir`.
fn mounted_images(mounts: &str, dir: &Path, backing_file: impl Fn(&str) -> Option<PathBuf>) -> Vec<PathBuf> {
    let mount_point = |line: &str| {
        let mut fields = line.split(' ');
        let (device, mount_path) = (fields.next()?, fields.next()?);
        backing_file(device)?.starts_with(dir).then(|| mount_path.replace("\\040", " ").into())
    };
    mounts.lines().filter_map(mount_point).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_mounts_of_our_images_are_cleaned_up() {
        let mounts = "/dev/vdb1 /a/my\\040dir ext4 rw 0 0\n\
                      /dev/loop0 /a/my\\040dir/node1 ext4 rw 0 0\n\
                      /dev/loop1 /a/my\\040dir/other ext4 rw 0 0\n";
        let backing_file = |device: &str| match device {
            "/dev/loop0" => Some("/a/my dir/images/node1 (deleted)".into()),
            "/dev/loop1" => Some("/a/my dir too/image".into()),
            _ => None,
        };
        let found = mounted_images(mounts, Path::new("/a/my dir"), backing_file);
        assert_eq!(found, [PathBuf::from("/a/my dir/node1")]);
    }

    #[test]
    fn full_disk_rejects_writes_until_freed() {
        let dir = tempfile::tempdir().unwrap();
        if !Disk::is_available(dir.path()) {
            eprintln!("SKIPPED: no permission to mount file systems");
            return;
        }
        let mount_path = dir.path().join("data");
        let disk = Disk::sized(&dir.path().join("image"), &mount_path, 32 << 20).unwrap();

        disk.fill(0).unwrap();
        let wrote = fs::write(mount_path.join("more"), vec![1u8; 1 << 20]);
        assert_eq!(wrote.unwrap_err().kind(), io::ErrorKind::StorageFull);
        disk.free();
        fs::write(mount_path.join("more"), vec![1u8; 1 << 20]).unwrap();
        drop(disk);
        assert!(!mount_path.join("more").exists());
    }
}
