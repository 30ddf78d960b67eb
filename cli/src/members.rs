//! Membership commands. Each starts a job and follows it to completion.

use crate::address::host;
use crate::auth;
use crate::bft;
use crate::cluster::{document, get_status, is_removed};
use crate::connect::has_local_only_permissions;
use crate::failure::{Exit, Failure};
use crate::output::{self, Format};
use crate::progress::Progress;
use crate::table::size;
use crate::wait::is_older;
use mareedb_api::rest::Jobs;
use mareedb_api::v1;
use mareedb_api::values::{JobKind, MemberStatus};
use mareedb_api::{ApiError, ErrorCode};
use mareedb_client::Connection;
use mareedb_client::Repeat;
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// Interval between polls of a job.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Maximum number of polls for a status that reflects a completed change.
const POLLS_MAX: u32 = 10;

/// Prefix of a job's `waits_for` field while it is awaiting approvals.
const APPROVALS: &str = "approvals";
/// Retry policy for requests that start a job. One node gets the full timeout, because it may need that long to reach
/// another node.
const START_JOB: Repeat<'static> = Repeat::Never;

/// Formats the progress of a data sync, with its rate and the estimated time remaining.
fn progress(job: &v1::Job, elapsed: Duration) -> String {
    let (done, total) = (job.done_bytes, job.total_bytes.max(1));
    let ms = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX).max(1);
    let rate = done.saturating_mul(1_000) / ms;
    if rate == 0 {
        return format!("{} of {}", size(done), size(total));
    }
    let remaining = total.saturating_sub(done) / rate;
    format!(
        "{} of {} ({} %), {}/s, {} left",
        size(done),
        size(total),
        done.saturating_mul(100) / total,
        size(rate),
        humantime::format_duration(Duration::from_secs(remaining))
    )
}

async fn get_jobs(connection: &Connection) -> Result<v1::JobsResponse, Failure> {
    let jobs = connection
        .call(Repeat::Read, async |channel, timeout_ms| {
            Connection::cluster(channel).jobs(v1::JobsRequest { timeout_ms }).await
        })
        .await?;
    Ok(jobs.into_inner())
}

/// Returns a connection to all `members` and to the node at `new`. Create it before starting a job, because the current
/// endpoint may fail or leave while the job continues.
fn connect_to_all(connection: &Connection, members: &[v1::Member], new: Option<&str>) -> Connection {
    let addrs = members.iter().map(|member| member.addr.clone());
    connection.with(addrs.chain(new.map(str::to_owned)))
}

/// Runs `work` until it completes or the user presses Ctrl-C. The job itself continues in the cluster.
async fn unless_interrupted<T>(work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    tokio::select! {
        _ = tokio::signal::ctrl_c() => Err(Failure::Interrupted),
        result = work => result,
    }
}

/// Polls a job until it is no longer listed, passing it to `on_poll` each time. Tolerates leader changes.
async fn follow(
    connection: &Connection,
    is_job: impl Fn(&v1::Job) -> bool,
    mut on_poll: impl FnMut(&v1::Job) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let poll = async {
        loop {
            match get_jobs(connection).await {
                Ok(response) => match response.jobs.iter().find(|job| is_job(job)) {
                    Some(job) => on_poll(job)?,
                    None => return Ok(()),
                },
                Err(Failure::Api(error)) if error.retryable => {
                    // A node reached through its admin socket cannot report progress once it has itself been removed.
                    let has_one_endpoint = connection.endpoints().len() == 1;
                    if has_one_endpoint && get_status(connection).await.is_ok_and(|status| is_removed(&status)) {
                        return Ok(());
                    }
                }
                Err(Failure::NoConnection(_)) => {}
                Err(other) => return Err(other),
            }
            sleep(POLL_INTERVAL).await;
        }
    };
    unless_interrupted(poll).await
}

/// Polls the status until it reflects the leader's change, which reaches other nodes with a short delay. After
/// [`POLLS_MAX`] polls, returns the last status regardless.
async fn status_after(
    connection: &Connection,
    is_updated: impl Fn(&v1::ClusterStatusResponse) -> bool,
) -> Result<v1::ClusterStatusResponse, Failure> {
    let poll = async {
        let mut polls = 0;
        loop {
            let status = get_status(connection).await?;
            polls += 1;
            if is_updated(&status) || polls == POLLS_MAX {
                return Ok(status);
            }
            connection.next_endpoint();
            sleep(POLL_INTERVAL).await;
        }
    };
    unless_interrupted(poll).await
}

/// Returns the BFT status if `job` is awaiting approvals from other validators.
async fn pending_approvals(connection: &Connection, job: Option<&v1::Job>) -> Result<Option<v1::BftStatus>, Failure> {
    if !job.is_some_and(|job| job.waits_for.starts_with(APPROVALS)) {
        return Ok(None);
    }
    // The node's own approval appears in its status after a short delay.
    sleep(POLL_INTERVAL).await;
    bft::get_bft(connection).await.map(Some)
}

/// Waits until the node at `addr` reports that it will not join.
async fn refusal(connection: &Connection, addr: &str) -> Failure {
    let node = connection.to(addr, crate::TIMEOUT);
    loop {
        sleep(5 * POLL_INTERVAL).await;
        let mut reasons = get_status(&node).await.map_or_default(|status| status.reasons).into_iter();
        if let Some(reason) = reasons.find(|reason| reason.code == "CLUSTER_NOT_LISTED") {
            let text = output::readable(reason.message.as_bytes());
            return Failure::Local(format!(
                "{addr} has not joined: {text}\n       The addition then continues by itself."
            ));
        }
    }
}

/// Runs `cluster add-node`.
pub async fn add(connection: &Connection, request: v1::AddNodeRequest, format: Format) -> Result<Exit, Failure> {
    let is_table = format == Format::Table;
    let members = get_status(connection).await?.members;
    let all = match has_local_only_permissions(connection).await? {
        true => connection.clone(),
        false => connect_to_all(connection, &members, Some(&request.addr)),
    };
    let response = connection
        .call(START_JOB, |channel, timeout_ms| {
            let mut request = request.clone();
            request.timeout_ms = timeout_ms;
            async move { Connection::cluster(channel).add_node(request).await }
        })
        .await?
        .into_inner();
    let is_member = members.iter().any(|member| member.addr == request.addr);
    let mut added = response.jobs.iter().filter(|job| job.kind == JobKind::Add.as_str());
    let job = added.clone().find(|job| job.addr == request.addr).or_else(|| added.next_back().filter(|_| !is_member));
    if let Some(status) = pending_approvals(connection, job).await? {
        return bft::print_approval(&status, format);
    }
    // The node may have joined already, in which case there is no job.
    if is_table {
        output::line(&format!("Node {} joining cluster...", host(&request.addr)))?;
    }
    let started = Instant::now();
    let connection = &all;
    let is_added = |id: u64, addr: &str| match job {
        // In BFT mode, the node's ID is assigned by the block that adds it.
        Some(job) if job.node_id == 0 => addr == job.addr && members.iter().all(|member| member.id != id),
        Some(job) => id == job.node_id,
        None => addr == request.addr,
    };
    if let Some(job) = job {
        if is_table && crate::partition::is_spread(connection).await {
            output::line("Partitions will move to the node once it has joined: see maree-db-cli partition list")?;
        } else if is_table {
            output::line(&format!("Syncing data ({})...", size(job.total_bytes)))?;
        }
        let mut progress_line = Progress::new();
        let addition = follow(
            connection,
            // A cancelled addition becomes a removal, during which the node may still be listed as a member.
            |job| is_added(job.node_id, &job.addr),
            |job| {
                let text = if job.waits_for.is_empty() {
                    progress(job, started.elapsed())
                } else {
                    format!("waiting for {}", job.waits_for)
                };
                progress_line.show(&text);
                Ok(())
            },
        );
        tokio::select! {
            result = addition => result?,
            failure = refusal(connection, &job.addr) => return Err(failure),
        }
    }
    let is_new_member = |member: &&v1::Member| is_added(member.id, &member.addr);
    let is_complete = |status: &v1::ClusterStatusResponse| {
        // The new node may already be leaving again.
        let transitional = [MemberStatus::Syncing, MemberStatus::Draining].map(|status| status.as_str());
        let mut members = status.members.iter();
        let has_joined =
            members.any(|member| is_new_member(&member) && !transitional.contains(&member.status.as_str()));
        let replaced = |member: &v1::Member| member.name == request.replace && !is_new_member(&member);
        has_joined && !status.members.iter().any(replaced)
    };
    // The cluster removes the replaced node only when the new one has joined.
    let is_replaced = |status: &v1::ClusterStatusResponse| {
        connection.endpoints().len() == 1 && status.observed_by == request.replace && is_removed(status)
    };
    let status = status_after(connection, |status| is_complete(status) || is_replaced(status)).await?;
    if is_replaced(&status) && !is_complete(&status) {
        return match format {
            Format::Json => output::json(&document(&status)?),
            Format::Table => output::line(&format!(
                "The node at {} has replaced {}, which is this node.",
                request.addr, request.replace
            )),
        };
    }
    if is_removed(&status) {
        let message = format!(
            "{} was removed in the meantime and cannot report whether the node at {} has joined",
            status.observed_by, request.addr
        );
        return Err(ApiError::new(ErrorCode::OutcomeUnknown, message)
            .with_remedy("Run maree-db-cli cluster status on another node.")
            .into());
    }
    let Some(member) = status.members.iter().find(is_new_member).filter(|_| is_complete(&status)) else {
        let message = format!(
            "the node at {} was not added: the change was cancelled, or the node did not respond for 10 minutes",
            request.addr
        );
        let error = ApiError::new(ErrorCode::PreconditionFailed, message);
        return Err(error.with_remedy("Run maree-db-cli cluster status on that node.").into());
    };
    if !is_table {
        return output::json(&document(&status)?);
    }
    output::line(&format!(
        "Node {} ({}) joined. Cluster: {}.",
        member.name,
        host(&member.addr),
        output::counted(status.members.len() as u64, "node")
    ))
}

/// Runs `cluster add-node --cancel`. `node` is the node's name or address.
pub async fn cancel(connection: &Connection, node: String, format: Format) -> Result<Exit, Failure> {
    let jobs = get_jobs(connection).await?.jobs;
    let by_addr = jobs.iter().find(|job| job.addr == node);
    let name = by_addr.map_or(node, |job| job.node.clone());
    let is_removal = |job: &v1::Job| job.node == name && job.kind == JobKind::Remove.as_str();
    let cancels_removal = jobs.iter().any(is_removal);
    let remaining = connection
        .call(START_JOB, |channel, timeout_ms| {
            let name = name.clone();
            let request = v1::CancelJobRequest { name, timeout_ms };
            async move { Connection::cluster(channel).cancel_job(request).await }
        })
        .await?
        .into_inner();
    if let Some(status) =
        pending_approvals(connection, remaining.jobs.iter().find(|job| is_removal(job) && !cancels_removal)).await?
    {
        return bft::print_approval(&status, format);
    }
    match format {
        Format::Json => output::json(&Jobs::from(&remaining)),
        Format::Table if cancels_removal => output::line(&format!("Cancelled the removal of {name}.")),
        Format::Table => output::line(&format!("Cancelled the addition of {name}.")),
    }
}

/// The warning about `--force` from the clustering guide.
const FORCE_WARNING: &str = "Warning: Forcing removal of a node that may still be running (network partition, not a crash) can cause a \
     split-brain scenario. Only use --force when you are certain the node is permanently unavailable.";

/// Runs `cluster remove-node`.
pub async fn remove(connection: &Connection, name: String, force: bool, format: Format) -> Result<Exit, Failure> {
    let members = get_status(connection).await?.members;
    let all = match has_local_only_permissions(connection).await? {
        true => connection.clone(),
        false => connect_to_all(connection, &members, None),
    };
    // Track the member by ID, because another node may reuse its name in the meantime.
    let named = members.iter().find(|member| member.name == name);
    let mut removed_id = named.map(|member| member.id);
    let response = connection
        .call(START_JOB, |channel, timeout_ms| {
            let request = v1::RemoveNodeRequest { name: name.clone(), force, timeout_ms };
            async move { Connection::cluster(channel).remove_node(request).await }
        })
        .await?
        .into_inner();
    let removed = |job: &&v1::Job| job.kind == JobKind::Remove.as_str() && job.node == name;
    if let Some(status) = pending_approvals(connection, response.jobs.iter().find(removed)).await? {
        return bft::print_approval(&status, format);
    }
    let is_table = format == Format::Table;
    if is_table && !force {
        output::line(&format!("Draining {name}... reassigning partitions..."))?;
    }
    let connection = &all;
    if let Some(id) = response.jobs.iter().find(removed).map(|job| job.node_id) {
        removed_id = Some(id);
        let mut progress_line = Progress::new();
        follow(
            connection,
            |job| job.node_id == id,
            |job| {
                let waits = !job.waits_for.is_empty();
                progress_line.show(&if waits { format!("waiting for {}", job.waits_for) } else { String::new() });
                Ok(())
            },
        )
        .await?;
    }
    // The status may come from the removed node itself, which no longer lists any members.
    let is_from_removed_node = |status: &v1::ClusterStatusResponse| {
        connection.endpoints().len() == 1 && status.observed_by == name && is_removed(status)
    };
    let is_gone = |status: &v1::ClusterStatusResponse| {
        let mut members = status.members.iter();
        is_from_removed_node(status)
            || !status.members.is_empty() && members.all(|member| member.name != name || Some(member.id) != removed_id)
    };
    let status = status_after(connection, is_gone).await?;
    if !is_gone(&status) {
        let error = ApiError::new(
            ErrorCode::PreconditionFailed,
            format!("{name} is still a member: its removal was cancelled"),
        );
        let remedy = "Check maree-db-cli cluster status, and do not touch the node's data until it has been removed.";
        return Err(error.with_remedy(remedy).into());
    }
    if !is_table {
        return output::json(&document(&status)?);
    }
    if force {
        output::line(&format!("{name} forcefully removed from cluster membership."))?;
        return output::line(FORCE_WARNING);
    }
    let remaining = if is_from_removed_node(&status) { members.len().saturating_sub(1) } else { status.members.len() };
    output::line(&format!("{name} removed. Cluster: {}.", output::counted(remaining as u64, "node")))
}

/// Runs `cluster jobs`.
pub async fn jobs(connection: &Connection, format: Format) -> Result<Exit, Failure> {
    let jobs = get_jobs(connection).await?;
    if format == Format::Json {
        return output::json(&Jobs::from(&jobs));
    }
    if jobs.jobs.is_empty() {
        return output::line("No membership changes are in progress.");
    }
    let lines = jobs.jobs.iter().map(|job| {
        let mut line = format!("{} {} {}", job.kind, job.node, job.addr);
        if job.kind == JobKind::Add.as_str() {
            line.push_str(&format!(" {} of {}", size(job.done_bytes), size(job.total_bytes)));
        }
        if !job.waits_for.is_empty() {
            line.push_str(&format!(", waiting for {}", job.waits_for));
        }
        line + "\n"
    });
    output::bytes(lines.collect::<String>().as_bytes())
}

async fn set_drained(connection: &Connection, request: v1::DrainNodeRequest) -> Result<(), Failure> {
    connection
        .call(START_JOB, |channel, timeout_ms| {
            let mut request = request.clone();
            request.timeout_ms = timeout_ms;
            async move { Connection::cluster(channel).drain_node(request).await }
        })
        .await?;
    Ok(())
}

/// Runs `cluster drain`.
pub async fn drain(
    connection: &Connection,
    request: v1::DrainNodeRequest,
    no_wait: bool,
    format: Format,
) -> Result<Exit, Failure> {
    let v1::DrainNodeRequest { name, dry_run, move_replicas, .. } = request.clone();
    set_drained(connection, request).await?;
    if move_replicas && !dry_run && !no_wait {
        crate::partition::await_moved_from(connection, &name).await?;
    }
    if format == Format::Json {
        return output::json(&document(&get_status(connection).await?)?);
    }
    output::line(&if dry_run {
        format!("{name} can be drained: the cluster can continue without it.")
    } else if move_replicas && no_wait && crate::partition::is_spread(connection).await {
        format!("{name} is being drained. Its replicas move in the background: see maree-db-cli partition list.")
    } else {
        format!("{name} is drained: it is not a leader and can be stopped. Restarting it clears the drain.")
    })
}

/// Runs `cluster undrain`.
pub async fn undrain(connection: &Connection, name: String, format: Format) -> Result<Exit, Failure> {
    let request = v1::DrainNodeRequest { name: name.clone(), undrain: true, ..v1::DrainNodeRequest::default() };
    set_drained(connection, request).await?;
    match format {
        Format::Json => output::json(&document(&get_status(connection).await?)?),
        Format::Table => output::line(&format!("{name} is back in service.")),
    }
}

/// Runs `cluster finalize`.
pub async fn finalize(connection: &Connection, close: bool, stay_open: bool, format: Format) -> Result<Exit, Failure> {
    // A node that is at its own highest format level reports success, even if other members run a later release.
    let status = get_status(connection).await?;
    let responder = status.members.iter().find(|member| member.name == status.observed_by);
    if responder.is_some_and(|own| status.members.iter().any(|it| is_older(&own.version, &it.version))) {
        return Err(Failure::Local("this node still runs the previous release: upgrade all nodes first".into()));
    }
    let closes = close && crate::node::get_status(connection).await?.security.is_some_and(|it| it.is_open);
    let is_admin = |caller: v1::Caller| caller.rights.is_some_and(|it| it.powers.iter().any(|power| power == "admin"));
    if closes && !is_admin(auth::caller(connection).await?) {
        let message =
            "--close needs an admin; nothing was changed\n       Run it as root on a node, without --endpoint.";
        return Err(Failure::Local(message.into()));
    }
    let close_cluster = async || {
        if closes {
            auth::apply(connection, v1::AuthChange { close_with_defaults: Some(true), ..Default::default() }).await?;
            output::to_stderr(&format!("{}\n", auth::CLOSED));
        }
        Ok::<_, Failure>(())
    };
    let stay_open = stay_open || closes;
    let is_job = |job: &v1::Job| job.kind == JobKind::Finalize.as_str();
    // In BFT mode, the job also disappears when approvals are withdrawn. Only a request that starts no job proves
    // success.
    loop {
        let response = connection
            .call(START_JOB, |channel, timeout_ms| async move {
                Connection::cluster(channel).finalize(v1::FinalizeRequest { timeout_ms, stay_open }).await
            })
            .await?;
        let job = response.get_ref().jobs.iter().find(|job| is_job(job));
        if let Some(status) = pending_approvals(connection, job).await? {
            close_cluster().await?;
            return bft::print_approval(&status, format);
        }
        follow(connection, |job| is_job(job) && !job.waits_for.starts_with(APPROVALS), |_| Ok(())).await?;
        if job.is_none() {
            break;
        }
    }
    close_cluster().await?;
    match format {
        Format::Json => output::json(&document(&get_status(connection).await?)?),
        Format::Table => output::line(
            "The upgrade is finished: the cluster uses this release's storage format, which a downgrade must support.",
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_has_rate_and_time_left() {
        let job = v1::Job { done_bytes: 250_000_000, total_bytes: 1_000_000_000, ..v1::Job::default() };
        let text = progress(&job, Duration::from_secs(5));
        assert_eq!(text, "250 MB of 1 GB (25 %), 50 MB/s, 15s left");
    }
}
