//! Signed notes (C2SP signed-note): a checkpoint and the nodes' signatures, in the format that transparency log tools
//! read.

use crate::checkpoint::Checkpoint;
use crate::hash::sha256;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use std::fmt;
use std::str::FromStr;

/// The algorithm identifier that precedes a public key.
const ED25519: u8 = 1;
/// The prefix of a signature line.
const DASH: &str = "\u{2014} ";
/// Maximum number of signatures accepted in a note. The specification requires support for at least 16.
pub const SIGNATURES_MAX: usize = 128;

/// An error from parsing a note, a verifier key or an evidence file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Malformed(String);

impl Malformed {
    pub(crate) fn new(reason: impl Into<String>) -> Malformed {
        Malformed(reason.into())
    }

    /// Prefixes the message with the part of the input that failed to parse.
    pub(crate) fn within(self, part: &str) -> Malformed {
        Malformed(format!("{part}: {}", self.0))
    }
}

/// Returns whether `c` is forbidden in a key name.
fn is_forbidden(c: char) -> bool {
    c.is_whitespace() || c.is_control() || c == '+'
}

fn is_name(text: &str) -> bool {
    !text.is_empty() && !text.contains(is_forbidden)
}

/// A node's public key, with the name under which it signs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VerifierKey {
    name: String,
    public_key: [u8; 32],
}

impl VerifierKey {
    /// Creates a node's key. Whitespace, `+` and control characters in the name are replaced with `_`.
    pub fn new(node: &str, public_key: [u8; 32]) -> VerifierKey {
        let name = node.replace(is_forbidden, "_");
        VerifierKey { name, public_key }
    }

    /// Returns the name used in signature lines.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the Ed25519 public key.
    pub fn public_key(&self) -> &[u8; 32] {
        &self.public_key
    }

    /// Returns the four-byte ID by which a signature refers to this key.
    fn id(&self) -> [u8; 4] {
        let name = self.name.as_bytes();
        let [a, b, c, d, ..] = sha256(&[name, b"\n", &[ED25519], &self.public_key]);
        [a, b, c, d]
    }
}

/// Formats the key as `NAME+ID+KEY`, the form that verifiers accept.
impl fmt::Display for VerifierKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let id = u32::from_be_bytes(self.id());
        let key = STANDARD.encode([&[ED25519][..], &self.public_key].concat());
        write!(f, "{}+{id:08x}+{key}", self.name)
    }
}

impl FromStr for VerifierKey {
    type Err = Malformed;

    fn from_str(text: &str) -> Result<VerifierKey, Malformed> {
        let form = || Malformed::new("a verifier key must have the form NAME+ID+KEY");
        let (name, rest) = text.split_once('+').ok_or_else(form)?;
        let (_id, key) = rest.split_once('+').ok_or_else(form)?;
        if !is_name(name) {
            return Err(form());
        }
        let bytes = STANDARD.decode(key).unwrap_or_default();
        let public_key = bytes.strip_prefix(&[ED25519]);
        let Some(public_key) = public_key.and_then(|key| key.try_into().ok()) else {
            return Err(Malformed(format!("the key of {name} is not an Ed25519 key")));
        };
        let key = VerifierKey::new(name, public_key);
        if key.to_string() != text {
            let reason = format!("the key ID of {name} does not match its name and key");
            return Err(Malformed(reason));
        }
        Ok(key)
    }
}

/// One signature line of a note.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Signature {
    name: String,
    /// The key ID followed by the signature.
    bytes: Vec<u8>,
}

impl Signature {
    fn parse(line: &str) -> Option<Signature> {
        let (name, encoded) = line.strip_prefix(DASH)?.split_once(' ')?;
        let bytes = STANDARD.decode(encoded).ok()?;
        let name = name.to_owned();
        (is_name(&name) && bytes.len() > 4).then_some(Signature { name, bytes })
    }
}

/// A checkpoint with unverified signatures.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Note {
    /// The signed checkpoint.
    pub checkpoint: Checkpoint,
    signatures: Vec<Signature>,
}

impl Note {
    /// Creates an unsigned note.
    pub fn new(checkpoint: Checkpoint) -> Note {
        let signatures = Vec::new();
        Note { checkpoint, signatures }
    }

    /// Adds a signature that [`Checkpoint::sign`] produced for `key`.
    pub fn add_signature(&mut self, key: &VerifierKey, signature: &[u8]) {
        self.signatures.push(Signature { name: key.name.clone(), bytes: [&key.id()[..], signature].concat() });
    }

    /// Returns the signatures whose name and key ID match `key`, without verifying them.
    pub(crate) fn signatures_of(&self, key: &VerifierKey) -> impl Iterator<Item = &[u8]> {
        let id = key.id();
        let named = self.signatures.iter().filter(|line| line.name == key.name);
        named.filter_map(move |line| line.bytes.strip_prefix(&id))
    }
}

/// Accepts only the canonical encoding of a [`Note`], so that the verified text is exactly the text that was read.
impl FromStr for Note {
    type Err = Malformed;

    fn from_str(note: &str) -> Result<Note, Malformed> {
        if note.contains(|c: char| c.is_control() && c != '\n') {
            return Err(Malformed::new("the note contains a control character"));
        }
        let Some((text, lines)) = note.rsplit_once("\n\n") else {
            return Err(Malformed::new("the empty line before the signatures is missing"));
        };
        let checkpoint = parse_checkpoint(text)?;
        if !lines.ends_with('\n') {
            let reason = "the note does not end with a signature and a newline";
            return Err(Malformed::new(reason));
        }
        if lines.lines().count() > SIGNATURES_MAX {
            let reason = format!("the note has more than {SIGNATURES_MAX} signatures");
            return Err(Malformed(reason));
        }
        let signatures = lines.lines().zip(1..).map(|(line, number)| {
            let reason = || format!("signature {number} does not have the form '{DASH}NAME BASE64'");
            Signature::parse(line).ok_or_else(|| Malformed(reason()))
        });
        Ok(Note { checkpoint, signatures: signatures.collect::<Result<_, _>>()? })
    }
}

/// Parses the text of a checkpoint. Extension lines are rejected, because nodes never sign any.
fn parse_checkpoint(text: &str) -> Result<Checkpoint, Malformed> {
    let lines: Vec<&str> = text.splitn(4, '\n').collect();
    let [origin, size, root] = lines[..] else {
        let reason = "the checkpoint must have three lines: origin, size, root";
        return Err(Malformed::new(reason));
    };
    if origin.is_empty() {
        return Err(Malformed::new("the origin is empty"));
    }
    let number = size.parse::<u64>().ok();
    let Some(size) = number.filter(|number| number.to_string() == size) else {
        return Err(Malformed::new("the size is not a canonical decimal number"));
    };
    let Ok(root) = STANDARD.decode(root).unwrap_or_default().try_into() else {
        return Err(Malformed::new("the root is not 32 bytes in base64"));
    };
    let origin = origin.to_owned();
    Ok(Checkpoint { origin, size, root })
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.checkpoint.text())?;
        for Signature { name, bytes } in &self.signatures {
            writeln!(f, "{DASH}{name} {}", STANDARD.encode(bytes))?;
        }
        Ok(())
    }
}
