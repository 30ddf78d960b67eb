//! The public keys of a group's voters, and the check that a majority of them signed a note.

use crate::error::VerifyError;
use crate::note::{Malformed, Note, SIGNATURES_MAX, VerifierKey};

/// The public keys of a group's voters. There may be fewer keys than voters, because a node may not have received every
/// key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Keys {
    keys: Vec<VerifierKey>,
    voters: usize,
}

/// The difference between a set of keys and an earlier one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyChange {
    /// Keys that were added.
    pub added: Vec<VerifierKey>,
    /// Keys that were removed.
    pub removed: Vec<VerifierKey>,
    /// The new number of voters.
    pub voters: usize,
}

impl Keys {
    /// Creates a key set. `voters` is raised to at least the number of keys, so that a minority cannot pass as a
    /// majority.
    pub fn new(keys: Vec<VerifierKey>, voters: usize) -> Keys {
        let voters = voters.max(keys.len());
        Keys { keys, voters }
    }

    /// Parses verifier keys.
    ///
    /// # Errors
    /// Returns an error if a key is malformed, there are no keys, or there are too many keys or voters.
    pub fn parse(keys: &[String], voters: u64) -> Result<Keys, Malformed> {
        let voters = usize::try_from(voters).unwrap_or(usize::MAX);
        if keys.is_empty() || keys.len().max(voters) > SIGNATURES_MAX {
            let reason = format!("there must be 1 to {SIGNATURES_MAX} keys and voters");
            return Err(Malformed::new(reason));
        }
        let keys = keys.iter().map(|key| key.parse());
        Ok(Keys::new(keys.collect::<Result<_, _>>()?, voters))
    }

    /// Returns the keys in their original order.
    pub fn all(&self) -> &[VerifierKey] {
        &self.keys
    }

    /// Returns the number of voters.
    pub fn voters(&self) -> usize {
        self.voters
    }

    /// Verifies that a majority of the voters signed `note`, and returns the signers.
    ///
    /// Each key counts once, even if it signed several times or under several names. Signatures by unknown keys are
    /// ignored.
    ///
    /// # Errors
    /// Returns [`VerifyError::BadSignature`] if any signature by a known key is invalid, or [`VerifyError::NoMajority`]
    /// if there are too few signers.
    pub fn verify(&self, note: &Note) -> Result<Vec<&VerifierKey>, VerifyError> {
        let mut signers = Vec::new();
        for key in &self.keys {
            for signature in note.signatures_of(key) {
                if !note.checkpoint.is_signed_by(key.public_key(), signature) {
                    return Err(VerifyError::BadSignature(key.name().to_owned()));
                }
                add_distinct(&mut signers, key);
            }
        }
        if !self.is_majority(signers.len()) {
            let (signed, voters) = (signers.len(), self.voters);
            return Err(VerifyError::NoMajority { signed, voters });
        }
        Ok(signers)
    }

    /// Returns whether a majority of these voters may still be in `newer`, and so may still sign. A voter whose key is
    /// unknown counts as a match.
    pub fn has_majority_in(&self, newer: &Keys) -> bool {
        let mut remaining = Vec::new();
        for key in self.keys.iter().filter(|key| newer.keys.contains(key)) {
            add_distinct(&mut remaining, key);
        }
        let unknown = newer.voters - newer.keys.len();
        self.is_majority(remaining.len() + unknown)
    }

    /// Returns the change from these keys to `newer`, or `None` if the voters are the same as far as their keys are
    /// known.
    pub fn change_to(&self, newer: &Keys) -> Option<KeyChange> {
        let change = KeyChange { added: newer.without(self), removed: self.without(newer), voters: newer.voters };
        (!change.added.is_empty() || newer.voters != self.voters).then_some(change)
    }

    fn without(&self, other: &Keys) -> Vec<VerifierKey> {
        let own = self.keys.iter().filter(|key| !other.keys.contains(key));
        own.cloned().collect()
    }

    fn is_majority(&self, count: usize) -> bool {
        count > self.voters / 2
    }
}

pub(crate) fn add_distinct<'a>(keys: &mut Vec<&'a VerifierKey>, key: &'a VerifierKey) {
    if keys.iter().all(|existing| existing.public_key() != key.public_key()) {
        keys.push(key);
    }
}
