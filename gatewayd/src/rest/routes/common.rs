//! The parameters and statuses that several groups of routes share.

use crate::rest::route::{Parameter, Status, header, query};
use serde_json::json;

pub(in crate::rest) const TIMEOUT_MS: Parameter = query(
    "timeout_ms",
    |_| json!({ "type": "integer", "minimum": 1, "default": 5000 }),
    "Request timeout in milliseconds, up to limits.timeout_ms_max (60000).",
);
pub(in crate::rest) const ENCODING: Parameter = query(
    "encoding",
    |_| json!({ "enum": ["base64", "utf8"], "default": "base64" }),
    "Encoding of byte strings in JSON: base64 or plain text. With plain text, bytes that are not valid UTF-8 cause an \
     error.",
);
pub(in crate::rest) const IDEMPOTENCY_KEY: Parameter = header(
    "Idempotency-Key",
    |_| json!({ "type": "string", "minLength": 1, "maxLength": 255 }),
    "Deduplicates retries. Requests with the same idempotency key and content take effect once and return the original \
     response, on any node, for limits.idempotency_ttl_ms (5 minutes).",
);
pub(in crate::rest) const BAD_REQUEST: Status = Status(
    400,
    "BAD_REQUEST: the request is malformed or invalid. KEY_TOO_LARGE: the key exceeds limits.key_bytes_max, or a range \
     bound exceeds the longest key that any configuration allows.",
);
pub(in crate::rest) const FORBIDDEN: Status = Status(
    403,
    "FORBIDDEN (BFT mode): a guard requires a different signature, a put has on_expiry, or an administrative request \
     did not come from the node's own machine. Nothing was changed.",
);
pub(in crate::rest) const NO_LEASE: Status = Status(
    404,
    "NOT_FOUND: the lease has expired, was revoked or never existed, or the key that was waiting for the lock was \
     deleted.",
);
pub(in crate::rest) const NO_MEMBER: Status = Status(404, "NOT_FOUND: no member has that name.");
pub(in crate::rest) const WRONG_STATE: Status = Status(
    412,
    "PRECONDITION_FAILED: the state of the cluster or node does not allow this operation. Nothing was changed.",
);
pub(in crate::rest) const KEY_REUSED: Status =
    Status(422, "IDEMPOTENCY_KEY_REUSED: the idempotency key was used for another request; nothing was written.");
pub(in crate::rest) const OVERLOADED: Status =
    Status(429, "OVERLOADED: the node is overloaded. The request was not executed.");
pub(in crate::rest) const UNSUPPORTED: Status = Status(
    501,
    "UNSUPPORTED: the cluster's mode does not support the request, or it cannot be signed. It was not executed.",
);
pub(in crate::rest) const UNAVAILABLE: Status = Status(
    503,
    "NO_QUORUM: no quorum is reachable, or no leader is known. NOT_READY: the node is not serving yet or has not \
     applied the state that a stale read requires, or a restore is in progress. The request was not executed.",
);
pub(in crate::rest) const NOT_READY: Status =
    Status(503, "NOT_READY: the message explains what the node is waiting for.");
pub(in crate::rest) const OUTCOME_UNKNOWN: Status = Status(
    504,
    "OUTCOME_UNKNOWN: the request timed out before its outcome was known, or a retry was rejected after an earlier \
     attempt got no response. The write may have taken effect or may still do so. Retry with the same idempotency key \
     to learn the outcome.",
);
pub(in crate::rest) const QUOTA_EXCEEDED: Status =
    Status(507, "QUOTA_EXCEEDED: the data would grow beyond storage.quota_bytes; nothing was written.");
