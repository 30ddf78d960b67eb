//! The JSON lines format. Each line holds one item as in the REST API, plus the encoding of its byte strings.
//! The line of an etcd key also names its key space.

use super::{Entries, Entry, decode_on_expiry, encoding_of};
use mareedb_api::rest::{Decimal, Encoding, Item, OnExpiry};
use mareedb_api::v1;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use std::io::BufRead;

const MISSING_ENCODING: &str =
    "the line is an API item, which does not specify its encoding: use --encoding base64 or utf8";

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Space {
    Native,
    Etcd,
}

/// Appends the line for an item.
pub fn write(out: &mut Vec<u8>, item: &v1::Item, is_etcd: bool) -> Result<(), String> {
    #[derive(Serialize)]
    struct Written {
        #[serde(flatten)]
        item: Item,
        encoding: &'static str,
        #[serde(skip_serializing_if = "Option::is_none")]
        space: Option<Space>,
    }
    let (encoding, name) = encoding_of(item);
    let item = Item::from_proto(item, encoding).map_err(|error| error.to_string())?;
    serde_json::to_writer(&mut *out, &Written { item, encoding: name, space: is_etcd.then_some(Space::Etcd) })
        .map_err(|error| error.to_string())?;
    out.push(b'\n');
    Ok(())
}

/// An input line. Unknown fields are rejected, because a misspelt TTL field would otherwise create a key that never
/// expires.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Line {
    key: String,
    value: String,
    encoding: Option<String>,
    space: Option<Space>,
    ttl_ms: Option<Decimal>,
    expires_unix_ms: Option<Decimal>,
    on_expiry: Option<OnExpiry>,
    mod_revision: Option<IgnoredAny>,
    #[serde(rename = "create_revision")]
    _create_revision: Option<IgnoredAny>,
    #[serde(rename = "version")]
    _version: Option<IgnoredAny>,
    #[serde(rename = "by")]
    _by: Option<IgnoredAny>,
    lease: Option<Decimal>,
}

fn entry(line: u64, text: &[u8], default_encoding: Option<Encoding>) -> Result<Entry, String> {
    if text.starts_with(b"[") {
        return Err("expected one object per line, but found a JSON array: convert it with jq -c '.[]'".into());
    }
    let read: Line = serde_json::from_slice(text).map_err(|error| {
        let reason = error.to_string();
        let reason = reason.rsplit_once(" at line ").map_or(&*reason, |(reason, _)| reason);
        format!("{reason}, at column {}; expected a line such as {{\"key\": \"a\", \"value\": \"1\"}}", error.column())
    })?;
    let encoding = match (read.encoding, read.mod_revision) {
        (Some(name), _) => name.parse().map_err(|_| format!("unknown encoding '{name}': expected utf8 or base64"))?,
        // The encoding cannot be guessed, because text such as "user" is also valid base64.
        (None, Some(_)) => default_encoding.ok_or(MISSING_ENCODING)?,
        (None, None) => default_encoding.unwrap_or(Encoding::Utf8),
    };
    let bytes = |text: &str, field: &str| {
        encoding.read(text).map_err(|_| format!("{field} is not base64; for text add \"encoding\": \"utf8\""))
    };
    let on_expiry = read.on_expiry.map(|put| decode_on_expiry(&put, encoding));
    // As in the API, 0 means unset.
    let given = |number: Option<Decimal>| number.map(|it| it.0).filter(|it| *it != 0);
    Ok(Entry {
        line,
        is_etcd: read.space == Some(Space::Etcd),
        key: bytes(&read.key, "the key")?,
        value: bytes(&read.value, "the value")?,
        ttl_ms: given(read.ttl_ms),
        // An expired lease has no expiry time, so treat its key as expired.
        expires_unix_ms: given(read.expires_unix_ms).or(given(read.lease).map(|_| 0)),
        on_expiry: on_expiry.transpose()?,
    })
}

/// Parses JSON lines. `default_encoding` applies to lines that do not specify an encoding.
pub(super) fn read<'a>(input: impl BufRead + 'a, default_encoding: Option<Encoding>) -> Entries<'a> {
    Box::new((1..).zip(input.split(b'\n')).filter_map(move |(line, text)| {
        let read = match &text {
            Ok(text) if text.trim_ascii().is_empty() => return None,
            Ok(text) => entry(line, text.trim_ascii(), default_encoding),
            Err(error) => Err(error.to_string()),
        };
        Some(read.map_err(|reason| (line, reason)))
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zero_means_no_expiry() {
        let read = entry(1, br#"{"key":"a","value":"","ttl_ms":0,"expires_unix_ms":"0","lease":"0"}"#, None).unwrap();
        assert_eq!((read.ttl_ms, read.expires_unix_ms), (None, None));
    }

    #[test]
    fn encoding_is_explicit_or_inferred() {
        let mut file = Vec::new();
        let binary = v1::Item { key: "k".into(), value: vec![0, 255].into(), by: "anna".into(), ..v1::Item::default() };
        write(&mut file, &binary, false).unwrap();
        file.extend(b"\r\n{\"key\":\"test\",\"value\":\"abcd\"}\r\n{\"key\":\"aw==\",\"value\":\"dg==\",\"mod_revision\":\"1\"}\n{\"key\":\"a\",\"value\":\"\",\"ttl\":5}");
        let read: Vec<_> = read(&file[..], None).map(|entry| entry.map(|it| (it.line, it.key, it.value))).collect();
        assert_eq!(read[..2], [Ok((1, binary.key, binary.value)), Ok((3, "test".into(), "abcd".into()))]);
        assert!(matches!(&read[2], Err((4, reason)) if reason.contains("--encoding")));
        let item = br#"{"key":"aw==","value":"dg==","mod_revision":"1"}"#;
        assert_eq!(entry(1, item, Some(Encoding::Base64)).unwrap().key, "k");
        assert!(matches!(&read[3], Err((5, reason)) if reason.contains("unknown field `ttl`")), "{read:?}");
    }
}
