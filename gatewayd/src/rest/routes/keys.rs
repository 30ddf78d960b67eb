//! The routes for keys, transactions and watches.

use super::common::{
    FORBIDDEN, IDEMPOTENCY_KEY, KEY_REUSED, NO_LEASE, OUTCOME_UNKNOWN, QUOTA_EXCEEDED, UNAVAILABLE, UNSUPPORTED,
};
use crate::pipeline::operation;
use crate::rest::openapi::schemas::{
    BINARY, FLAG, INTEGER, NON_EMPTY, POSITIVE, POSITIVE_DECIMAL, REVISION, STRING, STRINGS, TTL, UNSIGNED,
    ZERO_BY_DEFAULT, either, of,
};
use crate::rest::route::{JSON, Parameter, Route, Status, content, document, header, path, query, route};
use crate::rest::{kv, watch};
use axum::http::Method;
use mareedb_api::{rest, v1};
use serde_json::json;

const READ_REVISION: Parameter =
    query("revision", POSITIVE_DECIMAL, "Revision to read at. Defaults to the current revision.");
const CONSISTENCY: Parameter = query(
    "consistency",
    |_| json!({ "enum": ["linearizable", "stale"], "default": "linearizable" }),
    "A linearizable read sees every write acknowledged before it started, and requires a quorum. A stale read returns \
     the responding node's applied state.",
);
const MAX_STALENESS_MS: Parameter = query(
    "max_staleness_ms",
    POSITIVE,
    "Allows the response to miss writes acknowledged up to this many milliseconds before the read started. The node \
     serves the read locally if its state is recent enough, and otherwise contacts the leader. Cannot be combined with \
     consistency.",
);
const AT: Parameter = query(
    "at",
    STRING,
    "Time to read at, in RFC 3339 format with a time zone. Seconds are optional. Cannot be combined with revision.",
)
.example("2026-12-18T10:00Z");
const KEY: Parameter = path(
    "key",
    NON_EMPTY,
    "The key, percent-encoded, of 1 to limits.key_bytes_max (4096) bytes. Slashes may be encoded or literal, and + is \
     a literal plus sign.",
)
.example("greeting");
const IF_MATCH: Parameter = header(
    "If-Match",
    STRING,
    "Requires the key's mod_revision to be one of these ETag values. 0 requires the key to be absent, and * requires \
     it to exist. Otherwise the request fails with PRECONDITION_FAILED.",
)
.example("\"470707320420564992\"");
const IF_NONE_MATCH: Parameter = header(
    "If-None-Match",
    STRING,
    "Requires the key's mod_revision to be none of these ETag values; * requires the key to be absent. Otherwise a GET \
     returns 304, and other requests fail with PRECONDITION_FAILED.",
);
const ATTEST: Parameter = query(
    "attest",
    STRING,
    "A nonce of 1 to 128 bytes that requests an attested read in BFT mode. The response is an Attestation in JSON, \
     even if the key does not exist.",
);
const SIGNATURE: Parameter = header(
    "Mareedb-Signature",
    STRING,
    "Signs a write in BFT mode. Consists of three space-separated fields: the client's public key in base64, the \
     expiry time in Unix milliseconds and the signature in base64 (docs/formats/bft.md). Requires an Idempotency-Key.",
);
const PREFIX: Parameter =
    query("prefix", STRING, "Selects all keys with this percent-encoded prefix. Cannot be combined with start or end.")
        .example("gr");
const START: Parameter =
    query("start", STRING, "Inclusive start of the range, percent-encoded. Defaults to the start of the key space.");
const END: Parameter = query(
    "end",
    STRING,
    "Exclusive end of the range, percent-encoded. If omitted or empty, the range extends to the end of the key space.",
);
const KEYS_ONLY: Parameter = query("keys_only", FLAG, "Omits the values.");
const AGE: Parameter = header(
    "Mareedb-Age-Ms",
    INTEGER,
    "For a read that may be stale, the response includes all writes acknowledged at least this many milliseconds ago. \
     Absent if the age is unknown.",
);
const MIXED_REVISIONS: Parameter = header(
    "Mareedb-Mixed-Revisions",
    INTEGER,
    "1 if a stale range across partitions is not a snapshot, because a group has lost its majority. It may then show a \
     write without an earlier one. Absent otherwise.",
);
const RETAINED_PREFIX: Parameter =
    query("prefix", STRING, "The prefix, percent-encoded, of up to 256 bytes.").required();
const NOT_FOUND: Status = Status(404, "NOT_FOUND: the key does not exist.");
const COMPACTED: Status = Status(
    410,
    "REVISION_COMPACTED: the revision is older than the retained history (storage.history_ms, /v1/retention), or \
     belongs to another cluster.",
);
const PRECONDITION_FAILED: Status =
    Status(412, "PRECONDITION_FAILED: the condition did not hold; nothing was written.");
const TOO_LARGE: Status = Status(
    413,
    "VALUE_TOO_LARGE: the value, or the request as a whole, is larger than limits.value_bytes_max or \
     limits.request_bytes_max.",
);

pub(super) fn routes() -> Vec<Route> {
    vec![
        route(Method::GET, "/v1/kv", operation::RANGE, kv::list)
            .summary("range", "List the keys in a range")
            .description(
                "Results are paginated, and all pages are read at the same revision. A page token encodes that \
                 revision and the position to resume from. Repeat the other parameters for each page. /v1/kv/ is an \
                 alias of this path.",
            )
            .parameters(&[
                PREFIX,
                START,
                END,
                query(
                    "limit",
                    ZERO_BY_DEFAULT,
                    "Maximum number of items per page. 0 means limits.page_items_max (10000), which is also the upper \
                     limit. A page also ends at limits.page_bytes_max (1048576), but not before its first item.",
                ),
                query("page_token", STRING, "The next_page_token of the previous page. Overrides start and revision."),
                READ_REVISION,
                KEYS_ONLY,
                CONSISTENCY,
                MAX_STALENESS_MS,
                AT,
                query("order", of::<rest::Order>, "Sort order of the items."),
                query("count", FLAG, "Returns a CountAnswer for the whole range instead of a page."),
            ])
            .response(
                "A page of items, or the number of keys if count is set.",
                &[content(JSON, either::<rest::RangeAnswer, rest::CountAnswer>).example(
                    r#"{"items": [{"key": "Z3JlZXRpbmc=", "value": "aGVsbG8=",
                        "create_revision": "470707320420564992", "mod_revision": "470707320420564992",
                        "version": 1}], "next_page_token": null, "revision": "470707320420564992"}"#,
                )],
            )
            .response_headers(&[
                header("Mareedb-Revision", REVISION, "The revision that was read."),
                AGE,
                MIXED_REVISIONS,
            ])
            .statuses(&[COMPACTED, UNSUPPORTED, UNAVAILABLE]),
        route(Method::GET, "/v1/kv/", operation::RANGE, kv::list),
        route(Method::DELETE, "/v1/kv", operation::DELETE_RANGE, kv::delete_range)
            .summary("deleteRange", "Delete the keys in a range")
            .description(
                "Up to 4096 keys are deleted in one revision; larger ranges take several revisions. After \
                 OUTCOME_UNKNOWN, the range may be partly deleted; retry the request to delete the rest. The \
                 idempotency key is limited to 240 bytes.",
            )
            .parameters(&[
                PREFIX,
                START,
                END,
                query("all", FLAG, "Confirms the deletion if the range covers all keys."),
                IDEMPOTENCY_KEY,
            ])
            .response("The range was deleted.", &[document::<rest::DeleteRangeAnswer>()])
            .statuses(&[FORBIDDEN, KEY_REUSED, UNSUPPORTED, UNAVAILABLE, OUTCOME_UNKNOWN]),
        route(Method::GET, "/v1/kv/{*key}", operation::GET, kv::get)
            .summary("get", "Get the value of a key")
            .parameters(&[
                KEY,
                IF_MATCH,
                IF_NONE_MATCH,
                READ_REVISION,
                CONSISTENCY,
                MAX_STALENESS_MS,
                ATTEST,
                AT,
                query(
                    "history",
                    UNSIGNED,
                    "Returns up to this many changes to the key, newest first, as a Versions document in JSON. 0 \
                     returns a full page.",
                ),
                query("before", POSITIVE_DECIMAL, "With history, returns only the changes before this revision."),
            ])
            .response(
                "The raw value, or a JSON document if attest or history is set.",
                &[
                    content("application/octet-stream", BINARY),
                    content(JSON, either::<v1::Attestation, rest::Versions>),
                ],
            )
            .response_headers(&[
                header("Mareedb-Revision", REVISION, "The key's mod_revision."),
                header("ETag", STRING, "The key's mod_revision in quotes, for use in If-Match.")
                    .example("\"470707320420564992\""),
                header(
                    "Mareedb-Expires-Unix-Ms",
                    INTEGER,
                    "Earliest time at which the key can expire, in Unix milliseconds. Absent if the key has neither a \
                     TTL nor a lease.",
                ),
                header("Mareedb-Lease", of::<rest::Decimal>, "The lease that the key is attached to, if any."),
                AGE,
            ])
            .statuses(&[
                Status(304, "The key's mod_revision matches If-None-Match. The response has no body."),
                NOT_FOUND,
                COMPACTED,
                PRECONDITION_FAILED,
                UNAVAILABLE,
            ]),
        route(Method::PUT, "/v1/kv/{*key}", operation::PUT, kv::put)
            .summary("put", "Write a key")
            .parameters(&[
                KEY,
                IF_MATCH,
                IF_NONE_MATCH,
                IDEMPOTENCY_KEY,
                SIGNATURE,
                query(
                    "ttl_ms",
                    TTL,
                    "Time to live in milliseconds, counted from this write. Cannot be combined with lease.",
                ),
                query(
                    "lease",
                    POSITIVE_DECIMAL,
                    "Attaches the key to this lease. The key is deleted when the lease expires or is revoked.",
                ),
                query(
                    "on_expiry_key",
                    STRING,
                    "The key to write when this key expires, percent-encoded. Defaults to the expiring key if only \
                     on_expiry_value is set.",
                ),
                query(
                    "on_expiry_value",
                    STRING,
                    "The value to write when this key expires, percent-encoded. Defaults to the value of the expiring \
                     key.",
                ),
            ])
            .body(
                "The value, which may be empty and is limited to limits.value_bytes_max (1572864 bytes). The content \
                 type is ignored.",
                content("application/octet-stream", BINARY),
            )
            .response(
                "Committed to a quorum.",
                &[document::<rest::PutAnswer>()
                    .example(r#"{"key": "Z3JlZXRpbmc=", "revision": "470707320420564992"}"#)],
            )
            .statuses(&[
                FORBIDDEN,
                NO_LEASE,
                PRECONDITION_FAILED,
                TOO_LARGE,
                KEY_REUSED,
                UNSUPPORTED,
                UNAVAILABLE,
                OUTCOME_UNKNOWN,
                QUOTA_EXCEEDED,
            ]),
        route(Method::DELETE, "/v1/kv/{*key}", operation::DELETE, kv::delete)
            .summary("delete", "Delete a key")
            .description("Deleting a key that does not exist succeeds and writes nothing.")
            .parameters(&[KEY, IF_MATCH, IF_NONE_MATCH, IDEMPOTENCY_KEY, SIGNATURE])
            .response(
                "Committed to a quorum.",
                &[document::<rest::DeleteAnswer>().example(r#"{"deleted": true, "revision": "470707320821645312"}"#)],
            )
            .statuses(&[FORBIDDEN, PRECONDITION_FAILED, KEY_REUSED, UNAVAILABLE, OUTCOME_UNKNOWN]),
        route(Method::POST, "/v1/txn", operation::TXN, kv::txn)
            .summary("txn", "Execute a transaction")
            .description(
                "Evaluates the comparisons, then executes one of two lists of operations in a single revision. A \
                 transaction may read up to 1638400 bytes, counted as the keys and values plus 48 bytes per item, 8 \
                 per range and 2 per other operation. A transaction that reads more is rejected with BAD_REQUEST and \
                 has no effect.",
            )
            .parameters(&[IDEMPOTENCY_KEY, SIGNATURE])
            .body(
                "The body is parsed as JSON regardless of the Content-Type header. Unknown fields are rejected.",
                document::<rest::TxnBody>().example(
                    r#"{"compare": [{"key": "b3JkZXI=", "target": "version", "op": "==", "value": 1}],
                        "success": [{"put": {"key": "b3JkZXI=", "value": "dHdvIGJlbGxz"}}],
                        "failure": [{"get": {"key": "b3JkZXI="}}]}"#,
                ),
            )
            .response(
                "Committed to a quorum.",
                &[document::<rest::TxnAnswer>()
                    .example(r#"{"succeeded": true, "revision": "470707320821645312", "results": [{"put": {}}]}"#)],
            )
            .statuses(&[
                FORBIDDEN,
                NO_LEASE,
                COMPACTED,
                TOO_LARGE,
                KEY_REUSED,
                UNSUPPORTED,
                UNAVAILABLE,
                OUTCOME_UNKNOWN,
                QUOTA_EXCEEDED,
            ]),
        route(Method::GET, "/v1/watch", operation::WATCH, watch::watch)
            .summary("watch", "Watch keys for changes")
            .description(
                "Streams server-sent events. A `change` event carries the Changes of one revision, a `progress` event \
                 carries an empty Changes, and an `error` event carries an Error and ends the stream. Each change is \
                 delivered once, in order. A watch can have up to 1024 ranges; without any, it covers all keys.",
            )
            .parameters(&[
                query("key", STRINGS, "A single key to watch, percent-encoded."),
                query("prefix", STRINGS, "Watches all keys with this prefix."),
                query(
                    "start",
                    STRINGS,
                    "Inclusive start of a range. To watch several ranges, give the same number of start and end \
                     parameters.",
                ),
                query("end", STRINGS, "Exclusive end of a range; empty means the end of the key space."),
                query("from", STRING, "Starts after this revision or event id. By default, only new changes are sent."),
                query(
                    "since",
                    STRING,
                    "Starts after this time, in the format of the at parameter. Cannot be combined with from.",
                ),
                query("previous", FLAG, "Includes the previous item in each change."),
                KEYS_ONLY,
                query(
                    "only",
                    |_| json!({ "enum": ["put", "delete", "expired"] }),
                    "Sends only changes of this kind. Expiry counts as a deletion.",
                ),
                query(
                    "progress_ms",
                    |_| json!({ "type": "integer", "minimum": 100, "maximum": 60000, "default": 10000 }),
                    "Idle time after which a progress event is sent.",
                ),
                header("Last-Event-ID", STRING, "Id of the last event received. Overrides from and since."),
            ])
            .response(
                "An event stream that stays open until the node stops or an error occurs.",
                &[content("text/event-stream", STRING)],
            )
            .statuses(&[COMPACTED, UNSUPPORTED, UNAVAILABLE]),
        route(Method::GET, "/v1/retention", operation::READ_RETENTION, kv::retention)
            .summary("retention", "Get the history retention")
            .response("The current retention.", &[document::<rest::Retention>()])
            .statuses(&[UNAVAILABLE]),
        route(Method::PUT, "/v1/retention", operation::RETENTION, kv::retention)
            .summary("retain", "Extend the history retention of a prefix")
            .description(
                "The retention applies from now on. Up to 16 prefixes can be retained, and none may be a prefix of \
                 another. Requires the operator privilege.",
            )
            .parameters(&[
                RETAINED_PREFIX,
                query(
                    "history_ms",
                    |_| json!({ "type": "integer", "minimum": 0, "maximum": 315_360_000_000_u64 }),
                    "Retention period, from 1000 ms to ten years. 0 has the same effect as DELETE.",
                )
                .required(),
            ])
            .response("The updated retention.", &[document::<rest::Retention>()])
            .statuses(&[FORBIDDEN, UNSUPPORTED, UNAVAILABLE, OUTCOME_UNKNOWN]),
        route(Method::DELETE, "/v1/retention", operation::RETENTION, kv::retention)
            .summary("endRetention", "Reset the history retention of a prefix to the default")
            .description("Requires the operator privilege.")
            .parameters(&[RETAINED_PREFIX])
            .response("The updated retention.", &[document::<rest::Retention>()])
            .statuses(&[FORBIDDEN, UNSUPPORTED, UNAVAILABLE, OUTCOME_UNKNOWN]),
    ]
}
