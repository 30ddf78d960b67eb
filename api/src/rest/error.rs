//! The JSON document of an error.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Body of every response with a status of 400 and above.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Error")]
pub struct ErrorBody {
    /// Error code. Later versions may add values.
    #[schemars(with = "crate::ErrorCode")]
    pub code: String,
    /// Description of the error and its cause.
    pub message: String,
    /// Suggested action to resolve the error.
    pub remedy: String,
    /// Whether the request can be retried unchanged. True for `OVERLOADED`, `NO_QUORUM` and `NOT_READY`, and for
    /// `OUTCOME_UNKNOWN` if the request has an idempotency key.
    pub retryable: bool,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codes::ErrorCode;
    use crate::error::ApiError;

    #[test]
    fn error_round_trips_through_json() {
        let error = ApiError::new(ErrorCode::NoQuorum, "2 of 3 members are down");
        let json = serde_json::to_value(error.to_body()).unwrap();
        assert_eq!(json["code"], "NO_QUORUM");
        assert_eq!(json["retryable"], true);
        let body: ErrorBody = serde_json::from_value(json).unwrap();
        let decoded = ApiError {
            code: body.code.parse().unwrap(),
            message: body.message,
            remedy: body.remedy,
            retryable: body.retryable,
        };
        assert_eq!(decoded, error);
    }
}
