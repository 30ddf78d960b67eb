//! Reads and writes checkpoint and receipt files. Because they are evidence, they are written atomically and never
//! overwritten by accident.

use crate::failure::Failure;
use mareedb_trust::FILE_BYTES_MAX;
use mareedb_trust::checkpoint::Checkpoint;
use mareedb_trust::evidence::Evidence;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use tempfile::NamedTempFile;

/// A checkpoint or receipt file that has been loaded and has passed offline verification.
pub struct EvidenceFile {
    /// Path of the file.
    pub path: PathBuf,
    /// Contents of the file.
    pub evidence: Evidence,
}

impl EvidenceFile {
    /// Reads a file and runs every check that does not need a node.
    pub fn load(path: PathBuf) -> Result<EvidenceFile, Failure> {
        let mut bytes = Vec::new();
        File::open(&path)
            .and_then(|file| file.take(FILE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes))
            .map_err(|error| io_failure(&path, &error))?;
        let unusable = |reason: &str| {
            Failure::Usage(format!(
                "{} is not a checkpoint or receipt: {reason}\n       \
                 Use a file saved by 'tamperlock checkpoint' or --receipt, or a REST API response (docs/receipts.md).",
                path.display()
            ))
        };
        let evidence = Evidence::from_file(&bytes).map_err(|reason| unusable(&reason.to_string()))?;
        let is_foreign = |checkpoint: &&Checkpoint| checkpoint.group().is_none();
        if let Some(checkpoint) = evidence.chains().map(Evidence::checkpoint).find(is_foreign) {
            return Err(unusable(&format!("{} is not the chain of a group", checkpoint.origin)));
        }
        evidence.verify().map_err(|reason| {
            Failure::InvalidProof(format!(
                "{} is not self-consistent: {reason}\nThe file was modified or was never a valid proof. This does \
                 not indicate a problem with the cluster.",
                path.display()
            ))
        })?;
        Ok(EvidenceFile { path, evidence })
    }

    /// Returns whether `path` resolves to this file.
    pub fn is_at(&self, path: &Path) -> bool {
        let paths = (fs::canonicalize(&self.path), fs::canonicalize(path));
        matches!(paths, (Ok(own), Ok(other)) if own == other)
    }
}

/// An output file. Its constructors check that it is writable, so that a bad path fails before the write whose receipt
/// it is to store.
pub struct OutputFile {
    path: PathBuf,
    replaces: bool,
}

impl OutputFile {
    /// Prepares a new file. `remedy` is added to the error if the file already exists.
    pub fn new(path: PathBuf, remedy: &str) -> Result<OutputFile, Failure> {
        if path.symlink_metadata().is_ok() {
            let path = path.display();
            return Err(Failure::Usage(format!("{path} already exists, and nothing was changed: {remedy}")));
        }
        let name = path.as_os_str().as_encoded_bytes();
        if name == b"-" || name.ends_with(b"/") || path.file_name().is_none() {
            return Err(Failure::Usage(format!("'{}' is not a valid file name", path.display())));
        }
        OutputFile { path, replaces: false }.check_writable()
    }

    /// Prepares to replace a verified file. A symbolic link is followed and left in place.
    pub fn replacing(saved: &EvidenceFile) -> Result<OutputFile, Failure> {
        let mut path = saved.path.clone();
        if path.is_symlink() {
            path = fs::canonicalize(&path).map_err(|error| io_failure(&path, &error))?;
        }
        OutputFile { path, replaces: true }.check_writable()
    }

    /// Returns the path of the file.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns whether writing replaces an existing file.
    pub fn replaces(&self) -> bool {
        self.replaces
    }

    /// Writes the file atomically and durably. Only its owner can read it, because a receipt contains keys and values.
    pub fn write(&self, evidence: &Evidence) -> Result<(), Failure> {
        let written = || {
            let mut file = NamedTempFile::new_in(self.directory())?;
            file.write_all(evidence.to_file().as_bytes())?;
            file.as_file().sync_all()?;
            if self.replaces {
                file.persist(&self.path)?;
            } else {
                file.persist_noclobber(&self.path)?;
            }
            File::open(self.directory())?.sync_all()
        };
        written().map_err(|error| io_failure(&self.path, &error))
    }

    fn check_writable(self) -> Result<OutputFile, Failure> {
        match NamedTempFile::new_in(self.directory()) {
            Ok(_) => Ok(self),
            Err(error) => Err(Failure::Local(format!(
                "{} cannot be written, and nothing was changed: {}: {}\n       \
                 Choose a directory that exists and is writable.",
                self.path.display(),
                self.directory().display(),
                error.kind()
            ))),
        }
    }

    fn directory(&self) -> &Path {
        let named = self.path.parent().filter(|dir| *dir != Path::new(""));
        named.unwrap_or(Path::new("."))
    }
}

fn io_failure(path: &Path, error: &io::Error) -> Failure {
    Failure::file(path, error)
}
