//! Fuzzes the layers below gRPC: the correction of an invalid `:authority` field, and message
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
            let corrected = |chunk_size| {
                let (mut authority, mut out) = (Authority::default(), bytes::BytesMut::new());
                bytes.chunks(chunk_size).for_each(|part| authority.correct(part, &mut out));
                out
            };
            let parts = corrected(usize::from(*chunk_size));
            assert_eq!(corrected(usize::MAX), parts, "the result should not depend on the chunk size");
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
