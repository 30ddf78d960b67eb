//! The licence file: a text signed by the vendor that states who may use Maree-DB and for which features.
//!
//! The licence is not enforced. A node only displays it, whatever its terms, and never contacts a licence server.

mod text;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use ed25519_dalek::{Signature, Signer, VerifyingKey};
use std::fmt;
use std::time::{Duration, SystemTime};

pub use ed25519_dalek::SigningKey;
pub use text::BYTES_MAX;

/// The vendor's public keys, one per line.
const PUBLIC_KEYS: &str = include_str!("../public-keys.txt");
const TITLE: &str = "Maree-DB licence";
/// Prefix of the signed message, so that a signature made for another purpose is never valid for a licence.
const PURPOSE: &str = "maree-db licence 1";
const NEVER: &str = "never";
const UNLIMITED: &str = "unlimited";
/// Length of a 64-byte signature in base64.
const SIGNATURE_CHARS: usize = 88;
const DAY: Duration = Duration::from_secs(86_400);

/// The terms of a licence.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Licence {
    /// The vendor's identifier for the licence.
    pub id: String,
    /// Name of the licence holder.
    pub holder: String,
    /// Number of licensed nodes, or `None` if unlimited.
    pub nodes: Option<u32>,
    /// Licensed features, such as `clustering`.
    pub features: Vec<String>,
    /// Issue date, such as `2026-12-31`.
    pub issued: String,
    /// Last day of validity, or `None` if the licence never expires.
    pub expires: Option<String>,
}

/// The reason that a file is not a valid licence.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LicenceError {
    /// The file is not a licence, or is incomplete.
    Malformed(String),
    /// The licence was modified after it was signed.
    Modified,
    /// The signing key is not one of the vendor keys in this release.
    UnknownKey(String),
}

impl fmt::Display for LicenceError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            LicenceError::Malformed(reason) => write!(f, "the file is not a valid licence: {reason}"),
            LicenceError::Modified => {
                f.write_str("the licence was changed after it was issued: use the original, unmodified file")
            }
            LicenceError::UnknownKey(key) => write!(
                f,
                "the licence was signed with the key {key}, which this release does not know: it requires another \
                 release, or was not issued by the vendor"
            ),
        }
    }
}

impl std::error::Error for LicenceError {}

/// Returns the midnight (UTC) that ends a day such as `2026-12-31`, or `None` if the date is invalid.
fn end_of_day(day: &str) -> Option<SystemTime> {
    let midnight = humantime::parse_rfc3339(&format!("{day}T00:00:00Z")).ok()?;
    Some(midnight + DAY)
}

/// Returns the short ID by which a licence refers to its signing key.
fn key_id(key: &VerifyingKey) -> String {
    let bytes = key.as_bytes()[..4].iter();
    bytes.map(|byte| format!("{byte:02x}")).collect()
}

/// Formats the public half of `key` as a line of `public-keys.txt`.
pub fn public_key_line(key: &SigningKey) -> String {
    BASE64_STANDARD.encode(key.verifying_key().as_bytes())
}

/// Parses one public key per line. Lines that start with `#` are comments.
fn public_keys(text: &str) -> impl Iterator<Item = VerifyingKey> {
    let lines = text.lines().map(str::trim);
    let keys = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
    keys.filter_map(|line| {
        let bytes = BASE64_STANDARD.decode(line).ok()?;
        VerifyingKey::from_bytes(&bytes.try_into().ok()?).ok()
    })
}

/// Returns the text of a licence file with its encoding and whitespace normalised.
///
/// # Errors
/// Returns an error if the file is not text or is too long.
pub fn as_text(bytes: &[u8]) -> Result<String, LicenceError> {
    let lines = text::lines(bytes).map_err(LicenceError::Malformed)?;
    Ok(lines.join("\n"))
}

fn signed_message(lines: &[String]) -> Vec<u8> {
    format!("{PURPOSE}\n{}", lines.join("\n")).into_bytes()
}

impl Licence {
    /// Parses a licence and verifies its signature. Tolerates changes of encoding and whitespace.
    ///
    /// # Errors
    /// Returns an error if the licence is malformed, was modified or was not signed by the vendor.
    pub fn read(bytes: &[u8]) -> Result<Licence, LicenceError> {
        Licence::read_with(bytes, PUBLIC_KEYS)
    }

    fn read_with(bytes: &[u8], keys: &str) -> Result<Licence, LicenceError> {
        let lines = text::lines(bytes).map_err(LicenceError::Malformed)?;
        let malformed = |message: &str| LicenceError::Malformed(message.to_owned());
        if lines.first().map(String::as_str) != Some(TITLE) {
            return Err(LicenceError::Malformed(format!("its first line is not '{TITLE}'")));
        }
        let at = lines.iter().position(|line| line.starts_with("signature:"));
        let at = at.ok_or_else(|| malformed("it has no signature and may be truncated"))?;
        let (fields, rest) = lines.split_at(at);
        let value = |name: &str| {
            let mut fields = fields.iter();
            let value = fields.find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
            value.ok_or_else(|| LicenceError::Malformed(format!("the line '{name}: ...' is missing")))
        };
        // A mail client may have wrapped the line and appended a footer.
        let signature = rest.concat().replace(' ', "");
        let signature = signature.trim_start_matches("signature:").chars();
        let signature = BASE64_STANDARD.decode(signature.take(SIGNATURE_CHARS).collect::<String>());
        let signature = signature.ok().and_then(|it| Signature::from_slice(&it).ok());
        let signature = signature.ok_or_else(|| malformed("its signature is incomplete"))?;
        let id = value("key")?;
        let key = public_keys(keys).find(|key| key_id(key) == id);
        let key = key.ok_or_else(|| LicenceError::UnknownKey(id.to_owned()))?;
        key.verify_strict(&signed_message(fields), &signature).map_err(|_| LicenceError::Modified)?;
        let unless = |word: &str, text: &str| (text != word).then(|| text.to_owned());
        let nodes = unless(UNLIMITED, value("nodes")?).map(|nodes| nodes.parse());
        let licence = Licence {
            id: value("id")?.to_owned(),
            holder: value("holder")?.to_owned(),
            nodes: nodes.transpose().map_err(|_| malformed("its node count is not a number"))?,
            features: value("features")?.split(", ").map(str::to_owned).collect(),
            issued: value("issued")?.to_owned(),
            expires: unless(NEVER, value("expires")?),
        };
        match &licence.expires {
            Some(day) if end_of_day(day).is_none() => {
                Err(LicenceError::Malformed(format!("its expiry date '{day}' is invalid")))
            }
            _ => Ok(licence),
        }
    }

    /// Returns whether the last day of validity has passed.
    pub fn has_expired(&self, now: SystemTime) -> bool {
        let end = self.expires.as_deref().and_then(end_of_day);
        end.is_some_and(|end| now >= end)
    }

    /// Returns the text of the licence file, signed with `key`.
    ///
    /// # Errors
    /// Returns an error if the licence expires before it is issued, or would not parse back unchanged because of a line
    /// break, an empty value or an invalid date.
    pub fn issue(&self, key: &SigningKey) -> Result<String, String> {
        let nodes = self.nodes.map(|nodes| nodes.to_string());
        let (features, key_id) = (self.features.join(", "), key_id(&key.verifying_key()));
        let values = [
            ("id", &*self.id),
            ("holder", &self.holder),
            ("nodes", nodes.as_deref().unwrap_or(UNLIMITED)),
            ("features", &features),
            ("issued", &self.issued),
            ("expires", self.expires.as_deref().unwrap_or(NEVER)),
            ("key", &key_id),
        ];
        if self.expires.as_ref().is_some_and(|day| *day < self.issued) {
            return Err("the expiry date is before the issue date".to_owned());
        }
        let mut lines = vec![TITLE.to_owned()];
        lines.extend(values.map(|(name, value)| format!("{name}: {value}")));
        let signature = key.sign(&signed_message(&lines)).to_bytes();
        lines.push(format!("signature: {}", BASE64_STANDARD.encode(signature)));
        let text = lines.join("\n") + "\n";
        match Licence::read_with(text.as_bytes(), &public_key_line(key)) {
            Ok(read) if read == *self => Ok(text),
            Ok(_) | Err(LicenceError::Modified) => {
                Err("a value is empty, or contains a line break or extra spaces".to_owned())
            }
            Err(error) => Err(error.to_string()),
        }
    }
}

#[cfg(test)]
mod tests;
