//! Stops the writes to an etcd during a cut-over, with a CORRUPT alarm. etcd then rejects every write and ends no
//! lease, but serves reads and watches. Its NOSPACE alarm would let deletions through.
//!
//! RESTORE-5: the alarm is cleared only if the cluster can no longer complete the import. A separate process raises it,
//! and takes over when its standard input ends, which also covers an import that is killed. Before the import's last
//! step, that process clears the alarm. From then on, it first asks the cluster for the outcome.

use super::outcome::{self, ImportId, Outcome};
use super::{Access, Source};
use crate::connect::with_members;
use crate::failure::{Exit, Failure};
use crate::output;
use crate::process::Signals;
use clap::Args;
use mareedb_api::etcd::alarm_request::AlarmAction;
use mareedb_api::etcd::{AlarmRequest, AlarmType};
use mareedb_client::{Client, Connection};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use tonic::Status;

/// A member id that neither a member nor a fence has.
const UNUSED_MEMBER_ID: u64 = u64::from_be_bytes(*b"Maree-DB");
/// Time for which the keeper tries to clear the alarm while etcd is unavailable.
const LIFT_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// The keeper's response to a successful command. Any other line is the reason for a failure.
const DONE: &str = "done";

/// Passes the options with which this process connects to the cluster to another run of this program.
pub type PassOptions<'a> = &'a dyn Fn(&mut Command);

fn alarm(action: AlarmAction, member_id: u64) -> AlarmRequest {
    AlarmRequest { action: action.into(), member_id, alarm: AlarmType::Corrupt.into() }
}

/// Returns the imports whose fences etcd is known to have.
pub(super) async fn list(source: &Source) -> Vec<ImportId> {
    let alarms = source.alarm(alarm(AlarmAction::Get, 0)).await.unwrap_or_default();
    alarms.iter().filter_map(|it| ImportId::from_member_id(it.member_id)).collect()
}

/// Clears the alarm, and retries while etcd is unavailable.
pub(super) async fn lift(source: &Source, id: ImportId) -> Result<(), Status> {
    let deadline = Instant::now() + LIFT_TIMEOUT;
    loop {
        match source.alarm(alarm(AlarmAction::Deactivate, id.0)).await {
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
    pub async fn run(self, connection: Result<Connection, Failure>) -> Result<Exit, Failure> {
        // A signal for all processes of a service must not stop this one before it has lifted the fence.
        let _ignored = Signals::new().map_err(Failure::signals)?;
        let source = Source::connect(&self.etcd, &self.access).await?;
        // The members are listed now, because the first endpoint may be down when they are needed.
        let cluster = async { with_members(connection?).await }.await;
        let (mut raised, mut may_complete) = (None, false);
        let next_command = || tokio::task::spawn_blocking(|| std::io::stdin().lines().next());
        while let Ok(Some(Ok(line))) = next_command().await {
            let (command, argument) = line.split_once(' ').unwrap_or((line.as_str(), ""));
            let result = match (command, argument.parse().map(ImportId)) {
                // Clearing an alarm that does not exist needs the same permission as raising one.
                ("check", _) => source.alarm(alarm(AlarmAction::Deactivate, UNUSED_MEMBER_ID)).await.map(drop),
                ("raise", Ok(id)) => {
                    (raised, may_complete) = (Some(id), false);
                    source.alarm(alarm(AlarmAction::Activate, id.0)).await.map(drop)
                }
                ("commit", _) => {
                    may_complete = true;
                    Ok(())
                }
                ("lift", Ok(id)) => lift(&source, id).await.inspect(|()| raised = None),
                ("keep", _) => return output::line(DONE),
                _ => Err(Status::invalid_argument("unknown command")),
            };
            let response = result.map_or_else(|status| status.message().replace('\n', " "), |()| DONE.into());
            // If the import is gone, the input ends too.
            let _ = output::line(&response);
        }
        match raised {
            Some(id) => take_over(&source, id, may_complete.then_some(cluster)).await,
            None => Ok(Exit::Success),
        }
    }
}

/// Decides about the fence of an import that has ended. `cluster` is `None` if it has not reached its last step.
async fn take_over(source: &Source, id: ImportId, cluster: Option<Result<Client, Failure>>) -> Result<Exit, Failure> {
    let outcome = match cluster {
        None => Outcome::Undone,
        Some(Ok(client)) => outcome::settle(&client, id).await,
        Some(Err(failure)) => Outcome::Unknown(failure),
    };
    match outcome {
        Outcome::Complete(_) => output::to_stderr(
            "note: the cut-over has completed, so Maree-DB serves and etcd rejects writes. Move its clients now.\n",
        ),
        Outcome::Undone => {
            lift(source, id).await.map_err(|status| still_fenced(source, status.message()))?;
            output::to_stderr("note: the cut-over did not complete, so etcd accepts writes again\n");
        }
        Outcome::Foreign => output::to_stderr(outcome::FOREIGN),
        Outcome::Unknown(failure) => {
            output::to_stderr(outcome::UNKNOWN);
            return Err(failure);
        }
    }
    Ok(Exit::Success)
}

/// The import's end of a [`FenceKeeper`]. The methods return the reason for a failure.
pub(super) struct Fence {
    keeper: Child,
    responses: mpsc::UnboundedReceiver<String>,
    /// The fence that etcd may have, and that has to be lifted if the import ends now.
    raised: Option<ImportId>,
}

impl Fence {
    /// Starts the keeper, and checks that it may raise alarms.
    pub(super) async fn prepare(
        source: &Source,
        access: &Access,
        pass_options: PassOptions<'_>,
    ) -> Result<Fence, Failure> {
        let cannot_run = |error| Failure::cannot_run("the keeper of the fence", &error);
        let mut command = Command::new(std::env::current_exe().map_err(cannot_run)?);
        command
            .args(["etcd-fence", "--etcd", &source.url])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .process_group(0);
        access.pass_to(&mut command, source.login.as_ref());
        pass_options(&mut command);
        let mut keeper = command.spawn().map_err(cannot_run)?;
        let lines = BufReader::new(keeper.stdout.take().expect("the output is piped")).lines();
        let (sender, responses) = mpsc::unbounded_channel();
        std::thread::spawn(move || lines.map_while(Result::ok).try_for_each(|line| sender.send(line)));
        let mut fence = Fence { keeper, responses, raised: None };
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
    pub(super) async fn raise(&mut self, id: ImportId) -> Result<(), String> {
        self.raised = Some(id);
        self.command(&format!("raise {}", id.0)).await
    }

    /// Must precede the import's last step, and be followed by [`Fence::lift`] or [`Fence::keep`].
    pub(super) async fn commit(&mut self) {
        // This fails only if the keeper has been killed, which cannot lift the fence either.
        let _ = self.command("commit").await;
    }

    pub(super) async fn lift(&mut self, id: ImportId) -> Result<(), String> {
        self.command(&format!("lift {}", id.0)).await.inspect(|()| self.raised = None)
    }

    /// Leaves etcd fenced. That also happens if the keeper has been killed.
    pub(super) async fn keep(&mut self) {
        self.raised = None;
        let _ = self.command("keep").await;
    }

    /// Waits for the keeper to lift a fence that is not kept, or lifts it in place of a keeper that was killed.
    pub(super) async fn close(mut self, source: &Source) -> Result<(), Failure> {
        drop(self.keeper.stdin.take());
        while self.responses.recv().await.is_some() {}
        match (self.raised, self.keeper.wait().ok().and_then(|status| status.code())) {
            (None, _) | (_, Some(0)) => Ok(()),
            (Some(id), None) => lift(source, id).await.map_err(|status| still_fenced(source, status.message())),
            (Some(_), Some(_)) => Err(still_fenced(source, "the process that keeps it has failed")),
        }
    }
}
