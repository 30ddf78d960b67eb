//! RFC 6962 tree hashing: SHA-256 with different prefixes for leaves and interior nodes.

use ring::digest::{Context, Digest, SHA256, digest};

/// A SHA-256 hash.
pub type Hash = [u8; 32];

/// The root of the empty tree, which is the hash of the empty string.
pub const EMPTY: Hash = *b"\xe3\xb0\xc4\x42\x98\xfc\x1c\x14\x9a\xfb\xf4\xc8\x99\x6f\xb9\x24\x27\xae\x41\xe4\x64\x9b\x93\x4c\xa4\x95\x99\x1b\x78\x52\xb8\x55";

pub(crate) const LEAF_PREFIX: u8 = 0;
const NODE_PREFIX: u8 = 1;

fn bytes(digest: &Digest) -> Hash {
    digest.as_ref().try_into().expect("SHA-256 has 32 bytes")
}

/// Returns the SHA-256 of the concatenated `parts`.
pub fn sha256(parts: &[&[u8]]) -> Hash {
    if let [whole] = parts {
        return bytes(&digest(&SHA256, whole));
    }
    let mut context = Context::new(&SHA256);
    for part in parts {
        context.update(part);
    }
    bytes(&context.finish())
}

/// Returns the hash of a leaf that contains `data`.
pub fn leaf_hash(data: &[u8]) -> Hash {
    sha256(&[&[LEAF_PREFIX], data])
}

/// Returns the hash of an interior node with the given children.
pub fn node_hash(left: &Hash, right: &Hash) -> Hash {
    let mut joined = [NODE_PREFIX; 65];
    joined[1..33].copy_from_slice(left);
    joined[33..].copy_from_slice(right);
    bytes(&digest(&SHA256, &joined))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_are_hashed_as_one_text() {
        assert_eq!(sha256(&[]), EMPTY);
        assert_eq!(sha256(&[b"ab", b"", b"c"]), sha256(&[b"abc"]));
        assert_eq!(leaf_hash(b"abc"), sha256(&[b"\0abc"]));
    }
}
