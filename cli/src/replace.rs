//! The `--replace` option of `import` and `restore`, and its confirmation.

use crate::failure::Failure;
use crate::output::{self, counted};
use clap::Args;
use mareedb_api::v1::KeySpaceContents;
use mareedb_api::v1::restore_request::Target;
use mareedb_client::Client;
use std::io::{IsTerminal, stdin};

/// Options for deleting the data that a cluster has.
#[derive(Args, Clone, Copy)]
pub struct ReplaceOptions {
    /// Delete the cluster's keys, leases and history first. Shows what would be deleted, and asks for a confirmation.
    #[arg(long)]
    pub replace: bool,
    /// Confirm --replace without being asked.
    #[arg(long, requires = "replace")]
    yes: bool,
}

fn describe(target: Target, contents: &KeySpaceContents) -> String {
    let space = if target == Target::Native { "native" } else { "etcd" };
    if contents.unfinished {
        return format!("the unfinished restore or import of the {space} keys");
    }
    let keys = contents.keys.map_or(format!("all {space} keys"), |keys| counted(keys, &format!("{space} key")));
    format!("{keys}, {} and the history up to revision {}", counted(contents.leases, "lease"), contents.revision)
}

impl ReplaceOptions {
    /// Prints what `--replace` would delete in these key spaces.
    pub async fn announce(self, client: &Client, targets: &[Target]) -> Result<(), Failure> {
        if !self.replace {
            return Ok(());
        }
        let mut text =
            format!("--replace deletes from {}:\n", Vec::from_iter(client.connection().endpoints()).join(", "));
        for target in targets {
            let contents = client.key_space_contents(*target).await.map_err(Failure::rerunnable)?;
            text += &format!("  {}\n", describe(*target, &contents));
        }
        output::to_stderr(&text);
        Ok(())
    }

    /// Fails unless the user confirms what [`ReplaceOptions::announce`] has printed.
    pub fn confirm(self) -> Result<(), Failure> {
        if !self.replace || self.yes {
            return Ok(());
        }
        if !stdin().is_terminal() {
            let reason =
                "--replace needs a confirmation; nothing was changed\n       Run it in a terminal, or add --yes.";
            return Err(Failure::Usage(reason.into()));
        }
        output::to_stderr("This cannot be undone. Type yes to continue: ");
        match stdin().lines().next() {
            Some(Ok(line)) if line.trim() == "yes" => Ok(()),
            _ => Err(Failure::Local("--replace was not confirmed; nothing was changed".into())),
        }
    }
}
