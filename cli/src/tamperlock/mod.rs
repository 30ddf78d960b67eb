//! The commands of `tamperlock`, and `--receipt` of writes (docs/receipts.md).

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

/// Commands about the history and its copies.
#[derive(Subcommand)]
pub enum Command {
    /// Whether all copies have the same history; exit code 0 yes, 10 not all, 11 no majority, 13 there is no chain yet.
    Status,
    /// Saves today's signed checkpoint with the nodes' keys, to compare with later.
    Checkpoint(checkpoint::Checkpoint),
    /// Verifies that history was only added to, and that a write is in it. Exit code 12 for a broken proof.
    Verify(verify::Verify),
    /// Saves the receipt of an earlier write.
    Receipt(receipt::Earlier),
    /// Has all nodes hash all their data, and says whether they agree.
    Seal(seal::Seal),
    /// Replaces a node's copy by another node's; returns once it serves again.
    Rebuild(rebuild::Rebuild),
    /// Ends a node's quarantine, with its copy as it is.
    Release(rebuild::Release),
}

impl Command {
    /// `connect` is not called by `verify --offline`, which so needs no configuration either.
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
