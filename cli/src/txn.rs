//! The `txn` command, which runs a transaction from a JSON document.

use crate::failure::{Exit, Failure};
use crate::kv::key_or_random;
use crate::output::{self, Format};
use crate::sign::{SignOption, add_txn};
use crate::streams::read_input;
use crate::tamperlock::ReceiptOption;
use clap::Args;
use mareedb_api::rest::{Encoding, TextError, TxnAnswer, TxnBody};
use mareedb_api::v1;
use mareedb_client::Connection;
use mareedb_client::Repeat;
use mareedb_trust::receipt::OwnedWrite;
use std::path::PathBuf;

/// Run a transaction.
#[derive(Args)]
pub struct Txn {
    /// JSON file in the format of `POST /v1/txn`, or - for standard input.
    file: PathBuf,
    /// Read the byte strings in the file as base64 instead of plain text.
    #[arg(long)]
    base64: bool,
    /// Apply the request only once, even if it is retried with the same idempotency key.
    #[arg(long)]
    idempotency_key: Option<String>,
    #[command(flatten)]
    receipt: ReceiptOption,
    #[command(flatten)]
    sign: SignOption,
}

impl Txn {
    pub async fn run(self, connection: Connection, format: Format) -> Result<Exit, Failure> {
        let receipt = self.receipt.prepare()?;
        let encoding = if self.base64 { Encoding::Base64 } else { Encoding::Utf8 };
        let bytes = read_input(&self.file)?;
        let usage_error = |error: &dyn std::fmt::Display| Failure::Usage(format!("{}: {error}", self.file.display()));
        let body = TxnBody::from_json(&bytes).map_err(|error| usage_error(&error))?;
        let mut request = body.to_proto(encoding).map_err(|error| usage_error(&error))?;
        let mut ops = request.success.iter().chain(&request.failure);
        if receipt.is_some() && ops.any(|op| matches!(op.op, Some(v1::op::Op::DeleteRange(_) | v1::op::Op::Take(_)))) {
            return Err(usage_error(
                &"a receipt requires a transaction that lists every key it writes: delete_range and take are \
                     not supported",
            ));
        }
        let key = key_or_random(self.idempotency_key)?;
        request.idempotency_key.clone_from(&key);
        request.signature = self.sign.sign(&connection, &key, |text| add_txn(text, &request)).await?;
        let response = connection
            .call(Repeat::Keyed(&key), |channel, timeout_ms| {
                let mut request = request.clone();
                request.timeout_ms = timeout_ms;
                async move { Connection::kv(channel).txn(request).await }
            })
            .await?
            .into_inner();
        let shown = match format {
            Format::Table => output::bytes(render(&response, encoding)?.as_bytes()),
            Format::Json => output::json(&document(&response)?),
        };
        if let Some(receipt) = receipt {
            let writes = writes(&request, &response);
            receipt.save(&connection, response.revision, writes, format).await?;
        }
        shown
    }
}

/// Returns the writes of the executed branch: its puts, and its deletions of keys that existed.
fn writes(request: &v1::TxnRequest, response: &v1::TxnResponse) -> Vec<OwnedWrite> {
    use v1::op::Op;
    use v1::op_result::Result as Outcome;
    let branch = if response.succeeded { &request.success } else { &request.failure };
    let written = |(op, result): (&v1::Op, &v1::OpResult)| match (&op.op, &result.result) {
        (Some(Op::Put(put)), _) => Some(OwnedWrite { key: put.key.to_vec(), value: Some(put.value.to_vec()) }),
        (Some(Op::Delete(delete)), Some(Outcome::Delete(outcome))) if outcome.deleted => {
            Some(OwnedWrite { key: delete.key.to_vec(), value: None })
        }
        _ => None,
    };
    branch.iter().zip(&response.results).filter_map(written).collect()
}

/// Converts the response to a JSON document. It uses base64, as other commands do, because no value may make the output
/// fail after the transaction has been applied.
fn document(response: &v1::TxnResponse) -> Result<TxnAnswer, Failure> {
    TxnAnswer::from_proto(response, Encoding::Base64).map_err(local)
}

fn local(error: TextError) -> Failure {
    Failure::Local(error.to_string())
}

/// Formats the response in the transaction's encoding. Falls back to base64, with a note, if the response is not valid
/// UTF-8.
fn render(response: &v1::TxnResponse, encoding: Encoding) -> Result<String, Failure> {
    let (decoded, note) = match TxnAnswer::from_proto(response, encoding) {
        Ok(decoded) => (decoded, ""),
        Err(TextError::NotUtf8) => (document(response)?, " (byte strings in base64)"),
        Err(error) => return Err(local(error)),
    };
    let branch = if decoded.succeeded { "success" } else { "failure" };
    let mut out = format!("{branch}, revision {}{note}\n", decoded.revision.0);
    for result in &decoded.results {
        out.push_str(&output::compact(result)?);
        out.push('\n');
    }
    Ok(out)
}

#[cfg(test)]
mod tests {
    use super::*;
    use mareedb_api::v1::op_result::{Get, Result as Kind};

    /// Builds the response of a transaction that read `value`.
    fn read(value: &'static [u8]) -> v1::TxnResponse {
        let item = v1::Item {
            key: "k".into(),
            value: value.into(),
            create_revision: 1,
            mod_revision: 2,
            version: 2,
            ..v1::Item::default()
        };
        v1::TxnResponse {
            succeeded: true,
            revision: 7,
            results: vec![v1::OpResult { result: Some(Kind::Get(Get { item: Some(item) })) }],
        }
    }

    #[test]
    fn json_output_always_uses_base64() {
        for (value, expected) in [(&b"v"[..], "dg=="), (b"\xff", "/w==")] {
            let document = serde_json::to_value(document(&read(value)).unwrap()).unwrap();
            let item = &document["results"][0]["get"]["item"];
            assert_eq!(item["key"], "aw==", "{document}");
            assert_eq!(item["value"], expected, "{document}");
        }
    }

    #[test]
    fn table_output_falls_back_to_base64_with_a_note() {
        let render = |value: &'static [u8], encoding| render(&read(value), encoding).unwrap();
        let line = |key: &str, value: &str| {
            format!(
                r#"{{"get":{{"item":{{"key":"{key}","value":"{value}","create_revision":"1","mod_revision":"2","version":2}}}}}}"#
            )
        };
        assert_eq!(render(b"v", Encoding::Utf8), format!("success, revision 7\n{}\n", line("k", "v")));
        assert_eq!(
            render(b"\xff", Encoding::Utf8),
            format!("success, revision 7 (byte strings in base64)\n{}\n", line("aw==", "/w=="))
        );
        assert_eq!(render(b"v", Encoding::Base64), format!("success, revision 7\n{}\n", line("aw==", "dg==")));
    }
}
