//! `maree-db-history`: checks histories and converts them to EDN.

// This command-line tool prints its results to stdout.
#![allow(clippy::print_stdout)]

use clap::{Parser, Subcommand, ValueEnum};
use mareedb_history::check::{self, Options, RevisionScope};
use mareedb_history::{Object, Report, Verdict, chunks, edn, json};
use serde::Serialize;
use std::io::{self, BufWriter, Write};
use std::path::PathBuf;
use std::process::ExitCode;

/// Check histories of client operations.
///
/// Exit codes: 0 all checks passed; 1 a guarantee was violated; 2 the file is unreadable or not a valid history; 3 no
/// violation was found, but some checks were inconclusive; 64 invalid arguments.
#[derive(Parser)]
#[command(name = "maree-db-history", version, max_term_width = 100)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run all checkers on a JSON Lines file.
    Check {
        /// The history file.
        file: PathBuf,
        /// The output format.
        #[arg(short, long, value_enum, default_value_t = Format::Text)]
        output: Format,
        /// Split the history into this many chunks to save memory. The default depends on the file size.
        #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
        pieces: Option<u16>,
        /// Maximum number of positions that the linearization search may visit per key.
        #[arg(long, default_value_t = Options::default().positions_max)]
        positions: usize,
        /// Allow concurrent writes to different keys to share a revision. Use this if the keys are in several partitions.
        #[arg(long)]
        many_groups: bool,
    },
    /// Convert a JSON Lines file to Jepsen's EDN and write it to standard output.
    Edn {
        /// The history file.
        file: PathBuf,
        /// Write only this object, in the plain form that Knossos and Elle read: lists, register:NAME, set:NAME,
        /// counter:NAME or bank:NAME.
        #[arg(long, value_name = "OBJECT")]
        of: Option<String>,
    },
}

/// The output format.
#[derive(Clone, Copy, ValueEnum)]
enum Format {
    /// Human-readable text.
    Text,
    /// One JSON document.
    Json,
}

#[derive(Serialize)]
struct Document {
    schema_version: u32,
    verdict: Verdict,
    reports: Vec<Report>,
}

fn main() -> ExitCode {
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) => {
            // This branch also handles --help and --version. If printing fails, there is no way to report that.
            let _ = error.print();
            return ExitCode::from(if error.use_stderr() { 64 } else { 0 });
        }
    };
    match run(cli.command) {
        Ok(code) => code,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::from(2)
        }
    }
}

fn run(command: Command) -> Result<ExitCode, Box<dyn std::error::Error>> {
    match command {
        Command::Check { file, output, pieces: count, positions, many_groups } => {
            let options = Options {
                positions_max: positions,
                revision_scope: if many_groups { RevisionScope::Cluster } else { RevisionScope::Group },
            };
            let count = match count {
                Some(count) => usize::from(count),
                None => chunks::default_count(&file).map_err(|error| format!("{}: {error}", file.display()))?,
            };
            let reports = chunks::check(&file, count, &options)?;
            let verdict = check::verdict(&reports);
            match output {
                Format::Text => text(&reports, verdict),
                Format::Json => {
                    let document = Document { schema_version: 1, verdict, reports };
                    println!("{}", serde_json::to_string(&document)?);
                }
            }
            Ok(ExitCode::from(match verdict {
                Verdict::Holds => 0,
                Verdict::Violated => 1,
                Verdict::Undecided => 3,
            }))
        }
        Command::Edn { file, of } => {
            let scope = match &of {
                None => edn::Scope::All,
                Some(name) => edn::Scope::One(object(name)?),
            };
            let history = json::read(&file)?;
            let mut out = BufWriter::new(io::stdout().lock());
            edn::write(&mut out, &history, scope)?;
            out.flush()?;
            Ok(ExitCode::SUCCESS)
        }
    }
}

fn object(name: &str) -> Result<Object<'_>, String> {
    match name.split_once(':') {
        None if name == "lists" => Ok(Object::Lists),
        Some(("register", name)) => Ok(Object::Register(name)),
        Some(("set", name)) => Ok(Object::Set(name)),
        Some(("counter", name)) => Ok(Object::Counter(name)),
        Some(("bank", name)) => Ok(Object::Bank(name)),
        _ => {
            Err(format!("invalid object '{name}': expected lists, register:NAME, set:NAME, counter:NAME or bank:NAME"))
        }
    }
}

fn text(reports: &[Report], verdict: Verdict) {
    println!("{:<10} {:>9} {:>11} {:>11} {:>10}", "checker", "objects", "operations", "violations", "undecided");
    for report in reports {
        println!(
            "{:<10} {:>9} {:>11} {:>11} {:>10}",
            report.checker, report.objects, report.operations, report.violations_total, report.undecided_total
        );
    }
    for report in reports {
        for violation in &report.violations {
            println!("\n{}: {}: {}", violation.object, violation.anomaly, violation.explanation);
            for (at, operation) in violation.operations.iter().enumerate() {
                let line = serde_json::to_string(operation).unwrap_or_default();
                println!("  T{}: {line}", at + 1);
            }
        }
        for undecided in &report.undecided {
            println!("\n{}: undecided: {}", undecided.object, undecided.why);
        }
    }
    println!(
        "\n{}",
        match verdict {
            Verdict::Holds => "All checks passed.",
            Verdict::Undecided => "No violation was found, but some checks were inconclusive.",
            Verdict::Violated => "A guarantee was violated.",
        }
    );
}
