//! Overrides the number of CPUs that nodes detect.
//!
//! Some libraries size data structures such as caches by the CPU count. A preloaded library overrides
//! `sched_getaffinity` in the nodes. It reads the count from a file, so changing the count requires only a restart.

use crate::system::Servers;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;

const SOURCE: &str = r#"
#define _GNU_SOURCE
#include <sched.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

int sched_getaffinity(pid_t pid, size_t size, cpu_set_t *set) {
    int cores = 0;
    FILE *file = fopen(getenv("MAREEDB_BENCH_CORES"), "r");
    if (!file || fscanf(file, "%d", &cores) != 1) abort();
    fclose(file);
    memset(set, 0, size);
    for (int core = 0; core < cores; core++) CPU_SET_S(core, size, set);
    return 0;
}
"#;

/// The preloaded library and the CPU count that it reports.
pub(crate) struct Cores {
    library: PathBuf,
    file: PathBuf,
    number: u32,
}

impl Cores {
    /// Builds the library in `dir`.
    ///
    /// # Errors
    /// Returns an error if no C compiler is installed.
    pub(crate) fn new(dir: &Path, number: u32) -> Result<Cores, String> {
        let source = dir.join("cores.c");
        let mut cores = Cores { library: dir.join("cores.so"), file: dir.join("cores"), number };
        std::fs::write(&source, SOURCE).map_err(|error| error.to_string())?;
        let status = Command::new("cc")
            .args(["-shared", "-fPIC", "-O", "-o"])
            .args([&cores.library, &source])
            .status()
            .map_err(|error| format!("cc: {error}; on Debian: apt-get install gcc"))?;
        if !status.success() {
            return Err(format!("cc failed with {status}"));
        }
        cores.set(number)?;
        Ok(cores)
    }

    /// Returns the command prefix that preloads the library into a node.
    pub(crate) fn launcher(&self) -> Vec<OsString> {
        let variable = |name: &str, path: &Path| {
            let mut text = OsString::from(name);
            text.push(path);
            text
        };
        vec!["env".into(), variable("LD_PRELOAD=", &self.library), variable("MAREEDB_BENCH_CORES=", &self.file)]
    }

    /// Returns the files that a node must be able to read.
    pub(crate) fn files(&self) -> Vec<PathBuf> {
        vec![self.library.clone(), self.file.clone()]
    }

    /// Returns the CPU count that is reported to nodes.
    pub(super) fn number(&self) -> u32 {
        self.number
    }

    /// Sets the CPU count for processes started after this call.
    pub(super) fn set(&mut self, number: u32) -> Result<(), String> {
        std::fs::write(&self.file, number.to_string()).map_err(|error| error.to_string())?;
        self.number = number;
        Ok(())
    }

    /// Checks that every node process has loaded the library. A process without it sees the real CPU count.
    pub(crate) fn check(&self, servers: &Servers) -> Result<(), String> {
        for (name, pid) in servers.all_processes().into_iter().flatten() {
            let maps =
                std::fs::read_to_string(format!("/proc/{pid}/maps")).map_err(|error| format!("{name}: {error}"))?;
            if !maps.contains(&*self.library.to_string_lossy()) {
                return Err(format!("{name} has not loaded {}", self.library.display()));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_sees_the_configured_cpu_count() {
        let dir = tempfile::tempdir().unwrap();
        let mut cores = Cores::new(dir.path(), 16).unwrap();
        let seen = |cores: &Cores| {
            let line = cores.launcher();
            let nproc = Command::new(&line[0]).args(&line[1..]).arg("nproc").output();
            String::from_utf8(nproc.unwrap().stdout).unwrap()
        };
        assert_eq!(seen(&cores), "16\n");
        cores.set(3).unwrap();
        assert_eq!(seen(&cores), "3\n");
    }
}
