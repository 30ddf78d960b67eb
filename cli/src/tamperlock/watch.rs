//! Polls the TamperLock status until a seal or rebuild completes.

use super::status::get_status;
use crate::failure::{Exit, Failure};
use crate::output;
use crate::progress::Progress;
use mareedb_api::v1;
use mareedb_client::Connection;
use std::ops::ControlFlow;
use std::time::Duration;

/// Time between polls.
const INTERVAL: Duration = Duration::from_millis(200);

/// Polls the status until `check` returns `Break`, and returns that value. `Continue` carries a progress message.
///
/// If `limit` expires or the user presses Ctrl-C, prints an error and returns `Ok(Err(exit))`.
pub async fn watch<T>(
    connection: &Connection,
    limit: Duration,
    mut check: impl AsyncFnMut(v1::TrustStatus) -> ControlFlow<T, String>,
) -> Result<Result<T, Exit>, Failure> {
    let mut pending = String::from("no response yet");
    let polling = async {
        let mut progress = Progress::new();
        loop {
            pending = match get_status(connection).await {
                Ok(status) => match check(status).await {
                    ControlFlow::Break(outcome) => return Ok(outcome),
                    ControlFlow::Continue(pending) => pending,
                },
                Err(Failure::NoConnection(_)) => "no node is responding".into(),
                Err(Failure::Api(error)) if error.retryable => error.message,
                Err(other) => return Err(other),
            };
            progress.show(&format!("waiting: {pending}"));
            tokio::time::sleep(INTERVAL).await;
        }
    };
    let exit = tokio::select! {
        result = polling => return result.map(Ok),
        _ = tokio::signal::ctrl_c() => Exit::Interrupted,
        () = tokio::time::sleep(limit) => Exit::Degraded,
    };
    output::to_stderr(&format!(
        "error: gave up waiting: {pending}\n       The operation continues. To follow it, run: maree-db-cli \
         tamperlock status\n"
    ));
    Ok(Err(exit))
}

/// Returns the replicas of a group.
pub fn replicas(status: &v1::TrustStatus, group: u64) -> &[v1::ChainCopy] {
    let chain = status.groups.iter().find(|chain| chain.group == group);
    chain.map_or(&[], |chain| &chain.nodes)
}

/// Returns a replica's last rebuild if it happened after the status `before` was fetched.
pub fn rebuilt_since<'a>(before: &v1::TrustStatus, group: u64, replica: &'a v1::ChainCopy) -> Option<&'a v1::Rebuilt> {
    let earlier = replicas(before, group).iter().find(|previous| previous.node == replica.node);
    let earlier = earlier.and_then(|previous| previous.last_rebuild.as_ref());
    let is_new = |last: &&v1::Rebuilt| earlier.is_none_or(|previous| previous.at_unix_ms != last.at_unix_ms);
    replica.last_rebuild.as_ref().filter(is_new)
}
