//! Fuzzes REST parsing. An arbitrary query string, page token or transaction body must yield a request or an error with
//! a code.

use super::grpc;
use mareedb_api::rest::{Encoding, TxnBody, decode_key, encode_key};
use mareedb_api::time;
use mareedb_gatewayd::auth::Caller;
use mareedb_gatewayd::rest::query::Params;
use mareedb_gatewayd::rest::token;

/// Runs the target. The input is a query string, optionally followed by a newline and a body.
pub fn run(bytes: &[u8]) {
    let split = bytes.iter().position(|byte| *byte == b'\n');
    let (query, body) = match split {
        Some(at) => (&bytes[..at], &bytes[at + 1..]),
        None => (bytes, &[][..]),
    };
    if let Ok(query) = std::str::from_utf8(query) {
        if let Ok(mut params) = Params::parse(query) {
            let _ = (params.add_body(body), params.time("at"));
            let _ = (params.bytes("prefix"), params.text("to"));
            let _ = (params.number("limit"), params.flag("keys_only"));
            let _ = (params.timeout_ms(), params.revision());
            let _ = (params.encoding(), params.consistency());
            let _ = params.finish();
        }
        if let Ok(unix_ms) = time::parse(query) {
            let _ = time::show(unix_ms);
        }
        if let Ok(key) = decode_key(query) {
            assert_eq!(decode_key(&encode_key(&key)).ok(), Some(key));
        }
        if let Ok((revision, next)) = token::read(query) {
            assert_eq!(token::write(revision, &next), query);
        }
    }
    // Build a token explicitly, because random input would not have a valid checksum.
    if let Some((revision, next)) = body.split_first_chunk::<8>()
        && !next.is_empty()
    {
        let revision = u64::from_le_bytes(*revision);
        let read = token::read(&token::write(revision, next)).expect("an encoded token should decode");
        assert_eq!((read.0, &read.1[..]), (revision, next));
    }
    if let Ok(txn) = serde_json::from_slice::<TxnBody>(body) {
        let json = serde_json::to_string(&txn).expect("a decoded transaction should encode");
        assert_eq!(serde_json::from_str::<TxnBody>(&json).ok(), Some(txn.clone()));
        for encoding in [Encoding::Base64, Encoding::Utf8] {
            if let Ok(request) = txn.to_proto(encoding) {
                grpc::run_request(async |kv| kv.txn(Caller::internal(), request).await.map(drop));
            }
        }
    }
}

pub fn seeds() -> Vec<Vec<u8>> {
    let all = r#"{"compare":[{"key":"YQ==","target":"value","op":"==","value":"YQ=="},{"key":"YQ==","target":"mod_revision","op":">","value":"7"},{"key":"YQ==","target":"version","op":"<","value":1}],"success":[{"put":{"key":"YQ==","value":""}},{"delete":{"key":"Yg=="}}],"failure":[{"get":{"key":"YQ=="}},{"range":{"prefix":"YQ==","limit":"3"}},{"range":{"start":"YQ==","end":"Yg=="}}]}"#;
    [
        "prefix=a%2Fb&limit=5&keys_only=true&timeout_ms=9&revision=3",
        "to=node2&encoding=utf8&consistency=stale&keys_only",
        "encoding=base64&consistency=linearizable&a=%zz",
        "a+b=%00%ff&x",
        "2026-12-18T10:00:07.5+01:00",
        "at=2026-12-18T10:00Z\n{\"ttl_ms\": 100, \"value\": \"a\"}",
        "\n{\"success\":[{\"put\":{\"key\":\"YQ==\",\"value\":\"\",\"ttl_ms\":100,\"on_expiry\":{\"key\":\"Yg==\"}}},{\"count\":{\"prefix\":\"YQ==\"}},{\"delete_range\":{\"prefix\":\"Yw==\"}},{\"take\":{\"prefix\":\"ZA==\"}}]}",
        &format!("\n{all}"),
        &token::write(7, b"a"),
        "\n12345678a key",
        "limit=1\n{\"success\":[{\"put\":{\"key\":\"a\",\"value\":\"\\u00e9\"}}]}",
    ]
    .map(|text| text.as_bytes().to_vec())
    .to_vec()
}
