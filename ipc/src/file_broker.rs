//! File access that the supervisor performs for gatewayd, which is not allowed to open files. The supervisor publishes
//! the certificates and receives the audit log lines.

use crate::wire::{decode, encode};
use nix::sys::memfd::{MFdFlags, memfd_create};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::marker::PhantomData;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::fs::FileExt;

/// The environment variable that holds the descriptor for [`Certificates`].
pub const CERTIFICATES_FD: &str = "MAREEDB_CERTIFICATES_FD";
/// The environment variable that holds the descriptor of the audit log pipe.
pub const AUDIT_FD: &str = "MAREEDB_AUDIT_FD";
/// The environment variable that holds the descriptor for [`AuditProblem`].
pub const AUDIT_PROBLEM_FD: &str = "MAREEDB_AUDIT_PROBLEM_FD";
/// The environment variable that holds the descriptor of the listening admin socket.
pub const ADMIN_FD: &str = "MAREEDB_ADMIN_FD";
/// The environment variable that holds the descriptor of a file in which gatewayd records whether the node has users,
/// as a [`SharedValue`] of `bool`.
pub const USERS_MARKER_FD: &str = "MAREEDB_USERS_MARKER_FD";
/// The environment variable that holds the descriptor of a file without a name, in which gatewayd sorts.
pub const SCRATCH_FD: &str = "MAREEDB_SCRATCH_FD";
/// Requested capacity of the audit log pipe, in bytes. The system limit may be lower.
pub const AUDIT_PIPE_BYTES: i32 = 1 << 20;
/// The size limit of a [`SharedValue`]. It allows for seven certificate files of 1 MiB each.
const VALUE_BYTES_MAX: usize = 8 << 20;

/// The node's most recent valid certificate files.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Certificates {
    /// The node name against which the files were validated.
    pub node: String,
    /// The time of validation, in Unix seconds.
    pub checked_unix_s: u64,
    /// The content of each file, by the name of its setting.
    pub files: BTreeMap<String, Vec<u8>>,
    /// The reason why the files currently on disk were rejected, if they were.
    pub problem: Option<String>,
}

/// The reason why the audit log cannot be written, or `None` if it is writable.
pub type AuditProblem = Option<String>;

/// Duplicates the descriptor that the supervisor passed in an environment variable, if there is one.
pub fn inherited(variable: &str) -> Option<OwnedFd> {
    let fd = std::env::var(variable).ok()?.parse().ok().filter(|fd| *fd > 2)?;
    // SAFETY: the descriptor from the supervisor stays open for the lifetime of this process, and it is only duplicated
    // here. If the number is not an open descriptor, `fcntl` returns an error.
    unsafe { BorrowedFd::borrow_raw(fd) }.try_clone_to_owned().ok()
}

/// A value in a memfd, prefixed with its length and checksum. One process writes it and another polls it.
pub struct SharedValue<T>(File, PhantomData<fn() -> T>);

impl<T> From<OwnedFd> for SharedValue<T> {
    fn from(fd: OwnedFd) -> SharedValue<T> {
        SharedValue(fd.into(), PhantomData)
    }
}

impl<T: Serialize + DeserializeOwned> SharedValue<T> {
    /// Creates a memfd with an initial value. Also returns a read-only descriptor for it.
    ///
    /// # Errors
    /// Returns an error if memory or descriptors cannot be allocated.
    pub fn new(value: &T) -> io::Result<(SharedValue<T>, OwnedFd)> {
        let fd = memfd_create(c"mareedb-posted", MFdFlags::MFD_CLOEXEC)?;
        let (reader, writer) = (crate::mapping::read_only(&fd)?, SharedValue::from(fd));
        writer.write(value)?;
        Ok((writer, reader))
    }

    /// Replaces the value.
    ///
    /// # Errors
    /// Returns an error if the write fails, for example because memory is exhausted.
    pub fn write(&self, value: &T) -> io::Result<()> {
        let body = encode(value);
        let len = u32::try_from(body.len()).map_err(io::Error::other)?;
        let header = [len, crc32c::crc32c(&body)].map(u32::to_le_bytes);
        self.0.write_all_at(&[header.as_flattened(), &body].concat(), 0)
    }

    /// Returns the value, or `None` if no intact value can be read, as during a concurrent write.
    pub fn read(&self) -> Option<T> {
        let mut header = [[0; 4]; 2];
        self.0.read_exact_at(header.as_flattened_mut(), 0).ok()?;
        let [len, checksum] = header.map(u32::from_le_bytes);
        let mut body = vec![0; usize::try_from(len).ok().filter(|len| *len < VALUE_BYTES_MAX)?];
        self.0.read_exact_at(&mut body, 8).ok()?;
        decode(&body).ok().filter(|_| crc32c::crc32c(&body) == checksum)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reader_never_sees_a_torn_value_and_cannot_write() {
        let (writer, reader) = SharedValue::new(&"the first one".to_owned()).unwrap();
        let reader = SharedValue::<String>::from(reader);
        writer.write(&"short".into()).unwrap();
        assert_eq!(reader.read().unwrap(), "short");
        assert!(reader.write(&"other".into()).is_err());
        writer.0.write_all_at(b"x", 10).unwrap();
        assert_eq!(reader.read(), None);
    }
}
