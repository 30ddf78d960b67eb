//! The body and the seeds of each fuzz target. This code does not depend on the fuzzer, so a test can include it as a
//! module.
//!
//! If a checksum protects a decoder, the target adds a valid checksum to the input.

pub mod backup;
pub mod bft;
pub mod bootstrap;
pub mod command;
pub mod config;
pub mod connection;
pub mod etcd;
pub mod etcd_file;
pub mod grpc;
pub mod import;
pub mod licence;
pub mod log_segments;
pub mod log_unit;
pub mod peer_frame;
pub mod peer_stream;
pub mod records;
pub mod rest;
pub mod ring;
pub mod security;
pub mod snapshot;
pub mod trust;
pub mod unary;
pub mod websocket;
pub mod wire;

use serde::{Serialize, de::DeserializeOwned};
use std::path::PathBuf;

/// A fuzz target.
pub struct Target {
    /// The target's name, which is also its directory in `tests/fuzz/corpus`.
    pub name: &'static str,
    /// Runs the target on arbitrary bytes. Panics if an invariant is violated.
    pub run: fn(&[u8]),
    /// Returns the initial corpus: valid inputs built with the project's encoders.
    pub seeds: fn() -> Vec<Vec<u8>>,
}

macro_rules! targets {
    ($($name:ident)*) => {
        /// All targets.
        pub const TARGETS: &[Target] = &[$(Target { name: stringify!($name), run: $name::run, seeds: $name::seeds }),*];
    };
}
targets! {
    backup bft command config connection etcd etcd_file grpc import licence log_segments log_unit peer_frame
    peer_stream records rest ring security snapshot trust unary websocket wire
}

/// Initialises a target. If `MAREE_SEEDS=DIR` is set, writes the target's seeds to that directory and exits.
pub fn start(name: &str) {
    let Some(dir) = std::env::var_os("MAREE_SEEDS").map(PathBuf::from) else {
        return;
    };
    for target in TARGETS.iter().filter(|target| target.name == name) {
        for (number, seed) in (target.seeds)().into_iter().enumerate() {
            std::fs::write(dir.join(format!("seed-{number:02}")), seed).expect("failed to write a seed");
        }
    }
    std::process::exit(0);
}

/// Decodes the next value in a postcard stream. Returns `None` if no further value can be decoded.
pub(crate) fn next<T: DeserializeOwned>(bytes: &mut &[u8]) -> Option<T> {
    let (value, rest) = mareedb_ipc::wire::decode_first(bytes).ok()?;
    *bytes = rest;
    Some(value)
}

/// Encodes values for [`next`].
pub(crate) fn stream<T: Serialize>(values: &[T]) -> Vec<u8> {
    let mut out = Vec::new();
    for value in values {
        mareedb_ipc::wire::encode_into(value, &mut out);
    }
    out
}
