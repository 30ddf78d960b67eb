//! Measures durable appends per second: `cargo bench -p mareedb-storaged --bench log [-- --repeat N --ms N -o json]`.
//!
//! A real storaged runs in a child process on the current file system, and this process acts as its consensusd. A fixed
//! number of appends is kept in flight. Each is a message with one entry on the log ring, and completes when the ring's
//! head passes it, which is how storaged acknowledges it.
//!
//! As a baseline, the same run measures the raw disk on the same file system: sequential O_DSYNC and O_DIRECT writes to
//! a pre-written file, each the size of a batch with one entry. Each repetition runs all cases before the next one
//! starts.

mod appender;
mod raw;
mod report;

use appender::Appender;
use mareedb_ipc::Inheritance;
use raw::Raw;
use report::{Case, Measurement};
use std::io::Write;
use std::process::ExitCode;
use std::time::Duration;

/// Pairs of an entry size and the on-disk size of a batch with one such entry, in bytes.
const SIZES: [(usize, usize); 2] = [(256, 4096), (16 << 10, 20 << 10)];
const CONCURRENT: [usize; 4] = [1, 8, 64, 512];

struct Arguments {
    repeat: usize,
    time: Duration,
    json: bool,
    only: Option<usize>,
}

impl Arguments {
    fn parse() -> Result<Arguments, String> {
        let mut arguments = Arguments { repeat: 5, time: Duration::from_millis(500), json: false, only: None };
        let mut words = std::env::args().skip(1);
        while let Some(word) = words.next() {
            let mut value = || words.next().ok_or(format!("{word} requires a value"));
            let number = |text: String| text.parse().map_err(|error| format!("{word} {text}: {error}"));
            match word.as_str() {
                // `cargo bench` adds this flag.
                "--bench" => {}
                "--repeat" => arguments.repeat = number(value()?)?,
                "--ms" => arguments.time = Duration::from_millis(number(value()?)? as u64),
                "--only" => arguments.only = Some(number(value()?)?),
                "-o" | "--output" => arguments.json = value()? == "json",
                _ => {
                    return Err(format!("unknown option {word}; use --repeat N, --ms N, --only CONCURRENT or -o json"));
                }
            }
        }
        Ok(arguments)
    }
}

fn main() -> ExitCode {
    if Inheritance::present() {
        let exit = match Inheritance::from_env() {
            Ok(inheritance) => {
                let config =
                    serde_json::from_str(inheritance.config_json()).expect("failed to parse the configuration");
                mareedb_storaged::run(inheritance, &config).code()
            }
            Err(_) => 1,
        };
        return ExitCode::from(exit);
    }
    let text = match Arguments::parse() {
        Ok(arguments) => measure(&arguments),
        Err(reason) => {
            // A failed write to standard error cannot be reported.
            let _ = writeln!(std::io::stderr(), "{reason}");
            return ExitCode::FAILURE;
        }
    };
    std::io::stdout().write_all(text.as_bytes()).expect("failed to write to standard output");
    ExitCode::SUCCESS
}

fn measure(arguments: &Arguments) -> String {
    let dir = tempfile::tempdir_in(".").expect("failed to create a temporary directory");
    let mut appender = Appender::start(&dir.path().join("node"));
    let mut raws = SIZES.map(|(_, blocks)| Raw::create(&dir.path().join("raw"), blocks));
    // Warm up, so that segments exist and caches are filled.
    for _ in 0..2 {
        appender.run(64, SIZES[0].0, arguments.time);
    }
    let mut measurements: Vec<(Case, Vec<Measurement>)> = Vec::new();
    for _ in 0..arguments.repeat {
        let mut record =
            |case: Case, measurement: Measurement| match measurements.iter_mut().find(|(known, _)| *known == case) {
                Some((_, measurements)) => measurements.push(measurement),
                None => measurements.push((case, vec![measurement])),
            };
        for ((bytes, blocks), raw) in SIZES.into_iter().zip(&mut raws) {
            record(Case::Raw { bytes, blocks }, raw.run(arguments.time));
            for concurrent in CONCURRENT {
                if arguments.only.is_none_or(|only| only == concurrent) {
                    let measurement = appender.run(concurrent, bytes, arguments.time);
                    record(Case::Append { bytes, concurrent }, measurement);
                }
            }
        }
    }
    if arguments.json { report::json(&measurements) } else { report::table(&measurements) }
}
