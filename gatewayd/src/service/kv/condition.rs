//! Conditions for writes of one key (If-Match, If-None-Match): revisions that its last change must have, or must not have.

use super::Router;
use crate::text::display_key;
use bytes::Bytes;
use mareedb_api::{ApiError, ErrorCode};
use mareedb_ipc::wire::lasting::command::{Compare, CompareOp, CompareTarget};

/// Versions of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Versions {
    /// Any, as long as the key exists.
    Any,
    /// Those with these revisions; 0: the key is absent.
    Of(Vec<u64>),
}

impl Versions {
    /// Whether a key at this revision matches; 0: it is absent.
    pub fn matches(&self, revision: u64) -> bool {
        match self {
            Versions::Any => revision != 0,
            Versions::Of(revisions) => revisions.contains(&revision),
        }
    }
}

/// What has to hold for a write.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Condition {
    /// The key has one of these versions.
    pub if_match: Option<Versions>,
    /// The key has none of these versions.
    pub if_none_match: Option<Versions>,
}

impl Condition {
    /// From the fields of the contract's messages.
    pub(super) fn of(if_absent: bool, if_mod_revision: Option<u64>) -> Condition {
        Condition {
            if_match: if_mod_revision.map(|revision| Versions::Of(vec![revision])),
            if_none_match: if_absent.then_some(Versions::Any),
        }
    }

    /// Refuses what can never hold, or is too long.
    pub(super) fn check(&self, router: &Router) -> Result<(), ApiError> {
        if self.if_match.is_some() && self.if_none_match == Some(Versions::Any) {
            return Err(ApiError::bad_request("a key cannot be absent and have a revision: give one condition"));
        }
        // A client that lists revisions has seen them, and none comes back; but the key can be absent again.
        if let Some(Versions::Of(revisions)) = &self.if_match
            && revisions.len() > 1
            && revisions.contains(&0)
        {
            let what = "0, an absent key, is a condition of its own: not among revisions";
            return Err(ApiError::bad_request(what));
        }
        let max = router.config.limits.txn_operations_max;
        for versions in [&self.if_match, &self.if_none_match] {
            if let Some(Versions::Of(revisions)) = versions
                && revisions.len() as u64 > max
            {
                let count = revisions.len();
                let what = format!("the condition has {count} revisions, at most {max}");
                return Err(ApiError::bad_request(what));
            }
        }
        Ok(())
    }

    /// The condition as comparisons. Of several revisions that the key may have each is compared, for the fingerprint: they never hold all
    /// at once.
    pub(super) fn compares(&self, key: &Bytes) -> Vec<Compare> {
        let compare = |target, op| Compare { key: key.clone(), target, op };
        let revision = |op| move |revision: &u64| (CompareTarget::ModRevision(*revision), op);
        let absent = |op| vec![(CompareTarget::Version(0), op)];
        let if_match = match &self.if_match {
            None => Vec::new(),
            Some(Versions::Any) => absent(CompareOp::NotEqual),
            Some(Versions::Of(revisions)) => revisions.iter().map(revision(CompareOp::Equal)).collect(),
        };
        let if_none_match = match &self.if_none_match {
            None => Vec::new(),
            Some(Versions::Any) => absent(CompareOp::Equal),
            Some(Versions::Of(revisions)) => revisions.iter().map(revision(CompareOp::NotEqual)).collect(),
        };
        if_match.into_iter().chain(if_none_match).map(|(target, op)| compare(target, op)).collect()
    }

    /// The error when the condition does not hold.
    pub(super) fn not_met(&self, key: &[u8]) -> ApiError {
        let key = display_key(key);
        let list = |revisions: &[u64]| {
            let texts: Vec<String> = revisions.iter().map(u64::to_string).collect();
            texts.join(" or ")
        };
        let what = match (&self.if_match, &self.if_none_match) {
            (Some(Versions::Any), _) => format!("{key} does not exist"),
            (Some(Versions::Of(revisions)), _) if revisions.is_empty() => {
                format!("the condition names no revision that {key} could have")
            }
            (Some(Versions::Of(revisions)), None) => {
                format!("the mod_revision of {key} is not {}", list(revisions))
            }
            (None, Some(Versions::Of(revisions))) => {
                format!("the mod_revision of {key} is {}", list(revisions))
            }
            (None, Some(Versions::Any)) => format!("{key} is not absent"),
            _ => format!("the condition on {key} does not hold"),
        };
        ApiError::new(ErrorCode::PreconditionFailed, what)
    }
}
