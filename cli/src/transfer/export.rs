//! The `export` command, which writes the keys at a single revision. An output file appears only once it is complete.

use super::file::{csv, json};
use super::{FileFormat, client_for_keys};
use crate::failure::{Exit, Failure};
use crate::kv::bytes_of;
use crate::output;
use crate::process::until_signal;
use crate::progress::Progress;
use crate::streams::{Destination, local, write_to};
use clap::Args;
use mareedb_api::{ErrorCode, v1};
use mareedb_client::{Connection, Repeat};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ffi::OsString;
use std::fs::File;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use tempfile::NamedTempFile;

/// Export keys.
#[derive(Args)]
pub struct Export {
    /// Output file or pipe, or - for standard output. An existing file is overwritten only if it is an export.
    #[arg(default_value = "-")]
    file: PathBuf,
    /// Export only the keys with this prefix.
    #[arg(long, default_value = "")]
    prefix: OsString,
    /// File format. Defaults to CSV if the file name ends with .csv, and to JSON lines otherwise.
    #[arg(long, value_enum)]
    format: Option<FileFormat>,
    /// Export as of this time, for example 2026-12-18T10:00Z, or 10m for ten minutes ago.
    #[arg(long, value_name = "TIME", value_parser = crate::time_ms)]
    at: Option<u64>,
}

/// The destination of the exported lines.
enum Sink {
    /// A temporary file that is renamed to `target` once it is complete.
    File {
        part: NamedTempFile,
        target: PathBuf,
    },
    Stream(File),
}

/// Returns whether a file contains exported keys. Any other content is an error, so that unrelated data is never
/// overwritten.
fn has_exported_keys(path: &Path) -> Result<bool, Failure> {
    let mut start = Vec::new();
    match File::open(path).and_then(|file| file.take(2 * csv::HEADER.len() as u64).read_to_end(&mut start)) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(Failure::file(path, &error)),
        _ => {}
    }
    let start = String::from_utf8_lossy(&start);
    let strip_bom = |text| str::trim_matches(text, ['\u{feff}', '\r', '\n']);
    match strip_bom(&start).strip_prefix(strip_bom(csv::HEADER)) {
        Some(rows) => Ok(!rows.is_empty()),
        None if start.is_empty() || start.starts_with(r#"{"key":""#) => Ok(!start.is_empty()),
        None => {
            let kind = if start.starts_with("MAREEBAK") { "a backup" } else { "not an export" };
            Err(Failure::Usage(format!("{} exists and is {kind}: remove it, or choose another name", path.display())))
        }
    }
}

impl Export {
    pub async fn run(self, connection: Connection) -> Result<Exit, Failure> {
        match Destination::resolve(&self.file)? {
            // Keep the default signal handling, because a write to a stream may block and there is nothing to clean up.
            Destination::Stream(stream) => self.write(connection, Sink::Stream(stream), false).await,
            Destination::File(target) => {
                let had_keys = has_exported_keys(&target)?;
                let target = std::path::absolute(target).map_err(|error| Failure::file(&self.file, &error))?;
                until_signal(async {
                    let part = NamedTempFile::new_in(target.parent().unwrap_or(&target));
                    let part = part.map_err(|error| Failure::file(&self.file, &error))?;
                    self.write(connection, Sink::File { part, target }, had_keys).await
                })
                .await
            }
        }
    }

    /// Writes the export to `sink`. `had_keys` indicates whether the file being replaced contains any keys.
    async fn write(&self, connection: Connection, mut sink: Sink, had_keys: bool) -> Result<Exit, Failure> {
        let is_csv = self
            .format
            .map_or(self.file.extension().is_some_and(|it| it.eq_ignore_ascii_case("csv")), |it| it == FileFormat::Csv);
        let path = &self.file;
        let client = Box::pin(client_for_keys(connection, "An export needs read permission for its keys")).await?;
        let mut request = v1::RangeRequest {
            prefix: Some(bytes_of(&self.prefix)),
            at_unix_ms: self.at.unwrap_or(0),
            limit: 10_000,
            correct_expiry: true,
            ..v1::RangeRequest::default()
        };
        let (mut out, mut keys, mut too_long, mut progress) =
            (if is_csv { csv::HEADER.into() } else { Vec::new() }, 0, 0, Progress::new());
        let (mut expiries, mut expired) = (None, 0);
        loop {
            let page = client.next_page(&mut request).await;
            let mut page = page.map_err(|error| failure(error, keys))?;
            for item in &mut page.items {
                // The node may have found no expiry time for the lease, and that time can pass while the cluster is
                // stopped.
                if item.lease != 0 && item.expires_unix_ms <= crate::now_ms() {
                    let expiries = match &mut expiries {
                        Some(expiries) => expiries,
                        None => expiries.insert(lease_expiries(client.connection()).await?),
                    };
                    item.expires_unix_ms = match expiries.entry(item.lease) {
                        Entry::Occupied(expiry) => *expiry.get(),
                        Entry::Vacant(_) if item.expires_unix_ms != 0 => item.expires_unix_ms,
                        Entry::Vacant(expiry) => *expiry.insert(lease_expiry(client.connection(), item.lease).await?),
                    };
                    expired += u64::from(item.expires_unix_ms == ALREADY_EXPIRED);
                }
                if is_csv {
                    too_long += u64::from(!csv::write(&mut out, item).map_err(Failure::Local)?);
                } else {
                    json::write(&mut out, item).map_err(Failure::Local)?;
                }
            }
            match &mut sink {
                Sink::File { part, .. } => {
                    part.write_all(&out).map_err(|error| local(path, format!("{error}; the export was not written")))?
                }
                Sink::Stream(stream) => write_to(stream, path, &out)?,
            }
            if page.items.is_empty() {
                break;
            }
            out.clear();
            keys += page.items.len();
            if matches!(sink, Sink::File { .. }) {
                progress.show(&format!("exporting: {keys} keys"));
            }
        }
        drop(progress);
        if let Sink::File { part, target } = sink {
            let written = part.as_file().sync_all().and_then(|()| Ok(part.persist(&target)?));
            let dir = target.parent().unwrap_or(&target);
            written.and_then(|_| File::open(dir)?.sync_all()).map_err(|error| Failure::file(path, &error))?;
        }
        if had_keys && keys == 0 {
            output::to_stderr("note: there are no keys, and the empty export replaced one that contained keys\n");
        }
        if expired > 0 {
            output::to_stderr(&format!(
                "note: {expired} keys were exported as expired because their lease no longer exists\n"
            ));
        }
        if too_long > 0 {
            output::to_stderr(&format!(
                "note: {too_long} values are too long for a spreadsheet cell and would be truncated if a \
                 spreadsheet saved the file\n"
            ));
        }
        if has_etcd_space(client.connection()).await {
            output::to_stderr("note: an export leaves out the etcd key space; maree-db-cli backup includes it\n");
        }
        output::to_stderr(&format!(
            "exported {} at revision {}\n",
            output::counted(keys as u64, "key"),
            request.revision
        ));
        Ok(Exit::Success)
    }
}

/// Returns whether the cluster's status lists the etcd key space. An export does not fail for lack of the status.
async fn has_etcd_space(connection: &Connection) -> bool {
    let request = async |channel, _| Connection::cluster(channel).status(v1::ClusterStatusRequest {}).await;
    let status = connection.call(Repeat::Read, request).await;
    status.is_ok_and(|status| status.get_ref().groups.iter().any(|group| group.kind == "etcd"))
}

/// Returns the expiry times of the leases visible to the caller. A caller who may read all keys sees all leases.
async fn lease_expiries(connection: &Connection) -> Result<BTreeMap<u64, u64>, Failure> {
    let mut expiries = BTreeMap::new();
    loop {
        let after = expiries.last_key_value().map_or(0, |(lease, _)| *lease);
        let page = connection.call(Repeat::Read, async |channel, timeout_ms| {
            Connection::leases(channel).list(v1::ListLeasesRequest { after, limit: 0, timeout_ms }).await
        });
        let leases = page.await?.into_inner().leases;
        if leases.is_empty() {
            return Ok(expiries);
        }
        expiries.extend(leases.iter().map(|it| (it.lease, live_lease_expiry(it))));
    }
}

/// Returns the expiry time of a live lease. If that time has passed, the lease was paused and has at most its TTL
/// remaining.
fn live_lease_expiry(lease: &v1::Lease) -> u64 {
    let now_ms = crate::now_ms();
    if lease.expires_unix_ms > now_ms { lease.expires_unix_ms } else { now_ms + lease.ttl_ms }
}

/// Placeholder expiry time for a lease that no longer exists.
const ALREADY_EXPIRED: u64 = 1;

/// Returns the expiry time of an unlisted lease, which either no longer exists or belongs to another user.
async fn lease_expiry(connection: &Connection, lease: u64) -> Result<u64, Failure> {
    let found = connection.call(Repeat::Read, async |channel, timeout_ms| {
        Connection::leases(channel).look(v1::LeaseRequest { lease, timeout_ms, ..Default::default() }).await
    });
    let remedy =
        "A key is attached to that lease, so its expiry time is unknown. Export as a user who may read all keys.";
    match found.await.map_err(Failure::from) {
        Ok(found) => Ok(live_lease_expiry(found.get_ref())),
        Err(Failure::Api(error)) if error.code == ErrorCode::NotFound => Ok(ALREADY_EXPIRED),
        Err(Failure::Api(error)) if error.code == ErrorCode::PermissionDenied => {
            Err(Failure::Api(error.with_remedy(remedy)))
        }
        Err(other) => Err(other),
    }
}

/// Converts an error that occurred after `keys` keys were exported.
fn failure(error: mareedb_client::Error, keys: usize) -> Failure {
    let remedy = "The export took longer than history is retained. Take a backup instead, and read it with backup cat.";
    match error.into() {
        Failure::Api(error) if error.code == ErrorCode::RevisionCompacted && keys > 0 => {
            Failure::Api(error.with_remedy(remedy))
        }
        other => other,
    }
}
