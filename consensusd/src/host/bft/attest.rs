//! Handles client calls and peer requests for attested reads ([`crate::bft::attest`]). Each runs as a task, and the
//! number of tasks is bounded.

use crate::bft::Validator;
use crate::bft_types::attest::AttestRequest;
use crate::gateway_replies::Call;
use crate::host::io::Io;
use crate::host::tamperlock::TamperLock;
use crate::rpc::frame::{Frame, Response, Route};
use crate::rt;
use bytes::Bytes;
use mareedb_ipc::wire::stable::forwarded::ConsensusError;
use mareedb_ipc::wire::tamperlock::ChainError;

pub(crate) fn attest(
    io: &Io,
    tamperlock: &TamperLock,
    validator: Option<&mut Validator>,
    call: Call,
    key: Bytes,
    nonce: String,
) {
    let (replies, permit) = (io.replies.clone(), tamperlock.call_permit());
    let Some(validator) = validator.filter(|validator| validator.has_data()) else {
        return replies.attested(call, Err(ChainError::NotReady("this node is not a validator yet".into())));
    };
    let Some(permit) = permit else {
        return replies.attested(call, Err(ChainError::Overloaded));
    };
    let attested = validator.attester().attest(key, nonce, validator.confirmed_index());
    rt::spawn(async move {
        replies.attested(call, attested.await);
        drop(permit);
    });
}

/// Handles an attestation request from the member at `addr`.
pub(crate) fn attest_requested(
    io: &Io,
    tamperlock: &mut TamperLock,
    validator: Option<&mut Validator>,
    addr: &str,
    route: Route,
    call: u64,
    request: AttestRequest,
) {
    let (rpc, addr, permit) = (io.rpc.clone(), addr.to_owned(), tamperlock.request_permit(addr, 1));
    let attestation = validator.filter(|_| permit.is_some()).map(|validator| {
        let index = request.at.is_none().then(|| validator.confirmed_index());
        validator.attester().respond(request, async { index.ok_or(ConsensusError::NotReady)?.await })
    });
    rt::spawn(async move {
        let response = match attestation {
            Some(attestation) => attestation.await.map_or_else(Response::Rejected, Response::Attest),
            None => Response::Rejected("the node is starting or has too many pending requests".into()),
        };
        rpc.send(&addr, &Frame::Response { route: route.reversed(), call, response });
        drop(permit);
    });
}
