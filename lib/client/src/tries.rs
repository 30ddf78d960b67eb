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
pub(crate) struct Tries<'a> {
    repeat: Repeat<'a>,
    /// Endpoints that did not respond, each with the reason.
    unanswered: Vec<(String, String)>,
    /// The last error that a node returned.
    error: Option<ApiError>,
    /// Any other failure, which stops the retries.
    other: Option<Error>,
    /// Whether an attempt with an unknown outcome may have taken effect, or may still do so.
    may_take_effect: bool,
    refused_in_a_row: usize,
}

impl<'a> Tries<'a> {
    /// Creates an empty record of attempts.
    pub fn new(repeat: Repeat<'a>) -> Tries<'a> {
        Tries { repeat, unanswered: Vec::new(), error: None, other: None, may_take_effect: false, refused_in_a_row: 0 }
    }

    /// Records a failure to connect. Returns the number of consecutive connection failures.
    pub fn refused(&mut self, endpoint: &str, why: String) -> usize {
        self.no_answer(endpoint.to_owned(), why);
        self.refused_in_a_row += 1;
        self.refused_in_a_row
    }

    fn no_answer(&mut self, endpoint: String, why: String) {
        let tried = (endpoint, why);
        if !self.unanswered.contains(&tried) {
            self.unanswered.push(tried);
        }
    }

    /// Records an attempt that failed after it was sent, and returns whether to retry. `more` indicates that endpoints
    /// remain to be tried.
    pub fn record_failure(&mut self, failure: Error, more: bool) -> bool {
        self.refused_in_a_row = 0;
        match failure {
            Error::NoConnection(tried) => {
                for (endpoint, why) in tried {
                    self.no_answer(endpoint, why);
                }
                self.may_take_effect = true;
                self.repeat.allowed()
            }
            Error::Api(error) => {
                self.may_take_effect |= error.code == ErrorCode::OutcomeUnknown;
                // Another node may know a leader, or be connected to it.
                let lacks = matches!(error.code, ErrorCode::NoQuorum | ErrorCode::NotReady | ErrorCode::OutcomeUnknown);
                self.error = Some(error);
                lacks && more && self.repeat.allowed()
            }
            other => {
                self.other = Some(other);
                false
            }
        }
    }

    /// Returns whether a write with an idempotency key may have taken effect.
    pub fn rests_on_key(&self) -> bool {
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
                    let why = (String::from("a node"), error.message);
                    return Error::NoConnection(vec![why]);
                }
                Error::Api(error)
            }
            error if unknown => unknown_outcome(self.repeat, &self.unanswered, error),
            _ => self.other.unwrap_or(Error::NoConnection(self.unanswered)),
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

fn unknown_outcome(repeat: Repeat<'_>, unanswered: &[(String, String)], error: Option<ApiError>) -> Error {
    let mut details: Vec<String> = unanswered.iter().map(|(endpoint, why)| format!("{endpoint}: {why}")).collect();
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
            let remedy = "Run maree-db-cli cluster status to check that enough nodes are up. The command is safe to retry.";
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

    fn answered_with(code: ErrorCode) -> Error {
        ApiError::new(code, "as the node says").into()
    }

    /// Returns the error code reported after these attempts, or `None` for a connection error.
    fn reported_code(repeat: Repeat<'_>, tries: Vec<Error>) -> Option<ErrorCode> {
        let mut all = Tries::new(repeat);
        for failure in tries {
            all.record_failure(failure, true);
        }
        match all.into_failure() {
            Error::Api(error) | Error::OutcomeUnknown { error, .. } => Some(error.code),
            Error::NoConnection(_) => None,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_read_is_never_of_unknown_outcome() {
        let read = |tries| reported_code(Repeat::Read, tries);
        assert_eq!(read(vec![lost()]), None);
        assert_eq!(read(vec![answered_with(ErrorCode::OutcomeUnknown)]), None);
        let tries = vec![lost(), answered_with(ErrorCode::NoQuorum)];
        assert_eq!(read(tries), Some(ErrorCode::NoQuorum));
    }

    #[test]
    fn a_refusal_after_an_unanswered_write_is_not_its_outcome() {
        let unknown = Some(ErrorCode::OutcomeUnknown);
        for code in [ErrorCode::NoQuorum, ErrorCode::NotReady, ErrorCode::Overloaded, ErrorCode::QuotaExceeded] {
            let alone = reported_code(Repeat::Keyed("k"), vec![answered_with(code)]);
            assert_eq!(alone, Some(code), "the error of a single attempt is final");
            let after = reported_code(Repeat::Keyed("k"), vec![lost(), answered_with(code)]);
            assert_eq!(after, unknown, "{code}");
        }
        // An idempotency key has one outcome, whichever attempt produced it.
        for code in [ErrorCode::PreconditionFailed, ErrorCode::IdempotencyKeyReused] {
            let after = reported_code(Repeat::Keyed("k"), vec![lost(), answered_with(code)]);
            assert_eq!(after, Some(code));
        }
        let tries = vec![lost(), answered_with(ErrorCode::PreconditionFailed)];
        assert_eq!(reported_code(Repeat::Harmless, tries), unknown, "the first attempt may still acquire the lock");
        let nothing_sent = Tries::new(Repeat::Keyed("k")).into_failure();
        assert!(matches!(nothing_sent, Error::NoConnection(_)));
    }

    #[test]
    fn a_proxy_that_has_lost_the_node_may_have_passed_the_write_on() {
        let error = |message: &str| Error::from_status("proxy", &tonic::Status::unavailable(message));
        for message in [
            "grpc-status header missing, mapped from HTTP status code 502",
            "protocol error: received message with invalid compression flag: 60 (valid flags are 0 and 1) while receiving response with status: 504 Gateway Timeout",
        ] {
            assert_eq!(reported_code(Repeat::Keyed("k"), vec![error(message)]), Some(ErrorCode::OutcomeUnknown));
        }
        assert_eq!(
            error("grpc-status header missing, mapped from HTTP status code 404"),
            Error::NotGrpc("proxy".into())
        );
    }

    #[test]
    fn what_takes_effect_each_time_is_not_sent_again() {
        for failure in [lost(), answered_with(ErrorCode::OutcomeUnknown)] {
            let mut tries = Tries::new(Repeat::Never);
            assert!(!tries.record_failure(failure, true));
            let Error::OutcomeUnknown { error, .. } = tries.into_failure() else {
                panic!("expected an unknown outcome");
            };
            assert_eq!(error.code, ErrorCode::OutcomeUnknown);
            assert!(error.remedy.contains("cluster status"), "{error:?}");
        }
    }

    #[test]
    fn only_what_another_node_may_have_is_asked_of_it() {
        let record_failure = |code, more| Tries::new(Repeat::Read).record_failure(answered_with(code), more);
        assert!(record_failure(ErrorCode::NoQuorum, true));
        assert!(!record_failure(ErrorCode::NoQuorum, false));
        assert!(!record_failure(ErrorCode::BadRequest, true));
        assert!(!record_failure(ErrorCode::Overloaded, true));
    }
}
