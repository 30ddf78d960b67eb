//! The licence: a text file that says who may use Maree-DB for what, signed by its vendor.
//!
//! Nothing is behind it. A node shows it and does nothing else with it, whatever it says, and never asks anybody on a network.

mod text;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use ed25519_dalek::{Signature, Signer, VerifyingKey};
use std::fmt;
use std::time::{Duration, SystemTime};

pub use ed25519_dalek::SigningKey;
pub use text::BYTES_MAX;

/// The public keys of the vendor, a line each.
const PUBLIC_KEYS: &str = include_str!("../public-keys.txt");
const TITLE: &str = "Maree-DB licence";
/// What is signed begins with it, so that no signature for another purpose is one of a licence.
const PURPOSE: &str = "maree-db licence 1";
const NEVER: &str = "never";
const UNLIMITED: &str = "unlimited";
/// Of 64 bytes in base64.
const SIGNATURE_LETTERS: usize = 88;
const DAY: Duration = Duration::from_secs(86_400);

/// What a licence says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Licence {
    /// Its number at the vendor.
    pub id: String,
    /// Whose it is.
    pub holder: String,
    /// For how many nodes; `None`: for any number.
    pub nodes: Option<u32>,
    /// What it is for, such as `clustering`.
    pub features: Vec<String>,
    /// The day on which it was issued, as in `2026-12-31`.
    pub issued: String,
    /// Its last day; `None`: it never ends.
    pub expires: Option<String>,
}

/// Why a text is no licence.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Problem {
    /// It is something else, or incomplete.
    Malformed(String),
    /// Something in it was changed after it had been signed.
    Changed,
    /// It was signed with a key that is none of the vendor's in this release.
    UnknownKey(String),
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Problem::Malformed(why) => write!(f, "this is no licence: {why}"),
            Problem::Changed => {
                f.write_str("the licence was changed after it was issued, if only by a letter: use the file as it came")
            }
            Problem::UnknownKey(key) => write!(
                f,
                "the licence was signed with the key {key}, which this release does not know: it needs another release, or somebody else has made it"
            ),
        }
    }
}

impl std::error::Error for Problem {}

/// The first moment after a day, as in `2026-12-31`; `None`: there is no such day.
fn end_of(day: &str) -> Option<SystemTime> {
    let midnight = humantime::parse_rfc3339(&format!("{day}T00:00:00Z")).ok()?;
    Some(midnight + DAY)
}

/// Short name of a public key, by which the right one is found.
fn key_id(key: &VerifyingKey) -> String {
    let bytes = key.as_bytes()[..4].iter();
    bytes.map(|byte| format!("{byte:02x}")).collect()
}

/// A public key as a line of `public-keys.txt`.
pub fn public_line(key: &SigningKey) -> String {
    BASE64_STANDARD.encode(key.verifying_key().as_bytes())
}

/// The public keys in a text with a line each; lines that begin with `#` are comments.
fn public_keys(text: &str) -> impl Iterator<Item = VerifyingKey> {
    let lines = text.lines().map(str::trim);
    let keys = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
    keys.filter_map(|line| {
        let bytes = BASE64_STANDARD.decode(line).ok()?;
        VerifyingKey::from_bytes(&bytes.try_into().ok()?).ok()
    })
}

/// A licence file as plain text, without what editors add.
///
/// # Errors
/// It is no text, or too long.
pub fn as_text(bytes: &[u8]) -> Result<String, Problem> {
    let lines = text::lines(bytes).map_err(Problem::Malformed)?;
    Ok(lines.join("\n"))
}

fn signed(lines: &[String]) -> Vec<u8> {
    format!("{PURPOSE}\n{}", lines.join("\n")).into_bytes()
}

impl Licence {
    /// Reads a licence as people save it, and checks its signature.
    ///
    /// # Errors
    /// It is no licence, was changed, or comes from somebody else.
    pub fn read(bytes: &[u8]) -> Result<Licence, Problem> {
        Licence::read_with(bytes, PUBLIC_KEYS)
    }

    fn read_with(bytes: &[u8], keys: &str) -> Result<Licence, Problem> {
        let lines = text::lines(bytes).map_err(Problem::Malformed)?;
        let malformed = |what: &str| Problem::Malformed(what.to_owned());
        if lines.first().map(String::as_str) != Some(TITLE) {
            return Err(Problem::Malformed(format!("its first line is not '{TITLE}'")));
        }
        let at = lines.iter().position(|line| line.starts_with("signature:"));
        let at = at.ok_or_else(|| malformed("it has no signature, so that its end is missing"))?;
        let (said, rest) = lines.split_at(at);
        let value = |name: &str| {
            let mut said = said.iter();
            let value = said.find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
            value.ok_or_else(|| Problem::Malformed(format!("it has no line '{name}: ...'")))
        };
        // A mail program may have broken the line, and added a footer.
        let signature = rest.concat().replace(' ', "");
        let signature = signature.trim_start_matches("signature:").chars();
        let signature = BASE64_STANDARD.decode(signature.take(SIGNATURE_LETTERS).collect::<String>());
        let signature = signature.ok().and_then(|it| Signature::from_slice(&it).ok());
        let signature = signature.ok_or_else(|| malformed("its signature is not whole"))?;
        let id = value("key")?;
        let key = public_keys(keys).find(|key| key_id(key) == id);
        let key = key.ok_or_else(|| Problem::UnknownKey(id.to_owned()))?;
        key.verify_strict(&signed(said), &signature).map_err(|_| Problem::Changed)?;
        let unless = |word: &str, text: &str| (text != word).then(|| text.to_owned());
        let nodes = unless(UNLIMITED, value("nodes")?).map(|nodes| nodes.parse());
        let licence = Licence {
            id: value("id")?.to_owned(),
            holder: value("holder")?.to_owned(),
            nodes: nodes.transpose().map_err(|_| malformed("its number of nodes is none"))?,
            features: value("features")?.split(", ").map(str::to_owned).collect(),
            issued: value("issued")?.to_owned(),
            expires: unless(NEVER, value("expires")?),
        };
        match &licence.expires {
            Some(day) if end_of(day).is_none() => {
                Err(Problem::Malformed(format!("it expires on '{day}', which is no day")))
            }
            _ => Ok(licence),
        }
    }

    /// Whether its last day is over.
    pub fn has_expired(&self, now: SystemTime) -> bool {
        let end = self.expires.as_deref().and_then(end_of);
        end.is_some_and(|end| now >= end)
    }

    /// The file, signed with this key.
    ///
    /// # Errors
    /// It would not come back as it is: a line break, an empty value, or a day that there is not.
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
            return Err("its last day is before the day on which it is issued".to_owned());
        }
        let mut lines = vec![TITLE.to_owned()];
        lines.extend(values.map(|(name, value)| format!("{name}: {value}")));
        let signature = key.sign(&signed(&lines)).to_bytes();
        lines.push(format!("signature: {}", BASE64_STANDARD.encode(signature)));
        let text = lines.join("\n") + "\n";
        match Licence::read_with(text.as_bytes(), &public_line(key)) {
            Ok(read) if read == *self => Ok(text),
            Ok(_) | Err(Problem::Changed) => Err("a value is empty, or has a line break or needless spaces".to_owned()),
            Err(problem) => Err(problem.to_string()),
        }
    }
}

#[cfg(test)]
mod tests;
