//! `cargo bench-ipc`: compares inter-process messaging over Maree-DB's rings, a Unix socket and iceoryx2.
//!
//! *Flow* cases measure throughput: one process sends as fast as it can and the other receives. *Round trip* cases
//! measure latency, with one request in flight and a response of the same size. In *asleep* rows a waiting process
//! sleeps, as the daemons do, and in *polled* rows both processes spin. The processes are pinned either to the same
//! core or to separate cores.
//!
//! Each run starts two new processes from this executable. The receiver verifies the sequence number and checksum of
//! every message, to ensure that none is lost, duplicated or optimized away. Each repetition runs all transports, so a
//! gradual slowdown of the machine affects them equally.

mod iceoryx;
mod job;
mod load;
mod message;
mod report;
mod ring;
mod run;
mod socket;

use clap::{Parser, ValueEnum};
use job::{Case, Job};
use std::io::Write;
use std::process::ExitCode;
use std::time::Duration;

/// An error that aborts the run.
type Error = Box<dyn std::error::Error>;

/// Compare Maree-DB's rings with a Unix socket and iceoryx2
#[derive(Parser)]
struct Arguments {
    /// Number of times to run each case
    #[arg(long, default_value_t = 5)]
    repeat: usize,
    /// Measurement time per run in milliseconds
    #[arg(long, default_value_t = 300)]
    ms: u64,
    /// Run only the cases whose name contains this string
    #[arg(long)]
    only: Option<String>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Output::Table)]
    output: Output,
    /// Ignored; `cargo bench` passes this flag
    #[arg(long, hide = true)]
    bench: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Output {
    Table,
    Json,
}

/// Entry point of both the parent process and its children.
pub fn main() -> ExitCode {
    let result = match Job::from_env() {
        Some(job) => run::child(&job),
        None => parent(&Arguments::parse()),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // Print the error here, because the parent sees only the exit status.
            let _ = writeln!(std::io::stderr(), "{error}");
            ExitCode::FAILURE
        }
    }
}

fn parent(arguments: &Arguments) -> Result<(), Error> {
    let mut cases: Vec<(Case, Vec<load::Figure>)> = Case::all()
        .into_iter()
        .filter(|case| {
            let only = arguments.only.as_deref();
            only.is_none_or(|only| case.to_string().contains(only))
        })
        .map(|case| (case, Vec::new()))
        .collect();
    let duration = Duration::from_millis(arguments.ms);
    for _ in 0..arguments.repeat {
        for (case, figures) in &mut cases {
            let figure = run::run_pair(*case, duration).map_err(|error| format!("{case}: {error}"))?;
            figures.push(figure);
        }
    }
    let rows = report::rows(&cases);
    let text = match arguments.output {
        Output::Table => report::table(&rows),
        Output::Json => serde_json::to_string_pretty(&rows)? + "\n",
    };
    std::io::stdout().write_all(text.as_bytes())?;
    Ok(())
}
