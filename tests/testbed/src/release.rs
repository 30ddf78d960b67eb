//! The releases in `tests/releases.txt`, and their executables.

use crate::process::directory_from_script;
use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

/// A release whose data this build must open. Only the latest one is tested in a cluster with this build.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Release {
    /// The version number, such as `0.1.0`.
    pub version: &'static str,
    /// The abbreviated hash of its commit.
    pub commit: &'static str,
    /// The highest format level that it supports.
    pub level: u32,
}

impl Release {
    /// Returns all releases, oldest first.
    pub fn all() -> impl Iterator<Item = Release> {
        let lines = include_str!("../../releases.txt").lines();
        lines.filter(|line| line.starts_with(char::is_numeric)).map(|line| {
            let [version, commit, level] = line.split_whitespace().collect::<Vec<_>>()[..] else {
                panic!("tests/releases.txt: '{line}' should have three fields");
            };
            Release { version, commit, level: level.parse().expect("the format level should be a number") }
        })
    }

    /// Returns the newest release.
    pub fn latest() -> Release {
        Release::all().last().expect("there should be a release")
    }

    /// Returns whether this is 0.1.0, which has no TLS, users, BFT mode, watches, leases or backups.
    pub fn is_first(self) -> bool {
        self.level == 0
    }

    /// Returns whether the release has partitions and the etcd API.
    pub fn has_partitions_and_etcd(self) -> bool {
        self.level >= 4
    }

    /// Returns the directory with the release's `maree-db-server` and `maree-db-cli`. Nothing is built.
    ///
    /// # Errors
    /// Returns an error that explains how to get the executables if they are missing.
    pub fn dir(self) -> Result<PathBuf, String> {
        directory_from_script("released", &["--find", self.version])
    }

    /// Returns the release's server executable.
    ///
    /// # Errors
    /// See [`Release::dir`].
    pub fn server(self) -> Result<PathBuf, String> {
        Ok(self.dir()?.join("maree-db-server"))
    }
}

impl FromStr for Release {
    type Err = String;

    fn from_str(version: &str) -> Result<Release, String> {
        Release::all().find(|release| release.version == version).ok_or_else(|| {
            let versions: Vec<&str> = Release::all().map(|release| release.version).collect();
            format!("the releases are {}", versions.join(", "))
        })
    }
}

impl fmt::Display for Release {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.version)
    }
}
