//! The `lock` command, which runs a command while holding a lock and terminates it if the lock is lost.

mod guard;

pub use guard::Guard;

use crate::failure::{Exit, Failure};
use crate::output::{self, readable};
use crate::process::{Signals, exit_code, kill_all, send_below};
use clap::Args;
use mareedb_api::v1;
use mareedb_client::{Client, Connection, ErrorCode, Lease};
use nix::sys::signal::Signal;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

/// Grace period between SIGTERM and SIGKILL after the lock is lost. The cluster grants the lock to the next waiter half
/// a second after the lease's TTL.
const GRACE_PERIOD: Duration = Duration::from_millis(300);

/// Run a command while holding a lock.
#[derive(Args)]
pub struct Lock {
    /// Name of the lock. Its keys have the form NAME/LEASE.
    name: OsString,
    /// Release the lock this long after the cluster's last contact with this process.
    #[arg(long, value_name = "TIME", value_parser = crate::ttl_ms, default_value = "10s")]
    ttl: u64,
    /// Maximum time to wait for the lock. Use 0 to fail immediately if it is held. By default, there is no limit.
    #[arg(long, value_name = "TIME", value_parser = crate::long_duration)]
    wait: Option<Duration>,
    /// Value that identifies the holder to other clients. Defaults to the host name and process ID.
    #[arg(long)]
    value: Option<OsString>,
    /// Command to run. It receives the fencing token in MAREEDB_LOCK_TOKEN and the lock's key in MAREEDB_LOCK_KEY.
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

/// Completes when another client deletes the lock's key.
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
        // Until the watch is re-established, the lease determines whether the lock is still held.
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

impl Lock {
    pub async fn run(self, connection: Connection) -> Result<Exit, Failure> {
        let client = Client::from(connection).with_members().await?;
        let mut signals = Signals::new().map_err(Failure::signals)?;
        let lease = client.lease(Duration::from_millis(self.ttl)).await;
        let mut lease = lease.map_err(Failure::rerunnable)?;
        let lock = tokio::select! {
        lock = self.acquire(&client, &mut lease) => lock,
        failure = signals.stop() => Err(failure),
        };
        let result = match lock {
            Ok(lock) => self.run_locked(&client, &lease, &lock, &mut signals).await,
            Err(failure) => Err(failure),
        };
        if !lease.is_lost()
            && let Err(error) = lease.revoke().await
        {
            output::to_stderr(&format!("note: the lock will not be released until its TTL expires: {error}\n"));
        }
        result
    }

    /// Waits for the lock. Without `--wait`, a lease that is lost while waiting is replaced.
    async fn acquire(&self, client: &Client, lease: &mut Lease) -> Result<mareedb_client::Lock, Failure> {
        let host = nix::unistd::gethostname().unwrap_or_default();
        let value = self
            .value
            .clone()
            .unwrap_or_else(|| format!("{} pid {}", host.to_string_lossy(), std::process::id()).into());
        let name = self.name.as_bytes();
        if let Some(holder) = client.holders(name).await?.items.first().filter(|_| self.wait != Some(Duration::ZERO)) {
            output::to_stderr(&format!("waiting for the lock, which is held by {}\n", readable(&holder.value)));
        }
        loop {
            match client.campaign(name, value.as_bytes(), lease, self.wait).await {
                Ok(lock) => return Ok(lock),
                Err(_) if lease.is_lost() && self.wait.is_none() => {
                    output::to_stderr("note: the lease was not renewed in time; waiting with a new one\n")
                }
                Err(error) if error.code() == Some(ErrorCode::NotFound) => {
                    let reason = format!(
                        "stopped waiting for the lock, and the command was not run: {error}\n       \
                         Run maree-db-cli lock again to rejoin the queue."
                    );
                    return Err(Failure::LockLost(reason));
                }
                Err(error) => return Err(Failure::rerunnable(error)),
            }
            *lease = loop {
                match client.lease(Duration::from_millis(self.ttl)).await {
                    Err(error) if error.is_temporary() => {}
                    granted => break granted.map_err(Failure::rerunnable)?,
                }
            };
        }
    }

    async fn run_locked(
        &self,
        client: &Client,
        lease: &Lease,
        lock: &mareedb_client::Lock,
        signals: &mut Signals,
    ) -> Result<Exit, Failure> {
        let name = self.command[0].to_string_lossy();
        let failed = |error: std::io::Error| Failure::cannot_run(&name, &error);
        nix::sys::prctl::set_child_subreaper(true).map_err(|error| failed(error.into()))?;
        let mut command = Guard::around(&self.command);
        command
            .env("MAREEDB_LOCK_TOKEN", lock.token().to_string())
            .env("MAREEDB_LOCK_KEY", OsStr::from_bytes(lock.key()));
        let mut child = command.spawn().map_err(failed)?;
        let reason = tokio::select! {
            biased;
            () = lease.lost() => format!("its lease {}", lease.why_lost()),
            status = signals.wait_for(&mut child) => match exit_code(status.map_err(failed)?) {
                _ if lease.is_lost() => "its lease could not be renewed in time".into(),
                0 => return Ok(Exit::Success),
                code => return Err(Failure::Command(code, String::new())),
            },
            () = deleted(client, lock) => "its key was deleted".into(),
        };
        // The guard would forward the signal, so the command would get it twice.
        send_below(child.id(), Signal::SIGTERM);
        let _ = tokio::time::timeout(GRACE_PERIOD, signals.wait_for(&mut child)).await;
        kill_all(&mut child);
        Err(Failure::LockLost(format!(
            "the lock was lost: {reason}. {name} was terminated.\n       \
             Its work may be incomplete, so check it before you run it again. A longer --ttl lets \
             the lease survive longer outages."
        )))
    }
}
