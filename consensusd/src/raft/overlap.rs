//! Removes the entries that the follower already has from an `AppendEntries` request.
//!
//! A new leader does not know where its followers' logs end. openraft searches for the end by sending hundreds of
//! entries from the middle of the range that may be missing. Over a slow link, this takes longer than the leader stays
//! in office, and no write can commit (LIVE-6). This module therefore finds the end first, using probes: requests
//! without entries.

use super::C;
use super::log_store::request_bytes;
use openraft::raft::AppendEntriesRequest;

/// Requests up to this size are sent without probing, because on most links they take no longer than a probe.
const LARGE_BYTES: usize = 16 << 10;

/// Returns `request` without the entries that the follower already has.
///
/// `matches` sends a probe and returns whether the follower's log contains the probe's previous entry, or `None` if
/// there is no response.
pub(super) async fn without_known_entries<F: Future<Output = Option<bool>>>(
    mut request: AppendEntriesRequest<C>,
    matches: impl Fn(AppendEntriesRequest<C>) -> F,
) -> AppendEntriesRequest<C> {
    if request_bytes(&request.entries) <= LARGE_BYTES {
        return request;
    }
    let probe = |request: &AppendEntriesRequest<C>, count: usize| AppendEntriesRequest {
        vote: request.vote,
        prev_log_id: match count {
            0 => request.prev_log_id,
            count => Some(request.entries[count - 1].log_id),
        },
        entries: Vec::new(),
        leader_commit: None,
    };
    // Invariant: the follower has the first `known` entries of the request, but not all of the first `missing`.
    let counts = request.entries.len() + 1;
    let (mut known, mut missing) = (None, counts);
    loop {
        let first = known.map_or(0, |known: usize| known + 1);
        if first == missing {
            break;
        }
        let count = match known {
            // Search backwards from the end, because most followers are almost up to date.
            None => missing.saturating_sub((counts - missing).max(1)),
            Some(_) => usize::midpoint(first, missing),
        };
        match matches(probe(&request, count)).await {
            Some(true) => known = Some(count),
            Some(false) => missing = count,
            None => return request,
        }
    }
    match known {
        Some(known) => {
            request.prev_log_id = probe(&request, known).prev_log_id;
            request.entries.drain(..known);
        }
        // The follower will report the conflict again, and openraft then searches further back.
        None => request.entries.clear(),
    }
    request
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::Payload;
    use crate::raft::convert::log_id;
    use bytes::Bytes;
    use futures::FutureExt;
    use mareedb_ipc::wire::LogPosition;
    use openraft::EntryPayload;
    use openraft::alias::VoteOf;
    use std::cell::Cell;
    use std::future::{Ready, ready};

    const ENTRIES: u64 = 300;

    /// Returns a request with the entries after index 100.
    fn request(bytes: usize) -> AppendEntriesRequest<C> {
        let at = |index| log_id(LogPosition { term: 1, index });
        let entry = |index| openraft::Entry {
            log_id: at(index),
            payload: EntryPayload::Normal(Payload(Bytes::from(vec![7; bytes]))),
        };
        AppendEntriesRequest {
            vote: VoteOf::<C>::new_committed(2, 1),
            prev_log_id: Some(at(100)),
            entries: (101..=100 + ENTRIES).map(entry).collect(),
            leader_commit: Some(at(100)),
        }
    }

    /// Returns the request that is sent to a follower whose log ends at `end`, and the number of probes needed.
    fn sent_to(end: u64) -> (AppendEntriesRequest<C>, u32) {
        let probes = Cell::new(0);
        let matches = |probe: AppendEntriesRequest<C>| {
            probes.set(probes.get() + 1);
            assert!(probe.entries.is_empty());
            ready(Some(probe.prev_log_id.is_none_or(|at| at.index <= end)))
        };
        let sent = without_known_entries(request(1_000), matches).now_or_never();
        (sent.expect("the future should be ready"), probes.get())
    }

    /// LIVE-6
    #[test]
    fn only_missing_entries_are_sent() {
        for end in 100..=100 + ENTRIES {
            let (sent, probes) = sent_to(end);
            assert_eq!(sent.prev_log_id.map(|at| at.index), Some(end));
            let first = sent.entries.first().map(|entry| entry.log_id.index);
            assert_eq!(first, (end < 100 + ENTRIES).then_some(end + 1));
            assert_eq!(sent.entries.len() as u64, 100 + ENTRIES - end);
            assert!(probes <= 18, "{probes} probes");
        }
        assert_eq!(sent_to(100 + ENTRIES).1, 1);
        assert_eq!(sent_to(99 + ENTRIES).1, 2, "the follower is missing only the leader's first entry");
        let (sent, _) = sent_to(50);
        assert_eq!(sent.prev_log_id.map(|at| at.index), Some(100));
        assert!(sent.entries.is_empty(), "the follower is missing the preceding entries");
    }

    #[test]
    fn a_small_request_or_one_whose_probes_fail_is_sent_whole() {
        let no_response = |_| ready(None);
        let sent = without_known_entries(request(1_000), no_response).now_or_never();
        assert_eq!(sent.unwrap().entries.len() as u64, ENTRIES);
        let mut short = request(0);
        short.entries.truncate(10);
        let sent = without_known_entries(short, |_| -> Ready<_> { panic!("a small request should not be probed") });
        let sent = sent.now_or_never();
        assert_eq!(sent.unwrap().entries.len(), 10);
    }
}
