//! The `cluster monitor` command, which shows the cluster status periodically. An error replaces the status but does
//! not stop the command, because the monitor is needed most when nodes fail.
//!
//! On a terminal the monitor is interactive (`session`). Otherwise it prints the table, or one JSON document per line.

mod chart;
mod keys;
mod sample;
mod screen;
#[cfg(test)]
mod screen_tests;
mod session;
mod table;
mod views;

use crate::cluster::{document, get_status};
use crate::failure::{Exit, Failure};
use crate::output::{self, Format};
use mareedb_api::v1;
use mareedb_client::Connection;
use std::io::IsTerminal;
use std::time::Duration;

/// Shows the cluster status every `interval`, `count` times or indefinitely if `count` is 0. Returns the exit code of
/// the last refresh.
pub async fn run(connection: &Connection, interval: Duration, count: u64, format: Format) -> Result<Exit, Failure> {
    let mut writes = table::WriteRate::default();
    // Computing a rate requires two samples.
    if count == 1
        && format == Format::Table
        && let Ok(status) = get_status(connection).await
    {
        writes.rate(&status);
        tokio::time::sleep(interval.min(Duration::from_secs(1))).await;
    }
    if format == Format::Table && is_interactive() {
        return session::run(connection, interval, count, writes).await;
    }
    let mut refreshes = 0;
    loop {
        let view = view(get_status(connection).await, format, |status| {
            table::draw(status, interval, writes.rate(status).as_ref())
        })?;
        let mut screen = String::new();
        if format == Format::Table && std::io::stdout().is_terminal() {
            screen.push_str("\u{1b}[H\u{1b}[2J");
        }
        screen.push_str(&view.stdout);
        output::bytes(screen.as_bytes())?;
        output::to_stderr(&view.stderr);
        refreshes += 1;
        if refreshes == count {
            return Ok(view.exit);
        }
        tokio::select! {
            () = tokio::time::sleep(interval) => {}
            () = output::closed() => return Err(Failure::Closed),
        }
    }
}

/// Returns whether standard input and output are both a terminal that supports drawing.
fn is_interactive() -> bool {
    let is_dumb = std::env::var_os("TERM").is_none_or(|term| term.is_empty() || term == "dumb");
    std::io::stdout().is_terminal() && std::io::stdin().is_terminal() && !is_dumb
}

/// The newline-terminated output of one refresh.
struct Rendered {
    stdout: String,
    stderr: String,
    /// The exit code to use if this is the last refresh.
    exit: Exit,
}

/// Renders a status or an error. In JSON format, standard output carries only documents, one per line.
fn view(
    response: Result<v1::ClusterStatusResponse, Failure>,
    format: Format,
    draw_table: impl FnOnce(&v1::ClusterStatusResponse) -> String,
) -> Result<Rendered, Failure> {
    let (stdout, stderr, exit) = match (response, format) {
        (Ok(status), Format::Table) => (draw_table(&status), String::new(), Exit::Success),
        (Ok(status), Format::Json) => {
            let line = output::compact(&document(&status)?)? + "\n";
            (line, String::new(), Exit::Success)
        }
        (Err(failure), Format::Table) => (failure.text(), String::new(), failure.exit()),
        (Err(failure), Format::Json) => (String::new(), failure.text(), failure.exit()),
    };
    Ok(Rendered { stdout, stderr, exit })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_replaces_the_table_or_goes_to_stderr_for_json() {
        let lost = || Failure::NoConnection(vec![("n1:7001".into(), "refused".into())]);
        let not_drawn = |_: &v1::ClusterStatusResponse| -> String { panic!("an error should not draw the table") };
        let table = view(Err(lost()), Format::Table, not_drawn).unwrap();
        assert!(table.stdout.contains("n1:7001: refused\n"), "{}", table.stdout);
        assert_eq!((&*table.stderr, table.exit), ("", Exit::NoConnection));
        let json = view(Err(lost()), Format::Json, not_drawn).unwrap();
        assert_eq!((&*json.stdout, json.exit), ("", Exit::NoConnection));
        assert_eq!(json.stderr, table.stdout);
    }

    #[test]
    fn json_output_has_one_document_per_line() {
        let status = v1::ClusterStatusResponse { verdict: "degraded".into(), ..v1::ClusterStatusResponse::default() };
        let table = view(Ok(status.clone()), Format::Table, |_| "box\n".into()).unwrap();
        assert_eq!((&*table.stdout, table.exit), ("box\n", Exit::Success));
        let json = view(Ok(status), Format::Json, |_| "box\n".into()).unwrap();
        assert_eq!((&*json.stderr, json.exit), ("", Exit::Success));
        assert_eq!(json.stdout.find('\n'), Some(json.stdout.len() - 1));
        let document: serde_json::Value = serde_json::from_str(&json.stdout).unwrap();
        assert_eq!(document["verdict"], "degraded");
    }
}
