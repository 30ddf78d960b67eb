//! File formats of `export` and `import`. This module is independent of the rest of the CLI, so that a fuzz target can
//! include it.

pub mod csv;
pub mod json;

use bytes::Bytes;
use mareedb_api::rest::{Encoding, OnExpiry};
use mareedb_api::v1;
use std::io::BufRead;

/// A key-value pair read from a file.
#[derive(Clone, Debug, PartialEq)]
pub struct Entry {
    /// The line on which the entry starts.
    pub line: u64,
    /// Whether the key belongs to the etcd key space.
    pub is_etcd: bool,
    pub key: Bytes,
    pub value: Bytes,
    pub ttl_ms: Option<u64>,
    pub expires_unix_ms: Option<u64>,
    pub on_expiry: Option<v1::OnExpiry>,
}

/// An iterator over a file's entries. An error consists of a line number and a message.
pub type Entries<'a> = Box<dyn Iterator<Item = Result<Entry, (u64, String)>> + 'a>;

/// Returns all byte strings of an item.
fn byte_strings(item: &v1::Item) -> impl Iterator<Item = &Bytes> {
    let on_expiry = item.on_expiry.iter().flat_map(|put| [&put.key].into_iter().chain(&put.value));
    [&item.key, &item.value].into_iter().chain(on_expiry)
}

fn decode_on_expiry(put: &OnExpiry, encoding: Encoding) -> Result<v1::OnExpiry, String> {
    let bytes = |text: &str, field| encoding.read(text).map_err(|_| format!("on_expiry.{field} is not base64"));
    let value = put.value.as_deref().map(|value| bytes(value, "value")).transpose()?;
    Ok(v1::OnExpiry { key: bytes(&put.key, "key")?, value, put_back: put.put_back })
}

/// Chooses UTF-8 if the entire item is editable text, and base64 otherwise.
fn encoding_of(item: &v1::Item) -> (Encoding, &'static str) {
    let is_text = |bytes: &Bytes| {
        std::str::from_utf8(bytes).is_ok_and(|text| !text.chars().any(|it| it.is_control() && !"\n\t".contains(it)))
    };
    match byte_strings(item).all(is_text) {
        true => (Encoding::Utf8, "utf8"),
        false => (Encoding::Base64, "base64"),
    }
}

/// Parses the entries of a file. If `is_csv` is `None`, the first character determines the format. `default_encoding`
/// applies to entries that do not specify an encoding.
pub fn read<'a>(
    mut input: impl BufRead + 'a,
    is_csv: Option<bool>,
    default_encoding: Option<Encoding>,
) -> Result<Entries<'a>, (u64, String)> {
    let unreadable = |error: std::io::Error| (1, error.to_string());
    let bom = "\u{feff}".as_bytes();
    match input.fill_buf().map_err(unreadable)? {
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] | [1..=255, 0, 1..=255, 0, ..] => {
            return Err((1, "the file is in UTF-16: save it as UTF-8".into()));
        }
        [b'P', b'K', 3, 4, ..] => {
            return Err((1, "the file is a workbook or an archive: save it as CSV in UTF-8".into()));
        }
        [0x1f, 0x8b, ..]
        | [0x28, 0xb5, 0x2f, 0xfd, ..]
        | [0xfd, b'7', b'z', ..]
        | [b'B', b'Z', b'h', b'1'..=b'9', b'1', b'A', b'Y', ..] => {
            return Err((
                1,
                "the file is compressed: unpack it, for example with gunzip -c FILE | maree-db-cli import -".into(),
            ));
        }
        [0xd0, 0xcf, 0x11, 0xe0, ..] => return Err((1, "the file is a workbook: save it as CSV in UTF-8".into())),
        start if start.starts_with(b"MAREEBAK") => {
            return Err((1, "the file is a backup: use maree-db-cli restore or backup cat".into()));
        }
        start if start.starts_with(bom) => input.consume(bom.len()),
        _ => {}
    }
    let is_json = matches!(input.fill_buf().map_err(unreadable)?.trim_ascii_start(), [] | [b'{' | b'[', ..]);
    if is_csv.unwrap_or(!is_json) {
        csv::read(input, default_encoding.unwrap_or(Encoding::Utf8))
    } else {
        Ok(json::read(input, default_encoding))
    }
}
