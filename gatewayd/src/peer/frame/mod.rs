//! The frames of the peer stream (docs/formats/peer-stream.md): after [`MAGIC`], u32 length, u8 kind, payload.

#[cfg(test)]
mod format;

use bytes::{Buf, Bytes, BytesMut};
use mareedb_config::{MESSAGE_EXTRA_BYTES, bounds};
use mareedb_ipc::wire::peer::PeerChannel;
use mareedb_ipc::wire::stable::forwarded::ConsensusError;
use mareedb_ipc::wire::stable::forwarded::{ReadError, ReadRequest, ReadResponse};
use mareedb_ipc::wire::stable::hello::PeerHello;
use mareedb_ipc::wire::stable::local_query::{LocalQuery, LocalQueryError, LocalQueryResponse};
use mareedb_ipc::wire::stable::members::{MembersReply, MembersRequest};
use mareedb_ipc::wire::tamperlock::{ChainCall, ChainError, ChainReply, ChainView};
use mareedb_ipc::wire::{Encoded, GroupId, Revision, decode, decode_record};
use serde::{Deserialize, Serialize};
use std::io;
use tokio_util::codec::{Decoder, Encoder};

/// The prefix that identifies a connection as a peer stream.
pub const MAGIC: &[u8; 8] = b"MAREEDB1";
/// Maximum frame size in bytes, counting the kind and the payload.
pub const FRAME_BYTES_MAX: usize = 8 << 20;
// The largest request that any configuration allows must be forwarded in a single frame.
const _: () = assert!(
    bounds::REQUEST_BYTES_MAX as u64 + MESSAGE_EXTRA_BYTES <= FRAME_BYTES_MAX as u64,
    "a forwarded request must fit in a frame"
);
const HEADER_BYTES: usize = 5;
/// Maximum total size of the items in a reply. The largest item that a request can write fits.
const ITEMS_BYTES_MAX: usize = bounds::REQUEST_BYTES_MAX + ITEM_EXTRA_BYTES;
/// Maximum overhead of an item in addition to its key and value.
const ITEM_EXTRA_BYTES: usize = 64;
const _: () =
    assert!(ITEMS_BYTES_MAX + 1024 <= FRAME_BYTES_MAX, "the items of a reply and their envelope must fit in a frame");

/// The purpose of a stream. This type is sent between nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Purpose {
    /// All consensusd frames except snapshots and appends.
    Peer,
    /// Snapshots and appends.
    Bulk,
    /// Forwarded calls.
    Client,
}

impl Purpose {
    /// Returns the class of consensusd frames that the stream carries, or `None` if it carries only calls.
    pub fn way(self) -> Option<PeerChannel> {
        match self {
            Purpose::Peer => Some(PeerChannel::Peer),
            Purpose::Bulk => Some(PeerChannel::Bulk),
            Purpose::Client => None,
        }
    }
}
impl From<PeerChannel> for Purpose {
    fn from(way: PeerChannel) -> Self {
        match way {
            PeerChannel::Peer => Purpose::Peer,
            PeerChannel::Bulk => Purpose::Bulk,
        }
    }
}

/// A frame of the peer stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Frame {
    /// The dialling node's hello, which is the first frame.
    Open(Box<(Purpose, PeerHello)>),
    /// The receiving node's hello, which accepts the stream.
    Accept(Box<PeerHello>),
    /// The receiving node's reason for rejecting the stream.
    Reject(String),
    /// An opaque consensusd frame.
    Peer(Bytes),
    /// A forwarded call: its number, its timeout in milliseconds, and the request.
    Call(u64, u32, Box<Call>),
    /// The reply to the call with this number.
    Reply(u64, Box<Reply>),
}

/// A call to another gateway. This type is sent between nodes, so add variants only at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Call {
    /// Propose a command. The stream sends it as [`Call::ProposeSoon`].
    Propose {
        /// The group in which to propose the command.
        group: GroupId,
        /// The encoded command.
        #[serde(with = "mareedb_ipc::wire::large")]
        command: Bytes,
    },
    /// Read linearizably.
    Read(ReadRequest),
    /// Transfer leadership of all groups.
    Transfer {
        /// The id of the new leader, or `None` to let the receiver choose.
        to: Option<u64>,
    },
    /// Request the receiver's clock.
    Clock,
    /// Propose a command unless it arrives too late.
    ProposeSoon {
        /// The group in which to propose the command.
        group: GroupId,
        /// The encoded command, or empty if it was sent ahead as [`Call::Command`].
        #[serde(with = "mareedb_ipc::wire::large")]
        command: Bytes,
        /// A lower bound of the receiver's clock, in microseconds.
        clock_us_min: u64,
    },
    /// A large encoded command for the next [`Call::ProposeSoon`], sent ahead so that its transfer time does not count
    /// towards its age.
    Command(#[serde(with = "mareedb_ipc::wire::large")] Bytes),
    /// Change the cluster membership.
    Members(MembersRequest),
    /// Drain the receiver, or cancel its drain.
    Drain(bool),
    /// Request a read index.
    ReadIndex {
        /// A group that the receiver leads.
        group: GroupId,
    },
    /// Run a local query on the receiver's replica.
    LocalQuery {
        /// The query.
        query: Box<LocalQuery>,
        /// Whether to wait for a change, if there is none yet.
        waits: bool,
    },
    /// Make a call on one of the receiver's chains.
    Chain {
        /// A group of which the receiver has a replica.
        group: GroupId,
        /// The request.
        call: ChainCall,
    },
    /// Request the receiver's view of the chains of these groups.
    Chains(Vec<GroupId>),
    /// Drain the receiver, including its replicas.
    Evacuate,
    /// Close a revision, and request a read index that covers it.
    Close {
        /// A partition that the receiver leads.
        group: GroupId,
        /// A ticket.
        revision: Revision,
    },
    /// Raise or disarm the etcd API's NOSPACE alarm.
    Alarm(Option<RejectedPut>),
    /// Read whatever the receiver's replica has applied. Since release 0.5.0.
    ReadStale(ReadRequest),
}

/// A put of the etcd API that was rejected for lack of space.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RejectedPut {
    /// The id of the node that rejected it.
    pub node: u64,
    /// The size of the request.
    pub bytes: u64,
    /// The revision of the key space at that time.
    pub revision: u64,
}

/// The reply to a [`Call`]. This type is sent between nodes, so add variants only at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// The encoded outcome of a proposal.
    Proposed(Result<Bytes, ConsensusError>),
    /// The result of a read. The inner error comes from the reader.
    Read(Result<Result<ReadResponse, ReadError>, ConsensusError>),
    /// The name of the member that takes over in a leadership transfer.
    Transferred(Result<String, ConsensusError>),
    /// Microseconds since the node's machine booted.
    Clock(u64),
    /// The result of a membership change.
    Members(MembersReply),
    /// Acknowledges a drain or its cancellation.
    Drained,
    /// A read index.
    Index(Result<u64, ConsensusError>),
    /// The result of a local query. The inner error comes from the reader.
    LocalQuery(Result<Result<LocalQueryResponse, LocalQueryError>, ConsensusError>),
    /// The result of a chain call.
    Chain(Result<Box<ChainReply>, ChainError>),
    /// The requested chains that the node has.
    Chains(Vec<ChainView>),
    /// The receiver has responded to [`Call::Alarm`].
    Alarm,
}

impl Reply {
    /// Truncates a page to fit in a frame, keeping at least one item. The caller continues with the next page.
    pub(crate) fn truncate_to_frame(mut self) -> Reply {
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

    /// Returns a substitute for a reply that does not fit in a frame, so that only this call fails.
    fn too_large_error(&self, bytes: usize) -> Reply {
        match self {
            // The call may have been executed.
            Reply::Proposed(_) => Reply::Proposed(Err(ConsensusError::Uncertain)),
            Reply::Transferred(_) => Reply::Transferred(Err(ConsensusError::Uncertain)),
            Reply::Clock(us) => Reply::Clock(*us),
            Reply::Drained => Reply::Drained,
            Reply::Alarm => Reply::Alarm,
            Reply::LocalQuery(_) => Reply::LocalQuery(Err(ConsensusError::NotReady)),
            Reply::Chain(_) => Reply::Chain(Err(ChainError::Overloaded)),
            Reply::Chains(_) => Reply::Chains(Vec::new()),
            Reply::Index(_) => Reply::Index(Err(ConsensusError::NotReady)),
            Reply::Members(_) => Reply::Members(Ok(Vec::new())),
            Reply::Read(_) => Reply::Read(Err(ConsensusError::TooLarge(format!(
                "a response of {bytes} bytes is too large to send between nodes"
            )))),
        }
    }
}

/// Encodes and decodes frames.
#[derive(Debug)]
pub struct Codec {
    /// The allowed frame kinds. Others are rejected by their header, because decoding can expand a frame fifty times.
    kinds: &'static [u8],
    bytes_max: usize,
}

impl Codec {
    /// The codec used until the peer has been identified.
    pub(crate) const HELLOS: Codec = Codec { kinds: &[1, 2, 3], bytes_max: 64 << 10 };
    /// The codec for a stream of consensusd frames.
    pub(crate) const PEER_FRAMES: Codec = Codec { kinds: &[4], bytes_max: FRAME_BYTES_MAX };
    /// The codec for the end of a stream that expects no incoming frames.
    pub(super) const NOTHING: Codec = Codec { kinds: &[], bytes_max: FRAME_BYTES_MAX };
}

impl Default for Codec {
    /// Returns a codec that accepts all frame kinds.
    fn default() -> Codec {
        Codec { kinds: &[1, 2, 3, 4, 5, 6], bytes_max: FRAME_BYTES_MAX }
    }
}

fn invalid(message: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("peer stream: {message}"))
}

/// Appends a frame with `bytes` of payload to `out`.
fn put<'a>(kind: u8, bytes: usize, payload: impl IntoIterator<Item = &'a [u8]>, out: &mut BytesMut) -> io::Result<()> {
    let len = bytes + 1;
    if len > FRAME_BYTES_MAX {
        return Err(invalid("frame too large"));
    }
    let len = u32::try_from(len).map_err(|_| invalid("frame too large"))?;
    out.reserve(HEADER_BYTES + bytes);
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
            Frame::Reject(reason) => (3, Encoded::of(&reason)),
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
        match payload.as_contiguous() {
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
            return Err(invalid("frame length out of range"));
        }
        if let Some(kind) = bytes.get(4).filter(|kind| !self.kinds.contains(kind)) {
            return Err(invalid(&format!("unexpected frame kind {kind}")));
        }
        if bytes.len() < 4 + len {
            bytes.reserve(4 + len - bytes.len());
            return Ok(None);
        }
        bytes.advance(4);
        let mut body = bytes.split_to(len).freeze();
        let kind = body.get_u8();
        let malformed = |_| invalid("malformed frame");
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
            other => return Err(invalid(&format!("unexpected frame kind {other}"))),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mareedb_ipc::wire::Revision;
    use mareedb_ipc::wire::stable::command::Item;
    use proptest::prelude::*;

    #[test]
    fn an_unidentified_peer_may_send_only_a_short_hello() {
        let decode = |len: u32, kind: u8| {
            let mut codec = Codec::HELLOS;
            codec.decode(&mut BytesMut::from(&[&len.to_le_bytes()[..], &[kind]].concat()[..]))
        };
        assert!(matches!(decode(1_000, 1), Ok(None)));
        assert!(decode(1 << 20, 1).is_err() && decode(1_000, 6).is_err());
    }

    #[test]
    fn frames_round_trip_byte_by_byte() {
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
    fn round_trip(reply: Reply) -> Reply {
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
    fn an_oversized_page_is_truncated_and_reports_more() {
        for (reply, fits) in [
            (read_of(400_000, 1), 100_000..200_000),
            (read_of(10, 1 << 20), 6..7),
            (read_of(1, bounds::REQUEST_BYTES_MAX - 1), 1..2),
        ] {
            let Reply::Read(Ok(Ok(all))) = &reply else {
                unreachable!("the reply was built as a read");
            };
            let all = all.items.len();
            let Reply::Read(Ok(Ok(page))) = round_trip(reply.truncate_to_frame()) else {
                panic!("{all} items did not arrive");
            };
            assert!(fits.contains(&page.items.len()), "{}", page.items.len());
            assert_eq!(page.more, page.items.len() < all);
        }
    }

    #[test]
    fn an_oversized_reply_fails_its_call_but_not_the_stream() {
        let read = round_trip(read_of(1, FRAME_BYTES_MAX));
        assert!(matches!(&read, Reply::Read(Err(ConsensusError::TooLarge(_)))), "{read:?}");
        let outcome = Bytes::from(vec![0; FRAME_BYTES_MAX]);
        let proposed = round_trip(Reply::Proposed(Ok(outcome)));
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
