//! The server's command line, as used by operators and systemd.

use super::recover::{self, Format, Recover};
use super::{audit_file, certificates, logging, migration_notice, settings, verify};
use clap::Parser;
use mareedb_config::Config;
use mareedb_ipc::ExitCode;
use mareedb_ipc::file_broker::CERTIFICATES_FD;
use mareedb_supervisor::{Options, Reload, thread_counts};
use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::path::{Path, PathBuf};

/// The path at which packages install the configuration file.
pub(crate) const DEFAULT_FILE: &str = "/etc/mareedb/maree-db.toml";

/// Run a Maree-DB node in the foreground. Under systemd, the service is named mareedb.
///
/// SIGTERM or SIGINT stops the node gracefully, and a second signal stops it immediately. SIGHUP reloads log.level from
/// the configuration file. See docs/exit-codes.md for the exit codes.
#[derive(Parser)]
#[command(name = "maree-db-server", version)]
struct Arguments {
    /// Path to the configuration file.
    #[arg(
        long,
        value_name = "FILE",
        default_value = DEFAULT_FILE,
        global = true
    )]
    config: PathBuf,
    /// Validate the configuration file and exit with code 0, or list its errors and exit with code 78.
    #[arg(long)]
    check: bool,
    /// Verify the data directory of a stopped node without modifying it. Exit with code 0, or list the damaged files
    /// and exit with code 81 or 82.
    #[arg(long, conflicts_with = "check")]
    verify: bool,
    /// Output format for --verify.
    #[arg(short, long, value_enum, default_value_t = Format::Table, requires = "verify")]
    output: Format,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(clap::Subcommand)]
enum Command {
    /// Recover a cluster that has permanently lost a majority of its members (see docs/runbooks/lost-majority.md).
    #[command(subcommand)]
    Recover(Recover),
}

/// Completes `--check`. The service may have other limits and another affinity than this process, so those only cause
/// warnings.
fn check_machine(config: &Config, path: &Path) -> ExitCode {
    let path = path.display();
    if let Some(core) = config.missing_shard_core() {
        logging::print_errors(&format!("{path}: storage.shard_cores: this machine has no CPU {core}"));
        return ExitCode::Config;
    }
    for check in [thread_counts::check_tasks, thread_counts::check_shard_cores] {
        if let Err(failure) = check(config) {
            let _ = writeln!(std::io::stderr(), "{path}: warning: a node with the limits of this shell {failure}");
        }
    }
    if let Some(warning) = migration_notice::warning(config) {
        let _ = writeln!(std::io::stderr(), "{path}: warning: {warning}");
    }
    let _ = writeln!(std::io::stdout(), "{path}: ok");
    ExitCode::Done
}

/// Runs the node.
pub fn run() -> ExitCode {
    let arguments = match Arguments::try_parse() {
        Ok(arguments) => arguments,
        Err(error) => {
            let is_help_or_version = !error.use_stderr();
            // Help and version go to stdout; a failed write does not matter.
            let _ = error.print();
            return if is_help_or_version { ExitCode::Done } else { ExitCode::Usage };
        }
    };
    let config = match settings::load(&arguments.config) {
        Ok(config) => config,
        Err(problems) => {
            logging::print_errors(&problems);
            return ExitCode::Config;
        }
    };
    if let Some(Command::Recover(step)) = &arguments.command {
        return recover::run(step, &config, &arguments.config);
    }
    if arguments.verify {
        return verify::run(&config, arguments.output);
    }
    let default_name = settings::default_name(&config);
    let certificates = match certificates::load(&config.with_default_name(default_name.clone())) {
        Ok(certificates) => certificates,
        Err(problem) => {
            logging::print_errors(&problem.text);
            return if arguments.check { ExitCode::Config } else { problem.code };
        }
    };
    if arguments.check {
        return check_machine(&config, &arguments.config);
    }
    let level = match logging::install("supervisor", &config.log, &config.log.level) {
        Ok(level) => level,
        Err(error) => {
            let _ = writeln!(std::io::stderr(), "cannot initialize logging: {error}");
            return ExitCode::Failed;
        }
    };
    recover::cancel_if_unnecessary(&config);
    let mut for_gateway = Vec::new();
    let files = (|| {
        if let Some(first) = certificates {
            for_gateway.push((CERTIFICATES_FD, certificates::watch(config.clone(), first)?));
        }
        let audit = audit_file::path(&config).map(|path| audit_file::start(path, &mut for_gateway));
        audit.transpose()
    })();
    let _audit = match files {
        Ok(audit) => audit,
        Err(error) => {
            tracing::error!(
                "cannot start the node: out of memory, file descriptors or threads: {error}. \
                 Free some up, or raise the service's limits"
            );
            return ExitCode::Failed;
        }
    };
    let options = Options {
        for_gateway,
        default_name,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        reload: Some(reload(arguments.config, config.clone(), level)),
        // Tests run several workers and shards on a small machine.
        #[cfg(feature = "faults")]
        cores: std::env::var("MAREEDB_FAULT_CORES").ok().and_then(|cores| cores.parse().ok()).unwrap_or(1),
        ..Options::default()
    };
    mareedb_supervisor::run(config, options)
}

/// Returns the SIGHUP handler, which validates the whole file and then applies its log level.
fn reload(path: PathBuf, started_with: Config, level: logging::Level) -> Reload {
    Box::new(move || {
        let new = settings::load(&path)?;
        level.set(&new.log.level)?;
        let changed = changes_requiring_restart(&started_with, &new);
        if !changed.is_empty() {
            tracing::warn!(
                "only log.level was reloaded from {}; restart the node to apply the other changes: {}",
                Path::display(&path),
                changed.join(", ")
            );
        }
        Ok(new.log.level)
    })
}

/// Returns the names of the settings that differ, except `log.level`.
fn changes_requiring_restart(old: &Config, new: &Config) -> Vec<String> {
    let settings = |config: &Config| {
        let sections = serde_json::to_value(config).unwrap_or_default();
        let mut settings = BTreeMap::new();
        for (section, keys) in sections.as_object().into_iter().flatten() {
            for (key, value) in keys.as_object().into_iter().flatten() {
                settings.insert(format!("{section}.{key}"), value.clone());
            }
        }
        settings
    };
    let (old, new) = (settings(old), settings(new));
    let names: BTreeSet<&String> = old.keys().chain(new.keys()).collect();
    let changed = names.into_iter().filter(|name| *name != "log.level" && old.get(*name) != new.get(*name));
    changed.cloned().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_log_level_can_change_at_runtime() {
        let old = Config::default();
        let mut new = old.clone();
        new.log.level = "debug".to_owned();
        assert!(changes_requiring_restart(&old, &new).is_empty());
        new.server.rest_port = 1;
        new.cluster.node_id = Some("a".to_owned());
        assert_eq!(changes_requiring_restart(&old, &new), ["cluster.node_id", "server.rest_port"]);
    }
}
