//! The `export` command, which writes the keys at a single revision. An output file appears only once it is complete.

use super::file::{self, csv, json};
use super::{FileFormat, client_for_keys};
use crate::failure::{Exit, Failure};
use crate::kv::bytes_of;
use crate::output;
use crate::process::until_signal;
use crate::progress::Progress;
use crate::streams::{Destination, local, write_to};
use clap::Args;
use mareedb_api::{ErrorCode, v1};
use mareedb_client::backup::{Counts, Series, Size, keep_before_shrink};
use mareedb_client::{Connection, Repeat};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ffi::OsString;
use std::fs::File;
use std::io::{BufReader, Read, Write};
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

/// Fails if a file has any other content than an export, so that unrelated data is never overwritten.
fn check_is_export(path: &Path) -> Result<(), Failure> {
    /// The columns that the CSV exports of all releases have.
    const COLUMNS: &str = "key,value,encoding,modified,version,expires";
    let mut start = Vec::new();
    match File::open(path).and_then(|file| file.take(csv::HEADER.len() as u64).read_to_end(&mut start)) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(Failure::file(path, &error)),
        _ => {}
    }
    let start = String::from_utf8_lossy(&start);
    let is_csv = start.trim_start_matches(['\u{feff}', '\r', '\n']).starts_with(COLUMNS);
    if is_csv || start.is_empty() || start.starts_with(r#"{"key":""#) {
        return Ok(());
    }
    let kind = if start.starts_with("MAREEBAK") { "a backup" } else { "not an export" };
    Err(Failure::Usage(format!("{} exists and is {kind}: remove it, or choose another name", path.display())))
}

/// Returns the size of an export, or `None` if it cannot be read.
fn measure(path: &Path) -> Option<Size> {
    let mut counts = Counts::default();
    for entry in file::read(BufReader::new(File::open(path).ok()?), None, None).ok()? {
        let entry = entry.ok()?;
        let (keys, bytes) = match entry.is_etcd {
            true => (&mut counts.etcd_keys, &mut counts.etcd_data_bytes),
            false => (&mut counts.keys, &mut counts.data_bytes),
        };
        *keys += 1;
        *bytes += (entry.key.len() + entry.value.len()) as u64;
    }
    Some(counts.into())
}

/// Moves a complete export to `target`. Returns the path of an earlier one that was kept because of a shrink.
fn publish(part: NamedTempFile, target: &Path, counts: Counts) -> std::io::Result<Option<PathBuf>> {
    part.as_file().sync_all()?;
    let kept = keep_before_shrink(target, counts.into(), &Series { contains: &|it| it == target, measure: &measure })?;
    part.persist(target)?;
    File::open(target.parent().unwrap_or(target))?.sync_all()?;
    Ok(kept)
}

impl Export {
    pub async fn run(self, connection: Connection) -> Result<Exit, Failure> {
        match Destination::resolve(&self.file)? {
            // Keep the default signal handling, because a write to a stream may block and there is nothing to clean up.
            Destination::Stream(stream) => self.write(connection, Sink::Stream(stream)).await,
            Destination::File(target) => {
                check_is_export(&target)?;
                let target = std::path::absolute(target).map_err(|error| Failure::file(&self.file, &error))?;
                until_signal(async {
                    let part = NamedTempFile::new_in(target.parent().unwrap_or(&target));
                    let part = part.map_err(|error| Failure::file(&self.file, &error))?;
                    self.write(connection, Sink::File { part, target }).await
                })
                .await
            }
        }
    }

    /// Writes the export to `sink`.
    async fn write(&self, connection: Connection, mut sink: Sink) -> Result<Exit, Failure> {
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
        let (mut expiries, mut expired, mut data_bytes) = (None, 0, 0);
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
                data_bytes += (item.key.len() + item.value.len()) as u64;
                if is_csv {
                    too_long += u64::from(!csv::write(&mut out, item).map_err(Failure::Local)?);
                } else {
                    json::write(&mut out, item, false).map_err(Failure::Local)?;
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
            let counts = Counts { keys: keys as u64, data_bytes, ..Counts::default() };
            if let Some(kept) = publish(part, &target, counts).map_err(|error| Failure::file(path, &error))? {
                crate::backup::report_kept("export", &kept);
            }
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
