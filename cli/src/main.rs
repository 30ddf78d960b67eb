//! `maree-db-cli`: the command line client, which uses only the public API.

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
mod scan;
mod sign;
mod streams;
mod table;
mod tamperlock;
mod transfer;
mod txn;
mod wait;
mod watch;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use config::Target;
use connect::Work;
use failure::{Exit, Failure};
use mareedb_client::{Connection, Security};
use output::Format;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;
use tokio::runtime::Runtime;

/// How long a request may take, unless `--timeout` says otherwise.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The same for each request of a backup, a restore, an export or an import, which outlast an election.
const LONG_WORK_TIMEOUT: Duration = Duration::from_secs(30);
/// The most that `--timeout` may say.
const TIMEOUT_MAX: Duration = Duration::from_secs(60);

/// The command line client of Maree-DB.
#[derive(Parser)]
#[command(name = "maree-db-cli", version, about, max_term_width = 100)]
struct Cli {
    /// Node to talk to, HOST or HOST:PORT; repeatable, they are tried in turn until one answers. Without it: the node of
    /// the local configuration, else 127.0.0.1:7001.
    #[arg(long, global = true, value_name = "HOST[:7001]", env = "MAREEDB_ENDPOINT", value_delimiter = ',')]
    endpoint: Vec<String>,
    /// Form of the output: a table for people, JSON for programs.
    #[arg(short, long, global = true, value_enum, default_value_t = Format::Table)]
    output: Format,
    /// How long a request may take over all endpoints, for example 500ms; 5s without it.
    #[arg(long, global = true, value_parser = duration, allow_hyphen_values = true)]
    timeout: Option<Duration>,
    /// Configuration file whose node is talked to when no endpoint is given; /etc/mareedb/maree-db.toml without it.
    #[arg(long, global = true, value_name = "FILE")]
    config: Option<PathBuf>,
    #[command(flatten)]
    security: connect::Options,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Writes a key.
    Put(kv::Put),
    /// Reads a key.
    Get(kv::Get),
    /// Deletes a key, or all keys with a prefix.
    Del(kv::Del),
    /// Lists the keys with a prefix.
    Scan(scan::Scan),
    /// Runs a transaction from a JSON file, or from standard input (-).
    Txn(txn::Txn),
    /// Shows the changes of keys as they happen, or runs a command for each.
    Watch(watch::Watch),
    /// Shows the changes of one key that are kept, newest first.
    History(history::History),
    /// Shows how far back the past can be read, or keeps that of a prefix for longer.
    Retention(history::Retention),
    /// Leases: keys that have one end with it.
    #[command(subcommand)]
    Lease(lease::Command),
    /// Runs a command while it holds a lock.
    Lock(lock::Lock),
    /// Writes one moment of all data to a file.
    Backup(backup::Backup),
    /// Brings a backup into a new cluster.
    Restore(backup::Restore),
    /// Writes keys as JSON lines or CSV.
    Export(transfer::Export),
    /// Reads keys from JSON lines, from CSV, or from an etcd.
    Import(transfer::Import),
    /// The cluster: status, members, leadership.
    #[command(subcommand)]
    Cluster(cluster::Command),
    /// One node.
    #[command(subcommand)]
    Node(node::Command),
    /// Certificates for TLS: a CA, and files for nodes and users.
    #[command(subcommand)]
    Cert(cert::Command),
    /// Users: passwords, rights, tokens.
    #[command(subcommand)]
    User(auth::UserCommand),
    /// Roles: rights that several users have.
    #[command(subcommand)]
    Role(auth::RoleCommand),
    /// Whether credentials are asked for, and who still comes without.
    #[command(subcommand)]
    Auth(auth::Command),
    /// The history that nobody can rewrite unseen: status, proofs, seals, rebuilds.
    #[command(subcommand)]
    Tamperlock(tamperlock::Command),
    /// Keys with which a client signs its writes in BFT mode.
    #[command(subcommand)]
    Key(sign::Command),
    /// Partitions: ranges of keys with leaders and nodes of their own.
    #[command(subcommand)]
    Partition(partition::Command),
    /// The licence. Nothing stops or slows down without one.
    #[command(subcommand)]
    Licence(licence::Command),
    /// Checks this machine for a node: settings, ports, clock, disk, limits, other nodes. Exit code 12 when something is wrong.
    Doctor,
    /// What somebody needs to help.
    #[command(subcommand)]
    Debug(debug::Command),
}

impl Command {
    fn work(&self) -> Work {
        use Command::{
            Auth, Backup, Cert, Cluster, Debug, Doctor, Licence, Node, Partition, Restore, Role, Tamperlock, User,
        };
        match self {
            Tamperlock(tamperlock::Command::Receipt(_)) => Work::Keys,
            Auth(_) | Backup(_) | Cert(_) | Cluster(_) | Debug(_) | Doctor | Licence(_) | Node(_) | Partition(_)
            | Restore(_) | Role(_) | Tamperlock(_) | User(_) => Work::Administration,
            _ => Work::Keys,
        }
    }
}

/// Parses a duration up to 60 s.
fn duration(text: &str) -> Result<Duration, String> {
    parse_duration(text).ok_or_else(|| format!("'{text}' is no duration: write 500ms, 5s or 1m")).and_then(|time| {
        match time.as_millis() {
            1..=60_000 => Ok(time),
            _ => Err(format!("'{text}' is not between 1ms and 60s")),
        }
    })
}

/// Parses how old an answer may be. The API takes 0 for a limit that is not set.
fn staleness(text: &str) -> Result<Duration, String> {
    match long_duration(text)? {
        Duration::ZERO => Err("leave it out for a read that shows every acknowledged write".into()),
        time => Ok(time),
    }
}

/// Parses a duration of any length.
fn long_duration(text: &str) -> Result<Duration, String> {
    parse_duration(text).ok_or_else(|| format!("'{text}' is no duration: write 30s, 10m or 2h"))
}

/// Parses a time to live, in milliseconds. The API takes 0 for none.
fn ttl_ms(text: &str) -> Result<u64, String> {
    match u64::try_from(long_duration(text)?.as_millis()) {
        Ok(ms @ 100..) => Ok(ms),
        _ => Err(format!("'{text}' is less than 100ms")),
    }
}

/// Parses a time with its zone, or how long ago it was, to milliseconds since 1970.
fn time_ms(text: &str) -> Result<u64, String> {
    let ago = text.trim_end_matches("ago").trim().trim_start_matches('-');
    // A bare number may be a revision, or a time since 1970.
    match parse_duration(ago).filter(|_| ago.ends_with(char::is_alphabetic)) {
        Some(ago) => Ok(now_ms().saturating_sub(u64::try_from(ago.as_millis()).unwrap_or(u64::MAX)).max(1)),
        None => mareedb_api::time::parse(text).map_err(|error| format!("{error}; or how long ago, as 10m")),
    }
}

/// This machine's time in milliseconds since 1970.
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

/// Lets all arguments that take a value take a negative number. Where one makes no sense, its own error is clearer than that of an unknown option.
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
            let asked =
                matches!(error.kind(), clap::error::ErrorKind::DisplayHelp | clap::error::ErrorKind::DisplayVersion);
            return if asked { Exit::Done } else { Exit::Usage }.into();
        }
    };
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            eprintln!("error: {error}");
            return Exit::Failed.into();
        }
    };
    match run_to_end(runtime, run(cli)) {
        Ok(exit) => exit.into(),
        Err(failure) => {
            failure.print();
            failure.exit_code()
        }
    }
}

/// Runs a future without waiting for blocking threads afterwards, such as a name lookup that hangs. Output needs no flush here.
fn run_to_end<T>(runtime: Runtime, work: impl Future<Output = T>) -> T {
    let done = runtime.block_on(work);
    runtime.shutdown_background();
    done
}

async fn run(cli: Cli) -> Result<Exit, Failure> {
    let format = cli.output;
    let file = cli.config.as_deref();
    let work = cli.command.work();
    let connect = || -> Result<Connection, Failure> {
        let target = Target::new(&cli.endpoint, file)?;
        let security = cli.security.security(&target, work)?;
        Ok(Connection::secured(target.endpoints, cli.timeout.unwrap_or(TIMEOUT), security))
    };
    let patient = || Ok(connect()?.with_timeout(cli.timeout.unwrap_or(LONG_WORK_TIMEOUT)));
    let settings = file.unwrap_or(Path::new(config::FILE));
    // For machines where something is wrong, which may be the configuration, or its disk.
    let lenient = async || {
        let target = Target::given(&cli.endpoint, doctor::settings(settings).await)?;
        let security = cli.security.security(&target, work).unwrap_or_else(|failure| {
            output::to_stderr(&(failure.text() + "note: nodes are asked without TLS and credentials\n"));
            Security::default()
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
        Command::Backup(backup) => backup.run(patient, format).await,
        Command::Restore(restore) => restore.run(patient()?, format).await,
        Command::Export(export) => export.run(patient()?).await,
        Command::Import(import) => import.run(patient()?, format).await,
        Command::Cluster(command) => command.run(connect()?, format).await,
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
            ("get key --max-staleness -1", "'-1' is no duration"),
            ("get key --max-staleness -1s", "'-1s' is no duration"),
            ("get key --max-staleness 0", "leave it out"),
            ("--timeout -5s get key", "'-5s' is no duration"),
            ("cluster monitor --interval -1", "'-1' is no duration"),
            ("cluster wait --limit -1m", "'-1m' is no duration"),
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
            panic!("another command");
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
        let began = Instant::now();
        run_to_end(runtime, async {
            tokio::task::spawn_blocking(move || {
                let _ = sender.send(());
                never.recv_timeout(Duration::from_secs(60))
            });
            started.await.unwrap();
        });
        let took = began.elapsed();
        assert!(took < Duration::from_secs(30), "{took:?}");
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
}
