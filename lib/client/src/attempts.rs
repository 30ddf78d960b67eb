//! Tracks the attempts of one request, and decides whether to retry and which error to report.

use crate::Error;
use mareedb_api::{ApiError, ErrorCode};

/// The retry policy for a request that received no response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Repeat<'a> {
    /// A read, which has no effect and can always be retried.
    Read,
    /// A write that is safe to execute more than once.
    Harmless,
    /// A write with this idempotency key, which takes effect at most once.
    Keyed(&'a str),
    /// A request that must not be retried once a node may have received it, because it would take effect again.
    Never,
}

impl Repeat<'_> {
    /// Returns whether the request may be retried.
    pub fn allowed(self) -> bool {
        self != Repeat::Never
    }
}

/// The attempts made so far for one request.
pub(crate) struct Attempts<'a> {
    repeat: Repeat<'a>,
    /// Endpoints that did not respond, each with the reason.
    unresponsive: Vec<(String, String)>,
    /// The last error that a node returned.
    error: Option<ApiError>,
    /// Any other failure, which stops the retries.
    other: Option<Error>,
    /// Whether an attempt with an unknown outcome may have taken effect, or may still do so.
    may_take_effect: bool,
    connect_failures: usize,
}

impl<'a> Attempts<'a> {
    /// Creates an empty record of attempts.
    pub fn new(repeat: Repeat<'a>) -> Attempts<'a> {
        Attempts {
            repeat,
            unresponsive: Vec::new(),
            error: None,
            other: None,
            may_take_effect: false,
            connect_failures: 0,
        }
    }

    /// Records a failure to connect. Returns the number of consecutive connection failures.
    pub fn record_connect_failure(&mut self, endpoint: &str, reason: String) -> usize {
        self.record_no_response(endpoint.to_owned(), reason);
        self.connect_failures += 1;
        self.connect_failures
    }

    fn record_no_response(&mut self, endpoint: String, reason: String) {
        let tried = (endpoint, reason);
        if !self.unresponsive.contains(&tried) {
            self.unresponsive.push(tried);
        }
    }

    /// Records an attempt that failed after it was sent, and returns whether to retry. `more` indicates that endpoints
    /// remain to be tried.
    pub fn record_failure(&mut self, failure: Error, more: bool) -> bool {
        self.connect_failures = 0;
        match failure {
            Error::NoConnection(tried) => {
                for (endpoint, reason) in tried {
                    self.record_no_response(endpoint, reason);
                }
                self.may_take_effect = true;
                self.repeat.allowed()
            }
            Error::Api(error) => {
                self.may_take_effect |= error.code == ErrorCode::OutcomeUnknown;
                // Another node may know a leader, or be connected to it.
                let is_unavailable =
                    matches!(error.code, ErrorCode::NoQuorum | ErrorCode::NotReady | ErrorCode::OutcomeUnknown);
                self.error = Some(error);
                is_unavailable && more && self.repeat.allowed()
            }
            other => {
                self.other = Some(other);
                false
            }
        }
    }

    /// Returns whether a write with an idempotency key may have taken effect.
    pub fn relies_on_idempotency_key(&self) -> bool {
        self.may_take_effect && matches!(self.repeat, Repeat::Keyed(_))
    }

    /// Returns the error to report after the last attempt.
    pub fn into_failure(self) -> Error {
        let unknown = self.may_take_effect && self.repeat != Repeat::Read;
        match self.error {
            // If an earlier attempt may still take effect, a later error is final only if it is stored with the
            // idempotency key.
            Some(error) if !unknown || is_outcome(self.repeat, error.code) => {
                if error.code == ErrorCode::OutcomeUnknown {
                    let reason = (String::from("a node"), error.message);
                    return Error::NoConnection(vec![reason]);
                }
                Error::Api(error)
            }
            error if unknown => unknown_outcome(self.repeat, &self.unresponsive, error),
            _ => self.other.unwrap_or(Error::NoConnection(self.unresponsive)),
        }
    }
}

/// Returns whether an error is the final outcome of the request, regardless of which attempt received it.
fn is_outcome(repeat: Repeat<'_>, code: ErrorCode) -> bool {
    match code {
        // Without an idempotency key, an earlier attempt may still satisfy the condition.
        ErrorCode::PreconditionFailed => matches!(repeat, Repeat::Keyed(_)),
        code => matches!(code, ErrorCode::IdempotencyKeyReused | ErrorCode::NotFound),
    }
}

fn unknown_outcome(repeat: Repeat<'_>, unresponsive: &[(String, String)], error: Option<ApiError>) -> Error {
    let mut details: Vec<String> =
        unresponsive.iter().map(|(endpoint, reason)| format!("{endpoint}: {reason}")).collect();
    details.extend(error.map(|error| match error.code {
        ErrorCode::OutcomeUnknown => error.message,
        code => format!("{code}: {}", error.message),
    }));
    let unknown = "may or may not take effect";
    if !details.iter().any(|detail| detail.contains(unknown)) {
        details.push(format!("the request {unknown}"));
    }
    let error = ApiError::new(ErrorCode::OutcomeUnknown, details.join("; "));
    let (error, idempotency_key) = match repeat {
        Repeat::Keyed(key) => (error, Some(key.to_owned())),
        Repeat::Harmless => {
            let remedy =
                "Run maree-db-cli cluster status to check that enough nodes are up. The command is safe to retry.";
            (error.with_remedy(remedy), None)
        }
        Repeat::Read | Repeat::Never => {
            let remedy = "Run maree-db-cli cluster status to check which node is the leader before you retry.";
            (error.with_remedy(remedy), None)
        }
    };
    Error::OutcomeUnknown { error, idempotency_key }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lost() -> Error {
        Error::NoConnection(vec![("n1:7001".into(), "no response within 10 ms".into())])
    }

    fn api_error(code: ErrorCode) -> Error {
        ApiError::new(code, "as the node says").into()
    }

    /// Returns the error code reported after these attempts, or `None` for a connection error.
    fn reported_code(repeat: Repeat<'_>, attempts: Vec<Error>) -> Option<ErrorCode> {
        let mut all = Attempts::new(repeat);
        for failure in attempts {
            all.record_failure(failure, true);
        }
        match all.into_failure() {
            Error::Api(error) | Error::OutcomeUnknown { error, .. } => Some(error.code),
            Error::NoConnection(_) => None,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn read_never_reports_an_unknown_outcome() {
        let read = |attempts| reported_code(Repeat::Read, attempts);
        assert_eq!(read(vec![lost()]), None);
        assert_eq!(read(vec![api_error(ErrorCode::OutcomeUnknown)]), None);
        let attempts = vec![lost(), api_error(ErrorCode::NoQuorum)];
        assert_eq!(read(attempts), Some(ErrorCode::NoQuorum));
    }

    #[test]
    fn rejection_after_a_lost_response_is_not_final() {
        let unknown = Some(ErrorCode::OutcomeUnknown);
        for code in [ErrorCode::NoQuorum, ErrorCode::NotReady, ErrorCode::Overloaded, ErrorCode::QuotaExceeded] {
            let alone = reported_code(Repeat::Keyed("k"), vec![api_error(code)]);
            assert_eq!(alone, Some(code), "the error of a single attempt is final");
            let after = reported_code(Repeat::Keyed("k"), vec![lost(), api_error(code)]);
            assert_eq!(after, unknown, "{code}");
        }
        // An idempotency key has one outcome, whichever attempt produced it.
        for code in [ErrorCode::PreconditionFailed, ErrorCode::IdempotencyKeyReused] {
            let after = reported_code(Repeat::Keyed("k"), vec![lost(), api_error(code)]);
            assert_eq!(after, Some(code));
        }
        let attempts = vec![lost(), api_error(ErrorCode::PreconditionFailed)];
        assert_eq!(reported_code(Repeat::Harmless, attempts), unknown, "the first attempt may still acquire the lock");
        let nothing_sent = Attempts::new(Repeat::Keyed("k")).into_failure();
        assert!(matches!(nothing_sent, Error::NoConnection(_)));
    }

    #[test]
    fn proxy_error_leaves_the_write_outcome_unknown() {
        let error = |message: &str| Error::from_status("proxy", &tonic::Status::unavailable(message));
        for message in [
            "grpc-status header missing, mapped from HTTP status code 502",
            "protocol error: received message with invalid compression flag: 60 (valid flags are 0 and 1) while \
             receiving response with status: 504 Gateway Timeout",
        ] {
            assert_eq!(reported_code(Repeat::Keyed("k"), vec![error(message)]), Some(ErrorCode::OutcomeUnknown));
        }
        assert_eq!(
            error("grpc-status header missing, mapped from HTTP status code 404"),
            Error::NotGrpc("proxy".into())
        );
    }

    #[test]
    fn non_idempotent_request_is_not_retried() {
        for failure in [lost(), api_error(ErrorCode::OutcomeUnknown)] {
            let mut attempts = Attempts::new(Repeat::Never);
            assert!(!attempts.record_failure(failure, true));
            let Error::OutcomeUnknown { error, .. } = attempts.into_failure() else {
                panic!("expected an unknown outcome");
            };
            assert_eq!(error.code, ErrorCode::OutcomeUnknown);
            assert!(error.remedy.contains("cluster status"), "{error:?}");
        }
    }

    #[test]
    fn only_availability_errors_cause_failover() {
        let record_failure = |code, more| Attempts::new(Repeat::Read).record_failure(api_error(code), more);
        assert!(record_failure(ErrorCode::NoQuorum, true));
        assert!(!record_failure(ErrorCode::NoQuorum, false));
        assert!(!record_failure(ErrorCode::BadRequest, true));
        assert!(!record_failure(ErrorCode::Overloaded, true));
    }
}
