//! Tests of the exact encodings. Clients store files for years, and a failure here means that those files no longer
//! verify.
//!
//! The expected values were computed independently, with Python's hashlib and OpenSSL.

use super::{leaf, receipt};
use crate::evidence::Evidence;
use crate::leaf::{Write, writes_root};

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[test]
fn leaf_encoding_is_stable() {
    let expected = [
        "01",
        "02",
        "00000000000003e8",
        "0000000000000007",
        "0beac40fa773649c1f7b2cbdb1cae8c1b0169244e30ac35a97f9c3471e2d488b",
    ];
    assert_eq!(hex(&leaf(0).encode()), expected.concat());
    assert_eq!(hex(&leaf(0).hash()), "51b43fca634bf23a215b3ec3079aa736ec07170618fc8214bae1d5e85c83bfef");
}

#[test]
fn writes_root_is_stable() {
    let writes = [(b"b", Some(&b""[..])), (b"a", None)];
    let root = writes_root(writes.map(|(key, value)| Write { key, value }));
    assert_eq!(hex(&root), "440dbbf82860fb64190050043d4d859cc9c7c456fa60b5bfb059a6db3065a923");
}

/// The file covers a note, verifier keys and both kinds of proof.
#[test]
fn receipt_file_format_is_stable() {
    let file = include_str!("receipt-v1.json");
    assert_eq!(receipt(256, 257).to_file(), file);
    let read = Evidence::from_file(file.as_bytes()).unwrap();
    assert_eq!(read.verify().unwrap().len(), 2);
}
