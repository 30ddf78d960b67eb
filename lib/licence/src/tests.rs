use super::*;
use proptest::prelude::*;

fn key() -> SigningKey {
    SigningKey::from_bytes(&[7; 32])
}

fn keys() -> String {
    format!("# a comment\n\n{}\n", public_key_line(&key()))
}

fn licence() -> Licence {
    Licence {
        id: "2026-17".into(),
        holder: "Müller & Söhne, Inc.".into(),
        nodes: Some(5),
        features: vec!["clustering".into(), "bft".into()],
        issued: "2026-12-01".into(),
        expires: Some("2027-11-30".into()),
    }
}

#[test]
fn file_format_is_stable() {
    let text = licence().issue(&key()).unwrap();
    let (head, signature) = text.split_once("signature: ").unwrap();
    assert_eq!(
        head,
        "Maree-DB licence\nid: 2026-17\nholder: Müller & Söhne, Inc.\nnodes: 5\nfeatures: clustering, bft\nissued: \
         2026-12-01\nexpires: 2027-11-30\nkey: ea4a6c63\n"
    );
    assert_eq!(signature.len(), 89);
}

#[test]
fn encoding_and_whitespace_changes_are_tolerated() {
    let text = licence().issue(&key()).unwrap();
    let utf16 = |bytes: fn(u16) -> [u8; 2]| -> Vec<u8> {
        let units = "\u{feff}".encode_utf16().chain(text.encode_utf16());
        units.flat_map(bytes).collect()
    };
    let (head, tail) = text.split_at(text.len() - 40);
    let saved = [
        text.clone().into_bytes(),
        text.replace('\n', "\r\n").into_bytes(),
        format!("\u{feff}{text}").into_bytes(),
        format!("{text}\n\n").into_bytes(),
        text.replace('\n', "\n\n").into_bytes(),
        text.trim_end().as_bytes().to_vec(),
        text.replace('\n', "  \n  ").into_bytes(),
        format!("{head}\n{tail}").into_bytes(),
        format!("{text}-- \nBest regards\n").into_bytes(),
        text.chars().map(|c| u8::try_from(c).unwrap()).collect(),
        utf16(u16::to_le_bytes),
        utf16(u16::to_be_bytes),
    ];
    for (at, bytes) in saved.iter().enumerate() {
        let read = Licence::read_with(bytes, &keys());
        assert_eq!(read, Ok(licence()), "case {at}");
        let text = as_text(bytes).unwrap();
        assert_eq!(Licence::read_with(text.as_bytes(), &keys()), read);
    }
}

#[test]
fn invalid_licence_reports_the_cause() {
    let text = licence().issue(&key()).unwrap();
    for (from, to) in [("nodes: 5", "nodes: 9"), ("2027", "2037"), ("Müller", "Muller")] {
        let changed = text.replace(from, to);
        let read = Licence::read_with(changed.as_bytes(), &keys());
        assert_eq!(read, Err(LicenceError::Modified), "{to}");
    }
    let foreign = licence().issue(&SigningKey::from_bytes(&[8; 32])).unwrap();
    let read = Licence::read_with(foreign.as_bytes(), &keys());
    assert!(matches!(read, Err(LicenceError::UnknownKey(_))), "{read:?}");
    for (bytes, reason) in [
        (&b""[..], "first line"),
        (b"\x89PNG", "first line"),
        (&text.as_bytes()[..60], "signature"),
        (&[b'a'; BYTES_MAX + 1], "longer"),
    ] {
        let error = Licence::read_with(bytes, &keys()).unwrap_err();
        assert!(error.to_string().contains(reason), "{error}");
    }
}

#[test]
fn licence_is_valid_through_its_last_day() {
    let at = |text: &str| humantime::parse_rfc3339(text).unwrap();
    let mut licence = licence();
    assert!(!licence.has_expired(at("2027-11-30T23:59:59Z")));
    assert!(licence.has_expired(at("2027-12-01T00:00:00Z")));
    licence.expires = None;
    assert!(!licence.has_expired(at("2999-12-01T00:00:00Z")));
}

#[test]
fn invalid_terms_are_not_issued() {
    let changes: [fn(&mut Licence); 6] = [
        |licence| licence.holder = "A\nnodes: 9".into(),
        |licence| licence.holder = " A".into(),
        |licence| licence.id = String::new(),
        |licence| licence.features.clear(),
        |licence| licence.expires = Some("2027-02-30".into()),
        |licence| licence.expires = Some("2026-11-30".into()),
    ];
    for (at, change) in changes.into_iter().enumerate() {
        let mut licence = licence();
        change(&mut licence);
        assert!(licence.issue(&key()).is_err(), "case {at}");
    }
}

#[test]
fn all_embedded_public_keys_parse() {
    let lines = PUBLIC_KEYS.lines();
    let lines = lines.filter(|line| !line.starts_with('#') && !line.is_empty());
    assert_eq!(public_keys(PUBLIC_KEYS).count(), lines.count());
}

proptest! {
    #[test]
    fn arbitrary_bytes_are_rejected(bytes: Vec<u8>) {
        prop_assert!(Licence::read(&bytes).is_err());
    }

    #[test]
    fn changing_a_byte_cannot_alter_the_terms(at in 0usize..300, to: u8) {
        let mut text = licence().issue(&key()).unwrap().into_bytes();
        let at = at % text.len();
        text[at] = to;
        // Replacing one whitespace character with another leaves the licence valid.
        if let Ok(read) = Licence::read_with(&text, &keys()) {
            prop_assert_eq!(read, licence());
        }
    }
}
