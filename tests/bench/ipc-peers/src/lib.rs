//! Benchmark of messages between two processes, over Maree-DB's rings, a Unix socket, and iceoryx2: `cargo bench-ipc`.
//!
//! *Flow* measures throughput: one process sends as fast as it can, the other one receives. *Round trip* measures latency:
//! one request in flight, and a response of the same size. In rows *asleep* a waiting process sleeps, as the daemons do; in
//! rows *polled* both spin. Each process is pinned to a core, its own or the same.
//!
//! Each run starts two new processes of this executable. Every message has a number and a checksum, which the receiver
//! checks, so that none is lost, repeated or optimized away. Each repetition runs all transports before the next one
//! begins, so that a machine that becomes slower affects all alike.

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

/// An error that ends the run.
type Error = Box<dyn std::error::Error>;

/// Compares Maree-DB's rings with a Unix socket and iceoryx2
#[derive(Parser)]
struct Arguments {
    /// Repetitions; each runs every case once
    #[arg(long, default_value_t = 5)]
    repeat: usize,
    /// Milliseconds that a run measures
    #[arg(long, default_value_t = 300)]
    ms: u64,
    /// Only cases whose name contains this
    #[arg(long)]
    only: Option<String>,
    /// How the figures are shown
    #[arg(short, long, value_enum, default_value_t = Output::Table)]
    output: Output,
    /// What `cargo bench` adds
    #[arg(long, hide = true)]
    bench: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Output {
    Table,
    Json,
}

/// Entry point of the parent, and of the processes that it starts.
pub fn main() -> ExitCode {
    let result = match Job::from_env() {
        Some(job) => run::child(&job),
        None => parent(&Arguments::parse()),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // The parent only knows the exit status.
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
