//! Signed notes (C2SP signed-note): a checkpoint with the signatures of nodes, as tools of transparency logs read it.

use crate::checkpoint::Checkpoint;
use crate::hash::sha256;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use std::fmt;
use std::str::FromStr;

/// The algorithm's byte before a public key.
const ED25519: u8 = 1;
/// Begins the line of a signature.
const DASH: &str = "\u{2014} ";
/// The most signatures of a note that is read. The specification asks for 16 at least.
pub const SIGNATURES_MAX: usize = 128;

/// Why a text is no note, no verifier key, or no file of a client.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Malformed(String);

impl Malformed {
    pub(crate) fn new(why: impl Into<String>) -> Malformed {
        Malformed(why.into())
    }

    /// Says which part of something larger is meant.
    pub(crate) fn within(self, part: &str) -> Malformed {
        Malformed(format!("{part}: {}", self.0))
    }
}

/// Whether a key's name may not have this character.
fn is_barred(c: char) -> bool {
    c.is_whitespace() || c.is_control() || c == '+'
}

fn is_name(text: &str) -> bool {
    !text.is_empty() && !text.contains(is_barred)
}

/// A node's public key, with the name under which it signs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VerifierKey {
    name: String,
    public_key: [u8; 32],
}

impl VerifierKey {
    /// The key of a node. What a key's name may not have (spaces, `+`, control characters) becomes `_`.
    pub fn new(node: &str, public_key: [u8; 32]) -> VerifierKey {
        let name = node.replace(is_barred, "_");
        VerifierKey { name, public_key }
    }

    /// The name under which it signs.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The Ed25519 key.
    pub fn public_key(&self) -> &[u8; 32] {
        &self.public_key
    }

    /// The four bytes by which a signature names its key.
    fn id(&self) -> [u8; 4] {
        let name = self.name.as_bytes();
        let [a, b, c, d, ..] = sha256(&[name, b"\n", &[ED25519], &self.public_key]);
        [a, b, c, d]
    }
}

/// `NAME+ID+KEY`, as verifiers take it.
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
        let form = || Malformed::new("a verifier key has the form NAME+ID+KEY");
        let (name, rest) = text.split_once('+').ok_or_else(form)?;
        let (_id, key) = rest.split_once('+').ok_or_else(form)?;
        if !is_name(name) {
            return Err(form());
        }
        let bytes = STANDARD.decode(key).unwrap_or_default();
        let public_key = bytes.strip_prefix(&[ED25519]);
        let Some(public_key) = public_key.and_then(|key| key.try_into().ok()) else {
            return Err(Malformed(format!("the key of {name} is no Ed25519 key")));
        };
        let key = VerifierKey::new(name, public_key);
        if key.to_string() != text {
            let why = format!("the id of {name} does not fit its name and key");
            return Err(Malformed(why));
        }
        Ok(key)
    }
}

/// One line of signature.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Signature {
    name: String,
    /// The key's id, then the signature.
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

/// A checkpoint with signatures, which nobody has verified yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Note {
    /// What is signed.
    pub checkpoint: Checkpoint,
    signatures: Vec<Signature>,
}

impl Note {
    /// A note without a signature.
    pub fn new(checkpoint: Checkpoint) -> Note {
        let signatures = Vec::new();
        Note { checkpoint, signatures }
    }

    /// Adds what [`Checkpoint::sign`] gave for this key.
    pub fn add_signature(&mut self, key: &VerifierKey, signature: &[u8]) {
        self.signatures.push(Signature { name: key.name.clone(), bytes: [&key.id()[..], signature].concat() });
    }

    /// The signatures that claim to be by this key: they have its name and its id.
    pub(crate) fn signatures_of(&self, key: &VerifierKey) -> impl Iterator<Item = &[u8]> {
        let id = key.id();
        let named = self.signatures.iter().filter(|line| line.name == key.name);
        named.filter_map(move |line| line.bytes.strip_prefix(&id))
    }
}

/// Takes only what [`Note`] would write the same way. So the text that is verified is the text that was read.
impl FromStr for Note {
    type Err = Malformed;

    fn from_str(note: &str) -> Result<Note, Malformed> {
        if note.contains(|c: char| c.is_control() && c != '\n') {
            return Err(Malformed::new("it has a control character"));
        }
        let Some((text, lines)) = note.rsplit_once("\n\n") else {
            return Err(Malformed::new("it lacks the empty line before signatures"));
        };
        let checkpoint = parse_checkpoint(text)?;
        if !lines.ends_with('\n') {
            let why = "it does not end with a signature and a line end";
            return Err(Malformed::new(why));
        }
        if lines.lines().count() > SIGNATURES_MAX {
            let why = format!("it has more than {SIGNATURES_MAX} signatures");
            return Err(Malformed(why));
        }
        let signatures = lines.lines().zip(1..).map(|(line, number)| {
            let why = || format!("signature {number} does not have the form '{DASH}NAME BASE64'");
            Signature::parse(line).ok_or_else(|| Malformed(why()))
        });
        Ok(Note { checkpoint, signatures: signatures.collect::<Result<_, _>>()? })
    }
}

/// Extension lines are refused: nodes sign none.
fn parse_checkpoint(text: &str) -> Result<Checkpoint, Malformed> {
    let lines: Vec<&str> = text.splitn(4, '\n').collect();
    let [origin, size, root] = lines[..] else {
        let why = "its text is not three lines: origin, size, root";
        return Err(Malformed::new(why));
    };
    if origin.is_empty() {
        return Err(Malformed::new("its origin is empty"));
    }
    let number = size.parse::<u64>().ok();
    let Some(size) = number.filter(|number| number.to_string() == size) else {
        return Err(Malformed::new("its size is no plain decimal number"));
    };
    let Ok(root) = STANDARD.decode(root).unwrap_or_default().try_into() else {
        return Err(Malformed::new("its root is not 32 bytes in base64"));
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
