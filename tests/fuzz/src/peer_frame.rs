//! Fuzzes frames from another node's consensusd. Arbitrary bytes must yield a frame or an error, and bootstrap must
//! tolerate arbitrary messages.

use super::bootstrap::{self, Step};
use super::{stream, wire};
use bytes::Bytes;
use mareedb_consensusd::bootstrap::Message;
use mareedb_consensusd::messages::partition_report::PartitionReports;
use mareedb_consensusd::messages::raft::{
    AppendRequest, AppendResponse, Body, Entry, Membership, ReplicaLocation, VoteRequest, VoteResponse,
};
use mareedb_consensusd::messages::tamperlock::{ChainReport, ChainRequest, ChainResponse};
use mareedb_consensusd::raft::Append;
use mareedb_consensusd::rpc::frame::{Frame, LeaderReport, Request, Response, Route};
use mareedb_ipc::wire::stable::log::{SnapshotChunk, SnapshotMeta};
use mareedb_ipc::wire::stable::tamperlock::{Healing, SignedHead};
use mareedb_ipc::wire::{GroupId, LogPosition, NodeId, RandomId, ReplicaId, Vote, decode, encode};
use std::collections::BTreeMap;

/// Runs the target. The first byte selects how the rest is interpreted: as a frame, a bootstrap message, or bootstrap
/// steps.
pub fn run(bytes: &[u8]) {
    let Some((selector, bytes)) = bytes.split_first() else {
        return;
    };
    match selector % 3 {
        0 => {
            if let Ok(frame) = decode::<Frame>(bytes) {
                let again = encode(&frame);
                let twice = decode::<Frame>(&again).expect("a re-encoded frame should decode");
                assert_eq!(encode(&twice), again);
                let _ = format!("{frame:?}");
                if let Frame::PartitionReports(leads) = &frame
                    && let Ok(leads) = PartitionReports::decode(leads)
                {
                    assert_eq!(PartitionReports::decode(&leads.encode()).ok(), Some(leads));
                }
                if let Frame::Chain(report) = &frame
                    && let Ok(report) = ChainReport::decode(report)
                {
                    assert_eq!(ChainReport::decode(&report.encode()).ok(), Some(report));
                }
                if let Frame::Request { request: Request::Append(request) | Request::Stream { request, .. }, .. } =
                    frame
                {
                    let _ = Append::new(request).map(|append| append.bytes());
                }
            }
        }
        1 => {
            if let Ok(message) = decode::<Message>(bytes) {
                assert_eq!(decode::<Message>(&encode(&message)).ok(), Some(message));
            }
        }
        _ => {
            let mut bootstrap = bootstrap::start(&[]).expect("bootstrap should start without records");
            bootstrap::drive(&mut bootstrap, bytes);
        }
    }
}

pub fn seeds() -> Vec<Vec<u8>> {
    let route = Route { cluster: RandomId(1), group: GroupId(1), from: ReplicaId(2), to: ReplicaId(3) };
    let at = LogPosition { term: 1, index: 2 };
    let vote = Vote { term: 3, voted_for: Some(ReplicaId(2)), committed: true };
    let entry = |body| Entry { position: at, body };
    let members = Membership::from_voters(BTreeMap::from([(ReplicaId(2), ReplicaLocation::default())]));
    let append = AppendRequest {
        vote,
        previous: Some(at),
        entries: vec![
            entry(Body::Blank),
            entry(Body::Command(Bytes::from_static(b"command"))),
            entry(Body::Membership(members)),
        ],
        committed: Some(at),
    };
    let request = |request| Frame::Request { route, call: 9, request };
    let response = |response| Frame::Response { route, call: 9, response };
    let chunk = SnapshotChunk { entries: vec![(Bytes::from_static(b"dk"), Bytes::from_static(b"v"))], next: None };
    let meta = SnapshotMeta { last_applied: Some(at), membership: None };
    let signed = SignedHead { head: wire::HEAD, signature: vec![1; 64].into() };
    let report = ChainReport {
        group: route.group,
        voters: vec![NodeId(1), NodeId(2)],
        head: Some(signed.clone()),
        seal: Some(signed.clone()),
        is_sealing: true,
        integrity: wire::integrity_status(),
        healing: Some(Healing::Waiting("why".into())),
        mismatch: Some(wire::mismatch()),
    };
    let frames = [
        Frame::Chain(report.encode()),
        request(Request::Chain(ChainRequest::Root { size: 300 })),
        request(Request::Chain(ChainRequest::ReadSnapshot {
            snapshot: RandomId(1),
            cursor: Bytes::from_static(b"dk"),
        })),
        request(Request::Chain(ChainRequest::Order(wire::ORDER))),
        response(Response::Chain(ChainResponse::Root { signed, is_unconfirmed: true })),
        response(Response::Chain(ChainResponse::Opened { snapshot: RandomId(1), meta: meta.clone(), size: 300 })),
        response(Response::Chain(ChainResponse::Chunk(chunk.clone()))),
        Frame::Ping { run: 1, report: Some(LeaderReport { term: 1, lags: vec![(NodeId(1), 5)] }) },
        Frame::Bootstrap(Bytes::from_static(b"\x02\x07")),
        request(Request::Append(append.clone())),
        request(Request::Stream { stream: 1, sequence: 0, request: append }),
        request(Request::Vote(VoteRequest::campaign(3, ReplicaId(2), Some(at)))),
        request(Request::Transfer { from: vote, to: ReplicaId(3), last: Some(at) }),
        request(Request::Snapshot { install: RandomId(1), number: 0, chunk, finish: Some((vote, meta)) }),
        request(Request::LeaderDown { leader: ReplicaId(1), term: 2 }),
        response(Response::Append(AppendResponse::Success)),
        response(Response::Vote(VoteResponse { vote, granted: true, last: Some(at) })),
        response(Response::Stream(Ok(Some(at)))),
        response(Response::Rejected("no".into())),
        response(Response::LeaderDown { confirmed: true, last: Some(at), fit: true, name: "node2".into() }),
    ];
    let mut seeds: Vec<_> = frames.iter().map(|frame| [vec![0], encode(frame)].concat()).collect();
    for steps in [bootstrap::steps(), bootstrap::proposal_steps()] {
        for step in &steps {
            if let Step::Message(_, message) = step {
                seeds.push([vec![1], encode(message)].concat());
            }
        }
        seeds.push([vec![2], stream(&steps)].concat());
    }
    seeds
}
