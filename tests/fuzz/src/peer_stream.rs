//! Fuzzes the stream between gateways. Arbitrary bytes, in chunks of any size, must yield frames or an error.
//!
//! The input is the chunk size followed by (kind, bytes) pairs. A kind below 0x80 produces a frame with a valid length.
//! For other kinds, the bytes are inserted unframed.

use super::{next, stream, wire};
use bytes::{Bytes, BytesMut};
use mareedb_gatewayd::peer::frame::{Call, Codec, Frame, Purpose, Reply};
use mareedb_ipc::wire::FIRST_DATA_GROUP;
use mareedb_ipc::wire::stable::forwarded::ConsensusError;
use mareedb_ipc::wire::stable::forwarded::{Query, ReadRequest};
use tokio_util::codec::{Decoder, Encoder};

pub fn run(mut bytes: &[u8]) {
    let Some(chunk) = next::<u8>(&mut bytes) else {
        return;
    };
    let mut whole = Vec::new();
    while let Some((kind, part)) = next::<(u8, Vec<u8>)>(&mut bytes) {
        if kind < 0x80 {
            let len = u32::try_from(part.len() + 1).expect("inputs are small");
            whole.extend_from_slice(&len.to_le_bytes());
            whole.push(kind);
        }
        whole.extend_from_slice(&part);
    }
    whole.extend_from_slice(bytes);
    let mut codec = Codec::default();
    let mut arrived = BytesMut::new();
    for chunk in whole.chunks(usize::from(chunk).max(1)) {
        arrived.extend_from_slice(chunk);
        loop {
            match codec.decode(&mut arrived) {
                Ok(Some(frame)) => {
                    let mut out = BytesMut::new();
                    codec.encode(frame.clone(), &mut out).expect("a decoded frame should encode");
                    assert_eq!(codec.decode(&mut out).expect("a re-encoded frame should decode"), Some(frame));
                    assert!(out.is_empty());
                }
                Ok(None) => break,
                Err(_) => return,
            }
        }
    }
}

pub fn seeds() -> Vec<Vec<u8>> {
    let read = ReadRequest {
        group: FIRST_DATA_GROUP,
        epoch: 1,
        min_index: 0,
        query: Query::Get { key: Bytes::from_static(b"key"), revision: None },
    };
    let propose = Call::Propose { group: FIRST_DATA_GROUP, command: Bytes::from_static(b"command") };
    let soon =
        Call::ProposeSoon { group: FIRST_DATA_GROUP, command: Bytes::from_static(b"command"), clock_us_min: 1_000_000 };
    let frames = [
        Frame::Open(Box::new((Purpose::Client, wire::hello()))),
        Frame::Accept(Box::new(wire::hello())),
        Frame::Reject("another cluster".into()),
        Frame::Peer(Bytes::from_static(b"frame")),
        Frame::Call(1, 1000, Box::new(Call::Read(read))),
        Frame::Call(2, 1000, Box::new(propose)),
        Frame::Call(3, 1000, Box::new(Call::Transfer { to: Some(2) })),
        Frame::Call(6, 1000, Box::new(Call::Members(super::wire::members_request()))),
        Frame::Reply(6, Box::new(Reply::Members(Ok(vec![super::wire::job()])))),
        Frame::Call(0, 2000, Box::new(Call::Clock)),
        Frame::Call(4, 1000, Box::new(soon)),
        Frame::Reply(0, Box::new(Reply::Clock(1_000_000))),
        Frame::Reply(1, Box::new(Reply::Read(Ok(Ok(wire::read_response()))))),
        Frame::Reply(2, Box::new(Reply::Proposed(Err(ConsensusError::NoQuorum)))),
        Frame::Reply(3, Box::new(Reply::Transferred(Ok("node2".into())))),
    ];
    let parts = frames.map(|frame| {
        let mut out = BytesMut::new();
        Codec::default().encode(frame, &mut out).expect("failed to encode the frame");
        (out[4], out[5..].to_vec())
    });
    let seed = |chunk: u8, parts: &[(u8, Vec<u8>)]| [vec![chunk], stream(parts)].concat();
    let mut seeds: Vec<_> = parts.chunks(1).map(|part| seed(200, part)).collect();
    seeds.push(seed(7, &parts));
    seeds
}
