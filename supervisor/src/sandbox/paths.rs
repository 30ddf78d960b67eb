//! The files and ports of each daemon, as Landlock rules. They hold for io_uring, too, which passes seccomp by.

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

/// The newest version of Landlock that the rules were tried with.
const ABI: ABI = ABI::V10;
/// What all daemons read. Landlock closes the memory and descriptors of other processes in /proc.
const SYSTEM: [&str; 4] = ["/proc", "/sys", "/etc/ld.so.cache", "/etc/ld.so.preload"];
/// What the resolver reads. These are directories, since its files are replaced while the node runs.
const RESOLVER: [&str; 4] = ["/etc", "/run/systemd/resolve", "/run/NetworkManager", "/run/resolvconf"];

/// Its files in /etc. They may be links to elsewhere, and the data may be below /etc.
const RESOLVER_FILES: [&str; 5] = ["hosts", "nsswitch.conf", "resolv.conf", "host.conf", "gai.conf"];

/// The kernel's version of Landlock; 0: it has none.
pub(super) fn landlock_version() -> u32 {
    /// `LANDLOCK_CREATE_RULESET_VERSION`
    const ASK: u32 = 1;
    // SAFETY: with this flag the call reads no memory.
    let version = unsafe { libc::syscall(libc::SYS_landlock_create_ruleset, std::ptr::null::<u8>(), 0, ASK) };
    u32::try_from(version).unwrap_or(0)
}

/// The directories of the libraries that this process has loaded, with the loader's. They differ between systems.
fn libraries() -> io::Result<BTreeSet<PathBuf>> {
    let maps = std::fs::read("/proc/self/maps")?;
    let maps = String::from_utf8_lossy(&maps);
    let files = maps.lines().filter_map(|line| Some(Path::new(&line[line.find('/')?..])));
    let is_library = |file: &&Path| file.file_name().is_some_and(|name| name.to_string_lossy().contains(".so"));
    Ok(files.filter(is_library).filter_map(|file| Some(file.parent()?.to_owned())).collect())
}

/// The paths of a daemon, each with what it may do there.
fn paths(node: &Sandboxes, role: Role) -> io::Result<Vec<(PathBuf, BitFlags<AccessFs>)>> {
    let read = AccessFs::ReadFile | AccessFs::ReadDir;
    let mut paths: Vec<_> = SYSTEM.iter().map(|path| (PathBuf::from(path), read)).collect();
    paths.extend(libraries()?.into_iter().map(|dir| (dir, read | AccessFs::Execute)));
    if role == Role::Gateway {
        let files = RESOLVER_FILES.iter().map(|name| Path::new("/etc").join(name));
        paths.extend(files.map(|file| (file, read)));
        let elsewhere = std::fs::canonicalize("/etc/resolv.conf").ok();
        let elsewhere = elsewhere.as_deref().and_then(Path::parent);
        let dirs = RESOLVER.iter().map(Path::new).chain(elsewhere);
        paths.extend(dirs.map(|dir| (dir.to_owned(), read)));
    }
    // BOX-1: a rule holds for all that is below its directory.
    let data_dir = std::fs::canonicalize(&node.data_dir).unwrap_or_default();
    paths.retain(|(path, _)| !data_dir.starts_with(path));
    paths.extend(node.reads.iter().map(|path| (path.clone(), read)));
    if role == Role::Storage {
        let make = AccessFs::MakeReg | AccessFs::MakeDir | AccessFs::RemoveFile | AccessFs::RemoveDir | AccessFs::Refer;
        let write = read | make | AccessFs::WriteFile | AccessFs::Truncate;
        // The log or the state, or a part of them, may be a link to another disk. storaged makes no links.
        let below = crate::lock::NODE_DIRS.map(|name| node.data_dir.join(name));
        let entries = below.iter().filter_map(|dir| std::fs::read_dir(dir).ok()).flatten().flatten();
        let links: Vec<PathBuf> = entries.map(|entry| entry.path()).filter(|path| path.is_symlink()).collect();
        paths.extend(below.into_iter().chain(links).chain([node.data_dir.clone()]).map(|dir| (dir, write)));
    }
    Ok(paths)
}

/// The rules of a daemon; `None`: the kernel has no Landlock, or none that suits it.
pub(super) fn ruleset(node: &Sandboxes, role: Role, executable: BorrowedFd<'_>) -> io::Result<Option<OwnedFd>> {
    // Version 1 allows no link into another directory: a split would copy its partition, while all writes wait.
    if role == Role::Storage && landlock_version() == 1 {
        return Ok(None);
    }
    let paths = paths(node, role)?;
    // gatewayd inherits its listening sockets. Its resolver talks UDP, and to local services.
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
                // Descriptors are short. The start is tried again.
                Err(error) if path.exists() => return Ok(Err(io::Error::other(error))),
                Err(_) => {}
            }
        }
        Ok::<_, landlock::RulesetError>(Ok(ruleset.into()))
    };
    rules().map_err(io::Error::other)?
}
