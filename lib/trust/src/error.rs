//! Verification errors.

use crate::merkle::ProofError;

/// The reason that a proof is invalid. A proof that is merely unavailable never causes this error.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum VerifyError {
    /// A signature names a known key, but does not verify against that key and the checkpoint.
    #[error("the signature of {0} does not match the checkpoint")]
    BadSignature(String),
    /// Too few keys have signed.
    #[error("{signed} of {voters} voters have signed the checkpoint, which is not a majority")]
    NoMajority {
        /// Number of distinct keys that signed.
        signed: usize,
        /// Total number of voters.
        voters: usize,
    },
    /// The checkpoint belongs to a different tree.
    #[error("the checkpoint is for {found}, not for {expected}")]
    OtherOrigin {
        /// The saved or requested origin.
        expected: String,
        /// The checkpoint's origin.
        found: String,
    },
    /// The tree has shrunk.
    #[error("history was rolled back: it had {before} entries, and now has {now}")]
    RolledBack {
        /// The saved size.
        before: u64,
        /// The current size.
        now: u64,
    },
    /// The tree's root at a saved size differs from the saved root.
    #[error("history was rewritten: its first {size} entries are not those that were signed")]
    Rewritten {
        /// The size at which the roots differ.
        size: u64,
    },
    /// A consistency proof is invalid.
    #[error("the consistency proof from {from} to {to} entries is invalid: {why}")]
    Inconsistent {
        /// The older size.
        from: u64,
        /// The newer size.
        to: u64,
        /// The reason that the proof is invalid.
        why: ProofError,
    },
    /// An inclusion proof is invalid.
    #[error("the inclusion proof for entry {leaf} is invalid: {why}")]
    NotIncluded {
        /// The index of the leaf.
        leaf: u64,
        /// The reason that the proof is invalid.
        why: ProofError,
    },
    /// The receipt's leaf does not record a client write.
    #[error("the receipt's entry is not a write")]
    NoWrite,
    /// The receipt's leaf records a different write.
    #[error("the receipt's entry has revision {found}, not {expected}")]
    OtherRevision {
        /// The revision that the receipt claims.
        expected: u64,
        /// The leaf's revision.
        found: u64,
    },
    /// The receipt's keys and values do not hash to the root in its leaf.
    #[error("the entry at revision {revision} did not write exactly these keys and values")]
    OtherWrites {
        /// The leaf's revision.
        revision: u64,
    },
}
