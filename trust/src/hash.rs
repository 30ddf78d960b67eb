//! The hashes of an RFC 6962 tree: SHA-256, with one prefix for leaves and another one for nodes.

use ring::digest::{Context, Digest, SHA256, digest};

/// A SHA-256 hash.
pub type Hash = [u8; 32];

/// The root of a tree without leaves: the hash of no bytes.
pub const EMPTY: Hash = *b"\xe3\xb0\xc4\x42\x98\xfc\x1c\x14\x9a\xfb\xf4\xc8\x99\x6f\xb9\x24\x27\xae\x41\xe4\x64\x9b\x93\x4c\xa4\x95\x99\x1b\x78\x52\xb8\x55";

const LEAF_PREFIX: u8 = 0;
const NODE_PREFIX: u8 = 1;

fn bytes(digest: &Digest) -> Hash {
    digest.as_ref().try_into().expect("SHA-256 has 32 bytes")
}

/// SHA-256 of these parts, one after the other.
pub fn sha256(parts: &[&[u8]]) -> Hash {
    prefixed(&[], parts)
}

fn prefixed(prefix: &[u8], parts: &[&[u8]]) -> Hash {
    /// Hashing so few bytes in one piece is quicker than part by part.
    const SHORT: usize = 512;
    let all = || std::iter::once(prefix).chain(parts.iter().copied());
    if all().map(<[u8]>::len).sum::<usize>() <= SHORT {
        let (mut joined, mut end) = ([0; SHORT], 0);
        for part in all() {
            joined[end..end + part.len()].copy_from_slice(part);
            end += part.len();
        }
        return bytes(&digest(&SHA256, &joined[..end]));
    }
    let mut context = Context::new(&SHA256);
    all().for_each(|part| context.update(part));
    bytes(&context.finish())
}

/// The hash of a leaf whose data is these parts, one after the other.
pub fn leaf_hash(parts: &[&[u8]]) -> Hash {
    prefixed(&[LEAF_PREFIX], parts)
}

/// The hash of a node with these children.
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
    fn parts_are_hashed_as_one_text_however_long() {
        assert_eq!(sha256(&[]), EMPTY);
        for len in [0, 510, 511, 512, 2000] {
            let text = vec![7; len];
            let (first, second) = text.split_at(len / 3);
            let whole = [&[LEAF_PREFIX][..], &text].concat();
            assert_eq!(leaf_hash(&[first, second]), bytes(&digest(&SHA256, &whole)));
        }
    }
}
