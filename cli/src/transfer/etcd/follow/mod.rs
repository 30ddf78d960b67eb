//! `import --follow`, which keeps a copy of a serving etcd up to date, and cuts over on request (ADR 67).

mod follower;
mod report;
mod request;

use super::accounts::Accounts;
use super::fence::{self, Fence};
use super::load::{INCOMPLETE, Load};
use super::{Access, Source};
use crate::failure::{Exit, Failure};
use crate::output::{self, Format, counted, readable};
use crate::process::until_signal;
use bytes::Bytes;
use clap::Args;
use follower::{Follower, Stop};
use mareedb_api::v1::EtcdImportTotals;
use mareedb_api::v1::restore_request::Target;
use report::{Report, State};
use request::Requests;
use std::pin::pin;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tonic::{Code, Status};

/// Interval at which the changes of keys are applied.
const KEYS_INTERVAL: Duration = Duration::from_millis(100);
/// Interval at which the leases are listed.
const LEASES_INTERVAL: Duration = Duration::from_secs(10);
const RECONNECT_DELAY: Duration = Duration::from_millis(500);
/// Time for which no client may write before a cut-over without a fence.
const QUIET_TIME: Duration = Duration::from_millis(500);
/// Follows the error of the last step, which the cluster may have executed nevertheless.
const UNCERTAIN: &str = "note: the cut-over has failed in its last step, so keep the clients on etcd. This cluster may \
    serve an outdated\n      copy until you run the command again with --replace.\n";

/// Options for importing an etcd that is in use.
#[derive(Args)]
pub struct FollowOptions {
    /// Keep copying etcd's changes until you request the cut-over, by typing cutover or with SIGUSR1.
    #[arg(long, requires = "etcd", conflicts_with_all = ["dry_run", "file"])]
    pub follow: bool,
    /// Make etcd reject writes from the cut-over on. Otherwise, stop its clients before you cut over.
    #[arg(long, requires = "follow")]
    fence: bool,
    /// Lift the fence and keep following if the copy is not complete after this time.
    #[arg(long, requires = "fence", value_name = "DURATION", default_value = "4s", value_parser = crate::duration)]
    max_pause: Duration,
}

/// A copy that equals etcd, whose writers have stopped.
struct Drained {
    totals: EtcdImportTotals,
    stopped_at: Instant,
}

/// The result of a cut-over.
struct Summary {
    totals: EtcdImportTotals,
    revision: u64,
    source_revision: i64,
    pause: Duration,
}

/// One run of the command.
struct Session<'a> {
    source: &'a Source,
    load: &'a Load,
    report: &'a Report,
    requests: Requests,
    fence: Option<&'a mut Fence>,
    max_pause: Duration,
}

/// Returns whether a call to etcd may succeed later without a change of the command line.
fn is_temporary(status: &Status) -> bool {
    !matches!(status.code(), Code::InvalidArgument | Code::PermissionDenied | Code::Unimplemented)
}

impl<'a> Session<'a> {
    /// Starts an empty copy, in place of an unfinished one.
    async fn start_copy(&self, replace: bool) -> Result<Follower<'a>, Stop> {
        let position = (self.source.header().await?.cluster_id, self.source.scan(&Bytes::new()).await?);
        let mirror = self.load.client.mirror_etcd(replace).await?;
        Ok(Follower::new(self.source, position, mirror, self.report).await)
    }

    /// Follows etcd through its outages and compactions, until a cut-over has stopped its writers.
    async fn run(&mut self, mut follower: Follower<'a>) -> Result<(Follower<'a>, Drained), Failure> {
        loop {
            match Box::pin(self.follow(&mut follower)).await {
                Ok(drained) => return Ok((follower, drained)),
                Err(stop) => self.recover(&mut follower, stop).await?,
            }
        }
    }

    /// Completes the import, and keeps the fence.
    async fn complete(&mut self, follower: Follower<'a>, drained: Drained) -> Result<Summary, Failure> {
        let (Drained { totals, stopped_at }, source_revision) = (drained, follower.revision());
        let revision = follower.finish().await?;
        let pause = stopped_at.elapsed();
        if let Some(fence) = &mut self.fence {
            fence.keep().await;
        }
        Ok(Summary { totals, revision, source_revision, pause })
    }

    /// Waits until etcd responds again, and starts a new copy if the follower cannot continue.
    async fn recover(&self, follower: &mut Follower<'a>, mut stop: Stop) -> Result<(), Failure> {
        let mut is_outdated = false;
        loop {
            let result = match stop {
                Stop::Failed(failure) => return Err(failure),
                Stop::Source(status) if !is_temporary(&status) => return Err(self.source.explain(&status)),
                Stop::Source(status) => {
                    if self.report.state() != State::Disconnected {
                        self.report.enter(State::Disconnected, Some(status.message()));
                    }
                    sleep(RECONNECT_DELAY).await;
                    match self.source.header().await {
                        Ok(_) if is_outdated => Ok(()),
                        Ok(_) => follower.disconnect(),
                        Err(status) => Err(status.into()),
                    }
                }
                Stop::Outdated(reason) => {
                    is_outdated = true;
                    self.report.enter(State::Copying, Some(&format!("{reason}, so the copy starts again")));
                    Ok(())
                }
            };
            stop = match result {
                Ok(()) if is_outdated => match self.start_copy(false).await {
                    Ok(new) => {
                        *follower = new;
                        return Ok(());
                    }
                    Err(stop) => stop,
                },
                Ok(()) => return Ok(()),
                Err(stop) => stop,
            };
        }
    }

    /// Completes the copy, and keeps it up to date until a cut-over has stopped the writers.
    async fn follow(&mut self, follower: &mut Follower<'a>) -> Result<Drained, Stop> {
        if self.report.state() != State::Copying && follower.is_copying() {
            self.report.enter(State::Copying, None);
        }
        follower.copy().await?;
        follower.synchronize().await?;
        follower.compare_counts().await?;
        self.report.enter(State::Following, None);
        let mut listed_at = Instant::now();
        loop {
            if timeout(KEYS_INTERVAL, self.requests.next()).await.is_ok() {
                self.report.enter(State::CuttingOver, None);
                let result = Box::pin(self.stop_writers(follower)).await;
                self.requests.clear();
                let reason = match result {
                    Ok(Ok(drained)) => return Ok(drained),
                    Ok(Err(reason)) => reason,
                    Err(stop) => {
                        self.report.enter(State::CuttingOver, Some("the cut-over was interrupted; request it again"));
                        return Err(stop);
                    }
                };
                self.report.enter(State::Following, Some(&format!("not cut over: {reason}")));
            } else if listed_at.elapsed() >= LEASES_INTERVAL {
                follower.synchronize().await?;
                listed_at = Instant::now();
            } else {
                follower.catch_up().await?;
            }
        }
    }

    /// Fences etcd or checks that its clients have stopped, and compares both sides. Unless that succeeds, etcd accepts
    /// writes afterwards. The inner error is the reason why the cut-over is postponed.
    async fn stop_writers(&mut self, follower: &mut Follower<'a>) -> Result<Result<Drained, String>, Stop> {
        follower.catch_up().await?;
        let requested_at = Instant::now();
        follower.last_written = None;
        follower.compare_counts().await?;
        follower.synchronize().await?;
        let Some(fence) = &mut self.fence else {
            sleep_until(requested_at + QUIET_TIME).await;
            let totals = follower.synchronize().await?;
            return Ok(match follower.last_written.take() {
                None => Ok(Drained { totals, stopped_at: requested_at }),
                Some(key) => {
                    Err(format!("a client still writes the key '{}'; stop it, or use --fence", readable(&key)))
                }
            });
        };
        let stopped_at = Instant::now();
        let mut draining = pin!(follower.synchronize());
        let (result, is_late) = match fence.raise().await {
            Err(reason) => (Ok(Err(format!("etcd could not be fenced: {reason}"))), false),
            Ok(()) => tokio::select! {
                biased;
                totals = &mut draining => match totals {
                    Ok(totals) => return Ok(Ok(Drained { totals, stopped_at })),
                    Err(stop) => (Err(stop), false),
                },
                () = sleep_until(stopped_at + self.max_pause) => {
                    (Ok(Err("the copy was not complete within --max-pause, so etcd accepts writes again".into())), true)
                }
            },
        };
        fence.lift().await.map_err(|reason| Stop::Failed(fence::still_fenced(self.source, &reason)))?;
        if is_late {
            // Cancelling the follower within a step would lose changes.
            draining.await?;
        }
        result
    }
}

/// Returns whether etcd has a fence that belongs to an import which this one replaces.
async fn has_obsolete_fence(source: &Source, load: &Load) -> Result<bool, Failure> {
    if !fence::is_fenced(source).await {
        return Ok(false);
    }
    let contents = load.client.key_space_contents(Target::EtcdImport).await.map_err(Failure::rerunnable)?;
    let is_obsolete = contents.unfinished || load.options.replace.replace;
    if !is_obsolete {
        output::to_stderr(
            "note: etcd rejects writes since an earlier cut-over. To undo that, run: etcdctl alarm disarm\n",
        );
    }
    Ok(is_obsolete)
}

/// Warns if a client has written to etcd after the revision that was imported. A fence does not rule that out, because
/// a maintenance job may disarm all alarms.
async fn warn_of_later_writes(source: &Source, imported: i64) {
    let Ok(header) = source.header().await else { return };
    if let Ok(Some(key)) = source.first_write(imported, header.revision).await {
        output::to_stderr(&format!(
            "warning: a client has written the key '{}' to etcd after the cut-over. This cluster lacks that write.\n",
            readable(&key)
        ));
    }
}

fn print_summary(summary: &Summary, is_fenced: bool, accounts: &Accounts, format: Format) -> Result<Exit, Failure> {
    let Summary { totals: EtcdImportTotals { keys, leases, .. }, revision, source_revision, pause } = summary;
    let pause_ms = u64::try_from(pause.as_millis()).unwrap_or(u64::MAX);
    if format == Format::Json {
        let document = serde_json::json!({
            "state": "complete",
            "keys": keys,
            "leases": leases,
            "revision": revision.to_string(),
            "source_revision": source_revision.to_string(),
            "pause_ms": pause_ms,
            "fenced": is_fenced,
            "account_commands": accounts.commands(),
        });
        return output::line(&document.to_string());
    }
    let etcd =
        if is_fenced { "etcd rejects writes, but still serves reads and renews leases" } else { "etcd is unchanged" };
    output::to_stderr(&format!("note: {etcd}. Move its clients now, and then stop it.\n"));
    output::line(&format!(
        "cut over in {pause_ms} ms with {} and {}; the etcd key space is at revision {revision}",
        counted(*keys, "key"),
        counted(*leases, "lease")
    ))
}

/// Runs `import --etcd URL --space etcd --follow`.
pub async fn follow(source: &Source, access: &Access, load: &Load, options: &FollowOptions) -> Result<Exit, Failure> {
    let (requests, report) = (Requests::listen()?, Report::new(load.format));
    let accounts = Accounts::read(source).await;
    let has_obsolete_fence = has_obsolete_fence(source, load).await?;
    let mut fence = if options.fence { Some(Fence::prepare(source, access).await?) } else { None };
    let mut session =
        Session { source, load, report: &report, requests, fence: fence.as_mut(), max_pause: options.max_pause };
    let follower = session.start_copy(load.options.replace.replace).await.map_err(|stop| match stop {
        Stop::Source(status) => source.explain(&status),
        Stop::Outdated(reason) => source.failure(&reason, "Run the command again."),
        Stop::Failed(failure) => failure,
    })?;
    let work = Box::pin(async {
        if has_obsolete_fence {
            fence::lift(source).await.map_err(|status| fence::still_fenced(source, status.message()))?;
            output::to_stderr("note: the fence of an earlier cut-over has been lifted, so etcd accepts writes again\n");
        }
        load.warn(&accounts).await;
        request::print_instructions();
        report.enter(State::Copying, None);
        tokio::select! {
            result = session.run(follower) => result,
            never = report.print_periodically() => never,
        }
    });
    let (result, note) = match until_signal(work).await {
        // RESTORE-5: signals have no effect from here on. Once the last step is sent, the cluster may serve, and only
        // its response tells whether the fence has to stay.
        Ok((follower, drained)) => (Box::pin(session.complete(follower, drained)).await, UNCERTAIN),
        Err(failure) => (Err(failure), INCOMPLETE),
    };
    drop(session);
    let closed = match fence {
        Some(fence) => until_signal(fence.close(source)).await,
        None => Ok(()),
    };
    if result.is_err() {
        output::to_stderr(note);
        closed?;
    }
    let summary = result?;
    warn_of_later_writes(source, summary.source_revision).await;
    print_summary(&summary, options.fence, &accounts, load.format)
}
