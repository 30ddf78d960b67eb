//! What the supervisor does with files for gatewayd, which may open none: it posts the certificates, and takes the lines of the audit log.

use crate::wire::{decode, encode};
use nix::sys::memfd::{MFdFlags, memfd_create};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io;
use std::marker::PhantomData;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::fs::FileExt;

/// The variable with the descriptor of [`Certificates`].
pub const CERTIFICATES_FD: &str = "MAREEDB_CERTIFICATES_FD";
/// The variable with the pipe to the audit log.
pub const AUDIT_FD: &str = "MAREEDB_AUDIT_FD";
/// The variable with the descriptor of [`AuditProblem`].
pub const AUDIT_PROBLEM_FD: &str = "MAREEDB_AUDIT_PROBLEM_FD";
/// The variable with the listening socket for administration.
pub const ADMIN_FD: &str = "MAREEDB_ADMIN_FD";
/// The variable with a file in which gatewayd records whether the node has users, as a [`Posted`] `bool`.
pub const USERS_MARKER_FD: &str = "MAREEDB_USERS_MARKER_FD";
/// Bytes of the pipe to the audit log, if the system allows so many.
pub const AUDIT_PIPE_BYTES: i32 = 1 << 20;

/// The last files of a node that were fit.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Certificates {
    /// The name for which they were checked.
    pub node: String,
    /// When that was, in seconds since 1970.
    pub checked_unix_s: u64,
    /// `tls.file`
    pub own: Vec<u8>,
    /// `tls.public_file`
    pub public: Option<Vec<u8>>,
    /// Why those that are on the disk now are not taken.
    pub problem: Option<String>,
}

/// Why the audit log cannot be written; `None`: it can.
pub type AuditProblem = Option<String>;

/// The descriptor that the supervisor has named in a variable; `None`: it has not.
pub fn inherited(variable: &str) -> Option<OwnedFd> {
    let fd = std::env::var(variable).ok()?.parse().ok().filter(|fd| *fd > 2)?;
    // SAFETY: the supervisor leaves it open for the life of this process, and it is only duplicated. A number that names nothing is an error of fcntl.
    unsafe { BorrowedFd::borrow_raw(fd) }.try_clone_to_owned().ok()
}

/// A value in a memfd, behind its length and checksum. One process writes it, and another one looks from time to time.
pub struct Posted<T>(File, PhantomData<fn() -> T>);

impl<T> From<OwnedFd> for Posted<T> {
    fn from(fd: OwnedFd) -> Posted<T> {
        Posted(fd.into(), PhantomData)
    }
}

impl<T: Serialize + DeserializeOwned> Posted<T> {
    /// Posts a first value. Also returns a descriptor that can only read.
    ///
    /// # Errors
    /// Memory or descriptors are short.
    pub fn new(value: &T) -> io::Result<(Posted<T>, OwnedFd)> {
        let fd = memfd_create(c"mareedb-posted", MFdFlags::MFD_CLOEXEC)?;
        let (reader, posted) = (crate::mapping::read_only(&fd)?, Posted::from(fd));
        posted.write(value)?;
        Ok((posted, reader))
    }

    /// Replaces the value.
    ///
    /// # Errors
    /// Memory is short.
    pub fn write(&self, value: &T) -> io::Result<()> {
        let body = encode(value);
        let len = u32::try_from(body.len()).map_err(io::Error::other)?;
        let head = [len, crc32c::crc32c(&body)].map(u32::to_le_bytes);
        self.0.write_all_at(&[head.as_flattened(), &body].concat(), 0)
    }

    /// `None`: it is being written.
    pub fn read(&self) -> Option<T> {
        let mut head = [[0; 4]; 2];
        self.0.read_exact_at(head.as_flattened_mut(), 0).ok()?;
        let [len, sum] = head.map(u32::from_le_bytes);
        let mut body = vec![0; usize::try_from(len).ok().filter(|len| *len < 1 << 22)?];
        self.0.read_exact_at(&mut body, 8).ok()?;
        decode(&body).ok().filter(|_| crc32c::crc32c(&body) == sum)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reader_gets_a_whole_value_or_none_and_cannot_write() {
        let (writer, reader) = Posted::new(&"the first one".to_owned()).unwrap();
        let reader = Posted::<String>::from(reader);
        writer.write(&"short".into()).unwrap();
        assert_eq!(reader.read().unwrap(), "short");
        assert!(reader.write(&"other".into()).is_err());
        writer.0.write_all_at(b"x", 10).unwrap();
        assert_eq!(reader.read(), None);
    }
}
