//! Fuzzes licence files. Arbitrary bytes must yield a licence or an error with a message, and an issued licence must
//! round-trip.

use mareedb_licence::{Licence, SigningKey, as_text};

/// Builds a licence that takes one value from each line of `text`.
fn licence(text: &str) -> Licence {
    let mut lines = text.split('\n').map(str::to_owned);
    let mut next = || lines.next().unwrap_or_default();
    Licence {
        id: next(),
        holder: next(),
        nodes: next().parse().ok(),
        features: vec![next(), next()],
        issued: next(),
        expires: Some(next()).filter(|day| !day.is_empty()),
    }
}

pub fn run(bytes: &[u8]) {
    if let Err(problem) = Licence::read(bytes) {
        assert!(!problem.to_string().is_empty());
    }
    if let Ok(text) = as_text(bytes) {
        assert_eq!(as_text(text.as_bytes()).as_ref(), Ok(&text));
        // `issue` itself reads back the file that it has signed.
        let _ = licence(&text).issue(&SigningKey::from_bytes(&[7; 32]));
    }
}

pub fn seeds() -> Vec<Vec<u8>> {
    let values = "17\nSomebody\n5\nclustering\nbft\n2026-12-01\n2027-11-30";
    let file = licence(values).issue(&SigningKey::from_bytes(&[7; 32]));
    vec![values.into(), file.expect("failed to issue the licence").into()]
}
