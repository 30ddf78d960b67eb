//! Fuzzes the layers below gRPC: the correction of an `:authority` field that has several addresses, and message
//! decompression.

use mareedb_gatewayd::grpc::decompression::{Encoding, decompress};
use mareedb_gatewayd::server::authority::Authority;

const MAX: usize = 64 << 10;

/// Runs the target. If the first byte is 0 or 1, the rest is a compressed message. Otherwise that byte is the chunk
/// size in which the rest is fed to the `:authority` correction.
pub fn run(bytes: &[u8]) {
    let Some((selector, bytes)) = bytes.split_first() else {
        return;
    };
    match selector {
        0 | 1 => {
            let encoding = [Encoding::Gzip, Encoding::Deflate][usize::from(*selector)];
            if let Ok(message) = decompress(encoding, bytes, MAX) {
                assert!(message.len() <= MAX);
            }
        }
        chunk_size => {
            let (mut whole, mut parts) = (bytes.to_vec(), bytes.to_vec());
            Authority::default().correct(&mut whole);
            let mut authority = Authority::default();
            for part in parts.chunks_mut(usize::from(*chunk_size)) {
                authority.correct(part);
            }
            assert_eq!(whole, parts, "the result should not depend on the chunk size");
            // The correction is idempotent.
            let again = whole.clone();
            Authority::default().correct(&mut whole);
            assert_eq!(whole, again);
        }
    }
}

pub fn seeds() -> Vec<Vec<u8>> {
    // Both payloads decompress to "one bell".
    let gzip = b"\x1f\x8b\x08\0\0\0\0\0\x02\x03\xcb\xcfKUHJ\xcd\xc9\x01\0\xb0\xd4\xe7|\x08\0\0\0";
    let deflate = b"x\x9c\xcb\xcfKUHJ\xcd\xc9\x01\0\r{\x03\x02";
    let field = b"\x40\x0a:authority\x0fa:7001,b:7001,c\x83\x86";
    let frame = |kind: u8| [&[0, 0, 30, kind, 4, 0, 0, 0, 1][..], field].concat();
    vec![
        [&[0][..], gzip].concat(),
        [&[1][..], deflate].concat(),
        [&[5][..], &frame(4), &frame(1), &frame(0)].concat(),
        [&[200][..], &frame(1), &frame(1)].concat(),
    ]
}
