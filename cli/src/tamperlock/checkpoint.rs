//! The command `tamperlock checkpoint`: the first use, at which the nodes' keys are pinned.

use super::fetch;
use super::files::Target;
use super::report::{Report, Signed};
use crate::failure::{Exit, Failure};
use crate::output::{self, Format};
use clap::Args;
use mareedb_client::Connection;
use std::path::PathBuf;

/// Saves a checkpoint.
#[derive(Args)]
pub struct Checkpoint {
    /// The file, which must not exist; without it standard output.
    file: Option<PathBuf>,
    /// Number of the group, 0 for the meta group; without it all partitions of the keys.
    #[arg(long)]
    group: Option<u32>,
}

impl Checkpoint {
    pub async fn run(self, connection: &Connection, format: Format) -> Result<Exit, Failure> {
        let way_out = "name another file, or move it on with 'tamperlock verify --since FILE --save FILE'";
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
