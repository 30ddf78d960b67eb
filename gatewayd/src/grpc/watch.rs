//! Serves `Kv.Watch` without tonic's encoder.
//!
//! tonic retains a buffer per stream that is as large as the stream's largest message. 10,000 idle watches would hold
//! 80 MiB, or 10 GiB after receiving a 1 MiB value.

use super::{Handlers, PREFIX_BYTES, append_message, read_request, stream_response, trailers};
use crate::pipeline::operation;
use crate::service::watch::{Format, Message, Watch};
use axum::extract::Request;
use axum::response::Response;
use bytes::Bytes;
use hyper::body::Frame;
use mareedb_api::v1;
use tonic::Status;

pub(super) const PATH: &str = "/mareedb.v1.Kv/Watch";

/// Encodes a response as an uncompressed, length-prefixed gRPC message.
fn encode(watch: &Watch, Message { revision, changes, more, stale, cluster_id, capacity }: Message) -> Bytes {
    let mut bytes = Vec::new();
    append_message(&v1::WatchResponse { revision, changes: Vec::new(), more, stale, cluster_id }, &mut bytes);
    // Protobuf allows fields in any order.
    for change in &changes {
        watch.encode(change, Format::Protobuf, &mut bytes).expect("protobuf can represent any bytes");
    }
    let len = u32::try_from(bytes.len() - PREFIX_BYTES).expect("a message is far smaller than 4 GiB");
    bytes[1..PREFIX_BYTES].copy_from_slice(&len.to_be_bytes());
    // The budget is charged only for the length.
    bytes.shrink_to_fit();
    if let Some(capacity) = capacity {
        capacity.pass_to_next_frame();
    }
    bytes.into()
}

async fn open(handlers: &Handlers, request: Request) -> Result<Watch, Status> {
    let (caller, request) = read_request::<v1::WatchRequest>(&handlers.router, request).await?;
    Ok(handlers
        .measure(&operation::WATCH, Watch::open(&handlers.services.watches, &caller, request))
        .await?
        .into_inner())
}

pub(super) async fn serve(handlers: Handlers, request: Request) -> Response {
    match open(&handlers, request).await {
        Ok(watch) => {
            let frames = futures::stream::unfold(Some(watch), async |watch| {
                let mut watch = watch?;
                // An error, which ends every watch, becomes the trailers.
                let (frame, watch) = match watch.next().await {
                    Ok(message) => (Frame::data(encode(&watch, message)), Some(watch)),
                    Err(error) => (Frame::trailers(trailers(error.into())), None),
                };
                Some((frame, watch))
            });
            stream_response(frames)
        }
        Err(status) => status.into_http(),
    }
}
