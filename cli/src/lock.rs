//! The command `lock`: runs a command while it holds a lock, and ends it when the lock is lost.

use crate::failure::{Exit, Failure};
use crate::output::{self, readable};
use crate::process::{Signals, end_with_parent, exit_code, kill_all, send_to_all};
use clap::Args;
use mareedb_api::v1;
use mareedb_client::{Client, Connection, ErrorCode, Lease};
use nix::sys::signal::Signal;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::process::Command;
use std::time::Duration;

/// A command whose lock is lost has so long after SIGTERM. The cluster gives the lock to the next one half a second after the lease's TTL.
const STOP_LIMIT: Duration = Duration::from_millis(300);

/// Runs a command under a lock.
#[derive(Args)]
pub struct Lock {
    /// The lock's name. Its keys are NAME/LEASE.
    name: OsString,
    /// The lock is free again so long after this process was last heard of.
    #[arg(long, value_name = "TIME", value_parser = crate::ttl_ms, default_value = "10s")]
    ttl: u64,
    /// Waits no longer for the lock; 0: not at all. Without it: for as long as it takes.
    #[arg(long, value_name = "TIME", value_parser = crate::long_duration)]
    wait: Option<Duration>,
    /// What others see of the holder; without it the host's name and the process's id.
    #[arg(long)]
    value: Option<OsString>,
    /// The command. It finds the fencing token in MAREEDB_LOCK_TOKEN, and the lock's key in MAREEDB_LOCK_KEY.
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

/// Completes when a lock's key is deleted by somebody else.
async fn deleted(client: &Client, lock: &mareedb_client::Lock) {
    loop {
        let gone = async {
            let (list, mut watch) = client.list_and_watch(mareedb_client::key(lock.key())).await?;
            let is_own = |item: &v1::Item| item.create_revision == lock.token();
            if list.items.iter().any(is_own) {
                while watch.changes().await?.iter().all(|change| change.item.as_ref().is_some_and(is_own)) {}
            }
            Ok::<_, mareedb_client::Error>(())
        };
        if gone.await.is_ok() {
            return;
        }
        // Whether the lock is still held meanwhile, the lease says.
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

impl Lock {
    pub async fn run(self, connection: Connection) -> Result<Exit, Failure> {
        let client = Client::from(connection).with_members().await?;
        let mut signals = Signals::new().map_err(|error| Failure::Local(error.to_string()))?;
        let lease = client.lease(Duration::from_millis(self.ttl)).await;
        let mut lease = lease.map_err(Failure::repeatable)?;
        let lock = tokio::select! {
        lock = self.acquire(&client, &mut lease) => lock,
        failure = signals.stop() => Err(failure),
        };
        let done = match lock {
            Ok(lock) => self.run_under(&client, &lease, &lock, &mut signals).await,
            Err(failure) => Err(failure),
        };
        if !lease.is_lost()
            && let Err(error) = lease.revoke().await
        {
            output::to_stderr(&format!("note: the lock is free only when its TTL is over: {error}\n"));
        }
        done
    }

    /// Waits for the lock. Without `--wait` a lease that is lost meanwhile is replaced.
    async fn acquire(&self, client: &Client, lease: &mut Lease) -> Result<mareedb_client::Lock, Failure> {
        let host = nix::unistd::gethostname().unwrap_or_default();
        let value = self
            .value
            .clone()
            .unwrap_or_else(|| format!("{} pid {}", host.to_string_lossy(), std::process::id()).into());
        let name = self.name.as_bytes();
        if let Some(holder) = client.holders(name).await?.items.first().filter(|_| self.wait != Some(Duration::ZERO)) {
            output::to_stderr(&format!("waiting for the lock, which {} holds\n", readable(&holder.value)));
        }
        loop {
            match client.campaign(name, value.as_bytes(), lease, self.wait).await {
                Ok(lock) => return Ok(lock),
                Err(_) if lease.is_lost() && self.wait.is_none() => {
                    output::to_stderr("note: the lease was not renewed in time; waiting with a new one\n")
                }
                Err(error) if error.code() == Some(ErrorCode::NotFound) => {
                    let why = format!("the wait for the lock has ended, and nothing was run: {error}");
                    return Err(Failure::LockLost(why));
                }
                Err(error) => return Err(Failure::repeatable(error)),
            }
            *lease = loop {
                match client.lease(Duration::from_millis(self.ttl)).await {
                    Err(error) if error.is_temporary() => {}
                    granted => break granted.map_err(Failure::repeatable)?,
                }
            };
        }
    }

    async fn run_under(
        &self,
        client: &Client,
        lease: &Lease,
        lock: &mareedb_client::Lock,
        signals: &mut Signals,
    ) -> Result<Exit, Failure> {
        let name = self.command[0].to_string_lossy();
        let failed = |error: std::io::Error| Failure::Local(format!("{name}: {error}"));
        nix::sys::prctl::set_child_subreaper(true).map_err(|error| failed(error.into()))?;
        let mut command = Command::new(&self.command[0]);
        command.args(&self.command[1..]);
        command
            .env("MAREEDB_LOCK_TOKEN", lock.token().to_string())
            .env("MAREEDB_LOCK_KEY", OsStr::from_bytes(lock.key()));
        end_with_parent(&mut command, Signal::SIGKILL);
        let mut child = command.spawn().map_err(failed)?;
        let why = tokio::select! {
            biased;
            () = lease.lost() => format!("its lease {}", lease.why_lost()),
            status = signals.wait_for(&mut child) => match exit_code(status.map_err(failed)?) {
                _ if lease.is_lost() => "its lease could not be renewed in time".into(),
                0 => return Ok(Exit::Done),
                code => return Err(Failure::Command(code, String::new())),
            },
            () = deleted(client, lock) => "its key was deleted".into(),
        };
        send_to_all(Signal::SIGTERM);
        let _ = tokio::time::timeout(STOP_LIMIT, signals.wait_for(&mut child)).await;
        kill_all(&mut child);
        Err(Failure::LockLost(format!("the lock was lost: {why}. {name} was ended.")))
    }
}
