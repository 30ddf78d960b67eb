//! The frames of the peer stream (docs/formats/peer-stream.md): after [`MAGIC`], u32 length, u8 kind, payload.

#[cfg(test)]
mod format;

use bytes::{Buf, Bytes, BytesMut};
use mareedb_config::{MESSAGE_EXTRA_BYTES, bounds};
use mareedb_ipc::wire::lasting::forwarded::ConsensusError;
use mareedb_ipc::wire::lasting::forwarded::{ReadError, ReadRequest, ReadResponse};
use mareedb_ipc::wire::lasting::hello::PeerHello;
use mareedb_ipc::wire::lasting::inquiry::{Answer, Inquiry, InquiryError};
use mareedb_ipc::wire::lasting::members::{MembersReply, MembersRequest};
use mareedb_ipc::wire::peer::Way;
use mareedb_ipc::wire::tamperlock::{ChainCall, ChainError, ChainReply, ChainView};
use mareedb_ipc::wire::{Encoded, GroupId, decode, decode_record};
use serde::{Deserialize, Serialize};
use std::io;
use tokio_util::codec::{Decoder, Encoder};

/// The first bytes of a connection that is a peer stream.
pub const MAGIC: &[u8; 8] = b"MAREEDB1";
/// Longest frame, in bytes: kind and payload.
pub const FRAME_BYTES_MAX: usize = 8 << 20;
// The largest request that a configuration allows is forwarded in one.
const _: () = assert!(
    bounds::REQUEST_BYTES_MAX as u64 + MESSAGE_EXTRA_BYTES <= FRAME_BYTES_MAX as u64,
    "a forwarded request fits a frame"
);
const HEAD_BYTES: usize = 5;
/// Most bytes of the items in a reply: the largest one, which a request has brought, fits.
const ITEMS_BYTES_MAX: usize = bounds::REQUEST_BYTES_MAX + ITEM_EXTRA_BYTES;
/// What an item takes beside its key and value, at most.
const ITEM_EXTRA_BYTES: usize = 64;
const _: () = assert!(ITEMS_BYTES_MAX + 1024 <= FRAME_BYTES_MAX, "items, and what is around them, fit a frame");

/// What a stream is for. Sent between nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Purpose {
    /// Frames of consensusd but snapshots and appends.
    Peer,
    /// Snapshots and appends.
    Bulk,
    /// Forwarded calls.
    Client,
}

impl Purpose {
    /// Which of consensusd's frames the stream carries; `None`: only calls.
    pub fn way(self) -> Option<Way> {
        match self {
            Purpose::Peer => Some(Way::Peer),
            Purpose::Bulk => Some(Way::Bulk),
            Purpose::Client => None,
        }
    }
}
impl From<Way> for Purpose {
    fn from(way: Way) -> Self {
        match way {
            Way::Peer => Purpose::Peer,
            Way::Bulk => Purpose::Bulk,
        }
    }
}

/// A frame of the peer stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Frame {
    /// The dialling node's hello, first.
    Open(Box<(Purpose, PeerHello)>),
    /// The other node's hello, as a consent.
    Accept(Box<PeerHello>),
    /// Why the other node rejects the stream.
    Reject(String),
    /// A frame of consensusd, as it is.
    Peer(Bytes),
    /// A forwarded call: its number, how many milliseconds it may take, what is asked.
    Call(u64, u32, Box<Call>),
    /// The reply to a call, by its number.
    Reply(u64, Box<Reply>),
}

/// A call to another gateway. Sent between nodes: variants are only added at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Call {
    /// Propose a command.
    Propose {
        /// The group whose log it is for.
        group: GroupId,
        /// The encoded command.
        #[serde(with = "mareedb_ipc::wire::large")]
        command: Bytes,
    },
    /// Read linearizably.
    Read(ReadRequest),
    /// Hand over all leadership.
    Transfer {
        /// Id of the new leader; `None`: the other node chooses it.
        to: Option<u64>,
    },
    /// Ask for the other node's clock. Since release 0.2.
    Clock,
    /// Propose a command, unless it comes late. Since release 0.2.
    ProposeSoon {
        /// The group whose log it is for.
        group: GroupId,
        /// The encoded command. Empty: the one that came before, as [`Call::Command`].
        #[serde(with = "mareedb_ipc::wire::large")]
        command: Bytes,
        /// The least that the receiver's clock shows, in microseconds.
        clock_us_min: u64,
    },
    /// The encoded command of the next [`Call::ProposeSoon`], if it is large, so that its time does not count. Since release 0.2.
    Command(#[serde(with = "mareedb_ipc::wire::large")] Bytes),
    /// Change the members. Since release 0.2.
    Members(MembersRequest),
    /// Drain the other node, or take that back. Since release 0.2.
    Drain(bool),
    /// Ask for a read index. Since release 0.2.
    ReadIndex {
        /// The group, which the other node leads.
        group: GroupId,
    },
    /// Ask the other node's replica. Since level 4.
    Inquire {
        /// The question.
        inquiry: Box<Inquiry>,
        /// Whether to wait for a change, if there is none yet.
        waits: bool,
    },
    /// Ask the other node about a chain. Since level 4.
    Chain {
        /// The group, of which the other node has a replica.
        group: GroupId,
        /// What is asked.
        call: ChainCall,
    },
    /// Ask how the other node sees the chains of these groups. Since level 4.
    Chains(Vec<GroupId>),
}

/// The reply to a [`Call`]. Sent between nodes: variants are only added at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// Of a proposal: the encoded outcome.
    Proposed(Result<Bytes, ConsensusError>),
    /// Of a read: the inner error is the reader's.
    Read(Result<Result<ReadResponse, ReadError>, ConsensusError>),
    /// Of a transfer: the name of the member that takes over.
    Transferred(Result<String, ConsensusError>),
    /// Microseconds since the start of the node's machine.
    Clock(u64),
    /// Of a change of the members.
    Members(MembersReply),
    /// The node is drained, or is not any more.
    Drained,
    /// Of a question for a read index.
    Index(Result<u64, ConsensusError>),
    /// Of an inquiry: the inner error is the reader's.
    Answer(Result<Result<Answer, InquiryError>, ConsensusError>),
    /// Of a question about a chain.
    Chain(Result<Box<ChainReply>, ChainError>),
    /// Of a question for chains: those that the node has.
    Chains(Vec<ChainView>),
}

impl Reply {
    /// Cuts a page to what a frame carries, at least one item: the caller reads on from there.
    pub(crate) fn cut_to_frame(mut self) -> Reply {
        if let Reply::Read(Ok(Ok(response))) = &mut self {
            let mut bytes = 0;
            let fits = response
                .items
                .iter()
                .take_while(|item| {
                    bytes += item.bytes() + ITEM_EXTRA_BYTES;
                    bytes <= ITEMS_BYTES_MAX
                })
                .count()
                .max(1);
            if fits < response.items.len() {
                response.items.truncate(fits);
                response.more = true;
            }
        }
        self
    }

    /// The reply in place of one that no frame carries, so that only this call fails.
    fn too_large_error(&self, bytes: usize) -> Reply {
        match self {
            // It may have been carried out.
            Reply::Proposed(_) => Reply::Proposed(Err(ConsensusError::Uncertain)),
            Reply::Transferred(_) => Reply::Transferred(Err(ConsensusError::Uncertain)),
            Reply::Clock(us) => Reply::Clock(*us),
            Reply::Drained => Reply::Drained,
            Reply::Answer(_) => Reply::Answer(Err(ConsensusError::NotReady)),
            Reply::Chain(_) => Reply::Chain(Err(ChainError::Overloaded)),
            Reply::Chains(_) => Reply::Chains(Vec::new()),
            Reply::Index(_) => Reply::Index(Err(ConsensusError::NotReady)),
            Reply::Members(_) => Reply::Members(Ok(Vec::new())),
            Reply::Read(_) => Reply::Read(Err(ConsensusError::TooLarge(format!(
                "an answer of {bytes} bytes does not fit a frame between nodes"
            )))),
        }
    }
}

/// Encodes and decodes frames.
#[derive(Debug)]
pub struct Codec {
    /// The kinds that may come. Another one is refused by its head: decoded it may take fifty times its bytes.
    kinds: &'static [u8],
    bytes_max: usize,
}

impl Codec {
    /// Before it is known who the other side is.
    pub(crate) const HELLOS: Codec = Codec { kinds: &[1, 2, 3], bytes_max: 64 << 10 };
    /// For a stream of consensusd's frames.
    pub(crate) const PEER_FRAMES: Codec = Codec { kinds: &[4], bytes_max: FRAME_BYTES_MAX };
    /// For the side of a stream that is told nothing.
    pub(super) const NOTHING: Codec = Codec { kinds: &[], bytes_max: FRAME_BYTES_MAX };
}

impl Default for Codec {
    /// For frames of all kinds.
    fn default() -> Codec {
        Codec { kinds: &[1, 2, 3, 4, 5, 6], bytes_max: FRAME_BYTES_MAX }
    }
}

fn invalid(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("peer stream: {what}"))
}

/// Puts a frame with so many bytes of payload behind others.
fn put<'a>(kind: u8, bytes: usize, payload: impl IntoIterator<Item = &'a [u8]>, out: &mut BytesMut) -> io::Result<()> {
    let len = bytes + 1;
    if len > FRAME_BYTES_MAX {
        return Err(invalid("a frame beyond the limit"));
    }
    let len = u32::try_from(len).map_err(|_| invalid("a frame beyond the limit"))?;
    out.reserve(HEAD_BYTES + bytes);
    out.extend_from_slice(&len.to_le_bytes());
    out.extend_from_slice(&[kind]);
    for part in payload {
        out.extend_from_slice(part);
    }
    Ok(())
}

impl Encoder<Frame> for Codec {
    type Error = io::Error;
    fn encode(&mut self, frame: Frame, out: &mut BytesMut) -> io::Result<()> {
        let (kind, payload) = match frame {
            Frame::Open(open) => (1, Encoded::of(&*open)),
            Frame::Accept(hello) => (2, Encoded::of(&*hello)),
            Frame::Reject(why) => (3, Encoded::of(&why)),
            Frame::Peer(bytes) => return put(4, bytes.len(), [&bytes[..]], out),
            Frame::Call(number, ms, call) => (5, Encoded::of(&(number, ms, *call))),
            Frame::Reply(number, reply) => {
                let mut payload = Encoded::of(&(number, &*reply));
                if payload.len() >= FRAME_BYTES_MAX {
                    payload = Encoded::of(&(number, reply.too_large_error(payload.len())));
                }
                (6, payload)
            }
        };
        match payload.whole() {
            Some(bytes) => put(kind, bytes.len(), [bytes], out),
            None => put(kind, payload.len(), payload.parts(), out),
        }
    }
}

impl Decoder for Codec {
    type Item = Frame;
    type Error = io::Error;
    fn decode(&mut self, bytes: &mut BytesMut) -> io::Result<Option<Frame>> {
        let Some(head) = bytes.first_chunk::<4>() else {
            return Ok(None);
        };
        let len = u32::from_le_bytes(*head) as usize;
        if len == 0 || len > self.bytes_max {
            return Err(invalid("a length outside of the limits"));
        }
        if let Some(kind) = bytes.get(4).filter(|kind| !self.kinds.contains(kind)) {
            return Err(invalid(&format!("frame kind {kind}")));
        }
        if bytes.len() < 4 + len {
            bytes.reserve(4 + len - bytes.len());
            return Ok(None);
        }
        bytes.advance(4);
        let mut body = bytes.split_to(len).freeze();
        let kind = body.get_u8();
        let malformed = |_| invalid("a malformed frame");
        Ok(Some(match kind {
            1 => Frame::Open(Box::new(decode(&body).map_err(malformed)?)),
            2 => Frame::Accept(Box::new(decode(&body).map_err(malformed)?)),
            3 => Frame::Reject(decode(&body).map_err(malformed)?),
            4 => Frame::Peer(body),
            5 => {
                let (number, ms, call) = decode_record(&body).map_err(malformed)?;
                Frame::Call(number, ms, Box::new(call))
            }
            6 => {
                let (number, reply) = decode_record(&body).map_err(malformed)?;
                Frame::Reply(number, Box::new(reply))
            }
            other => return Err(invalid(&format!("frame kind {other}"))),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mareedb_ipc::wire::Revision;
    use mareedb_ipc::wire::lasting::command::Item;
    use proptest::prelude::*;

    #[test]
    fn a_stranger_gets_nothing_but_a_short_hello_decoded() {
        let decode = |len: u32, kind: u8| {
            let mut codec = Codec::HELLOS;
            codec.decode(&mut BytesMut::from(&[&len.to_le_bytes()[..], &[kind]].concat()[..]))
        };
        assert!(matches!(decode(1_000, 1), Ok(None)));
        assert!(decode(1 << 20, 1).is_err() && decode(1_000, 6).is_err());
    }

    #[test]
    fn frames_come_back_in_any_pieces() {
        let frames = [
            Frame::Reject("no".into()),
            Frame::Peer(Bytes::from_static(b"abc")),
            Frame::Call(7, 100, Box::new(Call::Propose { group: GroupId(1), command: Bytes::from_static(b"c") })),
            Frame::Reply(7, Box::new(Reply::Proposed(Err(ConsensusError::NoQuorum)))),
        ];
        let mut wire = BytesMut::new();
        for frame in frames.clone() {
            Codec::default().encode(frame, &mut wire).unwrap();
        }
        let mut arrived = BytesMut::new();
        let mut decoded = Vec::new();
        for byte in wire {
            arrived.extend_from_slice(&[byte]);
            decoded.extend(Codec::default().decode(&mut arrived).unwrap());
        }
        assert_eq!(decoded, frames);
    }

    fn read_of(items: usize, value_bytes: usize) -> Reply {
        let revision = Revision(u64::MAX);
        let item = Item {
            key: Bytes::from_static(b"k"),
            value: Bytes::from(vec![0; value_bytes]),
            create_revision: revision,
            mod_revision: revision,
            version: u64::MAX,
            expiry: None,
            by: String::new(),
        };
        Reply::Read(Ok(Ok(ReadResponse {
            items: vec![item; items],
            elections: Vec::new(),
            more: false,
            revision,
            applied_index: u64::MAX,
        })))
    }

    /// Encodes a reply and another frame, and decodes both.
    fn sent_and_decoded(reply: Reply) -> Reply {
        let mut wire = BytesMut::new();
        let next = Frame::Peer(Bytes::from_static(b"next"));
        for frame in [Frame::Reply(7, Box::new(reply)), next.clone()] {
            Codec::default().encode(frame, &mut wire).unwrap();
        }
        let first = Codec::default().decode(&mut wire).unwrap();
        assert_eq!(Codec::default().decode(&mut wire).unwrap(), Some(next));
        match first {
            Some(Frame::Reply(7, reply)) => *reply,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_page_beyond_a_frame_is_cut_and_the_next_page_goes_on() {
        for (reply, fits) in [
            (read_of(400_000, 1), 100_000..200_000),
            (read_of(10, 1 << 20), 6..7),
            (read_of(1, bounds::REQUEST_BYTES_MAX - 1), 1..2),
        ] {
            let Reply::Read(Ok(Ok(all))) = &reply else {
                unreachable!("it was made a read");
            };
            let all = all.items.len();
            let Reply::Read(Ok(Ok(page))) = sent_and_decoded(reply.cut_to_frame()) else {
                panic!("{all} items did not arrive");
            };
            assert!(fits.contains(&page.items.len()), "{}", page.items.len());
            assert_eq!(page.more, page.items.len() < all);
        }
    }

    #[test]
    fn a_reply_that_no_frame_carries_fails_its_call_and_not_the_stream() {
        let read = sent_and_decoded(read_of(1, FRAME_BYTES_MAX));
        assert!(matches!(&read, Reply::Read(Err(ConsensusError::TooLarge(_)))), "{read:?}");
        let outcome = Bytes::from(vec![0; FRAME_BYTES_MAX]);
        let proposed = sent_and_decoded(Reply::Proposed(Ok(outcome)));
        assert_eq!(proposed, Reply::Proposed(Err(ConsensusError::Uncertain)));
    }

    proptest! {
        #[test]
        fn hostile_streams_are_errors(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
            let mut bytes = BytesMut::from(&bytes[..]);
            while let Ok(Some(_)) = Codec::default().decode(&mut bytes) {}
        }
    }
}
