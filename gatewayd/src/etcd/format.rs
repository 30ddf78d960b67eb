//! Writes responses and errors in the two formats of the etcd port.

use super::{Response, json};
use crate::grpc;
use crate::limits::memory::Reservation;
use crate::limits::responses::ResponseBody;
use crate::service::etcd::EtcdError;
use axum::body::Body;
use bytes::Bytes;
use futures::stream;
use http::{HeaderMap, HeaderValue, StatusCode, header};
use http_body_util::StreamBody;
use hyper::body::Frame;
use prost::Message;
use serde_json::json;
use std::convert::Infallible;
use tonic::metadata::GRPC_CONTENT_TYPE;
use tonic::{Code, Status};

/// The format of a request and its response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// Length-prefixed protobuf messages, followed by trailers with the status.
    Grpc,
    /// JSON objects, as in etcd's gateway.
    Json,
}

/// A response message of any type.
pub(super) type Reply = Box<dyn Encode>;

/// Encodes a message whose type has been erased, which [`Message`] cannot do.
pub(super) trait Encode: Send + Sync {
    /// Returns the size of the message in protobuf encoding.
    fn encoded_len(&self) -> usize;

    /// Appends the message with its gRPC prefix.
    fn append_to(&self, out: &mut Vec<u8>);

    /// Appends the JSON form of the message, which is a response of `method`.
    fn append_json(self: Box<Self>, method: &str, out: &mut Vec<u8>) {
        let mut framed = Vec::new();
        self.append_to(&mut framed);
        // The message may be very large, so it is freed before its third copy is made.
        drop(self);
        json::print_response(method, &framed[grpc::PREFIX_BYTES..], out);
    }

    /// Takes the memory that has been reserved for encoding the message. The frame that holds it must take that over.
    fn take_capacity(&mut self) -> Option<Reservation> {
        None
    }
}

impl<M: Message> Encode for M {
    fn encoded_len(&self) -> usize {
        Message::encoded_len(self)
    }

    fn append_to(&self, out: &mut Vec<u8>) {
        grpc::append_message(self, out);
    }
}

impl Format {
    /// Appends a response message of `method` to `out`.
    pub(super) fn encode(self, method: &str, reply: Reply, out: &mut Vec<u8>) {
        match self {
            Format::Grpc => reply.append_to(out),
            Format::Json => reply.append_json(method, out),
        }
    }

    /// Appends one message of a response stream to `out`.
    pub(super) fn encode_in_stream(self, method: &str, reply: Reply, out: &mut Vec<u8>) {
        let (before, after) = if self == Format::Json { (r#"{"result":"#, "}\n") } else { ("", "") };
        out.extend_from_slice(before.as_bytes());
        self.encode(method, reply, out);
        out.extend_from_slice(after.as_bytes());
    }

    /// Returns the body of a successful unary call.
    pub(super) fn unary_body(self, encoded: Vec<u8>) -> Body {
        if self == Format::Json {
            return encoded.into();
        }
        let frames = [Frame::data(encoded.into()), self.last_frame(Ok(()))];
        Body::new(StreamBody::new(stream::iter(frames.map(Ok::<_, Infallible>))))
    }

    /// Returns the frame that ends a response stream.
    pub(super) fn last_frame(self, outcome: Result<(), EtcdError>) -> Frame<Bytes> {
        match (self, outcome) {
            (Format::Grpc, Ok(())) => {
                Frame::trailers(HeaderMap::from_iter([(Status::GRPC_STATUS, HeaderValue::from_static("0"))]))
            }
            (Format::Grpc, Err(error)) => Frame::trailers(grpc::trailers(error.into())),
            (Format::Json, Ok(())) => Frame::data(Bytes::new()),
            (Format::Json, Err(error)) => {
                let status = http_status(error.code());
                let details = json!({
                    "grpc_code": error.code() as i32,
                    "http_code": status.as_u16(),
                    "message": error.to_string(),
                    "http_status": status.canonical_reason(),
                });
                Frame::data(format!("{}\n", json!({ "error": details })).into())
            }
        }
    }

    pub(super) fn response(self, status: StatusCode, body: ResponseBody) -> Response {
        let content_type = match self {
            Format::Grpc => GRPC_CONTENT_TYPE,
            Format::Json => HeaderValue::from_static("application/json"),
        };
        let mut response = Response::new(body);
        *response.status_mut() = status;
        response.headers_mut().insert(header::CONTENT_TYPE, content_type);
        response
    }

    /// Returns the response that consists only of an error.
    pub(super) fn error_response(self, error: EtcdError) -> Response {
        if self == Format::Grpc {
            return Status::from(error).into_http().map(ResponseBody::small);
        }
        let (code, text) = (error.code(), error.to_string());
        json_response(http_status(code), &json!({ "error": text, "code": code as i32, "message": text }))
    }
}

/// Returns a response with a short JSON document.
pub(super) fn json_response(status: StatusCode, document: &serde_json::Value) -> Response {
    Format::Json.response(status, ResponseBody::small(document.to_string().into()))
}

/// Returns the HTTP status with which etcd's gateway reports a gRPC code.
pub(super) fn http_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::Cancelled => StatusCode::REQUEST_TIMEOUT,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
    }
}
