//! Tests LEASE-4 against a mock node that initially has no leader, and checks that each planted fault is detected.

use super::*;
use crate::{ApiError, ErrorCode};
use parking_lot::Mutex;
use std::cell::Cell;
use std::sync::Arc;
use tonic::transport::server::{Server, TcpIncoming};
use tonic::{Request, Response, Status};
use v1::leases_server::{Leases, LeasesServer};

const TTL: Duration = Duration::from_secs(30);
/// Number of renewals that the mock node rejects.
const REFUSED: usize = 5;

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Fault {
    /// The client counts the TTL from the arrival of the response.
    CountsFromAnswer,
    /// The client stops renewing after a failure during an election.
    GivesUp,
}

thread_local! {
static PLANTED: Cell<Option<Fault>> = const { Cell::new(None) };
}

pub(super) fn planted(fault: Fault) -> bool {
    PLANTED.get() == Some(fault)
}

/// A mock node that records the arrival time of each renewal.
#[derive(Clone, Default)]
struct Node(Arc<Mutex<Vec<Moment>>>);

type Answer<T> = Result<Response<T>, Status>;

fn not_asked<T>() -> Answer<T> {
    Err(Status::unimplemented("not used in these tests"))
}

#[tonic::async_trait]
impl Leases for Node {
    async fn renew(&self, _: Request<v1::LeaseRequest>) -> Answer<v1::Lease> {
        let mut came = self.0.lock();
        came.push(Moment::now());
        if came.len() <= REFUSED {
            return Err(ApiError::new(ErrorCode::NoQuorum, "an election").into());
        }
        Ok(Response::new(v1::Lease { ttl_ms: millis(TTL), ..v1::Lease::default() }))
    }

    async fn grant(&self, _: Request<v1::GrantRequest>) -> Answer<v1::Lease> {
        not_asked()
    }

    async fn revoke(&self, _: Request<v1::LeaseRequest>) -> Answer<v1::RevokeResponse> {
        not_asked()
    }

    async fn look(&self, _: Request<v1::LeaseRequest>) -> Answer<v1::Lease> {
        not_asked()
    }

    async fn list(&self, _: Request<v1::ListLeasesRequest>) -> Answer<v1::ListLeasesResponse> {
        not_asked()
    }
}

/// Renews a lease once and returns a description of the violation, if any.
async fn renew_through_an_election() -> Option<&'static str> {
    let (node, incoming) = (Node::default(), TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap());
    let connection = Connection::new(vec![incoming.local_addr().unwrap().to_string()], TTL).persistent();
    tokio::spawn(Server::builder().serve_with_incoming(LeasesServer::new(node.clone()), incoming));
    let lease = Lease::new(connection, 1, TTL, Moment(Moment::now().0 - TTL / 3));
    let mut until = lease.until.subscribe();
    until.changed().await.unwrap();
    match *until.borrow() {
        None => Some("the client stopped renewing"),
        Some(end) => (end > node.0.lock()[REFUSED] + TTL).then_some("the lease expires later on the client than in the cluster"),
    }
}

#[tokio::test]
async fn lease_4_a_lease_lives_through_an_election_and_no_longer_than_in_the_cluster() {
    for (fault, wrong) in [
        (None, None),
        (Some(Fault::GivesUp), Some("the client stopped renewing")),
        (Some(Fault::CountsFromAnswer), Some("the lease expires later on the client than in the cluster")),
    ] {
        PLANTED.set(fault);
        assert_eq!(renew_through_an_election().await, wrong);
    }
}

#[tokio::test]
async fn lease_4_a_lease_that_is_not_renewed_is_lost_by_its_own_clock_and_stays_so() {
    // Nothing listens on this port.
    let connection = Connection::new(vec!["127.0.0.1:1".into()], Duration::from_secs(60)).persistent();
    let (ttl, asked) = (Duration::from_millis(150), Moment::now());
    let lease = Lease::new(connection, 1, ttl, asked);
    lease.lost().await;
    assert!(lease.is_lost() && Moment::now() >= asked + ttl, "the client should retry until the lease expires");
    // Simulate a response that arrives after the process was paused beyond the deadline.
    let passed = watch::Sender::new(Some(asked));
    assert!(!extend(&passed, Some(Moment::now() + Duration::from_secs(60))));
}
