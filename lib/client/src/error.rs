//! Why a request has failed.

use mareedb_api::{ApiError, ErrorCode};
use std::time::Duration;

/// Why a request has failed. Nothing was done, unless it is [`Error::OutcomeUnknown`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// A node has answered with an error.
    #[error(transparent)]
    Api(#[from] ApiError),
    /// No node has answered; each endpoint with the reason.
    #[error("no node answers: {}", each(.0))]
    NoConnection(Vec<(String, String)>),
    /// A write may have taken effect, or may still.
    #[error("{error}")]
    OutcomeUnknown {
        /// What is known of its attempts.
        error: ApiError,
        /// With this key it can be sent again, and takes effect once.
        idempotency_key: Option<String>,
    },
    /// Something answers at this endpoint that speaks no gRPC.
    #[error("{0} answers, and speaks no gRPC")]
    NotGrpc(String),
    /// Anything else, such as an error of this machine.
    #[error("{0}")]
    Other(String),
}

/// Endpoints with their reasons, in one line.
pub(crate) fn each(tried: &[(String, String)]) -> String {
    let all: Vec<String> = tried.iter().map(|(endpoint, why)| format!("{endpoint}: {why}")).collect();
    all.join("; ")
}

impl Error {
    /// The code of docs/errors.md; `None`: no node has given one.
    pub fn code(&self) -> Option<ErrorCode> {
        match self {
            Error::Api(error) | Error::OutcomeUnknown { error, .. } => Some(error.code),
            _ => None,
        }
    }

    /// Whether the same request may succeed later, or at another node.
    pub fn is_temporary(&self) -> bool {
        match self {
            Error::Api(error) => error.retryable || error.code == ErrorCode::OutcomeUnknown,
            Error::NoConnection(_) | Error::OutcomeUnknown { .. } => true,
            Error::NotGrpc(_) | Error::Other(_) => false,
        }
    }

    /// The error of a node that has not answered in time.
    pub fn no_answer(endpoint: &str, waited: Duration) -> Error {
        Error::NoConnection(vec![(endpoint.to_owned(), format!("no answer within {} ms", waited.as_millis()))])
    }

    /// What a gRPC status means: an error of the API, or one of the connection.
    pub fn from_status(endpoint: &str, status: &tonic::Status) -> Error {
        use tonic::Code::{Cancelled, DeadlineExceeded, Internal, Unavailable, Unimplemented, Unknown};
        if let Some(error) = ApiError::from_status(status) {
            return Error::Api(error);
        }
        // Messages of the library for HTTP responses that are not gRPC.
        let not_grpc = ["invalid compression flag", "mapped from HTTP status code"];
        if not_grpc.iter().any(|text| status.message().contains(text)) {
            // A proxy says so when it has lost the node, which may have got the request.
            let is_of_proxy =
                |code| ["code ", "status: "].iter().any(|before| status.message().contains(&format!("{before}{code}")));
            if [408, 429, 502, 503, 504].into_iter().any(is_of_proxy) {
                return Error::NoConnection(vec![(endpoint.to_owned(), status.message().to_owned())]);
            }
            return Error::NotGrpc(endpoint.to_owned());
        }
        match status.code() {
            // The codes for a connection that has ended, also those of proxies.
            Unavailable | Unknown | Cancelled | Internal | DeadlineExceeded | tonic::Code::ResourceExhausted => {
                Error::NoConnection(vec![(endpoint.to_owned(), status.message().to_owned())])
            }
            Unimplemented => Error::Api(ApiError::new(ErrorCode::Unsupported, "the node does not know this request")),
            _ => Error::Other(format!("{endpoint}: {}", status.message())),
        }
    }
}
