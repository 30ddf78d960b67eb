//! Detects the node's memory limit (the machine, cgroups, ulimit) and scales the caches to fit.

use mareedb_config::{Config, Storage};
use nix::sys::resource::{Resource, getrlimit};
use nix::sys::sysinfo::sysinfo;
use std::fs::read_to_string;
use std::path::Path;

/// The lowest memory limit that fits the default caches and requests of typical size.
const FULL_CACHES_MEMORY_BYTES: u64 = 512 << 20;
/// The memory of a machine whose sandbox denies `sysinfo`.
const ASSUMED_MACHINE_BYTES: u64 = 1 << 30;
/// Minimum size of a cache.
const CACHE_BYTES_MIN: u64 = 1 << 20;
const MEMORY_FILES: [&str; 2] = ["memory.max", "memory.limit_in_bytes"];

/// Returns the memory that the node may use: the lowest of `limits.memory_bytes`, the machine's memory, the cgroup
/// limit (containers, `MemoryMax`) and the per-process limit (`ulimit -d`).
pub fn limit(config: &Config) -> u64 {
    let configured = Some(config.limits.memory_bytes).filter(|bytes| *bytes > 0).unwrap_or(u64::MAX);
    let machine = sysinfo().map_or(ASSUMED_MACHINE_BYTES, |info| info.ram_total());
    let process = getrlimit(Resource::RLIMIT_DATA).map_or(u64::MAX, |(soft, _)| soft);
    configured.min(machine).min(process).min(own_cgroup_limit("memory", MEMORY_FILES))
}

/// Shrinks the caches in proportion to `limit`, except those with a non-default size. Returns the limit if it is too
/// low for the defaults.
pub fn shrink_caches(storage: &mut Storage, limit: u64) -> Option<u64> {
    if limit >= FULL_CACHES_MEMORY_BYTES {
        return None;
    }
    let defaults = Config::default().storage;
    for (configured, defaults) in [
        (&mut storage.cache_bytes, defaults.cache_bytes),
        (&mut storage.log_cache_bytes, defaults.log_cache_bytes),
        (&mut storage.unflushed_bytes_max, defaults.unflushed_bytes_max),
    ] {
        if *configured == defaults {
            *configured = (defaults / (FULL_CACHES_MEMORY_BYTES >> 20) * (limit >> 20)).max(CACHE_BYTES_MIN);
        }
    }
    Some(limit)
}

/// Returns a controller's limit for this process. `files` name the limit under cgroup v2 and v1.
pub fn own_cgroup_limit(controller: &str, files: [&str; 2]) -> u64 {
    let groups = read_to_string("/proc/self/cgroup").unwrap_or_default();
    cgroup_limit(&groups, Path::new("/sys/fs/cgroup"), controller, files)
}

/// Returns the lowest limit under cgroup v1 or v2. Every existing ancestor is checked, because a container may
/// see its own cgroup as the root while the reported path exists only on the host.
fn cgroup_limit(groups: &str, mount: &Path, controller: &str, [v2, v1]: [&str; 2]) -> u64 {
    let own = groups.lines().filter_map(|line| {
        let (_, rest) = line.split_once(':')?;
        let (controllers, path) = rest.split_once(':')?;
        let (root, file) = match controllers {
            "" => (mount.to_owned(), v2),
            _ if controllers == controller => (mount.join(controller), v1),
            _ => return None,
        };
        let path = path.trim_start_matches('/');
        let limits = Path::new(path).ancestors().filter_map(move |ancestor| {
            // The value "max" means unlimited and is skipped because it does not parse.
            let text = read_to_string(root.join(ancestor).join(file)).ok()?;
            text.trim().parse::<u64>().ok()
        });
        limits.min()
    });
    own.min().unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn only_default_caches_shrink_with_the_memory_limit() {
        let defaults = Config::default().storage;
        let mut storage = defaults.clone();
        assert_eq!(shrink_caches(&mut storage, u64::MAX), None);
        assert_eq!(storage, defaults);
        storage.log_cache_bytes = 5 << 20;
        assert_eq!(shrink_caches(&mut storage, 128 << 20), Some(128 << 20));
        assert_eq!(storage.cache_bytes, defaults.cache_bytes / 4);
        assert_eq!(storage.unflushed_bytes_max, defaults.unflushed_bytes_max / 4);
        assert_eq!(storage.log_cache_bytes, 5 << 20);
        let mut storage = defaults.clone();
        shrink_caches(&mut storage, 0);
        assert_eq!(storage.cache_bytes, CACHE_BYTES_MIN);
    }

    #[test]
    fn no_setting_raises_the_limit_above_the_memory_of_the_machine() {
        let limit_with = |memory_bytes| {
            let mut config = Config::default();
            config.limits.memory_bytes = memory_bytes;
            limit(&config)
        };
        assert!(limit_with(0) <= sysinfo().unwrap().ram_total());
        assert_eq!([1 << 50, 64 << 20].map(limit_with), [limit_with(0), 64 << 20]);
    }

    #[test]
    fn the_lowest_ancestor_limit_applies() {
        let mount = tempfile::tempdir().unwrap();
        let limits = [
            ("a.slice/memory.max", "300000\n"),
            ("a.slice/b.service/memory.max", "max\n"),
            ("memory/memory.limit_in_bytes", "200000\n"),
            ("memory/c/memory.limit_in_bytes", "9223372036854771712\n"),
        ];
        for (file, text) in limits {
            let file = mount.path().join(file);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, text).unwrap();
        }
        let of = |groups: &str| cgroup_limit(groups, mount.path(), "memory", MEMORY_FILES);
        assert_eq!(of("0::/a.slice/b.service\n"), 300_000);
        assert_eq!(of("5:cpu,cpuacct:/a.slice\n4:memory:/c\n0::/\n"), 200_000);
        assert_eq!(of("4:memory:/docker/only-the-machine-has-it\n"), 200_000);
        assert_eq!(of("0::/elsewhere\n"), u64::MAX);
        assert_eq!(of(""), u64::MAX);
    }
}
