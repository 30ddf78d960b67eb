//! The `maree-db-chaos` executable. See the library documentation for an overview.

use clap::Parser;
use mareedb_chaos::campaign::{Args, campaign};
use mareedb_chaos::cluster::SERVER_WITH_FAULTS;
use mareedb_chaos::results;
use mareedb_testbed::process::interrupted;
use mareedb_testbed::process::sibling_executable;
use std::process::ExitCode;

#[derive(Parser)]
#[command(
    name = "maree-db-chaos",
    version,
    about = "Run real nodes under seeded faults and check what their clients observed"
)]
struct Cli {
    #[command(flatten)]
    args: Args,
}

fn main() -> ExitCode {
    let Cli { args } = Cli::parse();
    match run(&args) {
        Ok(()) => ExitCode::SUCCESS,
        Err(reason) => {
            eprintln!("error: {reason}");
            ExitCode::FAILURE
        }
    }
}

#[allow(clippy::print_stdout, reason = "the runner prints its results")]
fn run(args: &Args) -> Result<(), String> {
    if let Some(path) = &args.summary {
        print!("{}", results::summary(&results::read(path)?));
        return Ok(());
    }
    if args.build {
        build()?;
    }
    let server = sibling_executable(SERVER_WITH_FAULTS).map_err(|error| error.to_string())?;
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .map_err(|error| format!("cannot start the async runtime: {error}"))?
        .block_on(async {
            tokio::select! {
                result = campaign(args, &server) => result,
                () = interrupted() => Err("interrupted".to_owned()),
            }
        })
}

/// Builds the server with injectable faults.
fn build() -> Result<(), String> {
    let mut command = mareedb_testbed::process::cargo();
    command.args(["build", "--locked", "-p", "maree-db-server"]);
    command.args(["--features", "maree-db-server/faults", "--bin", SERVER_WITH_FAULTS]);
    // The CLI is needed to create certificates and users.
    command.args(["-p", "maree-db-cli", "--bin", "maree-db-cli"]);
    if !cfg!(debug_assertions) {
        command.arg("--release");
    }
    match command.status() {
        Ok(status) if status.success() => Ok(()),
        Ok(_) => Err("the build failed".to_owned()),
        Err(error) => Err(format!("cannot run cargo: {error}")),
    }
}
