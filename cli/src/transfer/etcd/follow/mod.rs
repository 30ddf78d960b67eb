//! `import --follow`, which keeps a copy of a serving etcd up to date, and cuts over on request (ADR 67).

mod ending;
mod follower;
mod report;
mod request;

pub use ending::settle_earlier;

use super::accounts::Accounts;
use super::fence::{self, Fence, PassOptions};
use super::load::Load;
use super::migrate::check_fit;
use super::outcome::{self, ImportId, Outcome};
use super::{Access, Source};
use crate::failure::{Exit, Failure};
use crate::output::readable;
use crate::process::until_signal;
use bytes::Bytes;
use clap::Args;
use ending::Summary;
use follower::{Follower, Stop};
use mareedb_api::v1::EtcdImportTotals;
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
/// The time that the last step gets even if `--max-pause` is nearly over.
const LAST_STEP_MIN: Duration = Duration::from_millis(500);

/// Options for importing an etcd that is in use.
#[derive(Args)]
pub struct FollowOptions {
    /// Keep copying etcd's changes until you request the cut-over, by typing cutover or with SIGUSR1.
    #[arg(long, requires = "etcd", conflicts_with_all = ["dry_run", "file"])]
    pub follow: bool,
    /// Make etcd reject writes from the cut-over on. Otherwise, stop its clients before you cut over.
    #[arg(long, requires = "follow")]
    fence: bool,
    /// Lift the fence and keep following if the cut-over is not complete after this time.
    #[arg(long, requires = "fence", value_name = "DURATION", default_value = "4s", value_parser = crate::duration)]
    max_pause: Duration,
}

/// A copy that equals etcd, whose writers have stopped.
struct Drained {
    totals: EtcdImportTotals,
    stopped_at: Instant,
}

/// One run of the command.
struct Session<'a> {
    source: &'a Source,
    load: &'a Load,
    report: &'a Report,
    requests: Requests,
    fence: Option<&'a mut Fence>,
    max_pause: Duration,
    /// Whether a last step has been sent and not undone.
    may_be_complete: bool,
}

/// Returns whether a call to etcd may succeed later without a change of the command line.
fn is_temporary(status: &Status) -> bool {
    !matches!(status.code(), Code::InvalidArgument | Code::PermissionDenied | Code::Unimplemented)
}

impl<'a> Session<'a> {
    /// Starts an empty copy, in place of an unfinished one.
    async fn start_copy(&self, replace: bool) -> Result<Follower<'a>, Stop> {
        let position = (self.source.header().await?.cluster_id, self.source.scan(&Bytes::new()).await?);
        let id = ImportId::generate().map_err(Stop::Failed)?;
        let mirror = self.load.client.mirror_etcd(id.0.into(), replace).await?;
        Ok(Follower::new(self.source, position, (id, mirror), self.report).await)
    }

    /// Follows etcd through its outages and compactions, until a cut-over has stopped its writers.
    async fn run(&mut self, follower: &mut Follower<'a>) -> Result<Drained, Failure> {
        loop {
            match Box::pin(self.follow(follower)).await {
                Ok(drained) => return Ok(drained),
                Err(stop) => self.recover(follower, stop).await?,
            }
        }
    }

    /// Follows etcd until a cut-over has completed.
    async fn run_to_end(&mut self, mut follower: Follower<'a>) -> Result<Summary, Failure> {
        let report = self.report;
        loop {
            let following = Box::pin(async {
                tokio::select! {
                    result = self.run(&mut follower) => result,
                    never = report.print_periodically() => never,
                }
            });
            let drained = until_signal(following).await?;
            // Signals have no effect during the last step, so that its outcome is reported.
            if let Some(summary) = Box::pin(self.complete(&mut follower, drained)).await? {
                return Ok(summary);
            }
        }
    }

    /// Executes the last step. Returns `None` if it was undone, so that etcd serves and the follower can continue.
    ///
    /// RESTORE-5: once that step is sent, the cluster may serve, and only the cluster can tell that it does not.
    async fn complete(&mut self, follower: &mut Follower<'a>, drained: Drained) -> Result<Option<Summary>, Failure> {
        let (Drained { totals, stopped_at }, mut limit) = (drained, self.load.client.connection().timeout());
        if let Some(fence) = &mut self.fence {
            fence.commit().await;
            limit = self.max_pause.saturating_sub(stopped_at.elapsed()).max(LAST_STEP_MIN);
        }
        let finished = timeout(limit, follower.finish()).await;
        let finished = finished.map_or(Err("it took too long".into()), |it| it.map_err(|error| error.to_string()));
        let outcome = match finished {
            Ok(revision) => Outcome::Complete(revision),
            Err(cause) => {
                let reason = format!("asking the cluster for the outcome, because the last step failed: {cause}");
                self.report.enter(State::CuttingOver, Some(&reason));
                outcome::settle(&self.load.client, follower.id).await
            }
        };
        let (pause, source_revision) = (stopped_at.elapsed(), follower.revision());
        let result = match outcome {
            Outcome::Undone => {
                if let Some(fence) = &mut self.fence {
                    fence.lift(follower.id).await.map_err(|reason| fence::still_fenced(self.source, &reason))?;
                }
                follower.resume().await?;
                self.requests.clear();
                self.report.enter(State::Following, Some("not cut over: the last step was undone, so etcd serves"));
                return Ok(None);
            }
            Outcome::Complete(revision) => Ok(Some(Summary { totals, revision, source_revision, pause })),
            Outcome::Foreign => Err(Failure::Local("another client has abandoned or replaced the import".into())),
            Outcome::Unknown(failure) => Err(failure),
        };
        self.may_be_complete = true;
        if let Some(fence) = &mut self.fence {
            fence.keep().await;
        }
        result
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
            let totals = follower.drain().await?;
            return Ok(match follower.last_written.take() {
                None => Ok(Drained { totals, stopped_at: requested_at }),
                Some(key) => {
                    Err(format!("a client still writes the key '{}'; stop it, or use --fence", readable(&key)))
                }
            });
        };
        let (id, stopped_at) = (follower.id, Instant::now());
        let mut draining = pin!(follower.drain());
        let (result, is_late) = match fence.raise(id).await {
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
        fence.lift(id).await.map_err(|reason| Stop::Failed(fence::still_fenced(self.source, &reason)))?;
        if is_late {
            // Cancelling the follower within a step would lose changes.
            draining.await?;
        }
        result
    }
}

/// Runs `import --etcd URL --space etcd --follow`, after [`settle_earlier`].
pub async fn follow(
    source: &Source,
    (access, pass_options): (&Access, PassOptions<'_>),
    load: &Load,
    options: &FollowOptions,
) -> Result<Exit, Failure> {
    let (requests, report) = (Requests::listen()?, Report::new(load.format));
    // This can take long, and SIGUSR1 would end a process that does not listen yet.
    Box::pin(check_fit(source, load)).await?;
    let accounts = Accounts::read(source).await;
    let mut fence = if options.fence { Some(Fence::prepare(source, access, pass_options).await?) } else { None };
    let (max_pause, may_be_complete) = (options.max_pause, false);
    let mut session =
        Session { source, load, report: &report, requests, fence: fence.as_mut(), max_pause, may_be_complete };
    let follower = session.start_copy(load.options.replace.replace).await.map_err(|stop| match stop {
        Stop::Source(status) => source.explain(&status),
        Stop::Outdated(reason) => source.failure(&reason, "Run the command again."),
        Stop::Failed(failure) => failure,
    })?;
    load.warn(&accounts).await;
    request::print_instructions();
    report.enter(State::Copying, None);
    let result = Box::pin(session.run_to_end(follower)).await;
    let may_be_complete = session.may_be_complete;
    drop(session);
    let closed = match fence {
        Some(fence) => until_signal(fence.close(source)).await,
        None => Ok(()),
    };
    if result.is_err() {
        ending::print_failure(may_be_complete, options.fence, load.format);
        closed?;
    }
    let summary = result?;
    ending::warn_of_later_writes(source, summary.source_revision).await;
    ending::print_summary(&summary, options.fence, &accounts, load.format)
}
