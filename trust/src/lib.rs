//! TamperLock's formats and their verification (docs/formats/tamperlock.md).
//!
//! Nodes make proofs with it, and clients check them. It depends on no daemon, and does no input or output.

pub mod checkpoint;
pub mod hash;
pub mod leaf;
pub mod merkle;
pub mod note;
pub mod tiles;

pub use hash::Hash;
