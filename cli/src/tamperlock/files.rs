//! Reads and writes checkpoint files and receipt files. They are evidence: none is overwritten by accident, and none is ever half written.

use crate::failure::Failure;
use mareedb_trust::FILE_BYTES_MAX;
use mareedb_trust::checkpoint::Checkpoint;
use mareedb_trust::evidence::Evidence;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use tempfile::NamedTempFile;

/// A file that was read, and holds in itself.
pub struct Kept {
    /// Where it is.
    pub path: PathBuf,
    /// What it has.
    pub evidence: Evidence,
}

impl Kept {
    /// Reads a file, and verifies all that needs no node.
    pub fn load(path: PathBuf) -> Result<Kept, Failure> {
        let mut bytes = Vec::new();
        File::open(&path)
            .and_then(|file| file.take(FILE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes))
            .map_err(|error| local(&path, &error))?;
        let unusable = |why: &str| {
            Failure::Usage(format!(
                "{} is no checkpoint and no receipt: {why}\n       \
                 Name a file of 'tamperlock checkpoint' or of --receipt, or what the REST API has answered (docs/receipts.md).",
                path.display()
            ))
        };
        let evidence = Evidence::from_file(&bytes).map_err(|why| unusable(&why.to_string()))?;
        let is_foreign = |checkpoint: &&Checkpoint| checkpoint.group().is_none();
        if let Some(checkpoint) = evidence.chains().map(Evidence::checkpoint).find(is_foreign) {
            return Err(unusable(&format!("{} is no group's chain", checkpoint.origin)));
        }
        evidence.verify().map_err(|why| {
            Failure::Broken(format!(
                "{} does not hold in itself: {why}\nThe file was changed, or never was a proof. This says nothing about the cluster.",
                path.display()
            ))
        })?;
        Ok(Kept { path, evidence })
    }

    /// Whether a path leads to this file.
    pub fn is_at(&self, path: &Path) -> bool {
        let places = (fs::canonicalize(&self.path), fs::canonicalize(path));
        matches!(places, (Ok(own), Ok(other)) if own == other)
    }
}

/// A file that is to be written. That it can be is found out first: before a write whose receipt it gets.
pub struct Target {
    path: PathBuf,
    replaces: bool,
}

impl Target {
    /// A file that does not exist. `way_out` says what to do if it does.
    pub fn new(path: PathBuf, way_out: &str) -> Result<Target, Failure> {
        if path.symlink_metadata().is_ok() {
            let path = path.display();
            return Err(Failure::Usage(format!("{path} exists already, and nothing was done: {way_out}")));
        }
        let name = path.as_os_str().as_encoded_bytes();
        if name == b"-" || name.ends_with(b"/") || path.file_name().is_none() {
            return Err(Failure::Usage(format!("'{}' is no name of a file", path.display())));
        }
        Target { path, replaces: false }.probed()
    }

    /// The successor of a file that was verified. A symbolic link to it stays one.
    pub fn replacing(kept: &Kept) -> Result<Target, Failure> {
        let mut path = kept.path.clone();
        if path.is_symlink() {
            path = fs::canonicalize(&path).map_err(|error| local(&path, &error))?;
        }
        Target { path, replaces: true }.probed()
    }

    /// Where it will be.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Whether another file is lost by it.
    pub fn replaces(&self) -> bool {
        self.replaces
    }

    /// Writes it whole and durably, or not at all. Only its owner may read it: a receipt has keys and values.
    pub fn write(&self, evidence: &Evidence) -> Result<(), Failure> {
        let written = || {
            let mut file = NamedTempFile::new_in(self.folder())?;
            file.write_all(evidence.to_file().as_bytes())?;
            file.as_file().sync_all()?;
            if self.replaces {
                file.persist(&self.path)?;
            } else {
                file.persist_noclobber(&self.path)?;
            }
            File::open(self.folder())?.sync_all()
        };
        written().map_err(|error| local(&self.path, &error))
    }

    fn probed(self) -> Result<Target, Failure> {
        match NamedTempFile::new_in(self.folder()) {
            Ok(_) => Ok(self),
            Err(error) => Err(Failure::Local(format!(
                "{} cannot be written, and nothing was done: {}: {}",
                self.path.display(),
                self.folder().display(),
                error.kind()
            ))),
        }
    }

    fn folder(&self) -> &Path {
        let named = self.path.parent().filter(|dir| *dir != Path::new(""));
        named.unwrap_or(Path::new("."))
    }
}

fn local(path: &Path, error: &io::Error) -> Failure {
    Failure::Local(format!("{}: {error}", path.display()))
}
