//! The command line of the node, as an operator or systemd starts it.

use super::recover::{self, Format, Recover};
use super::{audit_file, certificates, logging, settings, verify};
use clap::Parser;
use mareedb_config::Config;
use mareedb_ipc::ExitCode;
use mareedb_ipc::posted::CERTIFICATES_FD;
use mareedb_supervisor::{Options, Reload};
use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::path::{Path, PathBuf};

/// Where packages put the configuration file.
pub(crate) const DEFAULT_FILE: &str = "/etc/mareedb/maree-db.toml";

/// Maree-DB: a node. Runs in the foreground; systemd starts it as the service mareedb.
///
/// SIGTERM and SIGINT stop it gracefully, a second one at once; SIGHUP applies log.level of the file. Exit codes: docs/exit-codes.md.
#[derive(Parser)]
#[command(name = "maree-db-server", version)]
struct Arguments {
    /// The configuration file.
    #[arg(
        long,
        value_name = "FILE",
        default_value = DEFAULT_FILE,
        global = true
    )]
    config: PathBuf,
    /// Only check the configuration file: exit code 0, or 78 with a list of what is wrong.
    #[arg(long)]
    check: bool,
    /// Only verify the data directory of this stopped node, and change nothing: exit code 0, or 81 or 82 with the files that are damaged.
    #[arg(long, conflicts_with = "check")]
    verify: bool,
    /// How --verify prints: `table` for people, `json` for programs.
    #[arg(short, long, value_enum, default_value_t = Format::Table, requires = "verify")]
    output: Format,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(clap::Subcommand)]
enum Command {
    /// Goes on without members that are lost for good, when most are: docs/runbooks/lost-majority.md.
    #[command(subcommand)]
    Recover(Recover),
}

/// Runs the node.
pub fn run() -> ExitCode {
    let arguments = match Arguments::try_parse() {
        Ok(arguments) => arguments,
        Err(error) => {
            let asked = !error.use_stderr();
            // Help and version go to stdout; a failed write does not matter.
            let _ = error.print();
            return if asked { ExitCode::Done } else { ExitCode::Usage };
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
    let certificates = match certificates::load(&config) {
        Ok(certificates) => certificates,
        Err(problem) => {
            logging::print_errors(&problem.text);
            return if arguments.check { ExitCode::Config } else { problem.code };
        }
    };
    if arguments.check {
        let _ = writeln!(std::io::stdout(), "{}: ok", arguments.config.display());
        return ExitCode::Done;
    }
    let level = match logging::install("supervisor", &config.log, &config.log.level) {
        Ok(level) => level,
        Err(error) => {
            let _ = writeln!(std::io::stderr(), "cannot log: {error}");
            return ExitCode::Failed;
        }
    };
    recover::withdraw_needless(&config);
    let mut for_gateway = Vec::new();
    let files = (|| {
        if let Some(first) = certificates {
            for_gateway.push((CERTIFICATES_FD, certificates::follow(config.clone(), first)?));
        }
        let audit = audit_file::path(&config).map(|path| audit_file::start(path, &mut for_gateway));
        audit.transpose()
    })();
    let _audit = match files {
        Ok(audit) => audit,
        Err(error) => {
            tracing::error!("memory, descriptors or threads are short: {error}");
            return ExitCode::Failed;
        }
    };
    let options = Options {
        for_gateway,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        reload: Some(reload(arguments.config, config.clone(), level)),
        ..Options::default()
    };
    mareedb_supervisor::run(config, options)
}

/// Handles SIGHUP: checks the whole file, then applies its log level.
fn reload(path: PathBuf, started_with: Config, level: logging::Level) -> Reload {
    Box::new(move || {
        let new = settings::load(&path)?;
        level.set(&new.log.level)?;
        let changed = changed_beyond_level(&started_with, &new);
        if !changed.is_empty() {
            tracing::warn!(
                "{} has other changes than log.level, which apply after a restart of the node: {}",
                Path::display(&path),
                changed.join(", ")
            );
        }
        Ok(new.log.level)
    })
}

/// Names of the settings that differ, except `log.level`.
fn changed_beyond_level(old: &Config, new: &Config) -> Vec<String> {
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
    fn only_the_level_can_change_while_it_runs() {
        let old = Config::default();
        let mut new = old.clone();
        new.log.level = "debug".to_owned();
        assert!(changed_beyond_level(&old, &new).is_empty());
        new.server.rest_port = 1;
        new.cluster.node_id = Some("a".to_owned());
        assert_eq!(changed_beyond_level(&old, &new), ["cluster.node_id", "server.rest_port"]);
    }
}
