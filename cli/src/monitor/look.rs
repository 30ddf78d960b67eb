//! What one look at the cluster brings.

use super::keys::View;
use crate::cluster::get_status;
use crate::console::{history, overview};
use crate::failure::Failure;
use mareedb_api::v1;
use mareedb_client::Connection;

/// The window of the charts.
const RECENT: &str = "10m";
/// The window of slow requests and changes of leader.
const LONGER: &str = "1h";

/// The cluster at one moment.
#[derive(Default)]
pub struct Look {
    /// What every release tells.
    pub status: v1::ClusterStatusResponse,
    /// Writes a second since the look before, which who looks knows.
    pub rate: Option<f64>,
    /// The verdict and the nodes; `None`: the release of the asked node does not tell.
    pub overview: Option<v1::Overview>,
    /// The last minutes, for the charts.
    pub recent: Option<v1::History>,
    /// The last hour, if the view needs it.
    pub hour: Option<v1::History>,
}

/// Asks for what a view shows.
///
/// # Errors
/// No node tells its status. What is shown below the table may be missing without an error.
pub async fn look(connection: &Connection, view: View) -> Result<Look, Failure> {
    let mut look = Look {
        status: get_status(connection).await?,
        overview: overview(connection).await.unwrap_or_default(),
        ..Look::default()
    };
    if look.overview.is_some() {
        look.recent = history(connection, RECENT).await.unwrap_or_default();
        if view.needs_an_hour() {
            look.hour = history(connection, LONGER).await.unwrap_or_default();
        }
    }
    Ok(look)
}
