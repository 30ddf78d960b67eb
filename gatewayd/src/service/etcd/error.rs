//! The errors of the etcd API. Clients compare the whole text, so no remedy is appended to one that etcd defines.

use crate::auth::Caller;
use crate::router::{awaiting_data, restoring};
use mareedb_api::{ApiError, ErrorCode};
use mareedb_ipc::wire::stable::etcd::Rejection;
use std::fmt;
use tonic::{Code, Status};

/// An error as etcd clients expect it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum EtcdError {
    EmptyKey,
    KeyNotFound,
    ValueProvided,
    LeaseProvided,
    DuplicateKey,
    TooManyOperations,
    InvalidSort,
    TooLarge,
    /// The request is so large that etcd's gRPC server would reject it.
    MessageTooLarge,
    UserEmpty,
    AuthFailed,
    Compacted,
    FutureRevision,
    TtlTooLarge,
    LeaseNotFound,
    LeaseExists,
    AuthNotEnabled,
    NoSpace,
    TooManyRequests,
    ResponseTooLarge,
    /// The request was not executed.
    NoLeader,
    /// The request may or may not take effect.
    TimedOut,
    InvalidToken,
    PermissionDenied,
    UserExists,
    UserNotFound,
    RoleEmpty,
    RoleExists,
    RoleNotFound,
    RoleNotGranted,
    PermissionNotGiven,
    PermissionNotGranted,
    InvalidAuthManagement,
    MemberNotFound,
    InvalidPeerUrls,
    PeerUrlExists,
    NotLearner,
    LearnerNotReady,
    BadTransferee,
    /// An error that etcd's server does not define, with its complete text.
    Other(Code, String),
}

impl EtcdError {
    fn parts(&self) -> (Code, &str) {
        match self {
            EtcdError::EmptyKey => (Code::InvalidArgument, "key is not provided"),
            EtcdError::KeyNotFound => (Code::InvalidArgument, "key not found"),
            EtcdError::ValueProvided => (Code::InvalidArgument, "value is provided"),
            EtcdError::LeaseProvided => (Code::InvalidArgument, "lease is provided"),
            EtcdError::DuplicateKey => (Code::InvalidArgument, "duplicate key given in txn request"),
            EtcdError::TooManyOperations => (Code::InvalidArgument, "too many operations in txn request"),
            EtcdError::InvalidSort => (Code::InvalidArgument, "invalid sort option"),
            EtcdError::TooLarge => (Code::InvalidArgument, "request is too large"),
            EtcdError::MessageTooLarge => {
                (Code::ResourceExhausted, "grpc: received message larger than max (limits.request_bytes_max)")
            }
            EtcdError::UserEmpty => (Code::InvalidArgument, "user name is empty"),
            EtcdError::AuthFailed => (Code::InvalidArgument, "authentication failed, invalid user ID or password"),
            EtcdError::Compacted => (Code::OutOfRange, "mvcc: required revision has been compacted"),
            EtcdError::FutureRevision => (Code::OutOfRange, "mvcc: required revision is a future revision"),
            EtcdError::TtlTooLarge => (Code::OutOfRange, "too large lease TTL"),
            EtcdError::LeaseNotFound => (Code::NotFound, "requested lease not found"),
            EtcdError::LeaseExists => (Code::FailedPrecondition, "lease already exists"),
            EtcdError::AuthNotEnabled => (Code::FailedPrecondition, "authentication is not enabled"),
            EtcdError::NoSpace => (Code::ResourceExhausted, "mvcc: database space exceeded"),
            EtcdError::TooManyRequests => (Code::ResourceExhausted, "too many requests"),
            EtcdError::ResponseTooLarge => {
                (Code::ResourceExhausted, "the response exceeds 2 GiB; read the range with a limit or with RangeStream")
            }
            EtcdError::NoLeader => (Code::Unavailable, "no leader"),
            EtcdError::TimedOut => (Code::Unavailable, "request timed out"),
            EtcdError::InvalidToken => (Code::Unauthenticated, "invalid auth token"),
            EtcdError::PermissionDenied => (Code::PermissionDenied, "permission denied"),
            EtcdError::UserExists => (Code::FailedPrecondition, "user name already exists"),
            EtcdError::UserNotFound => (Code::FailedPrecondition, "user name not found"),
            EtcdError::RoleEmpty => (Code::InvalidArgument, "role name is empty"),
            EtcdError::RoleExists => (Code::FailedPrecondition, "role name already exists"),
            EtcdError::RoleNotFound => (Code::FailedPrecondition, "role name not found"),
            EtcdError::RoleNotGranted => (Code::FailedPrecondition, "role is not granted to the user"),
            EtcdError::PermissionNotGiven => (Code::InvalidArgument, "permission not given"),
            EtcdError::PermissionNotGranted => (Code::FailedPrecondition, "permission is not granted to the role"),
            EtcdError::InvalidAuthManagement => (Code::InvalidArgument, "invalid auth management"),
            EtcdError::MemberNotFound => (Code::NotFound, "member not found"),
            EtcdError::InvalidPeerUrls => (Code::InvalidArgument, "given member URLs are invalid"),
            EtcdError::PeerUrlExists => (Code::FailedPrecondition, "Peer URLs already exists"),
            EtcdError::NotLearner => (Code::FailedPrecondition, "can only promote a learner member"),
            EtcdError::LearnerNotReady => {
                (Code::FailedPrecondition, "can only promote a learner member which is in sync with leader")
            }
            EtcdError::BadTransferee => (Code::FailedPrecondition, "bad leader transferee"),
            EtcdError::Other(code, message) => (*code, message),
        }
    }

    pub(crate) fn code(&self) -> Code {
        self.parts().0
    }

    /// Returns the name of the closest native error code, for metrics.
    pub(crate) fn label(&self) -> &'static str {
        self.native_code().as_str()
    }

    /// Returns the closest native error, for the audit log.
    pub(super) fn to_native(&self) -> ApiError {
        ApiError::new(self.native_code(), self.to_string())
    }

    fn native_code(&self) -> ErrorCode {
        match (self, self.code()) {
            (EtcdError::TooLarge | EtcdError::MessageTooLarge | EtcdError::ResponseTooLarge, _) => {
                ErrorCode::ValueTooLarge
            }
            (EtcdError::Compacted, _) => ErrorCode::RevisionCompacted,
            (EtcdError::NoSpace, _) => ErrorCode::QuotaExceeded,
            (EtcdError::NoLeader, _) => ErrorCode::NoQuorum,
            (EtcdError::TimedOut, _) => ErrorCode::OutcomeUnknown,
            (EtcdError::UserEmpty | EtcdError::AuthFailed, _) | (_, Code::Unauthenticated) => {
                ErrorCode::Unauthenticated
            }
            (_, Code::PermissionDenied) => ErrorCode::PermissionDenied,
            (_, Code::NotFound) => ErrorCode::NotFound,
            (_, Code::FailedPrecondition) => ErrorCode::PreconditionFailed,
            (_, Code::ResourceExhausted) => ErrorCode::Overloaded,
            (_, Code::Unavailable) => ErrorCode::NotReady,
            (_, Code::Unimplemented) => ErrorCode::Unsupported,
            _ => ErrorCode::BadRequest,
        }
    }

    /// Returns a native error with its own message and remedy.
    pub(super) fn explaining(error: &ApiError) -> EtcdError {
        EtcdError::Other(error.to_status().code(), format!("{}. {}", error.message, error.remedy))
    }

    /// Distinguishes missing credentials from invalid ones.
    pub(crate) fn for_caller(self, caller: &Caller) -> EtcdError {
        if self == EtcdError::InvalidToken && caller.credential.is_none() { EtcdError::UserEmpty } else { self }
    }
}

impl fmt::Display for EtcdError {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            EtcdError::Other(..) | EtcdError::MessageTooLarge => out.write_str(self.parts().1),
            _ => write!(out, "etcdserver: {}", self.parts().1),
        }
    }
}

impl From<EtcdError> for Status {
    fn from(error: EtcdError) -> Status {
        Status::new(error.code(), error.to_string())
    }
}

impl From<Rejection> for EtcdError {
    fn from(rejection: Rejection) -> EtcdError {
        match rejection {
            Rejection::KeyNotFound => EtcdError::KeyNotFound,
            Rejection::DuplicateKey => EtcdError::DuplicateKey,
            Rejection::LeaseNotFound => EtcdError::LeaseNotFound,
            Rejection::LeaseExists => EtcdError::LeaseExists,
            Rejection::Compacted => EtcdError::Compacted,
            Rejection::FutureRevision => EtcdError::FutureRevision,
            Rejection::LeaseForbidden => EtcdError::PermissionDenied,
            Rejection::TooLarge => {
                let message = "nothing was written: the response would exceed 2 GiB, or the values that the request \
                               both puts and deletes exceed 16 MiB; use smaller ranges, or omit prev_kv \
                               (docs/etcd.md#limits)";
                EtcdError::Other(Code::InvalidArgument, message.into())
            }
        }
    }
}

impl From<ApiError> for EtcdError {
    fn from(error: ApiError) -> EtcdError {
        match error.code {
            ErrorCode::ValueTooLarge => EtcdError::TooLarge,
            ErrorCode::RevisionCompacted => EtcdError::Compacted,
            ErrorCode::Overloaded => EtcdError::TooManyRequests,
            ErrorCode::QuotaExceeded => EtcdError::NoSpace,
            ErrorCode::NotReady if [restoring().message, awaiting_data().message].contains(&error.message) => {
                EtcdError::Other(Code::Unavailable, error.message)
            }
            ErrorCode::NoQuorum | ErrorCode::NotReady => EtcdError::NoLeader,
            ErrorCode::OutcomeUnknown => EtcdError::TimedOut,
            ErrorCode::Unauthenticated => EtcdError::InvalidToken,
            ErrorCode::PermissionDenied => EtcdError::PermissionDenied,
            _ => EtcdError::explaining(&error),
        }
    }
}
