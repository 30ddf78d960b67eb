//! The `tamperlock checkpoint` command, which pins the nodes' keys on first use.

use super::fetch;
use super::files::OutputFile;
use super::report::{Report, SignedCheckpoint};
use crate::failure::{Exit, Failure};
use crate::output::{self, Format};
use crate::partition::parse_id;
use clap::Args;
use mareedb_client::Connection;
use std::path::PathBuf;

/// Save a checkpoint.
#[derive(Args)]
pub struct Checkpoint {
    /// Output file, which must not exist. Defaults to standard output.
    file: Option<PathBuf>,
    /// Group ID, `etcd`, or 0 for the meta group. Defaults to all groups that hold keys.
    #[arg(long, value_parser = parse_id)]
    group: Option<u32>,
}

impl Checkpoint {
    pub async fn run(self, connection: &Connection, format: Format) -> Result<Exit, Failure> {
        let remedy = "choose another file, or update this one with 'tamperlock verify --since FILE --save FILE'";
        let target = self.file.map(|path| OutputFile::new(path, remedy)).transpose()?;
        let group = self.group.unwrap_or(fetch::FIRST_PARTITION);
        let (mut current, partitions) = fetch::checkpoint(connection, group).await?;
        if self.group.is_none()
            && let Some(failure) = fetch::add_others(connection, &mut current, partitions).await.pop()
        {
            return Err(failure);
        }
        fetch::add_anchors(connection, &mut current).await?;
        let Some(target) = target else {
            return output::bytes(current.to_file().as_bytes());
        };
        target.write(&current)?;
        Report::for_saved_file(SignedCheckpoint::new(&current), None, target.path()).show(format)
    }
}
