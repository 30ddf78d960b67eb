//! The `tamperlock` commands and the `--receipt` option of writes (docs/receipts.md).

mod checkpoint;
mod fetch;
pub mod files;
mod rebuild;
mod receipt;
mod report;
mod seal;
mod status;
mod verify;
mod watch;

pub use receipt::ReceiptOption;
pub use status::get_status;

use crate::failure::{Exit, Failure};
use crate::output::Format;
use clap::Subcommand;
use mareedb_client::Connection;

/// Verify the history and repair replicas.
#[derive(Subcommand)]
pub enum Command {
    /// Show whether all replicas have the same history. Exit code 0: all agree, 10: not all, 11: no majority, 13: no
    /// chain yet.
    Status,
    /// Save the current signed checkpoint and the nodes' public keys for later verification.
    Checkpoint(checkpoint::Checkpoint),
    /// Verify that the history has only been appended to and includes a write. Exit code 12 means a broken proof.
    Verify(verify::Verify),
    /// Save the receipt for an earlier write.
    Receipt(receipt::ReceiptCommand),
    /// Hash all data on every node and report whether the nodes agree.
    Seal(seal::Seal),
    /// Rebuild a node's replica from another node, and wait until it is serving again.
    Rebuild(rebuild::Rebuild),
    /// Release a node from quarantine without changing its replica.
    Release(rebuild::Release),
}

impl Command {
    /// Runs the command. `verify --offline` does not call `connect`, so it needs no configuration.
    pub async fn run(
        self,
        connect: impl FnOnce() -> Result<Connection, Failure>,
        format: Format,
    ) -> Result<Exit, Failure> {
        match self {
            Command::Status => status::run(&connect()?, format).await,
            Command::Checkpoint(command) => command.run(&connect()?, format).await,
            Command::Verify(command) => command.run(connect, format).await,
            Command::Receipt(command) => command.run(&connect()?, format).await,
            Command::Seal(command) => command.run(&connect()?, format).await,
            Command::Rebuild(command) => command.run(&connect()?, format).await,
            Command::Release(command) => command.run(&connect()?, format).await,
        }
    }
}
