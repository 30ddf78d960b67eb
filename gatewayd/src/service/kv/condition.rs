//! Conditions on the modification revision for single-key writes (If-Match and If-None-Match).

use super::Router;
use crate::text::display_key;
use bytes::Bytes;
use mareedb_api::{ApiError, ErrorCode};
use mareedb_ipc::wire::stable::command::{Compare, CompareOp, CompareTarget};

/// A set of versions of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Versions {
    /// Any version, provided that the key exists.
    Any,
    /// The versions with these revisions. Revision 0 stands for an absent key.
    Of(Vec<u64>),
}

impl Versions {
    /// Whether a key at this revision matches. Revision 0 stands for an absent key.
    pub fn matches(&self, revision: u64) -> bool {
        match self {
            Versions::Any => revision != 0,
            Versions::Of(revisions) => revisions.contains(&revision),
        }
    }
}

/// The precondition of a write.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Condition {
    /// The key has one of these versions.
    pub if_match: Option<Versions>,
    /// The key has none of these versions.
    pub if_none_match: Option<Versions>,
}

impl Condition {
    /// Creates a condition from the fields of an API request.
    pub(super) fn of(if_absent: bool, if_mod_revision: Option<u64>) -> Condition {
        Condition {
            if_match: if_mod_revision.map(|revision| Versions::Of(vec![revision])),
            if_none_match: if_absent.then_some(Versions::Any),
        }
    }

    /// Rejects a condition that can never hold or that lists too many revisions.
    pub(super) fn check(&self, router: &Router) -> Result<(), ApiError> {
        if self.if_match.is_some() && self.if_none_match == Some(Versions::Any) {
            return Err(ApiError::bad_request(
                "a key cannot both be absent and have a revision; specify only one condition",
            ));
        }
        // A key never returns to a revision that the client has seen, but it can become absent again.
        if let Some(Versions::Of(revisions)) = &self.if_match
            && revisions.len() > 1
            && revisions.contains(&0)
        {
            let message = "revision 0 means that the key is absent and cannot be combined with other revisions";
            return Err(ApiError::bad_request(message));
        }
        let max = router.config.limits.txn_operations_max;
        for versions in [&self.if_match, &self.if_none_match] {
            if let Some(Versions::Of(revisions)) = versions
                && revisions.len() as u64 > max
            {
                let count = revisions.len();
                let message = format!("the condition lists {count} revisions, but the limit is {max}");
                return Err(ApiError::bad_request(message)
                    .with_remedy("List fewer revisions, or raise limits.txn_operations_max."));
            }
        }
        Ok(())
    }

    /// Converts the condition to comparisons. Several If-Match revisions yield one comparison each. Those can never all
    /// hold, and are used only for the fingerprint.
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

    /// Builds the error for a failed condition.
    pub(super) fn not_met(&self, key: &[u8]) -> ApiError {
        let key = display_key(key);
        let list = |revisions: &[u64]| {
            let texts: Vec<String> = revisions.iter().map(u64::to_string).collect();
            texts.join(" or ")
        };
        let message = match (&self.if_match, &self.if_none_match) {
            (Some(Versions::Any), _) => format!("{key} does not exist"),
            (Some(Versions::Of(revisions)), _) if revisions.is_empty() => {
                format!("the condition lists no valid revision for {key}")
            }
            (Some(Versions::Of(revisions)), None) => {
                format!("the mod_revision of {key} is not {}", list(revisions))
            }
            (None, Some(Versions::Of(revisions))) => {
                format!("the mod_revision of {key} is {}", list(revisions))
            }
            (None, Some(Versions::Any)) => format!("{key} already exists"),
            _ => format!("the condition on {key} is not met"),
        };
        ApiError::new(ErrorCode::PreconditionFailed, message)
    }
}
