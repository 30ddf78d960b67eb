//! `maree-db-cli`: the command line client, which uses only the public API.

mod address;
mod attest;
mod auth;
mod backup;
mod bft;
mod cert;
mod cluster;
mod config;
mod connect;
mod console;
mod debug;
mod doctor;
mod failure;
mod history;
mod http;
mod kv;
mod leader;
mod lease;
mod licence;
mod lock;
mod members;
mod monitor;
mod node;
mod output;
mod partition;
mod password;
mod process;
mod program;
mod progress;
mod replace;
mod scan;
mod sign;
mod streams;
mod table;
mod tamperlock;
mod transfer;
mod txn;
mod wait;
mod watch;

use clap::error::ErrorKind;
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use config::Target;
use connect::AccessKind;
use failure::{Exit, Failure};
use mareedb_client::{Connection, Security};
use output::Format;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;
use tokio::runtime::Runtime;

/// Default request timeout, which `--timeout` overrides.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Default request timeout for backup, restore, export and import, which must survive a leader election.
const BULK_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum value of `--timeout`.
const TIMEOUT_MAX: Duration = Duration::from_secs(60);

/// Follows the help text and the errors for unknown commands and options.
const ETCDCTL_HINT: &str = "Coming from etcdctl? 'get --prefix' is 'scan', 'member list' is 'cluster status',\n\
                            'snapshot save' is 'backup', and '--user' is '--login'.";

/// Command line client for Maree-DB.
#[derive(Parser)]
#[command(name = "maree-db-cli", version, about, max_term_width = 100, after_help = ETCDCTL_HINT)]
struct Cli {
    /// Node to connect to, as HOST or HOST:PORT. If repeated, the nodes are tried in turn until one responds. Defaults
    /// to the node in the local configuration, or else 127.0.0.1:7001.
    #[arg(long, global = true, value_name = "HOST[:7001]", env = "MAREEDB_ENDPOINT", value_delimiter = ',')]
    #[arg(help_heading = "Global options")]
    endpoint: Vec<String>,
    /// Output format.
    #[arg(short, long, global = true, value_enum, default_value_t = Format::Table)]
    #[arg(help_heading = "Global options")]
    output: Format,
    /// Total timeout for a request across all endpoints, for example 500ms. Defaults to 5s, or 30s for backup, restore,
    /// export and import.
    #[arg(long, global = true, value_parser = duration, allow_hyphen_values = true)]
    #[arg(help_heading = "Global options")]
    timeout: Option<Duration>,
    /// Configuration file of the node to connect to when no endpoint is given. Defaults to /etc/mareedb/maree-db.toml.
    #[arg(long, global = true, value_name = "FILE")]
    #[arg(help_heading = "Global options")]
    config: Option<PathBuf>,
    #[command(flatten)]
    security: connect::Options,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Write a key.
    Put(kv::Put),
    /// Read a key.
    Get(kv::Get),
    /// Delete a key, or all keys with a prefix.
    Del(kv::Del),
    /// List the keys with a prefix.
    Scan(scan::Scan),
    /// Run a transaction from a JSON file or from standard input (-).
    Txn(txn::Txn),
    /// Show changes to keys as they happen, or run a command for each change.
    Watch(watch::Watch),
    /// Show the retained history of a key, newest first.
    History(history::History),
    /// Show how far back history can be read, or extend the retention for a prefix.
    Retention(history::Retention),
    /// Manage leases. Keys attached to a lease expire with it.
    #[command(subcommand)]
    Lease(lease::Command),
    /// Run a command while holding a lock.
    Lock(lock::Lock),
    /// Run the command of lock, which starts this one.
    #[command(hide = true)]
    LockGuard(lock::Guard),
    /// Write a point-in-time backup of all data to a file.
    Backup(backup::Backup),
    /// Restore a backup into a new cluster, or in place of a cluster's data.
    Restore(backup::Restore),
    /// Export keys as JSON lines or CSV.
    Export(transfer::Export),
    /// Import keys from JSON lines, CSV or etcd.
    Import(transfer::Import),
    /// Hold the fence of import --fence, which starts this command.
    #[command(hide = true)]
    EtcdFence(transfer::FenceKeeper),
    /// Show the cluster status, and manage members and leadership.
    #[command(subcommand)]
    Cluster(cluster::Command),
    /// Inspect a single node.
    #[command(subcommand)]
    Node(node::Command),
    /// Manage TLS certificates for the CA, nodes and users.
    #[command(subcommand)]
    Cert(cert::Command),
    /// Manage users and their passwords, permissions and tokens.
    #[command(subcommand)]
    User(auth::UserCommand),
    /// Manage roles, which are sets of permissions shared by users.
    #[command(subcommand)]
    Role(auth::RoleCommand),
    /// Manage authentication, and list anonymous clients.
    #[command(subcommand)]
    Auth(auth::Command),
    /// Manage the tamper-evident history: status, proofs, seals and rebuilds.
    #[command(subcommand)]
    Tamperlock(tamperlock::Command),
    /// Manage the keys that clients use to sign writes in BFT mode.
    #[command(subcommand)]
    Key(sign::Command),
    /// Manage partitions, which are key ranges with their own leaders and replicas.
    #[command(subcommand)]
    Partition(partition::Command),
    /// Show or install the licence. Nothing stops or slows down without one.
    #[command(subcommand)]
    Licence(licence::Command),
    /// Check that this machine can run a node: settings, ports, clock, disk, limits and peers. Exit with code 12 if
    /// there is a problem.
    Doctor,
    /// Collect diagnostics for troubleshooting.
    #[command(subcommand)]
    Debug(debug::Command),
}

impl Command {
    fn access_kind(&self) -> AccessKind {
        use Command::{
            Auth, Backup, Cert, Cluster, Debug, Doctor, Licence, Node, Partition, Restore, Role, Tamperlock, User,
        };
        match self {
            Tamperlock(tamperlock::Command::Receipt(_)) => AccessKind::Keys,
            Command::Import(import) if import.is_restore() => AccessKind::Administration,
            Command::EtcdFence(_) | Command::Retention(_) => AccessKind::Administration,
            Auth(_) | Backup(_) | Cert(_) | Cluster(_) | Debug(_) | Doctor | Licence(_) | Node(_) | Partition(_)
            | Restore(_) | Role(_) | Tamperlock(_) | User(_) => AccessKind::Administration,
            _ => AccessKind::Keys,
        }
    }
}

/// Parses a duration up to 60 s.
fn duration(text: &str) -> Result<Duration, String> {
    parse_duration(text)
        .ok_or_else(|| format!("'{text}' is not a valid duration: use a value such as 500ms, 5s or 1m"))
        .and_then(|time| match time.as_millis() {
            1..=60_000 => Ok(time),
            _ => Err(format!("'{text}' is not between 1ms and 60s")),
        })
}

/// Parses a staleness limit. Zero is rejected, because the API treats it as unset.
fn staleness(text: &str) -> Result<Duration, String> {
    match long_duration(text)? {
        Duration::ZERO => {
            Err("must be greater than zero; omit the option for a read that reflects every acknowledged write".into())
        }
        time => Ok(time),
    }
}

/// Parses a duration of any length.
fn long_duration(text: &str) -> Result<Duration, String> {
    parse_duration(text).ok_or_else(|| format!("'{text}' is not a valid duration: use a value such as 30s, 10m or 2h"))
}

/// Parses a TTL of at least 100 ms into milliseconds. The API would treat 0 as no TTL.
fn ttl_ms(text: &str) -> Result<u64, String> {
    match u64::try_from(long_duration(text)?.as_millis()) {
        Ok(ms @ 100..) => Ok(ms),
        _ => Err(format!("'{text}' is less than the minimum of 100ms")),
    }
}

/// Parses a timestamp with a time zone, or a duration before now, into Unix milliseconds.
fn time_ms(text: &str) -> Result<u64, String> {
    let ago = text.trim_end_matches("ago").trim().trim_start_matches('-');
    // Require a unit, because a bare number could be a revision or a Unix timestamp.
    match parse_duration(ago).filter(|_| ago.ends_with(char::is_alphabetic)) {
        Some(ago) => Ok(now_ms().saturating_sub(u64::try_from(ago.as_millis()).unwrap_or(u64::MAX)).max(1)),
        None => mareedb_api::time::parse(text)
            .map_err(|error| format!("{error}; or use a relative time, such as 10m for ten minutes ago")),
    }
}

/// Returns the current Unix time in milliseconds.
fn now_ms() -> u64 {
    let since = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// Parses `500ms`, `5s`, `2m`, `1h`, `30d`, or a bare number of seconds.
fn parse_duration(text: &str) -> Option<Duration> {
    let split = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let (number, unit) = text.split_at(split);
    let number: u64 = number.parse().ok()?;
    let ms = match unit {
        "ms" => 1,
        "" | "s" => 1_000,
        "m" => 60_000,
        "h" => 3_600_000,
        "d" => 86_400_000,
        _ => return None,
    };
    Some(Duration::from_millis(number.saturating_mul(ms)))
}

/// Allows negative numbers for every argument that takes a value. Where they are invalid, the argument's own error is
/// clearer than an unknown-option error.
fn with_negative_numbers(command: clap::Command) -> clap::Command {
    let allow = |argument: clap::Arg| {
        let takes_value = argument.get_action().takes_values();
        argument.allow_negative_numbers(takes_value)
    };
    command.mut_args(allow).mut_subcommands(with_negative_numbers)
}

fn parse(line: impl IntoIterator<Item = OsString>) -> Result<Cli, clap::Error> {
    let mut command = with_negative_numbers(Cli::command());
    let matches = command.try_get_matches_from_mut(line)?;
    Cli::from_arg_matches(&matches).map_err(|error| error.format(&mut command))
}

fn main() -> ExitCode {
    let cli = match parse(std::env::args_os()) {
        Ok(cli) => cli,
        Err(error) => {
            let _ = error.print();
            if matches!(error.kind(), ErrorKind::InvalidSubcommand | ErrorKind::UnknownArgument) {
                output::to_stderr(&format!("{ETCDCTL_HINT}\n"));
            }
            let is_help_or_version = matches!(error.kind(), ErrorKind::DisplayHelp | ErrorKind::DisplayVersion);
            return if is_help_or_version { Exit::Success } else { Exit::Usage }.into();
        }
    };
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            eprintln!("error: cannot start: {error}\n       Check the limit on open files (ulimit -n).");
            return Exit::Failed.into();
        }
    };
    match run_to_completion(runtime, run(cli)) {
        Ok(exit) => exit.into(),
        Err(failure) => {
            failure.print();
            failure.exit_code()
        }
    }
}

/// Runs a future to completion without then waiting for blocking threads, such as a hung DNS lookup. Output has already
/// been flushed by then.
fn run_to_completion<T>(runtime: Runtime, work: impl Future<Output = T>) -> T {
    let result = runtime.block_on(work);
    runtime.shutdown_background();
    result
}

async fn run(mut cli: Cli) -> Result<Exit, Failure> {
    if cli.endpoint.is_empty() && cli.config.is_none() {
        cli.endpoint = cli.security.endpoints();
    }
    let format = cli.output;
    let file = cli.config.as_deref();
    let access = cli.command.access_kind();
    let connect_with_socket = || -> Result<_, Failure> {
        let target = Target::new(&cli.endpoint, file)?;
        let (security, socket) = cli.security.security(&target, access)?;
        Ok((Connection::secured(target.endpoints, cli.timeout.unwrap_or(TIMEOUT), security), socket))
    };
    let connect = || -> Result<Connection, Failure> { Ok(connect_with_socket()?.0) };
    let connect_bulk = || Ok(connect()?.with_timeout(cli.timeout.unwrap_or(BULK_TIMEOUT)));
    let pass_options = |command: &mut std::process::Command| {
        command.args(cli.endpoint.iter().map(|endpoint| format!("--endpoint={endpoint}")));
        command.args(cli.timeout.map(|timeout| format!("--timeout={}ms", timeout.as_millis())));
        if let Some(file) = file {
            command.arg("--config").arg(Path::new(".").join(file));
        }
        cli.security.pass_to(command);
    };
    let settings = file.unwrap_or(Path::new(config::FILE));
    // Diagnostic commands must work even if the configuration, or the disk that it is on, is broken.
    let lenient = async || {
        let target = Target::given(&cli.endpoint, doctor::settings(settings).await)?;
        let (security, _) = cli.security.security(&target, access).unwrap_or_else(|failure| {
            output::to_stderr(&(failure.text() + "note: connecting without TLS or credentials\n"));
            (Security::default(), None)
        });
        Ok::<_, Failure>((target.endpoints, security))
    };
    match cli.command {
        Command::Put(put) => put.run(connect()?, format).await,
        Command::Get(get) => get.run(connect()?, format).await,
        Command::Del(del) => del.run(connect()?, format).await,
        Command::Scan(scan) => scan.run(connect()?, format).await,
        Command::Txn(txn) => txn.run(connect()?, format).await,
        Command::Watch(watch) => watch.run(connect()?, format).await,
        Command::History(history) => history.run(connect()?, format).await,
        Command::Retention(retention) => retention.run(connect()?, format).await,
        Command::Lease(command) => command.run(connect()?, format).await,
        Command::Lock(lock) => lock.run(connect()?).await,
        Command::LockGuard(guard) => guard.run().await,
        Command::Backup(backup) => backup.run(connect_bulk, format).await,
        Command::Restore(restore) => restore.run(connect_bulk()?, format).await,
        Command::Export(export) => export.run(connect_bulk()?).await,
        Command::Import(import) => Box::pin(import.run(connect_bulk()?, &pass_options, format)).await,
        Command::EtcdFence(keeper) => Box::pin(keeper.run(connect_bulk())).await,
        Command::Cluster(command) => {
            let (connection, socket) = connect_with_socket()?;
            command.run(connection, socket, format).await
        }
        Command::Node(command) => command.run(connect()?, format).await,
        Command::Tamperlock(command) => Box::pin(command.run(connect, format)).await,
        Command::Key(command) => command.run(format),
        Command::Licence(command) => command.run(connect()?, format).await,
        Command::Partition(command) => command.run(connect()?, format).await,
        Command::Cert(command) => command.run(settings, connect, format).await,
        Command::User(command) => command.run(&connect()?, format).await,
        Command::Role(command) => command.run(&connect()?, format).await,
        Command::Auth(command) => command.run(&connect()?, format).await,
        Command::Doctor => {
            let (given, security) = lenient().await?;
            doctor::run(settings, &given, &security, format).await
        }
        Command::Debug(command) => {
            let (given, security) = lenient().await?;
            command.run(settings, given, security, format).await
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Instant;

    #[test]
    fn the_command_line_is_valid() {
        with_negative_numbers(Cli::command()).debug_assert();
    }

    #[test]
    fn a_negative_number_is_a_value() {
        let parse = |line: &str| parse(line.split(' ').map(OsString::from));
        assert!(parse("maree-db-cli put -1 -2").is_ok());
        for (line, expected) in [
            ("get key --max-staleness -1", "'-1' is not a valid duration"),
            ("get key --max-staleness -1s", "'-1s' is not a valid duration"),
            ("get key --max-staleness 0", "omit the option"),
            ("--timeout -5s get key", "'-5s' is not a valid duration"),
            ("cluster monitor --interval -1", "'-1' is not a valid duration"),
            ("cluster wait --limit -1m", "'-1m' is not a valid duration"),
            ("scan --limit -1", "invalid value '-1'"),
            ("get key --revision -1", "invalid value '-1'"),
        ] {
            let error = parse(&format!("maree-db-cli {line}")).err().unwrap();
            let text = error.to_string();
            assert!(text.contains(expected) && !text.contains("tip"), "{text}");
        }
    }

    #[test]
    fn only_a_wait_for_a_healthy_cluster_may_take_longer_than_a_request() {
        let parse = |line: &str| parse(line.split(' ').map(OsString::from));
        let cli = parse("maree-db-cli cluster wait --healthy --timeout 10m").unwrap();
        let Command::Cluster(cluster::Command::Wait { timeout, .. }) = cli.command else {
            panic!("expected the cluster wait command");
        };
        assert_eq!(timeout, Some(Duration::from_secs(600)));
        assert!(parse("maree-db-cli cluster status --timeout 10m").is_err());
        let before = parse("maree-db-cli --timeout 7s cluster wait --healthy").unwrap();
        assert_eq!(before.timeout, Some(Duration::from_secs(7)));
    }

    #[test]
    fn a_thread_that_hangs_is_not_waited_for() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let (_open, never) = std::sync::mpsc::channel::<()>();
        let (sender, started) = tokio::sync::oneshot::channel();
        let start_time = Instant::now();
        run_to_completion(runtime, async {
            tokio::task::spawn_blocking(move || {
                let _ = sender.send(());
                never.recv_timeout(Duration::from_secs(60))
            });
            started.await.unwrap();
        });
        let elapsed = start_time.elapsed();
        assert!(elapsed < Duration::from_secs(30), "{elapsed:?}");
    }

    #[test]
    fn durations_have_units() {
        assert_eq!(duration("250ms"), Ok(Duration::from_millis(250)));
        assert_eq!(duration("2s"), Ok(Duration::from_secs(2)));
        assert_eq!(duration("1m"), Ok(Duration::from_secs(60)));
        for bad in ["", "s", "5h", "0s", "61s", "-1s", "1.5s"] {
            assert!(duration(bad).is_err(), "{bad}");
        }
        assert_eq!(long_duration("2h"), Ok(Duration::from_secs(7_200)));
        assert_eq!(long_duration("2d"), Ok(Duration::from_secs(172_800)));
        assert!(long_duration("2y").is_err());
    }

    #[test]
    fn only_an_import_into_the_etcd_key_space_uses_the_admin_socket() {
        for (space, expected) in [("etcd", AccessKind::Administration), ("native", AccessKind::Keys)] {
            let line = ["maree-db-cli", "import", "--etcd", "etcd1", "--space", space];
            assert!(parse(line.map(OsString::from)).unwrap().command.access_kind() == expected, "{space}");
        }
    }

    #[test]
    fn the_help_for_drain_names_its_opposite() {
        let help = parse(["maree-db-cli", "cluster", "drain", "--help"].map(OsString::from)).err().unwrap();
        assert!(help.to_string().contains("undrain"), "{help}");
    }
}
