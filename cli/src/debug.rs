//! The `debug bundle` command, which collects diagnostics into one archive that contains no keys or values.

use crate::cluster::{document, get_status};
use crate::config::node_endpoint;
use crate::console::{history, overview};
use crate::failure::{Exit, Failure};
use crate::output::{self, Format};
use crate::table::size;
use crate::{doctor, http, program, tamperlock};
use clap::Subcommand;
use flate2::Compression;
use flate2::write::GzEncoder;
use mareedb_api::rest::{Elections, FullNodeStatus};
use mareedb_api::v1;
use mareedb_client::Repeat;
use mareedb_client::{Connection, Security};
use serde::Serialize;
use serde_json::{Value, json};
use std::fs::{self, File, OpenOptions};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::LocalSet;

/// Timeout for one request. A history request takes two seconds while another node is unresponsive.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for reading the systemd journal.
const JOURNAL_TIMEOUT: Duration = Duration::from_secs(20);
const JOURNAL_BYTES_MAX: u64 = 64 << 20;
/// Time windows for which the history is collected.
const WINDOWS: [&str; 4] = ["10m", "1h", "6h", "7d"];
/// Fields that contain or may quote user keys, grouped by the JSON pointer of their parent.
const KEY_FIELDS: [(&str, &[&str]); 4] = [
    ("/groups", &["start", "end"]),
    ("/partitions/items", &["start", "end"]),
    ("/slow/items", &["key", "text"]),
    ("/slow", &["text"]),
];
/// Settings whose names contain one of these words are omitted. This version has no such setting.
const SECRET_WORDS: [&str; 5] = ["secret", "password", "token", "private", "credential"];

/// Subcommands of `debug`.
#[derive(Subcommand)]
pub enum Command {
    /// Write a .tar.gz archive with the status, history, metrics, journal and settings. It contains no keys or values.
    Bundle {
        /// Output file, which must not exist. Defaults to maree-db-debug-TIME.tar.gz in the current directory.
        #[arg(value_name = "FILE")]
        file: Option<PathBuf>,
    },
}

impl Command {
    /// Runs the subcommand. `settings` is the path of the local node's configuration file, and `endpoints` lists the
    /// nodes that the user specified.
    pub async fn run(
        self,
        settings: &Path,
        endpoints: Vec<String>,
        security: Security,
        format: Format,
    ) -> Result<Exit, Failure> {
        let Command::Bundle { file } = self;
        let now = humantime::format_rfc3339_seconds(SystemTime::now()).to_string();
        let name = format!("maree-db-debug-{}", now.replace([':', '-'], ""));
        let archive_file = ArchiveFile::create(file.unwrap_or_else(|| format!("{name}.tar.gz").into()))?;
        let listen = |kind| signal(kind).map_err(Failure::signals);
        let mut interrupted = listen(SignalKind::interrupt())?;
        let mut terminated = listen(SignalKind::terminate())?;
        let mut bundle = Bundle::default();
        // On an early return, dropping `archive_file` removes the incomplete file.
        tokio::select! {
            () = bundle.collect(settings, endpoints, security) => {}
            _ = interrupted.recv() => return Ok(Exit::Interrupted),
            _ = terminated.recv() => return Ok(Exit::Terminated),
        }
        let missing = bundle.missing.clone();
        let (path, bytes) = archive_file.write(&bundle.into_archive(&name)?)?;
        if format == Format::Json {
            return output::json(&json!({"file": path, "bytes": bytes, "missing": missing}));
        }
        let mut text = format!("{} ({}), without keys and values.\n", path.display(), size(bytes));
        for Missing { what: item, why: reason } in missing {
            text.push_str(&format!("Not included: {item}: {reason}\n"));
        }
        output::bytes(text.as_bytes())
    }
}

/// The output file, readable only by its owner. It is removed on drop unless it was written completely.
struct ArchiveFile {
    path: PathBuf,
    file: File,
    is_complete: bool,
}

impl ArchiveFile {
    fn create(path: PathBuf) -> Result<ArchiveFile, Failure> {
        let file =
            OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path).map_err(|error| {
                match error.kind() {
                    ErrorKind::AlreadyExists => Failure::Usage(format!(
                        "{} already exists and was left unchanged: choose another name",
                        path.display()
                    )),
                    _ => Failure::file(&path, &error),
                }
            })?;
        Ok(ArchiveFile { path, file, is_complete: false })
    }

    fn write(mut self, bytes: &[u8]) -> Result<(PathBuf, u64), Failure> {
        let written = self.file.write_all(bytes).and_then(|()| self.file.sync_all());
        written.map_err(|error| Failure::file(&self.path, &error))?;
        self.is_complete = true;
        Ok((self.path.clone(), bytes.len() as u64))
    }
}

impl Drop for ArchiveFile {
    fn drop(&mut self) {
        if !self.is_complete {
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// An item that could not be collected.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
struct Missing {
    what: String,
    why: String,
}

/// The files collected so far.
#[derive(Default)]
struct Bundle {
    files: Vec<(String, Vec<u8>)>,
    missing: Vec<Missing>,
}

impl Bundle {
    async fn collect(&mut self, settings: &Path, given: Vec<String>, security: Security) {
        progress("checks of this machine");
        self.add("doctor.json", Ok(&doctor::report(settings, &given, &security).await));
        self.settings(settings);
        progress("the last hour of the journal");
        let journal = tokio::task::spawn_blocking(journal).await;
        let journal = journal.unwrap_or_else(|error| Err(error.to_string()));
        self.put("journal.txt", journal);

        let mut endpoints = given;
        if endpoints.is_empty() {
            let config = mareedb_config::load(settings).unwrap_or_default();
            endpoints.push(node_endpoint(&config));
            endpoints.extend(config.cluster.peers);
        }
        // The timeout is divided among the endpoints, so scale it by their number.
        let count = u32::try_from(endpoints.len()).unwrap_or(1);
        let connection = Connection::secured(endpoints, REQUEST_TIMEOUT * count, security);
        progress("cluster status");
        let status = get_status(&connection).await;
        let documents =
            status.as_ref().map_err(reason).and_then(|status| document(status).map_err(|failure| reason(&failure)));
        self.add("cluster/status.json", documents.as_ref().map_err(String::clone));
        self.versions(status.as_ref().ok());
        let Ok(status) = status else {
            let reason = "no node responded";
            self.record_missing(
                "cluster/overview.json, cluster/history-*.json, cluster/tamperlock.json, nodes/",
                reason,
            );
            return;
        };
        progress("cluster overview and history");
        Box::pin(self.collect_cluster(&connection)).await;
        progress("node status and metrics");
        self.collect_nodes(&connection, &status).await;
    }

    /// Collects the cluster-wide documents concurrently.
    async fn collect_cluster(&mut self, connection: &Connection) {
        // Use separate connections, so that each request fails over independently.
        let [one, two, three, four, five, six] = std::array::from_fn(|_| connection.with([]));
        let [minutes, hour, hours, days] = WINDOWS;
        let (overview, minutes, hour, hours, days, chains) = tokio::join!(
            overview(&one),
            history(&two, minutes),
            history(&three, hour),
            history(&four, hours),
            history(&five, days),
            tamperlock::get_status(&six),
        );
        self.add("cluster/overview.json", overview.as_ref().map_err(reason));
        self.add("cluster/tamperlock.json", chains.as_ref().map_err(reason));
        for (window, found) in WINDOWS.iter().zip([minutes, hour, hours, days]) {
            let name = format!("cluster/history-{window}.json");
            self.add(&name, found.as_ref().map_err(reason));
        }
    }

    /// Collects the documents of all nodes concurrently, so that an unresponsive node does not delay the others.
    async fn collect_nodes(&mut self, connection: &Connection, status: &v1::ClusterStatusResponse) {
        let tasks = LocalSet::new();
        let parts = status.members.iter().cloned().map(|mut member| {
            if connection.security().has_socket() && member.name == status.observed_by {
                // The admin socket serves both gRPC and REST.
                (member.addr, member.rest_addr) = (connection.endpoint().into(), connection.endpoint().into());
            }
            let connection = connection.to(&member.addr, REQUEST_TIMEOUT);
            let part = async move {
                let mut part = Bundle::default();
                part.collect_node(&member, &connection).await;
                part
            };
            tasks.spawn_local(part)
        });
        let parts: Vec<_> = parts.collect();
        let collected = tasks.run_until(async {
            for part in parts {
                match part.await {
                    Ok(part) => {
                        self.files.extend(part.files);
                        self.missing.extend(part.missing);
                    }
                    Err(error) => self.record_missing("nodes/", error.to_string()),
                }
            }
        });
        collected.await;
    }

    /// Collects the status, elections and metrics of one node.
    async fn collect_node(&mut self, member: &v1::Member, connection: &Connection) {
        let is_plain = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
        let name = member.name.replace(|c| !is_plain(c), "_");
        let file = |item: &str| format!("nodes/{name}/{item}");

        let call = connection
            .call(Repeat::Read, async |channel, _| Connection::node(channel).status(v1::NodeStatusRequest {}).await);
        match call.await {
            Ok(node) => self.add(&file("node.json"), Ok(&FullNodeStatus::from(node.get_ref()))),
            // Skip the remaining requests instead of waiting for this node again.
            Err(error) => return self.record_missing(&file(""), reason(&error.into())),
        }
        let call = connection.call(Repeat::Read, async |channel, _| {
            Connection::cluster(channel).elections(v1::ElectionsRequest {}).await
        });
        let elections = call.await.map_err(|error| reason(&error.into()));
        let elections = elections.map(|response| Elections::from(response.get_ref()));
        self.add(&file("elections.json"), elections.as_ref().map_err(String::clone));
        let metrics = http::get(connection.security(), &member.rest_addr, "/metrics", REQUEST_TIMEOUT).await;
        self.put(&file("metrics.txt"), metrics.map(|text| text.to_vec()));
    }

    /// Adds the parsed settings. This excludes comments and unknown keys, which could contain anything.
    fn settings(&mut self, path: &Path) {
        match mareedb_config::load(path) {
            Ok(config) => self.add("settings.json", Ok(&config)),
            Err(problems) => self.record_missing("settings.json", problems.to_string()),
        }
    }

    fn versions(&mut self, status: Option<&v1::ClusterStatusResponse>) {
        let line = |path: &str| fs::read_to_string(path).unwrap_or_default().trim().to_owned();
        let members = status.iter().flat_map(|status| &status.members);
        let members = members.map(|member| (member.name.clone(), json!(member.version)));
        let versions = json!({
            "maree-db-cli": env!("CARGO_PKG_VERSION"),
            "nodes": Value::Object(members.collect()),
            "kernel": line("/proc/version"),
            "system": line("/etc/os-release"),
        });
        self.add("versions.json", Ok(&versions));
    }

    /// Adds a document with keys and secrets redacted, or records why it is missing.
    fn add<T: Serialize>(&mut self, name: &str, document: Result<&T, String>) {
        let text = document.and_then(|document| {
            let mut document = serde_json::to_value(document).map_err(|error| error.to_string())?;
            remove_keys(&mut document);
            remove_secrets(&mut document);
            serde_json::to_vec_pretty(&document).map_err(|error| error.to_string())
        });
        self.put(name, text);
    }

    fn put(&mut self, name: &str, content: Result<Vec<u8>, String>) {
        match content {
            Ok(content) => self.files.push((name.to_owned(), content)),
            Err(reason) => self.record_missing(name, reason),
        }
    }

    fn record_missing(&mut self, item: &str, reason: impl Into<String>) {
        let reason: String = reason.into();
        let words: Vec<&str> = reason.split_whitespace().collect();
        self.missing.push(Missing { what: item.to_owned(), why: words.join(" ") });
    }

    /// Builds the compressed archive, with `missing.json` as its first file.
    fn into_archive(mut self, folder: &str) -> Result<Vec<u8>, Failure> {
        let missing = std::mem::take(&mut self.missing);
        self.add("missing.json", Ok(&missing));
        self.files.rotate_right(1);
        let packed = || -> std::io::Result<Vec<u8>> {
            let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::default()));
            let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
            for (name, content) in &self.files {
                let mut header = tar::Header::new_gnu();
                header.set_size(content.len() as u64);
                header.set_mode(0o600);
                header.set_mtime(now.as_ref().map_or(0, Duration::as_secs));
                archive.append_data(&mut header, format!("{folder}/{name}"), &content[..])?;
            }
            archive.into_inner()?.finish()
        };
        packed().map_err(|error| Failure::Local(format!("cannot create the archive: {error}")))
    }
}

fn progress(item: &str) {
    output::to_stderr(&format!("collecting: {item}\n"));
}

/// Reads the last hour of the systemd unit's journal.
fn journal() -> Result<Vec<u8>, String> {
    let arguments = [
        "--unit=mareedb",
        "--since=-1h",
        "--no-pager",
        "--quiet",
        "--output=short-iso-precise",
        // Keep only the newest lines.
        "--lines=200000",
    ];
    let text = program::output("journalctl", &arguments, JOURNAL_BYTES_MAX, JOURNAL_TIMEOUT)?;
    if text.is_empty() {
        return Err(
            "the journal has no entries for the mareedb unit, or you do not have permission to read them".into()
        );
    }
    Ok(text)
}

/// Describes why a request failed, omitting the remedy for connection failures.
fn reason(failure: &Failure) -> String {
    match failure {
        Failure::NoConnection(tried) => {
            let tried = tried.iter().map(|(endpoint, reason)| format!("{endpoint}: {reason}"));
            tried.collect::<Vec<_>>().join("; ")
        }
        other => other.text(),
    }
}

fn remove_keys(document: &mut Value) {
    for (pointer, fields) in KEY_FIELDS {
        let parents = match document.pointer_mut(pointer) {
            Some(Value::Array(items)) => items.iter_mut().collect(),
            Some(one) => vec![one],
            None => Vec::new(),
        };
        for parent in parents.into_iter().filter_map(Value::as_object_mut) {
            for field in fields {
                parent.remove(*field);
            }
        }
    }
}

fn remove_secrets(document: &mut Value) {
    match document {
        Value::Object(fields) => {
            let is_secret = |name: &String| {
                let name = name.to_lowercase();
                SECRET_WORDS.iter().any(|word| name.contains(word))
            };
            fields.retain(|name, _| !is_secret(name));
            fields.values_mut().for_each(remove_secrets);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_secrets),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_keys_are_redacted_from_all_documents() {
        let key = "orders/4711";
        let partition = v1::Partition { id: 3, start: key.into(), end: key.into(), ..v1::Partition::default() };
        let overview = v1::Overview {
            partitions: Some(v1::Partitions { items: vec![partition], ..v1::Partitions::default() }),
            ..v1::Overview::default()
        };
        let request = v1::SlowRequest {
            key: key.into(),
            text: format!("{key} was slow"),
            took_us: 4_000,
            ..v1::SlowRequest::default()
        };
        let history = v1::History {
            slow: Some(v1::SlowRequests { text: format!("All of {key}"), items: vec![request] }),
            ..v1::History::default()
        };
        let status = v1::ClusterStatusResponse {
            groups: vec![v1::Group { id: 3, start: key.into(), end: key.into(), ..v1::Group::default() }],
            ..v1::ClusterStatusResponse::default()
        };
        let mut bundle = Bundle::default();
        bundle.add("overview", Ok(&overview));
        bundle.add("history", Ok(&history));
        bundle.add("status", Ok(&document(&status).unwrap()));
        let texts = bundle.files.iter();
        let texts: Vec<_> = texts.map(|(_, text)| String::from_utf8_lossy(text)).collect();
        // Check for the key both as text and in base64, which the status uses.
        for hidden in [key, "b3JkZXJz"] {
            assert!(!texts.concat().contains(hidden), "{texts:?}");
        }
        assert!(texts[1].contains("\"took_us\": 4000"), "other fields must be preserved");
        assert!(texts[2].contains("\"id\": \"3\""), "{}", texts[2]);
    }

    #[test]
    fn settings_with_sensitive_names_are_redacted() {
        let mut settings = json!({"server": {"tls_private_key": "a", "rest_port": 1, "Api_Token": "b"}});
        remove_secrets(&mut settings);
        assert_eq!(settings, json!({"server": {"rest_port": 1}}));
    }

    #[test]
    fn an_incomplete_file_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.tar.gz");
        drop(ArchiveFile::create(path.clone()).unwrap());
        assert!(!path.exists());
        fs::write(&path, "precious").unwrap();
        assert!(matches!(ArchiveFile::create(path.clone()), Err(Failure::Usage(_))));
        assert_eq!(fs::read(&path).unwrap(), b"precious");
    }
}
