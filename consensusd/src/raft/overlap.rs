//! Leaves out of an append the entries that its receiver has.
//!
//! A new leader does not know where its followers' logs end. openraft searches the end by sending hundreds of entries from the middle of what
//! a follower may lack. Over a narrow link those take longer than a leadership lasts, and nobody can write (LIVE-6). So this module first
//! searches it with probes: requests without entries.

use super::C;
use super::log_store::request_bytes;
use openraft::raft::AppendEntriesRequest;

/// Smaller requests are sent at once: on most links they take no longer than a probe.
const LARGE_BYTES: usize = 16 << 10;

/// Returns the request without the entries that its receiver has. `matches` sends a probe: whether the receiver's log has the entry before it;
/// `None`: there is no response.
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
    // The receiver has the first `known` entries of the request, and not the first `missing`.
    let counts = request.entries.len() + 1;
    let (mut known, mut missing) = (None, counts);
    loop {
        let first = known.map_or(0, |known: usize| known + 1);
        if first == missing {
            break;
        }
        let count = match known {
            // From the end, since most followers lack next to nothing.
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
        // The receiver reports the conflict again, and openraft searches further back.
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

    /// The entries after index 100.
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

    /// The request that is sent to a receiver whose log ends there, and the number of probes before it.
    fn sent_to(end: u64) -> (AppendEntriesRequest<C>, u32) {
        let probes = Cell::new(0);
        let matches = |probe: AppendEntriesRequest<C>| {
            probes.set(probes.get() + 1);
            assert!(probe.entries.is_empty());
            ready(Some(probe.prev_log_id.is_none_or(|at| at.index <= end)))
        };
        let sent = without_known_entries(request(1_000), matches).now_or_never();
        (sent.expect("nothing is waited for"), probes.get())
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
        assert_eq!(sent_to(99 + ENTRIES).1, 2, "it lacks the leader's first entry");
        let (sent, _) = sent_to(50);
        assert_eq!(sent.prev_log_id.map(|at| at.index), Some(100));
        assert!(sent.entries.is_empty(), "it lacks what is before");
    }

    #[test]
    fn a_small_request_or_one_whose_probes_fail_is_sent_whole() {
        let no_response = |_| ready(None);
        let sent = without_known_entries(request(1_000), no_response).now_or_never();
        assert_eq!(sent.unwrap().entries.len() as u64, ENTRIES);
        let mut short = request(0);
        short.entries.truncate(10);
        let sent = without_known_entries(short, |_| -> Ready<_> { panic!("it is short") });
        let sent = sent.now_or_never();
        assert_eq!(sent.unwrap().entries.len(), 10);
    }
}
