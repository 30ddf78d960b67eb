//! TamperLock's formats and their verification (docs/formats/tamperlock.md).
//!
//! Nodes use this crate to build proofs, and clients use it to verify them. It depends on no daemon and performs no
//! I/O. The entry point for clients is [`evidence::Evidence`], which they store in a file (docs/receipts.md).

pub mod attested;
pub mod checkpoint;
mod error;
pub mod etcd_import;
pub mod evidence;
mod file;
pub mod hash;
pub mod keys;
pub mod leaf;
pub mod merkle;
pub mod note;
pub mod receipt;
pub mod signed_write;
#[cfg(test)]
mod tests;
pub mod tiles;

pub use error::VerifyError;
pub use file::FILE_BYTES_MAX;
pub use hash::Hash;
pub use note::Malformed;
