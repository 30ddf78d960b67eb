//! TamperLock's formats and their verification (docs/formats/tamperlock.md).
//!
//! Nodes make proofs with it, and clients check them. It depends on no daemon, and does no input or output.
//! A client begins with [`evidence::Evidence`], which is what it keeps in a file (docs/receipts.md).

pub mod attested;
mod broken;
pub mod checkpoint;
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

pub use broken::Broken;
pub use file::FILE_BYTES_MAX;
pub use hash::Hash;
pub use note::Malformed;
