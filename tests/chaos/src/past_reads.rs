//! Checks that a native read of a past revision fails with `REVISION_COMPACTED` only if the history may have expired.

use crate::checks::Finding;
use crate::cluster::HISTORY;
use crate::programs::TOLERANCE;
use mareedb_api::ErrorCode;
use mareedb_history::{Call, History, Outcome};
use std::time::Duration;

/// Returns a finding for the first read of each register that was rejected too early. A client reads only revisions at
/// which the register was written, and none of these is older than its first operation.
pub(crate) fn check(history: &History) -> Vec<Finding> {
    let too_early = history.by_object().into_values().filter_map(|operations| {
        let first_ns = operations.first()?.start_ns;
        operations.into_iter().find(|operation| {
            let age = Duration::from_nanos(operation.end_ns.unwrap_or(u64::MAX).saturating_sub(first_ns));
            matches!(operation.call, Call::Get { .. })
                && matches!(&operation.outcome, Outcome::Failed(code) if code == ErrorCode::RevisionCompacted.as_str())
                && age + TOLERANCE < HISTORY
        })
    });
    too_early
        .map(|it| Finding::new("HISTORY", format!("a recent revision was reported as compacted: {it:?}")))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use mareedb_history::{Consistency, Operation};

    #[test]
    fn a_read_is_compacted_only_once_the_history_may_have_expired() {
        let findings = |after_s: u64, code: ErrorCode| {
            let read = |process, at_ns, code: ErrorCode| Operation {
                process,
                node: "node1".into(),
                start_ns: at_ns,
                end_ns: Some(at_ns + 1),
                call: Call::Get { key: "k".into(), consistency: Consistency::At(5) },
                outcome: Outcome::Failed(code.as_str().into()),
            };
            let reads = vec![read(0, 0, ErrorCode::NoQuorum), read(1, after_s * 1_000_000_000, code)];
            check(&History::new(reads).unwrap()).len()
        };
        assert_eq!(findings(2, ErrorCode::RevisionCompacted), 1);
        assert_eq!(findings(14, ErrorCode::RevisionCompacted), 0);
        assert_eq!(findings(2, ErrorCode::NotReady), 0);
    }
}
