//! Fuzzes HTTP/2 frames from the client and from hyper, on a connection whose unary calls bypass hyper.

use bytes::{BufMut, BytesMut};
use mareedb_gatewayd::server::fast_path::connection::{Connection, Event};
use mareedb_gatewayd::server::fast_path::headers::put_field;

const HEADERS: u8 = 1;
const WINDOW_UPDATE: u8 = 8;
/// A pseudo frame type that stands for the HEADERS frame of a put.
const PUT: u8 = 255;
const END_HEADERS: u8 = 4;

/// Runs the target. Each input frame consists of the sender (0 for hyper), type, flags, stream id, length and payload.
/// The length of a response is the square of its stream id.
pub fn run(mut bytes: &[u8]) {
    let mut connection = Connection::default();
    let mut window: i64 = 65_535;
    while let [sender, kind, flags, stream, len, rest @ ..] = bytes {
        let (payload, rest) = rest.split_at(usize::from(*len).min(rest.len()));
        bytes = rest;
        let stream = u32::from(*stream);
        let frame = match *kind {
            PUT => frame(HEADERS, END_HEADERS, stream, &put()),
            // hyper always sends complete header blocks.
            kind if *sender == 0 => frame(kind, flags | END_HEADERS, stream, payload),
            kind => frame(kind, *flags, stream, payload),
        };
        if *sender == 0 {
            connection.from_hyper.unsplit(frame);
            connection.forward_to_client();
        } else {
            if let (WINDOW_UPDATE, 0, [a, b, c, d]) = (*kind, stream, payload) {
                window += i64::from(u32::from_be_bytes([*a, *b, *c, *d]) & u32::MAX >> 1);
            }
            connection.from_client.unsplit(frame);
            while let Ok(Some(event)) = connection.next_event() {
                if let Event::Started { stream, .. } = event {
                    let len = usize::try_from(stream * stream).expect("the square of a byte fits in usize");
                    connection.respond(stream, len, |out| out.put_bytes(7, len));
                }
            }
        }
        let out = connection.out.split();
        window -= data_bytes(&out);
        assert!(window >= 0, "the client's flow-control window was exceeded");
    }
}

/// Returns the total payload size of the DATA frames, and asserts that all frames are complete.
fn data_bytes(mut frames: &[u8]) -> i64 {
    let mut data = 0;
    while let [a, b, c, kind, _, _, _, _, _, rest @ ..] = frames {
        let len = usize::from(*a) << 16 | usize::from(*b) << 8 | usize::from(*c);
        if *kind == 0 {
            data += i64::try_from(len).expect("a 24-bit length fits in i64");
        }
        frames = rest.get(len..).expect("truncated frame payload");
    }
    assert!(frames.is_empty(), "truncated frame header");
    data
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> BytesMut {
    let mut frame = BytesMut::new();
    frame.put_uint(payload.len() as u64, 3);
    frame.put_slice(&[kind, flags]);
    frame.put_u32(stream);
    frame.put_slice(payload);
    frame
}

fn put() -> BytesMut {
    let mut block = BytesMut::from(&b"\x83\x86"[..]);
    put_field(&mut block, b":path", b"/mareedb.v1.Kv/Put");
    put_field(&mut block, b"content-type", b"application/grpc");
    block
}

pub fn seeds() -> Vec<Vec<u8>> {
    let update = |stream, bytes: u32| [&[1, WINDOW_UPDATE, 0, stream, 4][..], &bytes.to_be_bytes()].concat();
    let put = |stream| vec![1, PUT, 0, stream, 0];
    vec![
        [put(1), vec![1, 0, 1, 1, 3, 7, 7, 7], put(3)].concat(),
        // A 64,000-byte response that needs both flow-control windows, interleaved with data from hyper.
        [put(253), vec![0, 0, 1, 1, 2, 7, 7], update(253, 9999), update(0, 9999)].concat(),
        // SETTINGS frames from both sides, and a GOAWAY.
        [
            vec![1, 4, 0, 0, 6, 0, 4, 0, 0, 0, 9],
            vec![0, 4, 0, 0, 6, 0, 3, 0, 0, 1, 0],
            put(5),
            vec![0, 7, 0, 0, 8, 0, 0, 0, 1, 0, 0, 0, 0],
            put(7),
        ]
        .concat(),
        // A raw HEADERS frame followed by a CONTINUATION frame.
        vec![1, 1, 0, 9, 2, 0x83, 0x86, 1, 9, 4, 9, 0],
    ]
}
