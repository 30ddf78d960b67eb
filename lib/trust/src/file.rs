//! The file format of [`Evidence`] (docs/receipts.md): the JSON of the REST API, plus a version and the fields that the
//! client adds.

use crate::evidence::{Evidence, Prefix};
use crate::hash::Hash;
use crate::keys::Keys;
use crate::leaf::Leaf;
use crate::note::Malformed;
use crate::receipt::{OwnedWrite, Receipt};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::de::{Error, IgnoredAny};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Maximum file size in bytes. It fits the largest transaction in base64.
pub const FILE_BYTES_MAX: usize = 32 << 20;
/// The format version of most files. REST API responses have no version and are read as this one.
const VERSION: u64 = 1;
/// The version of a receipt with `parts`, which a program must not ignore.
const PARTS_VERSION: u64 = 2;

/// The fields that are parsed first, to decide whether the rest of the file is supported.
#[derive(Deserialize)]
struct Header {
    version: Option<u64>,
    /// Present only in error responses of the REST API.
    remedy: Option<IgnoredAny>,
}

/// The JSON document. Unknown fields are ignored, because REST API responses may gain new ones.
#[derive(Serialize, Deserialize)]
struct Document {
    #[serde(skip_deserializing, skip_serializing_if = "Option::is_none")]
    version: Option<u64>,
    checkpoint: String,
    keys: Vec<String>,
    voters: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    anchor: Option<Anchor>,
    #[serde(skip_serializing_if = "Option::is_none")]
    revision: Option<Decimal>,
    #[serde(skip_serializing_if = "Option::is_none")]
    writes: Option<Vec<Write>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    leaf: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    data: Option<Base64<Vec<u8>>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    path: Option<Vec<Base64<Hash>>>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    others: Vec<Chain>,
    /// The receipts of the other partitions that a transaction wrote to.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    parts: Vec<Document>,
}

/// The fields that a file stores for each chain.
#[derive(Serialize, Deserialize)]
struct Chain {
    checkpoint: String,
    keys: Vec<String>,
    voters: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    anchor: Option<Anchor>,
}

#[derive(Serialize, Deserialize)]
struct Anchor {
    size: u64,
    root: Base64<Hash>,
    path: Vec<Base64<Hash>>,
}

/// A put or deletion. Users write these by hand, so unknown fields are rejected: a misspelt `value` must not become a
/// deletion.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Write {
    key: Base64<Vec<u8>>,
    value: Option<Base64<Vec<u8>>>,
}

impl Evidence {
    /// Parses the output of [`Evidence::to_file`], a checkpoint or receipt from the REST API, or a bare note, without
    /// verifying it.
    ///
    /// A byte-order mark and CRLF are accepted.
    ///
    /// # Errors
    /// Returns an error if the input is in none of these formats or has an unsupported version.
    pub fn from_file(bytes: &[u8]) -> Result<Evidence, Malformed> {
        if bytes.len() > FILE_BYTES_MAX {
            let reason = format!("the file is larger than {} MiB", FILE_BYTES_MAX >> 20);
            return Err(Malformed::new(reason));
        }
        let text = str::from_utf8(bytes).map_err(|_| Malformed::new("the file is not UTF-8 text"))?;
        let text = text.trim_start_matches('\u{feff}').trim_ascii();
        if text.is_empty() {
            return Err(Malformed::new("the file is empty"));
        }
        if text.starts_with('{') {
            return from_json(text);
        }
        let note = format!("{}\n", text.replace("\r\n", "\n")).parse();
        Ok(Evidence {
            note: note.map_err(|reason: Malformed| reason.within("the file is neither JSON nor a signed note"))?,
            keys: None,
            anchor: None,
            receipt: None,
            others: Vec::new(),
        })
    }

    /// Serialises the evidence as JSON, or as a bare note if no keys are pinned.
    pub fn to_file(&self) -> String {
        let Some(own) = Document::from_chain(self) else {
            return self.note.to_string();
        };
        let (parts, others): (Vec<_>, Vec<_>) = self.others.iter().partition(|other| other.receipt.is_some());
        let document = Document {
            version: Some(if parts.is_empty() { VERSION } else { PARTS_VERSION }),
            others: others.into_iter().filter_map(Chain::from_evidence).collect(),
            parts: parts.into_iter().filter_map(Document::from_chain).collect(),
            ..own
        };
        serde_json::to_string_pretty(&document).expect("the document is always serialisable") + "\n"
    }
}

fn from_json(text: &str) -> Result<Evidence, Malformed> {
    let json_error = |error: serde_json::Error| Malformed::new(error.to_string());
    let header: Header = serde_json::from_str(text).map_err(json_error)?;
    if header.remedy.is_some() {
        return Err(Malformed::new("the file contains an error message from a node"));
    }
    if let Some(version) = header.version.filter(|version| ![VERSION, PARTS_VERSION].contains(version)) {
        let reason = format!(
            "the file has version {version}, but this program supports only versions {VERSION} and {PARTS_VERSION}"
        );
        return Err(Malformed::new(reason));
    }
    let mut document: Document = serde_json::from_str(text).map_err(json_error)?;
    let parts = std::mem::take(&mut document.parts);
    if parts.is_empty() == (header.version == Some(PARTS_VERSION)) {
        return Err(Malformed::new(format!("a file has version {PARTS_VERSION} if and only if it has 'parts'")));
    }
    let mut evidence = document.into_evidence()?;
    for part in parts {
        if evidence.receipt.is_none() || part.leaf.is_none() || !part.parts.is_empty() {
            return Err(Malformed::new("a file with 'parts' must be a receipt, and each part a single receipt"));
        }
        evidence.others.push(part.into_evidence().map_err(|reason| reason.within("parts"))?);
    }
    Ok(evidence)
}

impl Document {
    /// Converts one chain's evidence with its receipt. Returns `None` if it pins no keys.
    fn from_chain(evidence: &Evidence) -> Option<Document> {
        let own = Chain::from_evidence(evidence)?;
        let write =
            |written: &OwnedWrite| Write { key: Base64(written.key.clone()), value: written.value.clone().map(Base64) };
        let receipt = evidence.receipt.as_ref();
        let writes = receipt.and_then(|receipt| receipt.writes.as_ref());
        Some(Document {
            version: None,
            checkpoint: own.checkpoint,
            keys: own.keys,
            voters: own.voters,
            anchor: own.anchor,
            revision: receipt.map(|receipt| Decimal(receipt.revision)),
            writes: writes.map(|writes| writes.iter().map(write).collect()),
            leaf: receipt.map(|receipt| receipt.leaf),
            data: receipt.map(|receipt| Base64(receipt.data.encode().into())),
            path: receipt.map(|receipt| encoded(&receipt.path)),
            others: Vec::new(),
            parts: Vec::new(),
        })
    }

    /// Converts everything but `parts`.
    fn into_evidence(self) -> Result<Evidence, Malformed> {
        let written = |write: Write| OwnedWrite { key: write.key.0, value: write.value.map(|value| value.0) };
        let (revision, writes) = (self.revision, self.writes);
        let receipt = match (self.leaf, self.data, self.path) {
            (Some(leaf), Some(data), Some(path)) => {
                let unknown = || Malformed::new("data: unknown leaf format");
                let data = Leaf::decode(&data.0).ok_or_else(unknown)?;
                Some(Receipt {
                    revision: revision.map_or(data.revision, |revision| revision.0),
                    writes: writes.map(|writes| writes.into_iter().map(written).collect()),
                    leaf,
                    data,
                    path: decoded(path),
                })
            }
            (None, None, None) if revision.is_none() && writes.is_none() => None,
            _ => return Err(Malformed::new("a receipt needs leaf, data and path")),
        };
        if receipt.is_some() && !self.others.is_empty() {
            return Err(Malformed::new("a receipt covers one chain and must not have an 'others' field"));
        }
        let own = Chain { checkpoint: self.checkpoint, keys: self.keys, voters: self.voters, anchor: self.anchor };
        let others =
            self.others.into_iter().map(|other| other.into_evidence().map_err(|reason| reason.within("others")));
        Ok(Evidence { receipt, others: others.collect::<Result<_, _>>()?, ..own.into_evidence()? })
    }
}

impl Chain {
    /// Converts one chain's evidence. Returns `None` if it pins no keys.
    fn from_evidence(evidence: &Evidence) -> Option<Chain> {
        let keys = evidence.keys.as_ref()?;
        Some(Chain {
            checkpoint: evidence.note.to_string(),
            keys: keys.all().iter().map(ToString::to_string).collect(),
            voters: u32::try_from(keys.voters()).unwrap_or(u32::MAX),
            anchor: evidence.anchor.as_ref().map(|anchor| Anchor {
                size: anchor.size,
                root: Base64(anchor.root),
                path: encoded(&anchor.path),
            }),
        })
    }

    fn into_evidence(self) -> Result<Evidence, Malformed> {
        let note = self.checkpoint.parse();
        let keys = Keys::parse(&self.keys, self.voters.into());
        Ok(Evidence {
            note: note.map_err(|reason: Malformed| reason.within("checkpoint"))?,
            keys: Some(keys.map_err(|reason| reason.within("keys"))?),
            anchor: self.anchor.map(|anchor| Prefix {
                size: anchor.size,
                root: anchor.root.0,
                path: decoded(anchor.path),
            }),
            receipt: None,
            others: Vec::new(),
        })
    }
}

fn encoded(path: &[Hash]) -> Vec<Base64<Hash>> {
    path.iter().copied().map(Base64).collect()
}

fn decoded(path: Vec<Base64<Hash>>) -> Vec<Hash> {
    path.into_iter().map(|hash| hash.0).collect()
}

/// A revision: written as a decimal string, and read from a string or a number, as in the REST API.
struct Decimal(u64);

impl Serialize for Decimal {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&self.0)
    }
}

impl<'de> Deserialize<'de> for Decimal {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Decimal, D::Error> {
        let value = serde_json::Value::deserialize(deserializer)?;
        let number = value.as_u64().or_else(|| value.as_str()?.parse().ok());
        let wrong = || D::Error::custom("expected an integer below 2^64");
        number.map(Decimal).ok_or_else(wrong)
    }
}

/// Bytes in standard base64.
struct Base64<T>(T);

impl<T: AsRef<[u8]>> Serialize for Base64<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&STANDARD.encode(&self.0))
    }
}

impl<'de, T: TryFrom<Vec<u8>>> Deserialize<'de> for Base64<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Base64<T>, D::Error> {
        let bytes = STANDARD.decode(String::deserialize(deserializer)?);
        let bytes = bytes.map_err(|_| D::Error::custom("expected standard base64"))?;
        let wrong_length = |_| D::Error::custom("expected a hash of 32 bytes");
        T::try_from(bytes).map(Base64).map_err(wrong_length)
    }
}
