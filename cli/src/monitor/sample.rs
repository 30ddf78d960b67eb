//! Fetches the data for one refresh of the monitor.

use super::keys::View;
use crate::cluster::get_status;
use crate::console::{history, overview};
use crate::failure::Failure;
use mareedb_api::v1;
use mareedb_client::Connection;

/// Time window of the charts.
const CHART_WINDOW: &str = "10m";
/// Time window of the slow requests and leader changes.
const EVENT_WINDOW: &str = "1h";

/// The state of the cluster at one point in time.
#[derive(Default)]
pub struct Sample {
    /// The cluster status.
    pub status: v1::ClusterStatusResponse,
    /// Writes per second since the previous sample. The caller fills this in.
    pub rate: Option<super::table::Rates>,
    /// The verdict and per-node details, or `None` if the request for them has failed.
    pub overview: Option<v1::Overview>,
    /// History of the last few minutes, for the charts.
    pub recent: Option<v1::History>,
    /// History of the last hour, if the view needs it.
    pub hour: Option<v1::History>,
}

/// Fetches the data that `view` shows.
///
/// # Errors
/// Returns an error if no node returns the cluster status. The overview and the history are optional.
pub async fn sample(connection: &Connection, view: View) -> Result<Sample, Failure> {
    let mut sample = Sample {
        status: get_status(connection).await?,
        overview: overview(connection).await.ok(),
        ..Sample::default()
    };
    if sample.overview.is_some() {
        sample.recent = history(connection, CHART_WINDOW).await.ok();
        if view.needs_hour_history() {
            sample.hour = history(connection, EVENT_WINDOW).await.ok();
        }
    }
    Ok(sample)
}
