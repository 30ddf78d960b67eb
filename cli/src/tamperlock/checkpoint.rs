//! The `tamperlock checkpoint` command, which pins the nodes' keys on first use.

use super::fetch;
use super::files::Target;
use super::report::{Report, Signed};
use crate::failure::{Exit, Failure};
use crate::output::{self, Format};
use clap::Args;
use mareedb_client::Connection;
use std::path::PathBuf;

/// Save a checkpoint.
#[derive(Args)]
pub struct Checkpoint {
    /// Output file, which must not exist. Defaults to standard output.
    file: Option<PathBuf>,
    /// Group ID, or 0 for the meta group. Defaults to all partitions.
    #[arg(long)]
    group: Option<u32>,
}

impl Checkpoint {
    pub async fn run(self, connection: &Connection, format: Format) -> Result<Exit, Failure> {
        let way_out = "choose another file, or update this one with 'tamperlock verify --since FILE --save FILE'";
        let target = self.file.map(|path| Target::new(path, way_out)).transpose()?;
        let group = self.group.unwrap_or(fetch::FIRST_PARTITION);
        let (mut today, partitions) = fetch::checkpoint(connection, group).await?;
        if self.group.is_none()
            && let Some(failure) = fetch::add_others(connection, &mut today, partitions).await.pop()
        {
            return Err(failure);
        }
        fetch::add_anchors(connection, &mut today).await?;
        let Some(target) = target else {
            return output::bytes(today.to_file().as_bytes());
        };
        target.write(&today)?;
        Report::of_saved(Signed::of(&today), None, target.path()).show(format)
    }
}
