//! The calls other than watches.

use super::differences;
use crate::etcd::EtcdClient;
use crate::support::TIMEOUT;
use futures::{TryStreamExt, stream};
use mareedb_api::etcd as pb;
use tonic::{Code, Status};

#[derive(Clone, Debug)]
pub(super) enum Call {
    Range(pb::RangeRequest),
    RangeStream(pb::RangeRequest),
    Put(pb::PutRequest),
    Delete(pb::DeleteRangeRequest),
    Txn(pb::TxnRequest),
    Compact(pb::CompactionRequest),
    Grant(pb::LeaseGrantRequest),
    Revoke(pb::LeaseRevokeRequest),
    KeepAlive(pb::LeaseKeepAliveRequest),
    TimeToLive(pb::LeaseTimeToLiveRequest),
    Leases,
}

#[derive(Debug, PartialEq)]
pub(super) enum Response {
    /// The response to a Range, or the messages of a RangeStream if they add up to one.
    Range(pb::RangeResponse),
    /// The messages of a RangeStream that a client cannot take for the parts of one response.
    Messages(Vec<pb::RangeResponse>),
    Put(pb::PutResponse),
    Delete(pb::DeleteRangeResponse),
    Txn(pb::TxnResponse),
    Compact(pb::CompactionResponse),
    Grant(pb::LeaseGrantResponse),
    Revoke(pb::LeaseRevokeResponse),
    KeepAlive(pb::LeaseKeepAliveResponse),
    TimeToLive(pb::LeaseTimeToLiveResponse),
    Leases(pb::LeaseLeasesResponse),
}

/// A normalized response, or the code and text of an error.
pub(super) type Outcome = Result<Response, (Code, String)>;

impl Call {
    pub(super) async fn send(&self, client: &EtcdClient) -> Outcome {
        let result = tokio::time::timeout(TIMEOUT, self.clone().execute(client)).await;
        let result = result.unwrap_or_else(|_| panic!("no response to {self:?}"));
        result.map(differences::normalize).map_err(|status| (status.code(), status.message().to_owned()))
    }

    async fn execute(self, client: &EtcdClient) -> Result<Response, Status> {
        let (mut kv, mut leases) = (client.kv(), client.leases());
        Ok(match self {
            Call::Range(request) => Response::Range(kv.range(request).await?.into_inner()),
            Call::RangeStream(request) => range_stream(client, request).await?,
            Call::Put(request) => Response::Put(kv.put(request).await?.into_inner()),
            Call::Delete(request) => Response::Delete(kv.delete_range(request).await?.into_inner()),
            Call::Txn(request) => Response::Txn(kv.txn(request).await?.into_inner()),
            Call::Compact(request) => Response::Compact(kv.compact(request).await?.into_inner()),
            Call::Grant(request) => Response::Grant(grant(client, request).await?),
            Call::Revoke(request) => Response::Revoke(leases.lease_revoke(request).await?.into_inner()),
            Call::KeepAlive(request) => {
                let responses = leases.lease_keep_alive(stream::iter([request])).await?.into_inner();
                let mut responses: Vec<_> = responses.try_collect().await?;
                assert_eq!(responses.len(), 1, "{request:?}: {responses:?}");
                Response::KeepAlive(responses.remove(0))
            }
            Call::TimeToLive(request) => Response::TimeToLive(leases.lease_time_to_live(request).await?.into_inner()),
            Call::Leases => Response::Leases(leases.lease_leases(pb::LeaseLeasesRequest {}).await?.into_inner()),
        })
    }
}

/// Reads a RangeStream. An error that follows a message is marked, because a client has then used that message.
async fn range_stream(client: &EtcdClient, request: pb::RangeRequest) -> Result<Response, Status> {
    let mut stream = client.range_stream(request).await?;
    let mut messages = Vec::from_iter(stream.try_next().await?);
    let late = |status: Status| Status::new(status.code(), format!("after a message: {}", status.message()));
    messages.extend(stream.try_collect::<Vec<_>>().await.map_err(late)?);
    Ok(match <[_; 1]>::try_from(differences::join_messages(messages)) {
        Ok([response]) => Response::Range(response),
        Err(messages) => Response::Messages(messages),
    })
}

/// Grants a lease. If the server chooses the id, the lease is revoked again, so that both servers keep the same leases.
async fn grant(client: &EtcdClient, request: pb::LeaseGrantRequest) -> Result<pb::LeaseGrantResponse, Status> {
    let granted = client.leases().lease_grant(request).await?.into_inner();
    if request.id != 0 {
        return Ok(granted);
    }
    match client.leases().lease_revoke(pb::LeaseRevokeRequest { id: granted.id }).await {
        // A short lease may have expired already.
        Err(status) if status.code() != Code::NotFound => Err(status),
        _ => Ok(pb::LeaseGrantResponse { id: granted.id.signum(), ..granted }),
    }
}

impl Response {
    pub(super) fn header(&mut self) -> Option<&mut pb::ResponseHeader> {
        match self {
            Response::Range(pb::RangeResponse { header, .. })
            | Response::Put(pb::PutResponse { header, .. })
            | Response::Delete(pb::DeleteRangeResponse { header, .. })
            | Response::Txn(pb::TxnResponse { header, .. })
            | Response::Compact(pb::CompactionResponse { header })
            | Response::Grant(pb::LeaseGrantResponse { header, .. })
            | Response::Revoke(pb::LeaseRevokeResponse { header })
            | Response::KeepAlive(pb::LeaseKeepAliveResponse { header, .. })
            | Response::TimeToLive(pb::LeaseTimeToLiveResponse { header, .. })
            | Response::Leases(pb::LeaseLeasesResponse { header, .. }) => header.as_mut(),
            Response::Messages(messages) => messages.last_mut()?.header.as_mut(),
        }
    }
}
