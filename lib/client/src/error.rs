//! The client's error type.

use mareedb_api::{ApiError, ErrorCode};
use std::time::Duration;

/// The error for a failed request. The request had no effect unless the error is [`Error::OutcomeUnknown`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// A node responded with an error.
    #[error(transparent)]
    Api(#[from] ApiError),
    /// No node responded. Contains each endpoint that was tried and the reason why it failed.
    #[error("no node responded: {}", format_failures(.0))]
    NoConnection(Vec<(String, String)>),
    /// A write may have taken effect, or may still do so.
    #[error("{error}")]
    OutcomeUnknown {
        /// Details of the failed attempts.
        error: ApiError,
        /// The idempotency key with which the write can be retried without taking effect twice.
        idempotency_key: Option<String>,
    },
    /// The server at this endpoint does not speak gRPC.
    #[error("{0} responded but is not a gRPC server")]
    NotGrpc(String),
    /// Any other error, such as a local failure.
    #[error("{0}")]
    Other(String),
}

/// Formats endpoints and their failure reasons on one line.
pub(crate) fn format_failures(tried: &[(String, String)]) -> String {
    let all: Vec<String> = tried.iter().map(|(endpoint, reason)| format!("{endpoint}: {reason}")).collect();
    all.join("; ")
}

impl Error {
    /// Returns the error code (see docs/errors.md), or `None` if no node returned one.
    pub fn code(&self) -> Option<ErrorCode> {
        match self {
            Error::Api(error) | Error::OutcomeUnknown { error, .. } => Some(error.code),
            _ => None,
        }
    }

    /// Returns whether the same request may succeed later or on another node.
    pub fn is_temporary(&self) -> bool {
        match self {
            Error::Api(error) => error.retryable || error.code == ErrorCode::OutcomeUnknown,
            Error::NoConnection(_) | Error::OutcomeUnknown { .. } => true,
            Error::NotGrpc(_) | Error::Other(_) => false,
        }
    }

    /// Creates the error for a node that did not respond in time.
    pub fn no_answer(endpoint: &str, waited: Duration) -> Error {
        Error::NoConnection(vec![(endpoint.to_owned(), format!("no response within {} ms", waited.as_millis()))])
    }

    /// Converts a gRPC status into an API error or a connection error.
    pub fn from_status(endpoint: &str, status: &tonic::Status) -> Error {
        use tonic::Code::{Cancelled, DeadlineExceeded, Internal, Unavailable, Unimplemented, Unknown};
        if let Some(error) = ApiError::from_status(status) {
            return Error::Api(error);
        }
        // tonic produces these messages for HTTP responses that are not gRPC.
        let not_grpc = ["invalid compression flag", "mapped from HTTP status code"];
        if not_grpc.iter().any(|text| status.message().contains(text)) {
            // A proxy returns these statuses when it loses contact with the node, which may have received the request.
            let has_http_status =
                |code| ["code ", "status: "].iter().any(|before| status.message().contains(&format!("{before}{code}")));
            if [408, 429, 502, 503, 504].into_iter().any(has_http_status) {
                return Error::NoConnection(vec![(endpoint.to_owned(), status.message().to_owned())]);
            }
            return Error::NotGrpc(endpoint.to_owned());
        }
        match status.code() {
            // These codes indicate a broken connection, either direct or through a proxy.
            Unavailable | Unknown | Cancelled | Internal | DeadlineExceeded | tonic::Code::ResourceExhausted => {
                Error::NoConnection(vec![(endpoint.to_owned(), status.message().to_owned())])
            }
            Unimplemented => {
                Error::Api(ApiError::new(ErrorCode::Unsupported, "the node does not support this request"))
            }
            _ => Error::Other(format!("{endpoint}: {}", status.message())),
        }
    }
}
