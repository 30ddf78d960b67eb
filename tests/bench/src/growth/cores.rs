//! Tells nodes that the machine has another number of processors.
//!
//! Libraries size their parts by that number, a cache for example. A library that is loaded into the nodes before all others answers the question
//! for them. It reads the number from a file, so that a restart is enough to change it.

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

/// The library, and the number that it tells.
pub(super) struct Cores {
    library: PathBuf,
    file: PathBuf,
    number: u32,
}

impl Cores {
    /// Builds the library in `dir`.
    ///
    /// # Errors
    /// There is no C compiler.
    pub(super) fn new(dir: &Path, number: u32) -> Result<Cores, String> {
        let source = dir.join("cores.c");
        let mut cores = Cores { library: dir.join("cores.so"), file: dir.join("cores"), number };
        std::fs::write(&source, SOURCE).map_err(|error| error.to_string())?;
        let built = Command::new("cc")
            .args(["-shared", "-fPIC", "-O", "-o"])
            .args([&cores.library, &source])
            .status()
            .map_err(|error| format!("cc: {error}; on Debian: apt-get install gcc"))?;
        if !built.success() {
            return Err(format!("cc ended with {built}"));
        }
        cores.set(number)?;
        Ok(cores)
    }

    /// The command in front of a node's.
    pub(super) fn launcher(&self) -> Vec<OsString> {
        let variable = |name: &str, path: &Path| {
            let mut text = OsString::from(name);
            text.push(path);
            text
        };
        vec!["env".into(), variable("LD_PRELOAD=", &self.library), variable("MAREEDB_BENCH_CORES=", &self.file)]
    }

    /// The number that nodes are told.
    pub(super) fn number(&self) -> u32 {
        self.number
    }

    /// Sets the number for processes that are started from now on.
    pub(super) fn set(&mut self, number: u32) -> Result<(), String> {
        std::fs::write(&self.file, number.to_string()).map_err(|error| error.to_string())?;
        self.number = number;
        Ok(())
    }

    /// Checks that all processes of the nodes have the library: otherwise they have counted the machine's processors.
    pub(super) fn check(&self, servers: &Servers) -> Result<(), String> {
        for (name, pid) in servers.all_processes().into_iter().flatten() {
            let maps =
                std::fs::read_to_string(format!("/proc/{pid}/maps")).map_err(|error| format!("{name}: {error}"))?;
            if !maps.contains(&*self.library.to_string_lossy()) {
                return Err(format!("{name} runs without {}", self.library.display()));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_sees_the_number_that_is_set() {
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
