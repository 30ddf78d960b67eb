//! The `restore` command.

use super::{Extras, KeyOption, file_failure, progress, summary_json, summary_text};
use crate::connect::with_members;
use crate::failure::{Exit, Failure};
use crate::output::{self, Format};
use crate::replace::ReplaceOptions;
use crate::streams::Input;
use clap::Args;
use mareedb_api::v1::restore_request::Target;
use mareedb_api::{ErrorCode, v1};
use mareedb_client::backup::{self, BackupError, Users};
use mareedb_client::{Client, Connection};
use std::path::PathBuf;

/// Restore a backup.
#[derive(Args)]
pub struct Restore {
    /// Backup file, or - for standard input. An interrupted restore of the same backup is resumed.
    #[arg(required_unless_present = "abandon")]
    file: Option<PathBuf>,
    /// Abandon the restore in progress. The cluster resumes serving with partial data, which a new restore can replace.
    /// Partially restored or imported etcd data is discarded.
    #[arg(long, conflicts_with_all = ["file", "replace"])]
    abandon: bool,
    /// Skip the users in the backup. This cluster's permissions then apply to the restored keys.
    #[arg(long, conflicts_with = "abandon")]
    without_users: bool,
    /// Put all keys into one partition, instead of recreating the backup's partitions.
    #[arg(long, conflicts_with_all = ["abandon", "replace"])]
    single_partition: bool,
    /// Accept a partial backup. The partitions that it lacks stay empty.
    #[arg(long, conflicts_with = "abandon")]
    partial: bool,
    #[command(flatten)]
    replace: ReplaceOptions,
    #[command(flatten)]
    key: KeyOption,
}

async fn abandon(client: &Client, format: Format) -> Result<Exit, Failure> {
    let v1::AbandonRestoreResponse { records, etcd_discarded } = client.abandon_restore_or_import().await?;
    let keys = match records {
        // Permission to restore does not imply permission to read.
        Some(_) => client.count(mareedb_client::prefix("")).await.ok(),
        None => None,
    };
    match (format, records) {
        (Format::Json, _) => output::json(&serde_json::json!({
            "abandoned": records.is_some() || etcd_discarded,
            "keys": keys,
            "etcd_discarded": etcd_discarded,
        })),
        (Format::Table, None) if etcd_discarded => output::line("abandoned: the etcd key space is empty again"),
        (Format::Table, None) => output::line("no restore is in progress"),
        (Format::Table, Some(records)) => {
            if etcd_discarded {
                output::to_stderr("note: the etcd key space is empty again\n");
            }
            let part = keys.map_or(output::counted(records, "record"), |keys| output::counted(keys, "key"));
            output::to_stderr(
                "note: a new restore can replace the partial data until a client writes to this cluster. After that, \
                 or with several partitions, it needs --replace.\n",
            );
            output::line(&format!("abandoned: the cluster is serving again, with only {part} from the backup"))
        }
    }
}

/// Converts an error from the pre-restore check. The remedy lists all settings that the backup requires, so that one
/// restart is enough.
pub fn check_failure(error: mareedb_client::Error, backup: &backup::Inspected) -> Failure {
    use ErrorCode::{KeyTooLarge, QuotaExceeded, ValueTooLarge};
    match error.into() {
        Failure::Api(error) if error.message.starts_with("the disks") => {
            let remedy = format!("Nothing was changed. {}", error.remedy);
            Failure::Api(error.with_remedy(remedy))
        }
        Failure::Api(error) if matches!(error.code, KeyTooLarge | ValueTooLarge | QuotaExceeded) => {
            let etcd_quota = backup.required_etcd_quota().map(|bytes| ("etcd.quota_bytes", bytes));
            let settings = backup.required_settings().into_iter().chain(etcd_quota);
            let settings = Vec::from_iter(settings.map(|(name, value)| format!("{name} = {value}"))).join(", ");
            Failure::Api(error.with_remedy(format!(
                "Nothing was restored or deleted. This data needs at least {settings} (or no quota). Raise any lower \
                 settings on all nodes; maree-db-server --check reports other settings that must be raised with \
                 them. Restart the nodes, and try again. You can lower the settings afterwards."
            )))
        }
        other => other,
    }
}

impl Restore {
    pub async fn run(self, connection: Connection, format: Format) -> Result<Exit, Failure> {
        let Some(file) = self.file else {
            return abandon(&Client::from(connection), format).await;
        };
        let (secret, input) = (self.key.secret()?, Input::open(&file)?);
        // Inspect the entire file first, so that a backup that is corrupt or exceeds a limit leaves the cluster
        // untouched.
        let (path, verifying) = (input.path(), progress("verifying"));
        let inspected = if self.replace.replace {
            let replaced = with_members(connection.clone()).await?.key_space_contents(Target::Native).await;
            backup::inspect_replacement(&path, secret.as_deref(), &replaced.map_err(Failure::rerunnable)?, verifying)
        } else {
            backup::inspect(&path, secret.as_deref(), verifying)
        };
        let mut inspected = inspected.map_err(|error| file_failure(&input.name, &error))?;
        let mut options = backup::RestoreOptions::default();
        (options.single_partition, options.partial) = (self.single_partition, self.partial);
        if self.single_partition {
            inspected.merge_partitions();
        }
        options.replace = self.replace.replace;
        let client = with_members(connection).await?;
        let has_etcd = inspected.required_etcd_quota().is_some();
        let targets: &[Target] = if has_etcd { &[Target::Native, Target::Etcd] } else { &[Target::Native] };
        self.replace.announce(&client, targets).await?;
        let users = if self.without_users { Users::LeaveOut } else { Users::Restore };
        let keeps_own_users =
            client.check_restore(&inspected, users).await.map_err(|error| check_failure(error, &inspected))?;
        self.replace.confirm()?;
        let summary = match client.restore_with(&path, secret.as_deref(), users, options, progress("restoring")).await {
            Ok(summary) => summary,
            Err(BackupError::File(error)) => return Err(file_failure(&input.name, &error)),
            Err(BackupError::Cluster(error)) => {
                if !matches!(
                    error.code(),
                    Some(ErrorCode::PreconditionFailed | ErrorCode::Unauthenticated | ErrorCode::PermissionDenied)
                ) {
                    let verb = if options.replace { "repeat" } else { "resume" };
                    output::to_stderr(&format!(
                        "note: the restore is incomplete. Run the same command to {verb} it. maree-db-cli cluster \
                         status may show the cause.\n"
                    ));
                }
                return Err(error.into());
            }
        };
        if has_etcd {
            crate::transfer::warn_if_disabled(client.connection()).await;
        }
        let extras = Extras::of(&summary.moment);
        let users_skipped = keeps_own_users || (self.without_users && extras.users + extras.etcd_accounts > 0);
        if users_skipped {
            let reason =
                if keeps_own_users { "this cluster has users of its own" } else { "--without-users was specified" };
            output::to_stderr(&format!(
                "note: the users in the backup were not restored, because {reason}. To replace this cluster's users \
                 with them:\n      maree-db-cli backup users FILE | maree-db-cli auth import -\n"
            ));
        } else if extras.users > 0 {
            output::to_stderr(
                "note: the users' credentials are valid again, but this cluster has its own CA. Unless the nodes have \
                 certificates\n      from yours, give the clients the output of: maree-db-cli cert ca\n",
            );
        }
        if format == Format::Json {
            let mut document = summary_json(&input.name, &summary);
            document["users_left_out"] = users_skipped.into();
            return output::json(&document);
        }
        output::to_stderr("note: a backup does not include history, members, settings, the licence or certificates\n");
        output::line(&summary_text("restored", &input.name, &summary))
    }
}
