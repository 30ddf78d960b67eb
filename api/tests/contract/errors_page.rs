//! Checks that docs/errors.md matches the error codes.

use mareedb_api::ErrorCode;

fn row(code: ErrorCode) -> String {
    let retry = match code {
        // Nodes set `retryable` per response, because a retry is safe only with an idempotency key.
        ErrorCode::OutcomeUnknown => "with an idempotency key",
        _ if code.retryable() => "yes",
        _ => "no",
    };
    format!("| `{code}` | {} | {:?} | {retry} | {} |", code.http_status(), code.grpc_code(), code.remedy())
}

#[test]
fn errors_page_matches_the_codes() {
    let page = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/errors.md")).unwrap();
    for code in ErrorCode::ALL {
        assert!(page.contains(&row(code)), "docs/errors.md is missing this line:\n{}", row(code));
    }
    let rows = page.lines().filter(|line| line.starts_with("| `")).count();
    let reasons = page.split("## Reasons").nth(1).unwrap_or_default();
    let reasons = reasons.lines().filter(|line| line.starts_with("| `")).count();
    assert_eq!(rows - reasons, ErrorCode::ALL.len(), "docs/errors.md lists an unknown error code");
}
