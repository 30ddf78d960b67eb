//! What verification finds.

use crate::merkle::ProofError;

/// A proof does not hold. A proof that cannot be had is never one of these.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Broken {
    /// A signature names a known key, and was not made with it over this text.
    #[error("the signature of {0} does not fit the checkpoint")]
    BadSignature(String),
    /// Too few keys have signed.
    #[error("{signed} of {voters} voters have signed the checkpoint, which is no majority")]
    NoMajority {
        /// Distinct keys that have signed.
        signed: usize,
        /// All voters.
        voters: usize,
    },
    /// The checkpoint is about another tree.
    #[error("the checkpoint is of {found}, not of {expected}")]
    OtherOrigin {
        /// The origin that was kept, or asked for.
        expected: String,
        /// The checkpoint's.
        found: String,
    },
    /// The tree has shrunk.
    #[error("history was rolled back: it had {before} entries, and now has {now}")]
    RolledBack {
        /// The size that was kept.
        before: u64,
        /// Today's size.
        now: u64,
    },
    /// The tree has another root at a size that was kept.
    #[error("history was rewritten: its first {size} entries are not those that were signed")]
    Rewritten {
        /// That size.
        size: u64,
    },
    /// A proof of consistency fails.
    #[error("the proof that {to} entries begin with the {from} earlier ones fails: {why}")]
    Inconsistent {
        /// The older size.
        from: u64,
        /// The newer one.
        to: u64,
        /// How it fails.
        why: ProofError,
    },
    /// A proof of inclusion fails.
    #[error("the proof that entry {leaf} is in the checkpoint fails: {why}")]
    NotIncluded {
        /// The number of the leaf.
        leaf: u64,
        /// How it fails.
        why: ProofError,
    },
    /// A receipt's leaf stands for something else than a client's write.
    #[error("the receipt's entry is no write")]
    NoWrite,
    /// A receipt's leaf is that of another write.
    #[error("the receipt's entry has revision {found}, not {expected}")]
    OtherRevision {
        /// What the receipt is said to be about.
        expected: u64,
        /// The leaf's.
        found: u64,
    },
    /// A receipt's keys and values do not have the root that its leaf has.
    #[error("the entry of revision {revision} has not written exactly these keys and values")]
    OtherWrites {
        /// The leaf's revision.
        revision: u64,
    },
}
