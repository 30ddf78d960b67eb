//! Fuzzes the request decoders of the etcd port, for gRPC and JSON.

use bytes::Bytes;
use mareedb_api::etcd as pb;
use mareedb_gatewayd::etcd::decoder::{DecodeError, Decoder, TXN};
use mareedb_gatewayd::etcd::{Format, json, nested_txn};
use mareedb_gatewayd::grpc::decompression::Encoding;
use prost::Message;

const MESSAGE_BYTES_MAX: usize = 2 << 10;
const WATCH: &str = "/etcdserverpb.Watch/Watch";

/// Decodes a body that arrives in chunks of the given size.
fn decode(format: Format, method: &'static str, body: &[u8], chunk_bytes: usize) -> Result<Vec<Bytes>, DecodeError> {
    let mut decoder = Decoder::new(format, method, Some(Encoding::Deflate), MESSAGE_BYTES_MAX);
    let mut messages = Vec::new();
    for chunk in body.chunks(chunk_bytes) {
        decoder.push(chunk);
        while let Some(message) = decoder.next_message()? {
            messages.push(message);
        }
    }
    decoder.finish().map(|()| messages)
}

/// Runs the target. The first byte selects the method, the second is a chunk size, and the rest is the body.
pub fn run(bytes: &[u8]) {
    let [method, chunk_bytes, body @ ..] = bytes else { return };
    let Some(method) = json::methods().nth(usize::from(*method)) else { return };
    for format in [Format::Grpc, Format::Json] {
        let whole = decode(format, method, body, usize::MAX);
        assert_eq!(decode(format, method, body, usize::from(*chunk_bytes) + 1), whole);
        for message in whole.unwrap_or_default() {
            assert!(format == Format::Json || message.len() <= MESSAGE_BYTES_MAX);
            let is_valid = match method {
                TXN => {
                    let own = nested_txn::decode(message.clone());
                    match pb::TxnRequest::decode(message) {
                        Ok(expected) => assert_eq!(own.as_ref(), Ok(&expected)),
                        Err(error) => assert!(own.is_err() || error.to_string().contains("recursion limit"), "{error}"),
                    }
                    own.is_ok()
                }
                WATCH => pb::WatchRequest::decode(message).is_ok(),
                _ => <()>::decode(message).is_ok(),
            };
            assert!(format == Format::Grpc || is_valid, "JSON was converted to an invalid message");
        }
    }
}

pub fn seeds() -> Vec<Vec<u8>> {
    let txn = r#"{"compare":[{"key":"YQ==","target":"MOD","result":1,"modRevision":"7"}],"retry":null,
        "success":[{"request_txn":{"failure":[{"request_put":{"key":"YQ==","lease":-1,"prev_kv":true}}]}}]}"#;
    let bodies = [
        (TXN, txn),
        (WATCH, r#"{"create_request":{"key":"-_8","filters":["NOPUT",1]}} {"progress_request":{}}"#),
        ("/etcdserverpb.Auth/Authenticate", r#"{"name":"\u00e9\"}","password":"\\"}"#),
        ("/etcdserverpb.Auth/RoleGrantPermission", r#"{"name":"r","perm":{"permType":"READWRITE","key":"YQ=="}}"#),
        ("/etcdserverpb.Maintenance/Alarm", r#"{"memberID":"18446744073709551615","alarm":"NOSPACE"}"#),
    ];
    let seeds = bodies.into_iter().flat_map(|(method, body)| {
        let start = [u8::try_from(json::methods().position(|other| other == method).unwrap()).unwrap(), 2];
        let mut grpc = start.to_vec();
        for message in decode(Format::Json, method, body.as_bytes(), usize::MAX).expect("a seed should be valid") {
            grpc.extend([&[0][..], &u32::try_from(message.len()).unwrap().to_be_bytes(), &message].concat());
        }
        [[&start, body.as_bytes()].concat(), grpc]
    });
    seeds.collect()
}
