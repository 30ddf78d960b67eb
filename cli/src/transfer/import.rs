//! The `import` command, which validates the entire input and then writes it in multiple transactions, unless it
//! replaces a key space.

use super::file::{self, Entries, Entry};
use super::{FileFormat, PassOptions, Space, capacity, client_for_keys, etcd, replacement, snapshot};
use crate::failure::{Exit, Failure};
use crate::kv::bytes_of;
use crate::output::{self, Format, readable};
use crate::process::until_signal;
use crate::progress::Progress;
use crate::replace::ReplaceOptions;
use crate::streams::{Input, temporary_file};
use bytes::Bytes;
use clap::Args;
use futures::StreamExt;
use futures::future::try_join_all;
use futures::stream::FuturesOrdered;
use mareedb_api::keys::lease_in_name;
use mareedb_api::rest::Encoding;
use mareedb_api::{ErrorCode, v1};
use mareedb_client::{Client, Connection, compare};
use mareedb_config::bounds::{ON_EXPIRY_BYTES_MAX, TTL_MS_MAX, TTL_MS_MIN};
use mareedb_planted::planted;
use std::cell::Cell;
use std::collections::{HashSet, VecDeque};
use std::ffi::OsString;
use std::fs::File;
use std::io::{BufReader, Seek};
use std::path::PathBuf;
use tokio::sync::mpsc;

/// Maximum number of puts per transaction, which matches a node's default limit.
const BATCH_PUTS: usize = 128;
const BATCH_BYTES: usize = 512 << 10;
/// Maximum number of batches that are being written at a time.
const BATCHES_MAX: usize = 4;
/// The reason why a line of the etcd key space is rejected.
const ETCD_LINE: &str = "this is an etcd key from backup cat --space etcd, and it must not become a native key. Write \
    it with an etcd client, or restore the backup: see docs/backup.md";

/// Import keys.
#[derive(Args)]
pub struct Import {
    /// File to import, or - for standard input. With --space etcd, it is a file from etcdctl snapshot save.
    #[arg(required_unless_present = "etcd")]
    file: Option<PathBuf>,
    /// File format. By default, input that starts with a brace is read as JSON lines, and other input as CSV.
    #[arg(long, value_enum)]
    format: Option<FileFormat>,
    /// Encoding for entries that do not specify one: utf8 or base64. By default, they are read as text.
    #[arg(long, value_parser = |text: &str| text.parse::<Encoding>().map_err(|_| "expected utf8 or base64"))]
    encoding: Option<Encoding>,
    /// Import all keys at a single revision from this etcd endpoint, for example http://10.0.0.5:2379.
    #[arg(long, value_name = "URL", conflicts_with_all = ["file", "format"])]
    etcd: Option<String>,
    #[command(flatten)]
    access: etcd::Access,
    /// The key space to import into; native by default. The etcd key space must be unused or replaced, and keeps the
    /// source's revisions and leases. --replace needs this option.
    #[arg(long, value_enum)]
    space: Option<Space>,
    /// Import only the etcd keys with this prefix.
    #[arg(long, requires = "etcd", conflicts_with = "file")]
    prefix: Option<OsString>,
    /// Accept an etcd database that has no checksum, such as the file member/snap/db of a stopped etcd.
    #[arg(long, requires = "space", conflicts_with = "etcd")]
    skip_hash_check: bool,
    /// Import an etcd that requires credentials, although this cluster does not.
    #[arg(long)]
    allow_open: bool,
    /// Validate the entire input and check that it fits, without writing anything.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    replace: ReplaceOptions,
    #[command(flatten)]
    follow: etcd::FollowOptions,
}

/// Rejects entries that are invalid regardless of the cluster's settings.
fn validate(entry: Entry) -> Result<Entry, (u64, String)> {
    // RESTORE-10: as a native key, it would be hidden from etcd's clients and open to those of the other key space.
    let is_etcd = entry.is_etcd;
    planted!(KeySpaceOfLineIgnored => let is_etcd = false);
    let on_expiry_bytes =
        entry.on_expiry.as_ref().map_or(0, |put| put.key.len() + put.value.as_ref().map_or(0, Bytes::len));
    let reason = match entry.ttl_ms.or(remaining_ms(&entry).map(|remaining| remaining.max(TTL_MS_MIN))) {
        _ if is_etcd => ETCD_LINE.into(),
        _ if entry.key.is_empty() => "the key is empty".into(),
        None if entry.on_expiry.is_some() => "on_expiry requires ttl_ms".into(),
        _ if entry.on_expiry.as_ref().is_some_and(|put| put.key.is_empty()) => "on_expiry.key is empty".into(),
        _ if on_expiry_bytes > ON_EXPIRY_BYTES_MAX => {
            format!("on_expiry has {on_expiry_bytes} bytes, but the limit is {ON_EXPIRY_BYTES_MAX}")
        }
        Some(ms @ ..TTL_MS_MIN) => format!("ttl_ms is {ms}, but must be at least {TTL_MS_MIN}"),
        Some(ms) if ms > TTL_MS_MAX => "the key must expire within ten years".into(),
        _ => return Ok(entry),
    };
    Err((entry.line, reason))
}

fn remaining_ms(entry: &Entry) -> Option<u64> {
    Some(entry.expires_unix_ms?.saturating_sub(crate::now_ms()))
}

/// Checks whether the cluster would accept an entry, using a transaction whose comparison is always false.
async fn probe(client: &Client, entry: &Entry) -> Result<(), mareedb_client::Error> {
    let never = v1::Compare { op: v1::compare::Operator::Less.into(), ..compare::absent(&entry.key) };
    let put =
        to_op(&Entry { ttl_ms: entry.on_expiry.as_ref().map(|_| TTL_MS_MIN), expires_unix_ms: None, ..entry.clone() });
    let request =
        v1::TxnRequest { compare: vec![never], success: put.into_iter().collect(), ..v1::TxnRequest::default() };
    client.txn_by(request).await.map(drop)
}

/// Returns whether an error was caused by the contents of the request.
fn is_invalid_request(error: &mareedb_client::Error) -> bool {
    matches!(error.code(), Some(ErrorCode::BadRequest | ErrorCode::KeyTooLarge | ErrorCode::ValueTooLarge))
}

/// Converts an entry to a put. Returns `None` if the entry has expired.
pub(super) fn to_put(entry: &Entry) -> Option<v1::op::Put> {
    let ttl_ms = entry.ttl_ms.or(remaining_ms(entry).map(|remaining| match remaining {
        0 if entry.on_expiry.is_none() => 0,
        // An expired entry with `on_expiry` gets the minimum TTL, so that its expiry write still happens.
        remaining => remaining.max(TTL_MS_MIN),
    }));
    let put = v1::op::Put {
        key: entry.key.clone(),
        value: entry.value.clone(),
        ttl_ms: ttl_ms.unwrap_or(0),
        lease: 0,
        on_expiry: entry.on_expiry.clone().filter(|_| ttl_ms.is_some()),
    };
    (ttl_ms != Some(0)).then_some(put)
}

fn to_op(entry: &Entry) -> Option<v1::Op> {
    to_put(entry).map(|put| v1::Op { op: Some(v1::op::Op::Put(put)) })
}

/// Returns whether an entry would overwrite the key of a lock's holder or waiter, which would make that client lose the
/// lock.
async fn is_in_lock_queue(client: &Client, entry: &Entry) -> Result<bool, mareedb_client::Error> {
    // An exported lock key carries the expiry time of its lease.
    let has_expiry = entry.expires_unix_ms.is_some() || entry.ttl_ms.is_some();
    match lease_in_name(&entry.key).filter(|_| has_expiry) {
        Some(lease) => Ok(client.get(&entry.key).await?.is_some_and(|item| item.lease == lease)),
        None => Ok(false),
    }
}

/// The format and the encoding of the input, if the user has specified them.
type Syntax = (Option<FileFormat>, Option<Encoding>);

/// Rewinds the input and returns its entries.
fn entries(mut input: &File, (format, encoding): Syntax) -> Result<Entries<'_>, (u64, String)> {
    input.rewind().map_err(|error| (1, error.to_string()))?;
    file::read(BufReader::new(input), format.map(|it| it == FileFormat::Csv), encoding)
}

/// The entries with the longest key, the longest value, and the longest `on_expiry`.
type Longest = [Option<Entry>; 3];

/// What has become of the entries before a line.
#[derive(Clone, Copy, Default)]
struct Tally {
    /// The first line that might not have been written yet.
    line: u64,
    written: u64,
    expired: u64,
    /// Number of lock keys that were left unchanged.
    kept: u64,
}

/// The state of an import's write phase.
struct BatchWriter<'a> {
    client: &'a Client,
    total: u64,
    done: Tally,
    progress: Progress,
}

/// Entries with distinct keys.
#[derive(Default)]
struct Batch {
    entries: Vec<Entry>,
    /// Whether a batch that may still be in flight has one of these keys. It must finish first, so that the later line
    /// wins.
    repeats_key: bool,
}

/// Sends the entries in batches, until an error occurs or the receiver is gone.
fn send_batches(entries: Entries<'_>, batches: &mpsc::Sender<Batch>) -> Result<(), (u64, String)> {
    let (mut batch, mut keys, mut bytes) = (Batch::default(), HashSet::new(), 0);
    let mut earlier_keys = VecDeque::<HashSet<Bytes>>::new();
    for entry in entries {
        let entry = entry?;
        bytes += entry.key.len() + entry.value.len();
        if batch.entries.len() == BATCH_PUTS || bytes > BATCH_BYTES || keys.contains(&entry.key) {
            if batches.blocking_send(std::mem::take(&mut batch)).is_err() {
                return Ok(());
            }
            earlier_keys.push_front(std::mem::take(&mut keys));
            earlier_keys.truncate(BATCHES_MAX - 1);
            bytes = entry.key.len() + entry.value.len();
        }
        batch.repeats_key |= earlier_keys.iter().any(|earlier| earlier.contains(&entry.key));
        keys.insert(entry.key.clone());
        batch.entries.push(entry);
    }
    // The receiver reports its own failure.
    let _ = batches.blocking_send(batch);
    Ok(())
}

/// Writes entries with distinct keys, and counts them in `tally`. `batch_limit` is the maximum number of puts per
/// transaction, and is reduced when the node rejects one.
async fn write(
    client: &Client,
    mut remaining: &[Entry],
    batch_limit: &Cell<usize>,
    tally: &mut Tally,
) -> Result<(), Failure> {
    // The batch shrinks while it spans too many partitions, and then grows again.
    let mut partition_limit = BATCH_PUTS;
    while !remaining.is_empty() {
        let (batch, rest) = remaining.split_at(remaining.len().min(batch_limit.get()).min(partition_limit));
        tally.line = batch[0].line;
        let are_locks = try_join_all(batch.iter().map(|entry| is_in_lock_queue(client, entry))).await;
        let are_locks = are_locks.map_err(Failure::rerunnable)?;
        let others = batch.iter().zip(&are_locks).filter(|(_, is_lock)| !**is_lock);
        let success: Vec<v1::Op> = others.filter_map(|(entry, _)| to_op(entry)).collect();
        let kept = are_locks.iter().filter(|is_lock| **is_lock).count() as u64;
        let puts = success.len() as u64;
        let result = match puts {
            0 => Ok(()),
            _ => client.txn_by(v1::TxnRequest { success, ..v1::TxnRequest::default() }).await.map(drop),
        };
        match result {
            Ok(()) => {
                (remaining, partition_limit) = (rest, BATCH_PUTS.min(partition_limit * 2));
                tally.line = batch[batch.len() - 1].line + 1;
                tally.written += puts;
                tally.expired += batch.len() as u64 - puts - kept;
                tally.kept += kept;
            }
            Err(error) if batch.len() > 1 && error.code() == Some(ErrorCode::TxnSpansPartitions) => {
                partition_limit = batch.len() / 2
            }
            // Either the batch exceeds the node's limits, or one of its entries is invalid.
            Err(error) if batch.len() > 1 && is_invalid_request(&error) => {
                batch_limit.set(batch_limit.get().min(batch.len() / 2))
            }
            Err(error) => return Err(Failure::rerunnable(error)),
        }
    }
    Ok(())
}

impl BatchWriter<'_> {
    /// Writes all entries of `input`. Another thread parses the next batch while several are being written.
    async fn write_all(
        &mut self,
        input: File,
        syntax: Syntax,
        changed: impl Fn((u64, String)) -> Failure,
    ) -> Result<(), Failure> {
        let (sender, mut batches) = mpsc::channel(1);
        let parser = tokio::task::spawn_blocking(move || send_batches(entries(&input, syntax)?, &sender));
        let (client, batch_limit) = (self.client, &Cell::new(BATCH_PUTS));
        let mut writes = FuturesOrdered::new();
        let start = |entries: Vec<Entry>| async move {
            let mut tally = Tally::default();
            let result = write(client, &entries, batch_limit, &mut tally).await;
            (tally, result)
        };
        loop {
            let next: Option<Batch> = tokio::select! {
                biased;
                Some(outcome) = writes.next() => {
                    self.record(outcome)?;
                    continue;
                }
                next = batches.recv(), if writes.len() < BATCHES_MAX => next,
            };
            while next.as_ref().is_none_or(|batch| batch.repeats_key)
                && let Some(outcome) = writes.next().await
            {
                self.record(outcome)?;
            }
            let Some(batch) = next else { break };
            writes.push_back(start(batch.entries));
        }
        parser.await.map_err(|error| Failure::Local(error.to_string()))?.map_err(changed)
    }

    /// Adds the outcome of the oldest batch in flight.
    fn record(&mut self, (tally, result): (Tally, Result<(), Failure>)) -> Result<(), Failure> {
        self.done.line = self.done.line.max(tally.line);
        self.done.written += tally.written;
        self.done.expired += tally.expired;
        self.done.kept += tally.kept;
        self.progress.show(&format!("importing: {} of {} keys", self.done.written, self.total));
        result
    }
}

impl Import {
    async fn input(&self, connection: &Connection) -> Result<Input, Failure> {
        if let Some(url) = &self.etcd {
            let mut file = temporary_file()?;
            let source = etcd::Source::connect(url, &self.access).await?;
            if self.space.is_none() {
                output::to_stderr(
                    "warning: the keys become native keys, which etcd clients do not see. To move an etcd for its \
                     clients, add --space etcd.\n",
                );
            }
            if source.is_protected() {
                etcd::require_closed(connection, self.allow_open).await?;
            }
            etcd::copy(&source, &self.prefix.as_ref().map(bytes_of).unwrap_or_default(), &mut file).await?;
            return Ok(Input { file, name: url.into() });
        }
        Input::open(&self.file.clone().unwrap_or_default())
    }

    fn syntax(&self) -> Syntax {
        (self.format, self.encoding)
    }

    /// Validates all entries. Returns their count and the longest ones.
    fn check(&self, input: &File) -> Result<(u64, Longest), (u64, String)> {
        let (mut total, mut longest) = (0, Longest::default());
        let lengths = |entry: &Entry| {
            [entry.key.len(), entry.value.len(), entry.on_expiry.as_ref().map_or(0, prost::Message::encoded_len)]
        };
        for entry in entries(input, self.syntax())? {
            let entry = entry.and_then(validate)?;
            for (at, known) in longest.iter_mut().enumerate() {
                if known.as_ref().is_none_or(|known| lengths(known)[at] < lengths(&entry)[at]) {
                    *known = Some(entry.clone());
                }
            }
            total += 1;
        }
        Ok((total, longest))
    }

    /// Returns whether the node treats this import as a restore, which needs a privilege instead of access to keys.
    pub fn is_restore(&self) -> bool {
        self.is_for_etcd() || self.replace.replace
    }

    fn is_for_etcd(&self) -> bool {
        self.space == Some(Space::Etcd)
    }

    fn load_options(&self) -> etcd::load::Options {
        etcd::load::Options { is_dry_run: self.dry_run, allows_open: self.allow_open, replace: self.replace }
    }

    pub async fn run(
        self,
        connection: Connection,
        pass_options: PassOptions<'_>,
        format: Format,
    ) -> Result<Exit, Failure> {
        if let Some(path) = self.file.as_ref().filter(|_| self.is_for_etcd()) {
            let options = self.load_options();
            return Box::pin(etcd::import_file(path, !self.skip_hash_check, connection, options, format)).await;
        }
        if self.is_for_etcd() {
            let Some(url) = self.etcd.as_ref().filter(|_| self.prefix.is_none()) else {
                let reason = "--space etcd imports a whole etcd: omit --prefix";
                return Err(Failure::Usage(reason.into()));
            };
            let source = etcd::Source::connect(url, &self.access).await?;
            // Fail before the confirmation if etcd cannot be read.
            source.header().await.map_err(|status| source.explain(&status))?;
            if self.follow.follow
                && let Some(exit) = Box::pin(etcd::settle_earlier(&source, &connection, format)).await?
            {
                return Ok(exit);
            }
            if source.is_protected() {
                etcd::require_closed(&connection, self.allow_open).await?;
            }
            let load = etcd::load::Load::prepare(connection, self.load_options(), format).await?;
            return match self.follow.follow {
                true => Box::pin(etcd::follow(&source, (&self.access, pass_options), &load, &self.follow)).await,
                false => Box::pin(etcd::migrate(&source, &load)).await,
            };
        }
        if self.follow.follow {
            return Err(Failure::Usage("--follow needs --space etcd; nothing was imported".into()));
        }
        // A forgotten --space etcd must not delete the native keys.
        if self.replace.replace && self.space.is_none() {
            return Err(Failure::Usage("--replace needs --space etcd or --space native; nothing was imported".into()));
        }
        let Input { file: input, name } = self.input(&connection).await?;
        if snapshot::bolt::has_magic(&input) {
            let reason = format!("{} is an etcd snapshot: add --space etcd; nothing was imported", name.display());
            return Err(Failure::Usage(reason));
        }
        let location = |line| match self.etcd {
            Some(_) => format!("key number {line} of {}", name.display()),
            None => format!("{}:{line}", name.display()),
        };
        let input_error =
            |(line, reason), remedy| Failure::Local(format!("{}: {reason}\n       {remedy}", location(line)));
        let validation_error =
            |error| input_error(error, "Nothing was imported. Fix the input and run the command again.");
        let (total, longest) = self.check(&input).map_err(validation_error)?;
        if total == 0 {
            output::to_stderr(&format!("note: {} is empty: it has no keys\n", name.display()));
        }
        let changed = |error| input_error(error, "The file changed during the import.");
        let source = replacement::Source {
            entries: &|| entries(&input, self.syntax()),
            total: usize::try_from(total).expect("a usize has 64 bits"),
            changed: &changed,
        };
        if self.replace.replace {
            let counts = Box::pin(replacement::run(connection, &source, self.replace, self.dry_run)).await?;
            let written = if self.dry_run { 0 } else { counts.keys };
            return self.report(total, Tally { written, expired: counts.expired, ..Tally::default() }, format);
        }
        let client =
            &Box::pin(client_for_keys(connection, "A plain import needs write permission for its keys")).await?;
        for entry in longest.iter().flatten() {
            match probe(client, entry).await {
                Err(error) if is_invalid_request(&error) => {
                    let key = readable(&entry.key[..entry.key.len().min(100)]);
                    return Err(validation_error((entry.line, format!("the key '{key}': {error}"))));
                }
                result => result.map_err(Failure::rerunnable)?,
            }
        }
        Box::pin(capacity::check(client, &source)).await?;
        let done = Tally { line: 1, ..Tally::default() };
        let mut writer = BatchWriter { client, total, done, progress: Progress::new() };
        if !self.dry_run
            && let Err(failure) = until_signal(writer.write_all(input, self.syntax(), changed)).await
        {
            writer.progress.show("");
            output::to_stderr(&format!(
                "error: the import is incomplete: it stopped at {}. The {} preceding keys were written.\n       \
                 Fix the cause and run the command again. It will overwrite those keys, and any later ones that \
                 were written too.\n",
                location(writer.done.line),
                writer.done.written
            ));
            return Err(failure);
        }
        let done = writer.done;
        drop(writer);
        self.report(total, done, format)
    }

    /// Prints the summary of an import of `total` entries into the native key space.
    fn report(&self, total: u64, done: Tally, format: Format) -> Result<Exit, Failure> {
        let Tally { written, expired, kept, .. } = done;
        if kept > 0 {
            output::to_stderr(&format!(
                "note: {kept} keys were left unchanged, because clients are using them to hold or wait for locks\n"
            ));
        }
        let keys = output::counted(if self.dry_run { total } else { written }, "key");
        match format {
            Format::Json => output::json(
                &serde_json::json!({ "read": total, "imported": written, "expired": expired, "kept": kept }),
            ),
            Format::Table if self.dry_run => output::line(&format!("validated {keys}; nothing was imported")),
            Format::Table if expired > 0 => output::line(&format!(
                "imported {keys}; skipped {expired} that had expired or had a lease but no expiry time"
            )),
            Format::Table => output::line(&format!("imported {keys}")),
        }
    }
}
