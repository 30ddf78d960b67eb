//! The whole cluster on one page, and its history. Nodes of earlier releases know neither.

use crate::failure::Failure;
use mareedb_api::{ErrorCode, v1};
use mareedb_client::Connection;
use mareedb_client::Repeat;
use tonic::Response;

/// The cluster as a node sees it; `None`: that node's release does not tell.
///
/// # Errors
/// No node answers, or one refuses.
pub async fn overview(connection: &Connection) -> Result<Option<v1::Overview>, Failure> {
    let asked = connection
        .call(Repeat::Read, async |channel, _| Connection::cluster(channel).overview(v1::OverviewRequest {}).await);
    if_known(asked.await.map_err(Failure::from))
}

/// What happened in a window: 10m, 1h, 6h or 7d; `None`: that node's release does not tell.
///
/// # Errors
/// No node answers, or one refuses.
pub async fn history(connection: &Connection, window: &str) -> Result<Option<v1::History>, Failure> {
    let asked = connection.call(Repeat::Read, async |channel, _| {
        let window = window.to_owned();
        Connection::cluster(channel).history(v1::HistoryRequest { window }).await
    });
    if_known(asked.await.map_err(Failure::from))
}

/// The answer, unless the node does not know the request.
pub fn if_known<T>(asked: Result<Response<T>, Failure>) -> Result<Option<T>, Failure> {
    match asked {
        Ok(answer) => Ok(Some(answer.into_inner())),
        Err(Failure::Api(error)) if error.code == ErrorCode::Unsupported => Ok(None),
        Err(failure) => Err(failure),
    }
}
