//! Fuzzes the import parser. Arbitrary bytes must yield keys that round-trip through both export formats, or an error
//! with a line number.

#[path = "../../../cli/src/transfer/file/mod.rs"]
mod file;

use bytes::Bytes;
use mareedb_api::v1;

type Pair = (Bytes, Bytes, Option<v1::OnExpiry>);

fn pairs(file: &[u8]) -> Result<Vec<Pair>, (u64, String)> {
    let entries = file::read(file, None, None)?;
    entries.map(|entry| entry.map(|it| (it.key, it.value, it.on_expiry))).collect()
}

pub fn run(bytes: &[u8]) {
    let mut all = pairs(bytes).unwrap_or_else(|(line, reason)| {
        assert!(line > 0 && !reason.is_empty());
        Vec::new()
    });
    // Also round-trip the raw input as a value.
    all.push(("k".into(), Bytes::copy_from_slice(bytes), None));
    let (mut json, mut csv) = (Vec::new(), file::csv::HEADER.as_bytes().to_vec());
    for (key, value, on_expiry) in all.clone() {
        let item = v1::Item { key, value, on_expiry, ..v1::Item::default() };
        file::json::write(&mut json, &item, false).expect("failed to export the item as JSON");
        file::csv::write(&mut csv, &item).expect("failed to export the item as CSV");
    }
    assert_eq!(pairs(&json).as_ref(), Ok(&all));
    assert_eq!(pairs(&csv), Ok(all));
}

pub fn seeds() -> Vec<Vec<u8>> {
    [
        "{\"key\":\"a\",\"value\":\"1\",\"ttl_ms\":500,\"on_expiry\":{\"key\":\"b\"}}\r\n\n{\"key\":\"YQ==\",\"value\":\"\",\"mod_revision\":\"1\"}",
        "\u{feff}key,value,encoding,expires\r\n'007,\"a,\"\"b\"\"\nc\",utf8,2026-12-18T10:00Z\r\nYQ==,/w==,base64,\r\n",
        "key,value,ttl_ms,on_expiry\na,1,500,\"{\"\"key\"\":\"\"b\"\",\"\"value\"\":\"\"\"\"}\"\n",
        "sep=;\nValue;Key;ttl_ms\n'=1;a;100\n;;\n",
    ]
    .map(|text| text.as_bytes().to_vec())
    .into()
}
