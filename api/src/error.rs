//! Client-facing errors and their REST and gRPC representations.
//!
//! Over gRPC, the status details hold a `google.rpc.ErrorInfo`, which gRPC libraries in any language can read. Its
//! reason is the error code, its domain is `mareedb`, and its metadata has `remedy` and `retryable`. An OVERLOADED
//! error carries the retry delay in seconds in `retry-after`, which is a header over REST and metadata over gRPC.

use crate::codes::ErrorCode;
use crate::rest::ErrorBody;
use prost::Message;
use std::collections::HashMap;
use tonic::metadata::MetadataValue;

/// An error returned by the public API.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{code}: {message}")]
pub struct ApiError {
    /// The error code.
    pub code: ErrorCode,
    /// Description of the error and its cause.
    pub message: String,
    /// Suggested action to resolve the error.
    pub remedy: String,
    /// Whether retrying the same request may succeed.
    pub retryable: bool,
}

impl ApiError {
    /// Creates an error with the default remedy for `code`.
    pub fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        ApiError { code, message: message.into(), remedy: code.remedy().to_owned(), retryable: code.retryable() }
    }

    /// Creates a `BAD_REQUEST` error with the default remedy.
    pub fn bad_request(message: impl Into<String>) -> Self {
        ApiError::new(ErrorCode::BadRequest, message)
    }

    /// Replaces the default remedy with a more specific one.
    pub fn with_remedy(mut self, remedy: impl Into<String>) -> Self {
        self.remedy = remedy.into();
        self
    }

    /// Converts the error to the JSON body of a REST response.
    pub fn to_body(&self) -> ErrorBody {
        ErrorBody {
            code: self.code.as_str().to_owned(),
            message: self.message.clone(),
            remedy: self.remedy.clone(),
            retryable: self.retryable,
        }
    }

    /// Converts the error to a gRPC status.
    pub fn to_status(&self) -> tonic::Status {
        let info = ErrorInfo {
            reason: self.code.as_str().to_owned(),
            domain: ERROR_DOMAIN.to_owned(),
            metadata: HashMap::from([
                ("remedy".to_owned(), self.remedy.clone()),
                ("retryable".to_owned(), self.retryable.to_string()),
            ]),
        };
        let details = RpcStatus {
            code: self.code.grpc_number(),
            message: self.message.clone(),
            details: vec![Any { type_url: ERROR_INFO_URL.to_owned(), value: info.encode_to_vec() }],
        };
        let mut metadata = tonic::metadata::MetadataMap::new();
        if let Some(seconds) = self.code.retry_after_s() {
            metadata.insert(RETRY_AFTER, seconds.into());
        }
        // Plain metadata serves gRPC libraries that do not decode the details.
        let code = MetadataValue::from_static(self.code.as_str());
        metadata.insert(ERROR_CODE, code);
        let retryable = if self.retryable { "true" } else { "false" };
        metadata.insert(ERROR_RETRYABLE, MetadataValue::from_static(retryable));
        tonic::Status::with_details_and_metadata(
            self.code.grpc_code(),
            self.message.clone(),
            details.encode_to_vec().into(),
            metadata,
        )
    }

    /// Decodes a status created by [`ApiError::to_status`]. Returns `None` if the status did not come from Maree-DB or
    /// carries a code that this version does not know.
    pub fn from_status(status: &tonic::Status) -> Option<Self> {
        let details = RpcStatus::decode(status.details()).ok()?;
        let info = details
            .details
            .iter()
            .filter(|any| any.type_url == ERROR_INFO_URL)
            .filter_map(|any| ErrorInfo::decode(any.value.as_slice()).ok())
            .find(|info| info.domain == ERROR_DOMAIN)?;
        let code: ErrorCode = info.reason.parse().ok()?;
        Some(ApiError {
            code,
            message: status.message().to_owned(),
            remedy: info.metadata.get("remedy").cloned().unwrap_or_default(),
            retryable: info.metadata.get("retryable").is_some_and(|v| v == "true"),
        })
    }
}

impl From<ApiError> for tonic::Status {
    fn from(error: ApiError) -> Self {
        error.to_status()
    }
}

/// The gRPC metadata key and HTTP header for the retry delay in seconds.
pub const RETRY_AFTER: &str = "retry-after";
/// The gRPC metadata key for the error code.
pub const ERROR_CODE: &str = "mareedb-error-code";
/// The gRPC metadata key that indicates whether a retry may succeed (`true` or `false`).
pub const ERROR_RETRYABLE: &str = "mareedb-error-retryable";
/// The `ErrorInfo` domain of every Maree-DB error.
pub const ERROR_DOMAIN: &str = "mareedb";
const ERROR_INFO_URL: &str = "type.googleapis.com/google.rpc.ErrorInfo";

/// `google.rpc.Status`.
#[derive(Clone, PartialEq, prost::Message)]
struct RpcStatus {
    #[prost(int32, tag = "1")]
    code: i32,
    #[prost(string, tag = "2")]
    message: String,
    #[prost(message, repeated, tag = "3")]
    details: Vec<Any>,
}

/// `google.protobuf.Any`.
#[derive(Clone, PartialEq, prost::Message)]
struct Any {
    #[prost(string, tag = "1")]
    type_url: String,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
}

/// `google.rpc.ErrorInfo`.
#[derive(Clone, PartialEq, prost::Message)]
struct ErrorInfo {
    #[prost(string, tag = "1")]
    reason: String,
    #[prost(string, tag = "2")]
    domain: String,
    #[prost(map = "string, string", tag = "3")]
    metadata: HashMap<String, String>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn every_code_round_trips_through_grpc() {
        for code in ErrorCode::ALL {
            let error = ApiError::new(code, "what went wrong").with_remedy("do this");
            let status = error.to_status();
            assert_eq!(status.code(), code.grpc_code());
            assert_eq!(status.message(), "what went wrong");
            let plain = |name| status.metadata().get(name).and_then(|text| text.to_str().ok());
            assert_eq!(plain(ERROR_CODE), Some(code.as_str()));
            assert_eq!(plain(ERROR_RETRYABLE), Some(&*code.retryable().to_string()));
            assert_eq!(ApiError::from_status(&status), Some(error));
        }
    }

    #[test]
    fn only_overloaded_sets_retry_after() {
        for code in ErrorCode::ALL {
            let status = ApiError::new(code, "what went wrong").to_status();
            let retry_after = status.metadata().get(RETRY_AFTER);
            let retry_after = retry_after.and_then(|value| value.to_str().ok());
            let expected = (code == ErrorCode::Overloaded).then_some("1");
            assert_eq!(retry_after, expected, "{code}");
        }
    }

    #[test]
    fn foreign_status_is_not_an_api_error() {
        let plain = tonic::Status::unavailable("connection refused");
        assert_eq!(ApiError::from_status(&plain), None);
        let foreign = RpcStatus {
            code: 14,
            message: String::new(),
            details: vec![Any {
                type_url: ERROR_INFO_URL.to_owned(),
                value: ErrorInfo {
                    reason: "NO_QUORUM".to_owned(),
                    domain: "example.com".to_owned(),
                    metadata: HashMap::new(),
                }
                .encode_to_vec(),
            }],
        };
        let status = tonic::Status::with_details(tonic::Code::Unavailable, "", foreign.encode_to_vec().into());
        assert_eq!(ApiError::from_status(&status), None);
    }

    proptest! {
        #[test]
        fn hostile_details_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let status = tonic::Status::with_details(tonic::Code::Unknown, "x", bytes.into());
            let _ = ApiError::from_status(&status);
        }
    }
}
