//! Parses `If-Match` and `If-None-Match` (RFC 9110). An entity tag is the key's quoted modification revision.
//!
//! An unquoted revision is also accepted. A weak tag (`W/`), which compressing proxies generate, refers to the same
//! version. RFC 9110 excludes weak tags from `If-Match`, but a revision identifies the value exactly, regardless of its
//! encoding in transit.

use crate::service::kv::{Condition, Versions};
use axum::http::{HeaderMap, HeaderName, header};
use mareedb_api::ApiError;

/// Parses the preconditions in a request's headers.
pub(super) fn condition(headers: &HeaderMap) -> Result<Condition, ApiError> {
    Ok(Condition {
        if_match: versions(headers, &header::IF_MATCH)?,
        if_none_match: versions(headers, &header::IF_NONE_MATCH)?,
    })
}

fn versions(headers: &HeaderMap, name: &HeaderName) -> Result<Option<Versions>, ApiError> {
    let mut revisions = Vec::new();
    let mut given = false;
    for value in headers.get_all(name) {
        given = true;
        let text = String::from_utf8_lossy(value.as_bytes());
        if text.trim() == "*" {
            return Ok(Some(Versions::Any));
        }
        tags(&text, &mut revisions).ok_or_else(|| {
            ApiError::bad_request(format!(
                "{name} is '{text}': expected * or a list of quoted revisions, as returned in ETag"
            ))
        })?;
    }
    revisions.sort_unstable();
    revisions.dedup();
    Ok(given.then_some(Versions::Of(revisions)))
}

/// Appends the revisions in a list of entity tags, skipping tags from other servers. Returns `None` if the list is
/// malformed.
fn tags(text: &str, revisions: &mut Vec<u64>) -> Option<()> {
    let mut rest = text.trim_start();
    let mut has_tags = false;
    while !rest.is_empty() {
        if let Some(quoted) = rest.strip_prefix("W/").unwrap_or(rest).strip_prefix('"') {
            let (tag, after) = quoted.split_once('"')?;
            revisions.extend(tag.parse::<u64>().ok());
            has_tags = true;
            rest = after.trim_start();
        } else {
            let end = rest.find(',').unwrap_or(rest.len());
            let (bare, after) = rest.split_at(end);
            let bare = bare.trim_end();
            // A list may have empty elements.
            if !bare.is_empty() {
                revisions.push(bare.parse().ok()?);
                has_tags = true;
            }
            rest = after;
        }
        if !rest.is_empty() {
            rest = rest.strip_prefix(',')?.trim_start();
        }
    }
    has_tags.then_some(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn read(name: HeaderName, values: &[&str]) -> Result<Condition, ApiError> {
        let mut headers = HeaderMap::new();
        for value in values {
            headers.append(name.clone(), value.parse().unwrap());
        }
        condition(&headers)
    }

    #[test]
    fn all_rfc_forms_are_accepted() {
        let of = |revisions: &[u64]| Some(Versions::Of(revisions.to_vec()));
        for (values, versions) in [
            (&[][..], None),
            (&["*"], Some(Versions::Any)),
            (&["\"7\""], of(&[7])),
            // Accepted since the first release.
            (&["7"], of(&[7])),
            (&["\"7\", \"9\""], of(&[7, 9])),
            (&["\"9\"", "\"7\",\"9\""], of(&[7, 9])),
            (&[", \"7\" ,, 9 ,"], of(&[7, 9])),
            (&["W/\"7\", \"9\""], of(&[7, 9])),
            // Tags from other servers are skipped.
            (&["\"xyzzy\", \"a,b\", \"\""], of(&[])),
        ] {
            assert_eq!(read(header::IF_MATCH, values).unwrap().if_match, versions, "{values:?}");
            assert_eq!(read(header::IF_NONE_MATCH, values).unwrap().if_none_match, versions, "{values:?}");
        }
        for bad in ["", "seven", "\"7", "\"7\" \"9\"", "7 9", "W/7", "-1", ","] {
            for name in [header::IF_MATCH, header::IF_NONE_MATCH] {
                assert!(read(name, &[bad]).is_err(), "{bad:?}");
            }
        }
    }

    proptest! {
        #[test]
        fn hostile_lists_never_panic(text in "[W/\", 0-9*a-z]{0,40}") {
            let _ = read(header::IF_MATCH, &[&text]);
        }
    }
}
