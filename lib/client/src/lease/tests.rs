//! Tests LEASE-4 against a mock node that initially has no leader, and checks that each planted fault is detected.

use super::*;
use crate::{ApiError, ErrorCode};
use mareedb_planted::{Fault, plant};
use parking_lot::Mutex;
use std::sync::Arc;
use tonic::transport::server::{Server, TcpIncoming};
use tonic::{Request, Response, Status};
use v1::leases_server::{Leases, LeasesServer};

const TTL: Duration = Duration::from_secs(30);
/// Number of renewals that the mock node rejects.
const REJECTED_RENEWALS: usize = 5;

/// A mock node that records the arrival time of each renewal.
#[derive(Clone, Default)]
struct Node(Arc<Mutex<Vec<BootInstant>>>);

type RpcResult<T> = Result<Response<T>, Status>;

fn unexpected_call<T>() -> RpcResult<T> {
    Err(Status::unimplemented("not used in these tests"))
}

#[tonic::async_trait]
impl Leases for Node {
    async fn renew(&self, _: Request<v1::LeaseRequest>) -> RpcResult<v1::Lease> {
        let mut arrivals = self.0.lock();
        arrivals.push(BootInstant::now());
        if arrivals.len() <= REJECTED_RENEWALS {
            return Err(ApiError::new(ErrorCode::NoQuorum, "an election").into());
        }
        Ok(Response::new(v1::Lease { ttl_ms: millis(TTL), ..v1::Lease::default() }))
    }

    async fn grant(&self, _: Request<v1::GrantRequest>) -> RpcResult<v1::Lease> {
        unexpected_call()
    }

    async fn revoke(&self, _: Request<v1::LeaseRequest>) -> RpcResult<v1::RevokeResponse> {
        unexpected_call()
    }

    async fn look(&self, _: Request<v1::LeaseRequest>) -> RpcResult<v1::Lease> {
        unexpected_call()
    }

    async fn list(&self, _: Request<v1::ListLeasesRequest>) -> RpcResult<v1::ListLeasesResponse> {
        unexpected_call()
    }
}

/// Renews a lease once and returns a description of the violation, if any.
async fn renew_through_an_election() -> Option<&'static str> {
    let (node, incoming) = (Node::default(), TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap());
    let connection = Connection::new(vec![incoming.local_addr().unwrap().to_string()], TTL).persistent();
    tokio::spawn(Server::builder().serve_with_incoming(LeasesServer::new(node.clone()), incoming));
    let lease = Lease::new(connection, 1, TTL, BootInstant(BootInstant::now().0 - TTL / 3));
    let mut until = lease.until.subscribe();
    until.changed().await.unwrap();
    match *until.borrow() {
        None => Some("the client stopped renewing"),
        Some(end) => (end > node.0.lock()[REJECTED_RENEWALS] + TTL)
            .then_some("the lease expires later on the client than in the cluster"),
    }
}

#[tokio::test]
async fn lease_4_lease_survives_an_election_and_expires_on_the_client_first() {
    for (fault, violation) in [
        (None, None),
        (Some(Fault::RenewalGivesUp), Some("the client stopped renewing")),
        (Some(Fault::TtlCountedFromResponse), Some("the lease expires later on the client than in the cluster")),
    ] {
        plant(fault);
        assert_eq!(renew_through_an_election().await, violation);
    }
}

#[tokio::test]
async fn lease_4_unrenewed_lease_expires_locally_and_stays_lost() {
    // Nothing listens on this port.
    let connection = Connection::new(vec!["127.0.0.1:1".into()], Duration::from_secs(60)).persistent();
    let (ttl, sent_at) = (Duration::from_millis(150), BootInstant::now());
    let lease = Lease::new(connection, 1, ttl, sent_at);
    lease.lost().await;
    assert!(lease.is_lost() && BootInstant::now() >= sent_at + ttl, "the client should retry until the lease expires");
    // Simulate a response that arrives after the process was paused beyond the deadline.
    let passed = watch::Sender::new(Some(sent_at));
    assert!(!extend(&passed, Some(BootInstant::now() + Duration::from_secs(60))));
}
