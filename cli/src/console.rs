//! Requests the cluster overview and history that the console shows. Nodes of earlier releases support neither.

use crate::failure::Failure;
use mareedb_api::{ErrorCode, v1};
use mareedb_client::Connection;
use mareedb_client::Repeat;
use tonic::Response;

/// Requests a node's view of the cluster. Returns `None` if the node's release does not support the request.
///
/// # Errors
/// Returns an error if no node responds or the request is rejected.
pub async fn overview(connection: &Connection) -> Result<Option<v1::Overview>, Failure> {
    let call = connection
        .call(Repeat::Read, async |channel, _| Connection::cluster(channel).overview(v1::OverviewRequest {}).await);
    if_supported(call.await.map_err(Failure::from))
}

/// Requests the history for a time window: 10m, 1h, 6h or 7d. Returns `None` if the node's release does not support the
/// request.
///
/// # Errors
/// Returns an error if no node responds or the request is rejected.
pub async fn history(connection: &Connection, window: &str) -> Result<Option<v1::History>, Failure> {
    let call = connection.call(Repeat::Read, async |channel, _| {
        let window = window.to_owned();
        Connection::cluster(channel).history(v1::HistoryRequest { window }).await
    });
    if_supported(call.await.map_err(Failure::from))
}

/// Returns the response, or `None` if the node does not support the request.
pub fn if_supported<T>(result: Result<Response<T>, Failure>) -> Result<Option<T>, Failure> {
    match result {
        Ok(response) => Ok(Some(response.into_inner())),
        Err(Failure::Api(error)) if error.code == ErrorCode::Unsupported => Ok(None),
        Err(failure) => Err(failure),
    }
}
