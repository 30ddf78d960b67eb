//! Serves `Kv.Watch` without tonic's encoder.
//!
//! tonic retains a buffer per stream that is as large as the stream's largest message. 10,000 idle watches would hold
//! 80 MiB, or 10 GiB after receiving a 1 MiB value.

use super::{Handlers, append_message, trailers};
use crate::auth::Caller;
use crate::limits::decoding::{self, LimitedCodec};
use crate::pipeline::operation;
use crate::service::watch::Watch;
use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use bytes::Bytes;
use futures::StreamExt;
use http::header::CONTENT_TYPE;
use http_body_util::StreamBody;
use hyper::body::Frame;
use mareedb_api::{ApiError, v1};
use std::convert::Infallible;
use tonic::metadata::GRPC_CONTENT_TYPE;
use tonic::{Status, Streaming};

pub(super) const PATH: &str = "/mareedb.v1.Kv/Watch";

/// Encodes a response as an uncompressed, length-prefixed gRPC message. An error, which ends every watch, becomes the
/// trailers.
fn frame(message: Result<v1::WatchResponse, ApiError>) -> Frame<Bytes> {
    match message {
        Ok(message) => {
            let mut bytes = Vec::new();
            append_message(&message, &mut bytes);
            Frame::data(bytes.into())
        }
        Err(error) => Frame::trailers(trailers(error.into())),
    }
}

async fn open(handlers: &Handlers, request: Request) -> Result<Watch, Status> {
    let (router, decoder) = (&handlers.router, LimitedCodec::<(), v1::WatchRequest>::new(decoding::REQUEST_LIMIT));
    let caller: Caller = request.extensions().get().cloned().expect("the middleware sets the caller");
    let mut messages = Streaming::new_request(decoder, request.into_body(), None, Some(router.body_bytes_max()));
    let request = messages.message().await?.ok_or_else(|| ApiError::bad_request("the request has no message"))?;
    // Read the body to its end, because dropping it early resets the stream.
    messages.trailers().await?;
    Ok(handlers
        .measure(&operation::WATCH, Watch::open(&handlers.services.watches, &caller, request))
        .await?
        .into_inner())
}

pub(super) async fn serve(handlers: Handlers, request: Request) -> Response {
    match open(&handlers, request).await {
        Ok(watch) => {
            let frames = watch.into_stream().map(|message| Ok::<_, Infallible>(frame(message)));
            let mut response = Response::new(Body::new(StreamBody::new(frames)));
            response.headers_mut().insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
            response
        }
        Err(status) => status.into_http(),
    }
}
