//! Sends a response whose lists are read while the client receives it (ADR 53).
//!
//! The message is encoded with a placeholder for each list. That template is cut at the placeholders, and the parts of
//! the lists are sent in between.

use super::calls::RANGE_STREAM;
use super::format::Reply;
use super::json::{self, Field};
use super::{Exchange, Format};
use crate::grpc::PREFIX_BYTES;
use crate::limits::decoding::{FieldValue, fields};
use crate::limits::memory::Reservation;
use crate::rest::convert;
use crate::service::etcd::{Elements, EtcdError, ListPart, Lists};
use axum::body::Body;
use bytes::Bytes;
use futures::{FutureExt, stream};
use http_body_util::StreamBody;
use hyper::body::Frame;
use mareedb_ipc::wire::stable::etcd::RESPONSE_BYTES_MAX;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint};
use prost_types::field_descriptor_proto::Type;
use std::collections::VecDeque;
use std::sync::Arc;

/// The field number of `RangeStreamResponse.range_response`.
const RANGE_RESPONSE_FIELD: u32 = 1;
/// The type of that field.
const RANGE_RESPONSE: &str = ".etcdserverpb.RangeResponse";
/// Space for the headers of a `RangeStreamResponse`.
const HEADER_BYTES: usize = 16;

/// An encoded message without its lists.
#[derive(Default)]
struct Template {
    bytes: Vec<u8>,
    /// The offset in `bytes` at which each list belongs, and its field.
    gaps: Vec<(usize, Field)>,
    /// The size of the lists in protobuf encoding.
    list_bytes: u64,
}

impl Template {
    /// Removes the placeholders from a protobuf message, and corrects the lengths around them for lists of `sizes`.
    fn of_protobuf(type_name: &str, message: &[u8], sizes: &mut dyn Iterator<Item = u64>) -> Template {
        let mut out = Template::default();
        for (number, value) in fields(message) {
            let Some(field) = json::field(type_name, number) else { continue };
            match value {
                _ if json::is_placeholder(field, value) => {
                    out.gaps.push((out.bytes.len(), field));
                    out.list_bytes += sizes.next().unwrap_or(0);
                }
                FieldValue::Varint(value) => prost::encoding::uint64::encode(number, &value, &mut out.bytes),
                FieldValue::Delimited(contents) => {
                    let inner = match field.r#type() {
                        Type::Message => Template::of_protobuf(field.type_name(), contents, sizes),
                        _ => Template { bytes: contents.to_vec(), ..Template::default() },
                    };
                    start_field(number, inner.len(), &mut out.bytes);
                    out.append(inner);
                }
            }
        }
        out
    }

    fn len(&self) -> u64 {
        self.bytes.len() as u64 + self.list_bytes
    }

    fn append(&mut self, other: Template) {
        self.gaps.extend(other.gaps.into_iter().map(|(at, field)| (self.bytes.len() + at, field)));
        self.bytes.extend(other.bytes);
        self.list_bytes += other.list_bytes;
    }
}

fn start_field(number: u32, length: u64, out: &mut Vec<u8>) {
    encode_key(number, WireType::LengthDelimited, out);
    encode_varint(length, out);
}

fn start_message(length: u64, out: &mut Vec<u8>) {
    // The leading zero byte means that the message is not compressed.
    out.extend_from_slice(&length.to_be_bytes()[size_of::<u64>() - PREFIX_BYTES..]);
}

/// How the parts of a list are sent.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Framing {
    /// Within one protobuf message.
    Message,
    /// Within one JSON document.
    Json,
    /// Each as a `RangeStreamResponse`. The other fields are sent with the last part, because kube-apiserver
    /// stops reading when it has the last key of its page.
    RangeStream,
}

impl Framing {
    async fn template(self, method: &'static str, reply: Reply, lists: &mut Lists) -> Result<Template, EtcdError> {
        let sizes = if self == Framing::Message { lists.measure().await? } else { Vec::new() };
        let mut framed = Vec::new();
        reply.append_to(&mut framed);
        drop(reply);
        // Only the response to a wide transaction is large without its lists.
        convert(framed.len(), move || self.cut(method, &framed[PREFIX_BYTES..], sizes)).await
    }

    /// Makes the template of an encoded response whose lists have `sizes`.
    fn cut(self, method: &str, message: &[u8], sizes: Vec<u64>) -> Result<Template, EtcdError> {
        let mut out = Template::default();
        if self == Framing::Json {
            out.gaps = json::print_response(method, message, &mut out.bytes);
            return Ok(out);
        }
        if self == Framing::RangeStream {
            let Some((_, FieldValue::Delimited(range))) = fields(message).next() else {
                unreachable!("a RangeStreamResponse has exactly one field");
            };
            return Ok(Template::of_protobuf(RANGE_RESPONSE, range, &mut sizes.into_iter()));
        }
        let inner = Template::of_protobuf(json::response_type(method), message, &mut sizes.into_iter());
        if inner.len() > RESPONSE_BYTES_MAX {
            return Err(EtcdError::ResponseTooLarge);
        }
        start_message(inner.len(), &mut out.bytes);
        out.append(inner);
        Ok(out)
    }

    /// Returns the frame with a piece of the template, followed by elements whose protobuf encoding has `bytes`.
    fn encode(self, mut piece: Vec<u8>, field: Field, elements: Elements, bytes: usize) -> Vec<u8> {
        let number = field.number().cast_unsigned();
        match self {
            Framing::Json => {
                if piece.is_empty() {
                    piece.push(b',');
                }
                let mut encoded = Vec::with_capacity(bytes);
                elements.encode(number, &mut encoded);
                json::print_elements(field, &encoded, &mut piece);
                piece
            }
            Framing::Message => {
                piece.reserve_exact(bytes);
                elements.encode(number, &mut piece);
                piece
            }
            Framing::RangeStream => {
                let length = piece.len() + bytes;
                let mut out = Vec::with_capacity(HEADER_BYTES + length);
                start_message((1 + encoded_len_varint(length as u64) + length) as u64, &mut out);
                start_field(RANGE_RESPONSE_FIELD, length as u64, &mut out);
                out.extend(piece);
                elements.encode(number, &mut out);
                out
            }
        }
    }
}

/// Produces the frames of a response.
struct Producer {
    framing: Framing,
    template: Vec<u8>,
    /// The number of bytes of `template` that have been sent.
    sent: usize,
    gaps: VecDeque<(usize, Field)>,
    lists: Box<Lists>,
    /// The lists refer to the keys in the request.
    _request: Arc<Reservation>,
}

impl Producer {
    async fn next(&mut self) -> Result<Option<Bytes>, EtcdError> {
        while let Some(&(at, field)) = self.gaps.front() {
            let Some(ListPart { elements, page, frame }) = self.lists.next().await? else {
                self.gaps.pop_front();
                continue;
            };
            let end = match self.framing {
                Framing::RangeStream if self.lists.is_at_end_of_list() => self.template.len(),
                Framing::RangeStream => 0,
                Framing::Message | Framing::Json => at,
            };
            let (framing, bytes, piece) = (self.framing, elements.encoded_len(), self.template_upto(end));
            let encode = move || {
                let out = framing.encode(piece, field, elements, bytes);
                drop(page);
                match frame {
                    Some(frame) => frame.attach(out),
                    None => out.into(),
                }
            };
            return Ok(Some(if framing == Framing::Json { convert(bytes, encode).await } else { encode() }));
        }
        let end = self.template_upto(self.template.len());
        Ok((!end.is_empty()).then(|| end.into()))
    }

    fn template_upto(&mut self, end: usize) -> Vec<u8> {
        self.template[std::mem::replace(&mut self.sent, end)..end].to_vec()
    }

    /// Returns the next frame of the body, and the producer unless that frame is the last.
    async fn next_frame(mut self) -> (Result<Frame<Bytes>, tonic::Status>, Option<Producer>) {
        let outcome = match self.next().await {
            Ok(Some(data)) => return (Ok(Frame::data(data)), Some(self)),
            Ok(None) => Ok(()),
            Err(error) => Err(self.lists.origin.explain(error)),
        };
        match self.framing {
            // A document cannot report an error after its start, so the transfer is aborted.
            Framing::Json => (outcome.map(|()| Frame::data(Bytes::new())).map_err(Into::into), None),
            Framing::Message | Framing::RangeStream => (Ok(Format::Grpc.last_frame(outcome)), None),
        }
    }
}

impl Exchange<'_> {
    pub(super) async fn encode_in_parts(
        &self,
        reply: Reply,
        mut lists: Box<Lists>,
        request: Arc<Reservation>,
    ) -> Result<Body, EtcdError> {
        let framing = match self.format {
            Format::Json => Framing::Json,
            Format::Grpc if self.call.method == RANGE_STREAM => Framing::RangeStream,
            Format::Grpc => Framing::Message,
        };
        let template = framing.template(self.call.method, reply, &mut lists).await;
        let Template { bytes, gaps, .. } = template.map_err(|error| lists.origin.explain(error))?;
        let producer = Producer { framing, template: bytes, sent: 0, gaps: gaps.into(), lists, _request: request };
        let frames = stream::unfold(Some(producer), |producer| async move {
            // The body of a stalled client is not polled, so it must not hold a page or a place in a queue.
            let (task, frame) = producer?.next_frame().boxed().remote_handle();
            tokio::spawn(task);
            Some(frame.await)
        });
        Ok(Body::new(StreamBody::new(frames)))
    }
}
