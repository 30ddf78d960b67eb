//! The command `export`: the keys of one revision, into a file that is there only when it is whole.

use super::file::{csv, json};
use super::{FileFormat, local};
use crate::failure::{Exit, Failure};
use crate::kv::bytes_of;
use crate::output;
use crate::process::until_signal;
use crate::progress::Progress;
use clap::Args;
use mareedb_api::{ErrorCode, v1};
use mareedb_client::{Client, Connection, Repeat};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ffi::OsString;
use std::io::Write;
use std::path::{Path, PathBuf};

/// Writes keys.
#[derive(Args)]
pub struct Export {
    /// The file; - is standard output.
    #[arg(default_value = "-")]
    file: PathBuf,
    /// Only the keys that begin with it.
    #[arg(long, default_value = "")]
    prefix: OsString,
    /// Without it: CSV if the file's name ends with .csv, else JSON lines.
    #[arg(long, value_enum)]
    format: Option<FileFormat>,
    /// As of this time, for example 2026-12-18T10:00Z, or 10m for ten minutes ago.
    #[arg(long, value_name = "TIME", value_parser = crate::time_ms)]
    at: Option<u64>,
}

impl Export {
    pub async fn run(self, connection: Connection) -> Result<Exit, Failure> {
        // A write to standard output may block, and has nothing to clean up.
        match self.file == Path::new("-") {
            true => self.write(connection).await,
            false => until_signal(self.write(connection)).await,
        }
    }

    async fn write(self, connection: Connection) -> Result<Exit, Failure> {
        let is_csv = self
            .format
            .map_or(self.file.extension().is_some_and(|it| it.eq_ignore_ascii_case("csv")), |it| it == FileFormat::Csv);
        crate::backup::refuse_dangling(&self.file)?;
        let (path, client) = (&self.file, Client::from(connection).with_members().await?);
        // The file is there only when it is whole.
        let is_file = path != Path::new("-") && path.metadata().map_or(true, |it| it.is_file());
        let target = path.canonicalize().or_else(|_| std::path::absolute(path)).map_err(|error| local(path, error))?;
        let dir = target.parent().unwrap_or(&target);
        let mut part =
            is_file.then(|| tempfile::NamedTempFile::new_in(dir)).transpose().map_err(|error| local(path, error))?;
        if !is_file && path != Path::new("-") {
            return Err(Failure::Usage(format!("{} is no file: name one, or - for standard output", path.display())));
        }
        let mut request = v1::RangeRequest {
            prefix: Some(bytes_of(&self.prefix)),
            at_unix_ms: self.at.unwrap_or(0),
            limit: 10_000,
            ..v1::RangeRequest::default()
        };
        let (mut out, mut keys, mut too_long, mut progress) =
            (if is_csv { csv::HEAD.into() } else { Vec::new() }, 0, 0, Progress::new());
        let (mut ends, mut ended) = (None, 0);
        loop {
            let page = client.next_page(&mut request).await;
            let mut page = page.map_err(|error| failure(error, keys))?;
            for item in &mut page.items {
                // Only keys of the first partition tell when their lease ends.
                if item.lease != 0 && item.expires_unix_ms == 0 {
                    let ends = match &mut ends {
                        Some(ends) => ends,
                        None => ends.insert(lease_ends(client.connection()).await?),
                    };
                    item.expires_unix_ms = match ends.entry(item.lease) {
                        Entry::Occupied(end) => *end.get(),
                        Entry::Vacant(end) => *end.insert(lease_end(client.connection(), item.lease).await?),
                    };
                    ended += u64::from(item.expires_unix_ms == ENDED);
                }
                if is_csv {
                    too_long += u64::from(!csv::write(&mut out, item).map_err(Failure::Local)?);
                } else {
                    json::write(&mut out, item).map_err(Failure::Local)?;
                }
            }
            match &mut part {
                Some(file) => {
                    file.write_all(&out).map_err(|error| local(path, format!("{error}; it is not written")))?
                }
                None => drop(output::bytes(&out)?),
            }
            if page.items.is_empty() {
                break;
            }
            out.clear();
            keys += page.items.len();
            if is_file {
                progress.show(&format!("exporting: {keys} keys"));
            }
        }
        drop(progress);
        if let Some(part) = part {
            let written = part.as_file().sync_all().and_then(|()| Ok(part.persist(&target)?));
            written.and_then(|_| std::fs::File::open(dir)?.sync_all()).map_err(|error| local(path, error))?;
        }
        if ended > 0 {
            output::to_stderr(&format!("note: {ended} keys are written as expired: their lease has ended\n"));
        }
        if too_long > 0 {
            output::to_stderr(&format!(
                "note: {too_long} values are longer than a spreadsheet's cell: it would cut them when it saves the file\n"
            ));
        }
        output::to_stderr(&format!("exported {keys} keys of revision {}\n", request.revision));
        Ok(Exit::Done)
    }
}

/// The leases that the caller may see, with their ends: all, for who may read all keys.
async fn lease_ends(connection: &Connection) -> Result<BTreeMap<u64, u64>, Failure> {
    let mut ends = BTreeMap::new();
    loop {
        let after = ends.last_key_value().map_or(0, |(lease, _)| *lease);
        let page = connection.call(Repeat::Read, async |channel, timeout_ms| {
            Connection::leases(channel).list(v1::ListLeasesRequest { after, limit: 0, timeout_ms }).await
        });
        let leases = page.await?.into_inner().leases;
        if leases.is_empty() {
            return Ok(ends);
        }
        ends.extend(leases.iter().map(|it| (it.lease, it.expires_unix_ms)));
    }
}

/// When a lease that is gone has ended.
const ENDED: u64 = 1;

/// The end of a lease that is not listed: it is gone, or somebody else's.
async fn lease_end(connection: &Connection, lease: u64) -> Result<u64, Failure> {
    let found = connection.call(Repeat::Read, async |channel, timeout_ms| {
        Connection::leases(channel).look(v1::LeaseRequest { lease, timeout_ms, ..Default::default() }).await
    });
    let remedy = "A key has that lease, so its end is not known. Export as a user who may read all keys.";
    match found.await.map_err(Failure::from) {
        Ok(found) => Ok(found.into_inner().expires_unix_ms),
        Err(Failure::Api(error)) if error.code == ErrorCode::NotFound => Ok(ENDED),
        Err(Failure::Api(error)) if error.code == ErrorCode::PermissionDenied => {
            Err(Failure::Api(error.with_remedy(remedy)))
        }
        Err(other) => Err(other),
    }
}

/// Why an export has failed after so many keys.
fn failure(error: mareedb_client::Error, keys: usize) -> Failure {
    let remedy = "The export takes longer than the history is kept. Take a backup, and read that with backup cat.";
    match error.into() {
        Failure::Api(error) if error.code == ErrorCode::RevisionCompacted && keys > 0 => {
            Failure::Api(error.with_remedy(remedy))
        }
        other => other,
    }
}
