//! Checks a request's permission again when its body is complete, because a client can delay the body for up to the
//! maximum request timeout (ACCESS-2).

use axum::body::Body;
use bytes::Bytes;
use futures::future::BoxFuture;
use hyper::body::{Frame, SizeHint};
use mareedb_api::ApiError;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

/// A body that runs a check at its end. If the check fails, the body yields its error as the last item.
pub(super) struct CheckedAtEnd {
    body: Body,
    /// The pending check, or `None` once it has completed.
    check: Option<BoxFuture<'static, Result<(), ApiError>>>,
    /// Whether the inner body has ended, which starts the check.
    has_ended: bool,
    trailers: Option<Frame<Bytes>>,
}

impl CheckedAtEnd {
    pub(super) fn new(body: Body, check: BoxFuture<'static, Result<(), ApiError>>) -> CheckedAtEnd {
        CheckedAtEnd { body, check: Some(check), has_ended: false, trailers: None }
    }
}

impl hyper::body::Body for CheckedAtEnd {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        if !self.has_ended {
            match ready!(Pin::new(&mut self.body).poll_frame(context)).transpose()? {
                Some(frame) if frame.is_data() => return Poll::Ready(Some(Ok(frame))),
                trailers => (self.trailers, self.has_ended) = (trailers, true),
            }
        }
        if let Some(check) = &mut self.check {
            let checked = ready!(check.as_mut().poll(context));
            self.check = None;
            checked.map_err(|error| axum::Error::new(error.to_status()))?;
        }
        Poll::Ready(self.trailers.take().map(Ok))
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
