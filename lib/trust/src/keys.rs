//! The keys of a group's voters, and whether a majority of them has signed.

use crate::broken::Broken;
use crate::note::{Malformed, Note, SIGNATURES_MAX, VerifierKey};

/// The keys of a group's voters. There may be fewer keys than voters: a node cannot name a key that it has not heard of.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Keys {
    keys: Vec<VerifierKey>,
    voters: usize,
}

/// How one set of keys differs from an earlier one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyChange {
    /// Keys that are new.
    pub added: Vec<VerifierKey>,
    /// Keys that are gone.
    pub removed: Vec<VerifierKey>,
    /// The number of voters now.
    pub voters: usize,
}

impl Keys {
    /// `voters` is not believed below the number of keys: it would make a minority a majority.
    pub fn new(keys: Vec<VerifierKey>, voters: usize) -> Keys {
        let voters = voters.max(keys.len());
        Keys { keys, voters }
    }

    /// Reads verifier keys.
    ///
    /// # Errors
    /// One is malformed, or there are none or too many.
    pub fn parse(keys: &[String], voters: u64) -> Result<Keys, Malformed> {
        let voters = usize::try_from(voters).unwrap_or(usize::MAX);
        if keys.is_empty() || keys.len().max(voters) > SIGNATURES_MAX {
            let why = format!("there must be 1 to {SIGNATURES_MAX} keys and voters");
            return Err(Malformed::new(why));
        }
        let keys = keys.iter().map(|key| key.parse());
        Ok(Keys::new(keys.collect::<Result<_, _>>()?, voters))
    }

    /// The keys, as they were given.
    pub fn all(&self) -> &[VerifierKey] {
        &self.keys
    }

    /// The number of voters.
    pub fn voters(&self) -> usize {
        self.voters
    }

    /// Verifies that a majority of the voters has signed, and returns who has.
    ///
    /// A key counts once, however often and under whatever names it has signed. Signatures of other keys are ignored.
    ///
    /// # Errors
    /// [`Broken::BadSignature`] if even one signature of these keys is wrong, else [`Broken::NoMajority`].
    pub fn verify(&self, note: &Note) -> Result<Vec<&VerifierKey>, Broken> {
        let mut signers = Vec::new();
        for key in &self.keys {
            for signature in note.signatures_of(key) {
                if !note.checkpoint.is_signed_by(key.public_key(), signature) {
                    return Err(Broken::BadSignature(key.name().to_owned()));
                }
                add_distinct(&mut signers, key);
            }
        }
        if !self.is_majority(signers.len()) {
            let (signed, voters) = (signers.len(), self.voters);
            return Err(Broken::NoMajority { signed, voters });
        }
        Ok(signers)
    }

    /// Whether a majority of these voters can be among the `newer` ones, and so may still sign. A key that is not known can be any.
    pub fn has_majority_in(&self, newer: &Keys) -> bool {
        let mut staying = Vec::new();
        for key in self.keys.iter().filter(|key| newer.keys.contains(key)) {
            add_distinct(&mut staying, key);
        }
        let unknown = newer.voters - newer.keys.len();
        self.is_majority(staying.len() + unknown)
    }

    /// `None`: the voters are the same, as far as `newer` knows their keys.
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
    if keys.iter().all(|has| has.public_key() != key.public_key()) {
        keys.push(key);
    }
}
