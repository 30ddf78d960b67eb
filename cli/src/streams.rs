//! Resolves path arguments to files, symlinks, pipes, or standard input and output.

use crate::failure::Failure;
use std::fs::{File, Metadata};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

/// Creates a failure for an error on a local file.
pub fn local(path: &Path, error: impl std::fmt::Display) -> Failure {
    Failure::Local(format!("{}: {error}", path.display()))
}

/// The destination of a command's output.
pub enum Destination {
    /// A regular file, which may not exist yet. Symlinks are resolved, so that replacing the file preserves them.
    File(PathBuf),
    /// Standard output, a pipe or a character device.
    Stream(File),
}

fn standard_output() -> io::Result<File> {
    io::stdout().as_fd().try_clone_to_owned().map(File::from)
}

fn is_standard_output(metadata: &Metadata) -> bool {
    standard_output()
        .and_then(|out| out.metadata())
        .is_ok_and(|out| (out.dev(), out.ino()) == (metadata.dev(), metadata.ino()))
}

impl Destination {
    /// Resolves an output path. For a named pipe, this blocks until there is a reader.
    pub fn resolve(path: &Path) -> Result<Destination, Failure> {
        let usage = |problem| Err(Failure::Usage(format!("{} is {problem}", path.display())));
        let destination = match path.metadata() {
            _ if path == Path::new("-") => standard_output().map(Destination::Stream),
            Ok(metadata) if is_standard_output(&metadata) => standard_output().map(Destination::Stream),
            Ok(metadata) if metadata.is_file() && path.is_symlink() => path.canonicalize().map(Destination::File),
            Ok(metadata) if metadata.is_file() => Ok(Destination::File(path.to_owned())),
            Ok(metadata) if metadata.file_type().is_fifo() || metadata.file_type().is_char_device() => {
                File::options().write(true).open(path).map(Destination::Stream)
            }
            Ok(_) => return usage("not a file: specify a file, or - for standard output"),
            // Writing would replace the symlink itself instead of creating its target.
            Err(_) if path.is_symlink() => return usage("a dangling symlink: specify its target instead"),
            Err(_) => Ok(Destination::File(path.to_owned())),
        };
        destination.map_err(|error| Failure::file(path, &error))
    }
}

/// Writes to a stream. Returns [`Failure::Closed`] if the reader has closed it.
pub fn write_to(stream: &mut File, path: &Path, bytes: &[u8]) -> Result<(), Failure> {
    stream.write_all(bytes).map_err(|error| match error.kind() {
        io::ErrorKind::BrokenPipe => Failure::Closed,
        _ => local(path, error),
    })
}

/// An input that can be read more than once. A pipe is copied to an unnamed temporary file, which disappears when this
/// process exits.
pub struct Input {
    pub file: File,
    /// The name to use in messages.
    pub name: PathBuf,
}

impl Input {
    pub fn open(path: &Path) -> Result<Input, Failure> {
        let (mut pipe, name): (Box<dyn io::Read>, PathBuf) = match path == Path::new("-") {
            true => (Box::new(io::stdin()), "standard input".into()),
            false if path.is_dir() => return Err(local(path, "is a directory: specify a file instead")),
            false => match File::open(path).map_err(|error| Failure::file(path, &error))? {
                file if path.is_file() => return Ok(Input { file, name: path.to_owned() }),
                pipe => (Box::new(pipe), path.to_owned()),
            },
        };
        let mut file = temporary_file()?;
        io::copy(&mut pipe, &mut file).map_err(|error| {
            local(&name, format!("{error}; nothing was done. Piped input is first copied to a file in TMPDIR."))
        })?;
        Ok(Input { file, name })
    }

    /// Returns a path that reopens the input from the start.
    pub fn path(&self) -> PathBuf {
        if self.name.is_file() && self.file.metadata().is_ok_and(|own| own.nlink() > 0) {
            return self.name.clone();
        }
        format!("/proc/self/fd/{}", self.file.as_raw_fd()).into()
    }
}

/// Creates an unnamed file in `TMPDIR`.
pub fn temporary_file() -> Result<File, Failure> {
    tempfile::tempfile().map_err(|error| local(&std::env::temp_dir(), error))
}

/// Reads a file, or standard input if the path is `-`.
pub fn read_input(path: &Path) -> Result<Vec<u8>, Failure> {
    let mut bytes = Vec::new();
    let read = if path.as_os_str() == "-" {
        io::stdin().lock().read_to_end(&mut bytes).map(drop)
    } else {
        std::fs::read(path).map(|read| bytes = read)
    };
    match read {
        Ok(()) => Ok(bytes),
        Err(error) => Err(Failure::file(path, &error)),
    }
}
