//! What all imports into the etcd key space share: the confirmation, the warnings, the last step and the summary.

use super::accounts::Accounts;
use super::source::Lease;
use crate::connect::with_members;
use crate::failure::{Exit, Failure};
use crate::output::{self, Format};
use crate::process::until_signal;
use crate::replace::ReplaceOptions;
use crate::table::size;
use bytes::Bytes;
use mareedb_api::etcd::KeyValue;
use mareedb_api::v1;
use mareedb_api::v1::backup_record::{self, Record};
use mareedb_api::v1::restore_request::Target;
use mareedb_api::values::EtcdApiState;
use mareedb_client::backup::{Counts, EtcdImport, ImportOptions};
use mareedb_client::{Client, Connection};

/// Follows the error of an import that has started.
pub(super) const INCOMPLETE: &str = "note: the import is incomplete. The etcd key space serves no requests until you \
    run the command again,\n      or discard the import with: maree-db-cli restore --abandon\n";

pub(super) fn lease_record(Lease { id, ttl_ms, remaining_ms }: Lease) -> v1::BackupRecord {
    let lease = backup_record::Lease { lease: id.cast_unsigned(), ttl_ms, by: String::new() };
    v1::BackupRecord { record: Some(Record::EtcdLease(lease)), left_ms: remaining_ms }
}

pub(super) fn key_record(pair: KeyValue) -> v1::BackupRecord {
    let item = v1::Item {
        key: pair.key,
        value: pair.value,
        create_revision: pair.create_revision.cast_unsigned(),
        mod_revision: pair.mod_revision.cast_unsigned(),
        version: pair.version.cast_unsigned(),
        lease: pair.lease.cast_unsigned(),
        ..v1::Item::default()
    };
    v1::BackupRecord { record: Some(Record::EtcdItem(item)), left_ms: 0 }
}

/// Warns if the cluster has etcd keys, but no member serves them.
pub async fn warn_if_disabled(connection: &Connection) {
    let Ok(status) = crate::cluster::get_status(connection).await else { return };
    if status.etcd.is_none_or(|etcd| etcd.state == EtcdApiState::Disabled.as_str()) {
        output::to_stderr(
            "warning: etcd clients will not see the keys until the etcd API is enabled. Once the keys are complete, \
             set\n         enabled = true in the [etcd] section, and restart the nodes.\n",
        );
    }
}

/// The command-line options of an import into the etcd key space.
pub struct Options {
    pub is_dry_run: bool,
    pub allows_open: bool,
    pub replace: ReplaceOptions,
}

/// The state of the source that an import has copied.
pub(super) struct End {
    pub(super) revision: u64,
    /// The keys that `revision` has changed, if they are known.
    pub(super) last_keys: Option<Vec<Bytes>>,
}

/// An import that the user has confirmed, and that has not started yet.
pub struct Load {
    pub(super) client: Client,
    pub(super) options: Options,
    pub(super) format: Format,
}

impl Load {
    pub async fn prepare(connection: Connection, options: Options, format: Format) -> Result<Load, Failure> {
        let client = with_members(connection).await?;
        options.replace.announce(&client, &[Target::EtcdImport]).await?;
        if !options.is_dry_run {
            options.replace.confirm()?;
        }
        Ok(Load { client, options, format })
    }

    /// Prints what the operator has to do besides the import.
    pub(super) async fn warn(&self, accounts: &Accounts) {
        warn_if_disabled(self.client.connection()).await;
        accounts.print();
    }

    /// Checks what `fill` adds against the limits, the quota and the disks, unless the import itself is a dry run.
    ///
    /// RESTORE-11: an import that the cluster would reject must not start, and `--replace` must delete nothing for it.
    pub(super) async fn check(
        &self,
        revision: u64,
        fill: impl AsyncFnOnce(&mut EtcdImport<'_>) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        if self.options.is_dry_run {
            return Ok(());
        }
        let mut options = ImportOptions::default();
        (options.dry_run, options.replace) = (true, self.options.replace.replace);
        let mut dry_run = self.client.import_etcd_with(revision, options).await.map_err(Failure::rerunnable)?;
        fill(&mut dry_run).await?;
        dry_run.finish(revision).await.map(drop).map_err(Failure::rerunnable)
    }

    /// Starts the import at `revision`, lets `fill` add the records, completes it, and prints a summary.
    pub(super) async fn run(
        &self,
        revision: u64,
        fill: impl AsyncFnOnce(&mut EtcdImport<'_>) -> Result<End, Failure>,
        accounts: &Accounts,
    ) -> Result<Exit, Failure> {
        let (is_dry_run, mut options) = (self.options.is_dry_run, ImportOptions::default());
        (options.dry_run, options.replace) = (is_dry_run, self.options.replace.replace);
        let mut import = self.client.import_etcd_with(revision, options).await.map_err(Failure::rerunnable)?;
        let result = until_signal(async {
            let End { revision, last_keys } = fill(&mut import).await?;
            let counts = import.counts();
            Ok((counts, import.finish_after(revision, last_keys).await.map_err(Failure::rerunnable)?))
        })
        .await;
        if result.is_err() && !is_dry_run {
            output::to_stderr(INCOMPLETE);
        }
        let (Counts { etcd_keys: keys, etcd_leases: leases, etcd_data_bytes: bytes, .. }, revision) = result?;
        self.warn(accounts).await;
        let totals =
            format!("{} and {} ({})", output::counted(keys, "key"), output::counted(leases, "lease"), size(bytes));
        match self.format {
            Format::Json => output::json(&serde_json::json!({
                "read": keys,
                "imported": if is_dry_run { 0 } else { keys },
                "leases": leases,
                "data_bytes": bytes,
                "revision": revision.to_string(),
                "account_commands": accounts.commands(),
            })),
            Format::Table if is_dry_run => output::line(&format!("validated {totals}; nothing was imported")),
            Format::Table => output::line(&format!("imported {totals}; the etcd key space is at revision {revision}")),
        }
    }
}
