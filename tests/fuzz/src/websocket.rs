//! Fuzzes the decoder of the WebSocket frames that a client sends.

use bytes::BytesMut;
use mareedb_gatewayd::server::websocket::frames::{FrameDecoder, Received};

/// The size of the largest control frame's payload, plus its header.
const RETAINED_BYTES_MAX: usize = 125 + 14;

/// An item other than data, after this many bytes of the messages.
type Item = (usize, Option<Received>);

/// Decodes bytes that arrive in chunks of the given size. Returns the bytes of all messages, each other item with its
/// position among them, and whether the frames were valid.
fn decode(bytes: &[u8], chunk_bytes: usize) -> (Vec<u8>, Vec<Item>, bool) {
    let (mut decoder, mut input) = (FrameDecoder::default(), BytesMut::new());
    let (mut data, mut items) = (Vec::new(), Vec::new());
    for chunk in bytes.chunks(chunk_bytes) {
        input.extend_from_slice(chunk);
        loop {
            match decoder.decode(&mut input) {
                Ok(Some(Received::Data { bytes, is_last })) => {
                    data.extend_from_slice(&bytes);
                    items.extend(is_last.then_some((data.len(), None)));
                }
                Ok(Some(control)) => items.push((data.len(), Some(control))),
                Ok(None) => break,
                Err(_) => return (data, items, false),
            }
        }
        assert!(input.len() < RETAINED_BYTES_MAX);
    }
    (data, items, true)
}

/// Runs the target. The first byte is a chunk size, and the rest is what the client sends.
pub fn run(bytes: &[u8]) {
    let [chunk_bytes, frames @ ..] = bytes else { return };
    assert_eq!(decode(frames, usize::from(*chunk_bytes) + 1), decode(frames, usize::MAX));
}

pub fn seeds() -> Vec<Vec<u8>> {
    // A message in two fragments with a ping and a pong between them, a longer message, and a close.
    let fragments = b"\x01\x83abcdxyz\x89\x82abcdhi\x8a\x80abcd\x80\x85dcbahello";
    let frames = [&fragments[..], b"\x82\xfe\x01\x00abcd", &[7; 256], b"\x88\x80abcd"].concat();
    let (data, items, is_valid) = decode(&frames, usize::MAX);
    assert_eq!((data.len(), items.len(), is_valid), (264, 4, true));
    [0, 2, 6].map(|chunk_bytes| [&[chunk_bytes][..], &frames].concat()).into()
}
