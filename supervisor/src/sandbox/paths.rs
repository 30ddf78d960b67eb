//! Landlock rules that restrict each daemon's access to files and ports. They also apply to io_uring, which bypasses
//! seccomp.

use super::Sandboxes;
use landlock::{
    ABI, Access, AccessFs, AccessNet, BitFlags, PathBeneath, PathFd, Ruleset, RulesetAttr, RulesetCreatedAttr, Scope,
};
use mareedb_ipc::Role;
use nix::libc;
use std::collections::BTreeSet;
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};

/// The newest Landlock ABI with which the rules were tested.
const ABI: ABI = ABI::V10;
/// Paths that every daemon may read. Landlock still denies access to other processes' memory and descriptors in /proc.
const SYSTEM: [&str; 4] = ["/proc", "/sys", "/etc/ld.so.cache", "/etc/ld.so.preload"];
/// Paths that the DNS resolver reads. Whole directories are allowed because their files are replaced at runtime.
const RESOLVER: [&str; 4] = ["/etc", "/run/systemd/resolve", "/run/NetworkManager", "/run/resolvconf"];

/// The resolver's files in /etc. They need their own rules because they may be symlinks, and because /etc is not
/// allowed if it contains the data directory.
const RESOLVER_FILES: [&str; 5] = ["hosts", "nsswitch.conf", "resolv.conf", "host.conf", "gai.conf"];

/// Returns the kernel's Landlock ABI version, or 0 if Landlock is unsupported.
pub(super) fn landlock_version() -> u32 {
    /// `LANDLOCK_CREATE_RULESET_VERSION`
    const QUERY_VERSION: u32 = 1;
    // SAFETY: With this flag, the call reads no memory.
    let version = unsafe { libc::syscall(libc::SYS_landlock_create_ruleset, std::ptr::null::<u8>(), 0, QUERY_VERSION) };
    u32::try_from(version).unwrap_or(0)
}

/// Returns the directories of the loaded shared libraries and the dynamic loader, which differ between systems.
fn libraries() -> io::Result<BTreeSet<PathBuf>> {
    let maps = std::fs::read("/proc/self/maps")?;
    let maps = String::from_utf8_lossy(&maps);
    let files = maps.lines().filter_map(|line| Some(Path::new(&line[line.find('/')?..])));
    let is_library = |file: &&Path| file.file_name().is_some_and(|name| name.to_string_lossy().contains(".so"));
    Ok(files.filter(is_library).filter_map(|file| Some(file.parent()?.to_owned())).collect())
}

/// Returns the paths that a daemon may access, with the permissions for each.
fn paths(node: &Sandboxes, role: Role) -> io::Result<Vec<(PathBuf, BitFlags<AccessFs>)>> {
    let read = AccessFs::ReadFile | AccessFs::ReadDir;
    let mut paths: Vec<_> = SYSTEM.iter().map(|path| (PathBuf::from(path), read)).collect();
    paths.extend(libraries()?.into_iter().map(|dir| (dir, read | AccessFs::Execute)));
    if role == Role::Gateway {
        let files = RESOLVER_FILES.iter().map(|name| Path::new("/etc").join(name));
        paths.extend(files.map(|file| (file, read)));
        let resolv_target = std::fs::canonicalize("/etc/resolv.conf").ok();
        let resolv_target = resolv_target.as_deref().and_then(Path::parent);
        let dirs = RESOLVER.iter().map(Path::new).chain(resolv_target);
        paths.extend(dirs.map(|dir| (dir.to_owned(), read)));
    }
    // BOX-1: Rules apply recursively, so exclude every ancestor of the data directory.
    let data_dir = std::fs::canonicalize(&node.data_dir).unwrap_or_default();
    paths.retain(|(path, _)| !data_dir.starts_with(path));
    paths.extend(node.reads.iter().map(|path| (path.clone(), read)));
    if role == Role::Storage {
        let make = AccessFs::MakeReg | AccessFs::MakeDir | AccessFs::RemoveFile | AccessFs::RemoveDir | AccessFs::Refer;
        let write = read | make | AccessFs::WriteFile | AccessFs::Truncate;
        // storaged cannot create symbolic links itself.
        let dirs = crate::data_files::roots(&node.data_dir).into_iter().chain([node.data_dir.clone()]);
        paths.extend(dirs.map(|dir| (dir, write)));
    }
    Ok(paths)
}

/// Builds a daemon's ruleset. Returns `None` if the kernel has no suitable Landlock version.
pub(super) fn ruleset(node: &Sandboxes, role: Role, executable: BorrowedFd<'_>) -> io::Result<Option<OwnedFd>> {
    // Version 1 forbids hard links across directories, so a split would have to copy its partition while blocking all
    // writes.
    if role == Role::Storage && landlock_version() == 1 {
        return Ok(None);
    }
    let paths = paths(node, role)?;
    // gatewayd inherits its listening sockets. Its resolver uses UDP and connects to local services.
    let (files, ports) = match role {
        Role::Gateway => (AccessFs::from_all(ABI) & !AccessFs::ResolveUnix, AccessNet::BindTcp.into()),
        _ => (AccessFs::from_all(ABI), AccessNet::from_all(ABI)),
    };
    let rules = || {
        let ruleset = Ruleset::default().handle_access(files)?.handle_access(ports)?.scope(Scope::from_all(ABI))?;
        let mut ruleset =
            ruleset.create()?.add_rule(PathBeneath::new(executable, AccessFs::ReadFile | AccessFs::Execute))?;
        for (path, access) in paths {
            match PathFd::new(&path) {
                Ok(file) => ruleset = ruleset.add_rule(PathBeneath::new(file, access))?,
                // File descriptors are exhausted. The supervisor will retry the spawn.
                Err(error) if path.exists() => return Ok(Err(io::Error::other(error))),
                Err(_) => {}
            }
        }
        Ok::<_, landlock::RulesetError>(Ok(ruleset.into()))
    };
    rules().map_err(io::Error::other)?
}
