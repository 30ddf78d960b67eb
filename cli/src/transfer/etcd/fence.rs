//! Stops the writes to an etcd during a cut-over, with a CORRUPT alarm. etcd then rejects every write and ends no
//! lease, but serves reads and watches. Its NOSPACE alarm would let deletions through.
//!
//! RESTORE-5: the alarm stays only if the cut-over succeeds. A separate process raises it, and clears it when its
//! standard input ends without the command to keep it. This also covers an import that is killed.

use super::{Access, Source};
use crate::failure::{Exit, Failure};
use crate::output;
use crate::process::Signals;
use clap::Args;
use mareedb_api::etcd::alarm_request::AlarmAction;
use mareedb_api::etcd::{AlarmRequest, AlarmType};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use tonic::Status;

/// The member id in the alarm. It belongs to no member, and tells the fence from an alarm that etcd has raised.
const MEMBER_ID: u64 = u64::from_be_bytes(*b"Maree-DB");
/// Time for which the keeper tries to clear the alarm while etcd is unavailable.
const LIFT_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// The keeper's response to a successful command. Any other line is the reason for a failure.
const DONE: &str = "done";

fn alarm(action: AlarmAction, member_id: u64) -> AlarmRequest {
    AlarmRequest { action: action.into(), member_id, alarm: AlarmType::Corrupt.into() }
}

/// Returns whether an earlier cut-over is known to have left its fence.
pub(super) async fn is_fenced(source: &Source) -> bool {
    let alarms = source.alarm(alarm(AlarmAction::Get, 0)).await;
    alarms.is_ok_and(|alarms| alarms.iter().any(|it| it.member_id == MEMBER_ID))
}

/// Clears the alarm, and retries while etcd is unavailable.
pub(super) async fn lift(source: &Source) -> Result<(), Status> {
    let deadline = Instant::now() + LIFT_TIMEOUT;
    loop {
        match source.alarm(alarm(AlarmAction::Deactivate, MEMBER_ID)).await {
            Err(_) if Instant::now() < deadline => sleep(RETRY_DELAY).await,
            result => return result.map(drop),
        }
    }
}

pub(super) fn still_fenced(source: &Source, reason: &str) -> Failure {
    Failure::Local(format!(
        "{} may still reject writes, because its fence could not be lifted: {reason}\n       \
         Lift it with: etcdctl alarm disarm",
        source.url
    ))
}

/// The process that raises and lifts the fence, as its standard input commands.
#[derive(Args)]
pub struct FenceKeeper {
    /// The etcd to fence.
    #[arg(long, value_name = "URL")]
    etcd: String,
    #[command(flatten)]
    access: Access,
}

impl FenceKeeper {
    pub async fn run(self) -> Result<Exit, Failure> {
        // A signal for all processes of a service must not stop this one before it has lifted the fence.
        let _ignored = Signals::new().map_err(Failure::signals)?;
        let source = Source::connect(&self.etcd, &self.access).await?;
        let mut may_be_raised = false;
        let next_command = || tokio::task::spawn_blocking(|| std::io::stdin().lines().next());
        while let Ok(Some(Ok(command))) = next_command().await {
            let result = match command.as_str() {
                // Clearing an alarm that does not exist needs the same permission as raising one.
                "check" => source.alarm(alarm(AlarmAction::Deactivate, MEMBER_ID + 1)).await.map(drop),
                "raise" => {
                    may_be_raised = true;
                    source.alarm(alarm(AlarmAction::Activate, MEMBER_ID)).await.map(drop)
                }
                "lift" => lift(&source).await.inspect(|()| may_be_raised = false),
                "keep" => return output::line(DONE),
                _ => Err(Status::invalid_argument("unknown command")),
            };
            let response = result.map_or_else(|status| status.message().replace('\n', " "), |()| DONE.into());
            // If the import is gone, the input ends too.
            let _ = output::line(&response);
        }
        if may_be_raised {
            lift(&source).await.map_err(|status| still_fenced(&source, status.message()))?;
            output::to_stderr("note: the cut-over did not complete, so etcd accepts writes again\n");
        }
        Ok(Exit::Success)
    }
}

/// The import's end of a [`FenceKeeper`]. The methods return the reason for a failure.
pub(super) struct Fence {
    keeper: Child,
    responses: mpsc::UnboundedReceiver<String>,
    may_be_raised: bool,
}

impl Fence {
    /// Starts the keeper, and checks that it may raise alarms.
    pub(super) async fn prepare(source: &Source, access: &Access) -> Result<Fence, Failure> {
        let cannot_run = |error| Failure::cannot_run("the keeper of the fence", &error);
        let mut command = Command::new(std::env::current_exe().map_err(cannot_run)?);
        command
            .args(["etcd-fence", "--etcd", &source.url])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .process_group(0);
        access.pass_to(&mut command, source.login.as_ref());
        let mut keeper = command.spawn().map_err(cannot_run)?;
        let lines = BufReader::new(keeper.stdout.take().expect("the output is piped")).lines();
        let (sender, responses) = mpsc::unbounded_channel();
        std::thread::spawn(move || lines.map_while(Result::ok).try_for_each(|line| sender.send(line)));
        let mut fence = Fence { keeper, responses, may_be_raised: false };
        if let Err(reason) = fence.command("check").await {
            let remedy = "Specify a user with etcd's role root, or stop the writers yourself instead of using --fence.";
            return Err(source.failure(&format!("etcd cannot be fenced: {reason}"), remedy));
        }
        Ok(fence)
    }

    async fn command(&mut self, command: &str) -> Result<(), String> {
        if let Some(input) = &mut self.keeper.stdin {
            // A keeper that has exited does not respond either.
            let _ = input.write_all(format!("{command}\n").as_bytes());
        }
        match self.responses.recv().await {
            Some(response) if response == DONE => Ok(()),
            Some(reason) => Err(reason),
            None => Err("the process that keeps the fence has exited".into()),
        }
    }

    /// Makes etcd reject writes. After a failure it may do so too.
    pub(super) async fn raise(&mut self) -> Result<(), String> {
        self.may_be_raised = true;
        self.command("raise").await
    }

    pub(super) async fn lift(&mut self) -> Result<(), String> {
        self.command("lift").await.inspect(|()| self.may_be_raised = false)
    }

    /// Leaves etcd fenced for good. That also happens if the keeper has been killed.
    pub(super) async fn keep(&mut self) {
        self.may_be_raised = false;
        let _ = self.command("keep").await;
    }

    /// Waits for the keeper to lift a fence that is not kept, or lifts it in place of a keeper that was killed.
    pub(super) async fn close(mut self, source: &Source) -> Result<(), Failure> {
        drop(self.keeper.stdin.take());
        while self.responses.recv().await.is_some() {}
        let was_killed = !self.keeper.wait().is_ok_and(|status| status.code().is_some());
        if was_killed && self.may_be_raised {
            lift(source).await.map_err(|status| still_fenced(source, status.message()))?;
        }
        Ok(())
    }
}
