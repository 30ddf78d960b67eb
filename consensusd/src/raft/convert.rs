//! Conversions from openraft's types (`from_...`) and to them (`to_...`). Only the types in [`crate::messages::raft`]
//! are sent and stored.

use super::{C, Payload};
use crate::messages::raft::{
    AppendError, AppendRequest, AppendResponse, AppendResult, Body, Entry, Membership, TransferError, VoteRequest,
    VoteResponse,
};
use bytes::Bytes;
use mareedb_ipc::wire::stable::log::{EntryBody, LogEntry, SnapshotMeta};
use mareedb_ipc::wire::{self, LogPosition, ReplicaId, Vote};
use openraft::EntryPayload;
use openraft::alias::{EntryOf, LogIdOf, SnapshotMetaOf, StoredMembershipOf, VoteOf};
use openraft::raft::{AppendEntriesRequest, TransferLeaderError, TransferLeaderResponse};
use openraft::vote::RaftVote;
use std::collections::BTreeSet;
use std::io;

pub(super) type OpenAppendResult = openraft::raft::AppendResult<C>;
pub(super) type OpenAppendError = openraft::raft::AppendError<C>;
type OpenMembership = openraft::Membership<u64, crate::messages::raft::ReplicaLocation>;

pub(super) fn position(id: &LogIdOf<C>) -> LogPosition {
    LogPosition { term: id.leader_id.term, index: id.index }
}

pub(super) fn log_id(position: LogPosition) -> LogIdOf<C> {
    LogIdOf::<C>::new_term_index(position.term, position.index)
}

pub(super) fn from_vote(vote: &VoteOf<C>) -> Vote {
    let leader = RaftVote::leader_id(vote);
    Vote { term: leader.term, voted_for: Some(ReplicaId(leader.voted_for)), committed: RaftVote::is_committed(vote) }
}

/// Converts a vote. Fails if it has no candidate, which openraft cannot represent.
pub(super) fn to_vote(vote: &Vote) -> io::Result<VoteOf<C>> {
    let Some(ReplicaId(candidate)) = vote.voted_for else {
        return Err(io::Error::other("the vote has no candidate"));
    };
    Ok(if vote.committed {
        VoteOf::<C>::new_committed(vote.term, candidate)
    } else {
        VoteOf::<C>::new(vote.term, candidate)
    })
}

pub(super) fn from_membership(membership: &OpenMembership) -> Membership {
    let replicas = |voters: &BTreeSet<u64>| voters.iter().copied().map(ReplicaId).collect();
    Membership {
        voters: membership.get_joint_config().iter().map(replicas).collect(),
        locations: membership.nodes().map(|(replica, location)| (ReplicaId(*replica), location.clone())).collect(),
    }
}

/// Converts a membership. Fails if a voter has no node or a configuration has no voters.
pub(super) fn to_membership(membership: Membership) -> io::Result<OpenMembership> {
    if membership.voters.iter().any(BTreeSet::is_empty) {
        return Err(io::Error::other("a configuration has no voters"));
    }
    let ids = |voters: BTreeSet<ReplicaId>| voters.into_iter().map(|replica| replica.0).collect();
    let voters = membership.voters.into_iter().map(ids).collect();
    let locations = membership.locations.into_iter();
    let locations: std::collections::BTreeMap<u64, _> =
        locations.map(|(replica, location)| (replica.0, location)).collect();
    OpenMembership::new(voters, locations).map_err(io::Error::other)
}

pub(super) fn encode_membership(membership: &OpenMembership) -> Bytes {
    wire::encode(&from_membership(membership)).into()
}

fn decode_membership(bytes: &[u8]) -> io::Result<OpenMembership> {
    to_membership(wire::decode(bytes).map_err(io::Error::other)?)
}

pub(super) fn from_entry(entry: &EntryOf<C>) -> LogEntry {
    let body = match &entry.payload {
        EntryPayload::Blank => EntryBody::Blank,
        EntryPayload::Normal(payload) => EntryBody::Normal(payload.0.clone()),
        EntryPayload::Membership(membership) => EntryBody::Membership(encode_membership(membership)),
    };
    LogEntry { position: position(&entry.log_id), body }
}

pub(super) fn to_entry(entry: LogEntry) -> io::Result<EntryOf<C>> {
    let payload = match entry.body {
        EntryBody::Blank => EntryPayload::Blank,
        EntryBody::Normal(bytes) => EntryPayload::Normal(Payload(bytes)),
        EntryBody::Membership(bytes) => EntryPayload::Membership(decode_membership(&bytes)?),
        EntryBody::Block(_) => return Err(io::Error::other("the log was written in BFT mode")),
    };
    Ok(openraft::Entry { log_id: log_id(entry.position), payload })
}

pub(super) fn to_snapshot_meta(meta: &SnapshotMeta) -> io::Result<SnapshotMetaOf<C>> {
    let last_membership = match &meta.membership {
        None => StoredMembershipOf::<C>::default(),
        Some((at, bytes)) => StoredMembershipOf::<C>::new(Some(log_id(*at)), decode_membership(bytes)?),
    };
    Ok(SnapshotMetaOf::<C> { last_log_id: meta.last_applied.map(log_id), last_membership })
}

pub(super) fn from_snapshot_meta(meta: &SnapshotMetaOf<C>) -> SnapshotMeta {
    let stored = &meta.last_membership;
    let encoded = |at| (position(at), encode_membership(stored.membership()));
    SnapshotMeta {
        last_applied: meta.last_log_id.as_ref().map(position),
        membership: stored.log_id().as_ref().map(encoded),
    }
}

pub(super) fn from_append(request: AppendEntriesRequest<C>) -> AppendRequest {
    let entry = |entry: EntryOf<C>| Entry {
        position: position(&entry.log_id),
        body: match entry.payload {
            EntryPayload::Blank => Body::Blank,
            EntryPayload::Normal(payload) => Body::Command(payload.0),
            EntryPayload::Membership(membership) => Body::Membership(from_membership(&membership)),
        },
    };
    AppendRequest {
        vote: from_vote(&request.vote),
        previous: request.prev_log_id.as_ref().map(position),
        entries: request.entries.into_iter().map(entry).collect(),
        committed: request.leader_commit.as_ref().map(position),
    }
}

pub(super) fn to_append(request: AppendRequest) -> io::Result<AppendEntriesRequest<C>> {
    let entry = |entry: Entry| {
        let payload = match entry.body {
            Body::Blank => EntryPayload::Blank,
            Body::Command(bytes) => EntryPayload::Normal(Payload(bytes)),
            Body::Membership(membership) => EntryPayload::Membership(to_membership(membership)?),
        };
        let log_id = log_id(entry.position);
        Ok(openraft::Entry { log_id, payload })
    };
    Ok(AppendEntriesRequest {
        vote: to_vote(&request.vote)?,
        prev_log_id: request.previous.map(log_id),
        entries: request.entries.into_iter().map(entry).collect::<io::Result<_>>()?,
        leader_commit: request.committed.map(log_id),
    })
}

pub(super) fn from_append_response(result: OpenAppendResult) -> AppendResponse {
    match result {
        Ok(_) => AppendResponse::Success,
        Err(OpenAppendError::Conflict { .. }) => AppendResponse::Conflict,
        Err(OpenAppendError::HigherVote(vote)) => AppendResponse::HigherVote(from_vote(&vote)),
    }
}

/// Converts the response to a request that follows the entry `before` and ends with the entry `last`.
pub(super) fn to_append_response(
    response: &AppendResponse,
    before: Option<LogIdOf<C>>,
    last: Option<LogIdOf<C>>,
) -> io::Result<OpenAppendResult> {
    Ok(match response {
        AppendResponse::Success => Ok(last.or(before)),
        AppendResponse::PartialSuccess(matched) => Ok(matched.map(log_id)),
        AppendResponse::Conflict => {
            let log_id =
                before.ok_or_else(|| io::Error::other("a request without a previous entry cannot conflict"))?;
            Err(OpenAppendError::Conflict { log_id, hint: None })
        }
        AppendResponse::HigherVote(vote) => Err(OpenAppendError::HigherVote(to_vote(vote)?)),
    })
}

pub(super) fn from_append_result(result: OpenAppendResult) -> AppendResult {
    match result {
        Ok(last) => Ok(last.as_ref().map(position)),
        Err(OpenAppendError::Conflict { log_id, .. }) => Err(AppendError::Conflict(position(&log_id))),
        Err(OpenAppendError::HigherVote(vote)) => Err(AppendError::HigherVote(from_vote(&vote))),
    }
}

pub(super) fn to_append_result(result: &AppendResult) -> io::Result<OpenAppendResult> {
    Ok(match result {
        Ok(last) => Ok(last.map(log_id)),
        Err(AppendError::Conflict(at)) => Err(OpenAppendError::Conflict { log_id: log_id(*at), hint: None }),
        Err(AppendError::HigherVote(vote)) => Err(OpenAppendError::HigherVote(to_vote(vote)?)),
    })
}

pub(super) fn from_vote_request(request: &openraft::raft::VoteRequest<C>) -> VoteRequest {
    VoteRequest {
        vote: from_vote(&request.vote),
        last: request.last_log_id.as_ref().map(position),
        ignore_lease: request.leadership_transfer_from.is_some(),
    }
}

/// Converts a vote request without its `ignore_lease`, which depends on the receiver's vote.
pub(super) fn to_vote_request(request: &VoteRequest) -> io::Result<openraft::raft::VoteRequest<C>> {
    Ok(openraft::raft::VoteRequest::new(to_vote(&request.vote)?, request.last.map(log_id)))
}

pub(super) fn from_vote_response(response: &openraft::raft::VoteResponse<C>) -> VoteResponse {
    VoteResponse {
        vote: from_vote(&response.vote),
        granted: response.vote_granted,
        last: response.last_log_id.as_ref().map(position),
    }
}

pub(super) fn to_vote_response(response: &VoteResponse) -> io::Result<openraft::raft::VoteResponse<C>> {
    let last = response.last.map(log_id);
    let vote = to_vote(&response.vote)?;
    Ok(openraft::raft::VoteResponse::new(vote, last, response.granted))
}

pub(super) fn from_transfer_response(response: TransferLeaderResponse<C>) -> Result<(), TransferError> {
    response.map_err(|error| match error {
        TransferLeaderError::VoteChanged { expected, actual } => {
            TransferError::VoteChanged { expected: from_vote(&expected), actual: from_vote(&actual) }
        }
        TransferLeaderError::LogNotFlushed { expected, actual } => TransferError::LogNotFlushed {
            expected: expected.as_ref().map(position),
            actual: actual.as_ref().map(position),
        },
    })
}

pub(super) fn to_transfer_response(response: &Result<(), TransferError>) -> io::Result<TransferLeaderResponse<C>> {
    let Err(error) = response else {
        return Ok(Ok(()));
    };
    Ok(Err(match error {
        TransferError::VoteChanged { expected, actual } => {
            TransferLeaderError::VoteChanged { expected: to_vote(expected)?, actual: to_vote(actual)? }
        }
        TransferError::LogNotFlushed { expected, actual } => {
            TransferLeaderError::LogNotFlushed { expected: expected.map(log_id), actual: actual.map(log_id) }
        }
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::messages::raft::ReplicaLocation;
    use mareedb_ipc::wire::{NodeId, encode};
    use std::collections::BTreeMap;

    const AT: LogPosition = LogPosition { term: 2, index: 9 };

    fn vote(committed: bool) -> Vote {
        Vote { term: 300, voted_for: Some(ReplicaId(1 << 32 | 7)), committed }
    }

    fn membership() -> Membership {
        let location = |node| ReplicaLocation {
            node: NodeId(node),
            name: format!("node{node}"),
            addr: "127.0.0.1:7001".into(),
            rest_addr: "127.0.0.1:8080".into(),
        };
        Membership {
            voters: vec![BTreeSet::from([ReplicaId(1), ReplicaId(300)])],
            locations: BTreeMap::from([1, 2, 300].map(|node| (ReplicaId(node), location(node)))),
        }
    }

    fn append() -> AppendRequest {
        let entry = |body| Entry { position: AT, body };
        AppendRequest {
            vote: vote(true),
            previous: Some(AT),
            entries: vec![
                entry(Body::Blank),
                entry(Body::Command(Bytes::from_static(b"x"))),
                entry(Body::Membership(membership())),
            ],
            committed: None,
        }
    }

    #[test]
    fn conversions_are_lossless() {
        let request = append();
        assert_eq!(from_append(to_append(request.clone()).unwrap()), request);
        for entry in to_append(request).unwrap().entries {
            assert_eq!(to_entry(from_entry(&entry)).unwrap(), entry);
        }
        let meta = SnapshotMeta { last_applied: Some(AT), membership: Some((AT, encode(&membership()).into())) };
        assert_eq!(from_snapshot_meta(&to_snapshot_meta(&meta).unwrap()), meta);
        let vote = vote(false);
        assert_eq!(from_vote(&to_vote(&vote).unwrap()), vote);
        for result in [Ok(Some(AT)), Err(AppendError::Conflict(AT)), Err(AppendError::HigherVote(vote))] {
            assert_eq!(from_append_result(to_append_result(&result).unwrap()), result);
        }
        for response in [AppendResponse::Success, AppendResponse::Conflict, AppendResponse::HigherVote(vote)] {
            assert_eq!(from_append_response(to_append_response(&response, Some(log_id(AT)), None).unwrap()), response);
        }
    }

    /// Such values can come from a faulty peer or a corrupt log.
    #[test]
    fn unrepresentable_values_are_rejected() {
        let without_candidate = Vote { voted_for: None, ..vote(true) };
        assert!(to_vote(&without_candidate).is_err());
        assert!(to_append_response(&AppendResponse::Conflict, None, None).is_err());
        let mut without_node = membership();
        without_node.locations.remove(&ReplicaId(300));
        let mut without_voters = membership();
        without_voters.voters.push(BTreeSet::new());
        for wrong in [without_node, without_voters] {
            assert!(decode_membership(&encode(&wrong)).is_err(), "{wrong:?}");
        }
    }
}
