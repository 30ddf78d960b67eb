//! Requests the cluster overview and history that the console shows.

use crate::failure::Failure;
use mareedb_api::v1;
use mareedb_client::Connection;
use mareedb_client::Repeat;

/// Requests a node's view of the cluster.
///
/// # Errors
/// Returns an error if no node responds or the request is rejected.
pub async fn overview(connection: &Connection) -> Result<v1::Overview, Failure> {
    let call = connection
        .call(Repeat::Read, async |channel, _| Connection::cluster(channel).overview(v1::OverviewRequest {}).await);
    Ok(call.await?.into_inner())
}

/// Requests the history for a time window: 10m, 1h, 6h or 7d.
///
/// # Errors
/// Returns an error if no node responds or the request is rejected.
pub async fn history(connection: &Connection, window: &str) -> Result<v1::History, Failure> {
    let call = connection.call(Repeat::Read, async |channel, _| {
        let window = window.to_owned();
        Connection::cluster(channel).history(v1::HistoryRequest { window }).await
    });
    Ok(call.await?.into_inner())
}
