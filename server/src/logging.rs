//! Logging to stderr. Every line includes the daemon's name and pid, and the level can be changed at runtime.

use super::output::Output;
use mareedb_config::Log;
use std::fmt;
use std::io::{IsTerminal, Write as _};
use tracing::level_filters::{LevelFilter, STATIC_MAX_LEVEL};
use tracing::{Event, Subscriber};
use tracing_subscriber::filter::EnvFilter;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields, layer};
use tracing_subscriber::layer::{Layer, SubscriberExt};
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::reload;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{Registry, registry};

/// A handle that changes the log level of this process.
#[derive(Clone)]
pub struct Level {
    handle: reload::Handle<EnvFilter, Registry>,
}

impl Level {
    /// Replaces the filter.
    pub fn set(&self, text: &str) -> Result<(), String> {
        let filter = filter(text)?;
        self.handle.reload(filter).map_err(|error| error.to_string())
    }
}

/// The Raft library's log target. The library warns twice a second about an unreachable node, which consensusd already
/// logs once. It is therefore limited to errors unless the filter names it.
const RAFT_TARGET: &str = mareedb_consensusd::raft::LOG_TARGET;
/// The BFT library's log target, which logs every vote.
const BFT_TARGET: &str = mareedb_consensusd::bft::core::LOG_TARGET;
/// A log target of storaged's executor. Its only output is an error at startup from a disk probe that storaged
/// deliberately causes to fail.
const DISK_PROBE_TARGET: &str = mareedb_storaged::shard::PROBE_LOG_TARGET;
/// Process names as they appear in the log. The corresponding log targets have the prefix `mareedb_`.
const PROCESSES: [&str; 4] = ["supervisor", "consensusd", "storaged", "gatewayd"];

/// Parses a level or filter. Components that it does not cover log at `info`, so that a filter for one component does
/// not silence the others.
pub fn filter(text: &str) -> Result<EnvFilter, String> {
    let is_level = |part: &str| !part.contains(['=', '[']);
    // The library would treat an unknown word as a target and print advice about its compile-time features.
    if let Some(word) = text.split(',').find(|part| is_level(part) && part.parse::<LevelFilter>().is_err()) {
        return Err(format!("{word:?} is not a log level such as info or debug"));
    }
    let mut full = if text.split(',').any(is_level) { String::new() } else { "info,".to_owned() };
    let parts = text.split(',').map(|part| {
        // Release builds omit `trace` events, and the library would print advice to rebuild the executable.
        let part = match part.strip_suffix("trace") {
            Some(rest) if STATIC_MAX_LEVEL < LevelFilter::TRACE && (rest.is_empty() || rest.ends_with('=')) => {
                format!("{rest}debug")
            }
            _ => part.to_owned(),
        };
        let end = part.find(['=', '[', ':']).unwrap_or(part.len());
        if PROCESSES.contains(&&part[..end]) { format!("mareedb_{part}") } else { part }
    });
    full.push_str(&parts.collect::<Vec<_>>().join(","));
    for (target, level) in [(RAFT_TARGET, "error"), (BFT_TARGET, "off"), (DISK_PROBE_TARGET, "off")] {
        if !text.contains(target) {
            full = format!("{full},{target}={level}");
        }
    }
    // Audit events go to this log if there is no audit file. The last directive for a target wins, so no filter can
    // silence them.
    full.push_str(",audit=info");
    EnvFilter::builder()
        .parse(full)
        .map_err(|error| format!("{text:?} is not a valid filter such as info or info,consensusd=debug: {error}"))
}

/// Initializes logging for this process, using `text` as the filter.
pub fn install(name: &'static str, settings: &Log, text: &str) -> Result<Level, String> {
    let (filter, handle) = reload::Layer::new(filter(text)?);
    let json = settings.format == "json";
    let pid = std::process::id();
    let journal = is_journal();
    let output = layer()
        .with_writer(Output::stderr().map_err(|error| error.to_string())?)
        .with_ansi(!json && std::io::stderr().is_terminal());
    let output: Box<dyn Layer<_> + Send + Sync> = if json {
        Box::new(output.json().flatten_event(true).map_event_format(|inner| WithProcess {
            inner,
            name,
            pid,
            json,
            journal,
        }))
    } else {
        Box::new(output.map_event_format(|inner| WithProcess { inner, name, pid, json, journal }))
    };
    registry().with(filter).with(output).try_init().map_err(|error| error.to_string())?;
    Ok(Level { handle })
}

/// Adds the process's name and pid to each line or JSON object.
struct WithProcess<F> {
    inner: F,
    name: &'static str,
    pid: u32,
    json: bool,
    /// Whether to prefix each line with its syslog priority, which systemd strips.
    journal: bool,
}

/// Returns whether stderr is connected to the journal, whose device and inode systemd passes in JOURNAL_STREAM.
pub fn is_journal() -> bool {
    let Ok(journal_stream) = std::env::var("JOURNAL_STREAM") else {
        return false;
    };
    let file = nix::sys::stat::fstat(std::io::stderr());
    file.is_ok_and(|file| journal_stream == format!("{}:{}", file.st_dev, file.st_ino))
}

/// Prints errors before logging is initialized. In the journal, each line gets error priority so that
/// `journalctl -p warning` shows it.
pub fn print_errors(text: &str) {
    let prefix = if is_journal() { "<3>" } else { "" };
    for line in text.lines() {
        // There is nowhere else to report a failed write.
        let _ = writeln!(std::io::stderr(), "{prefix}{line}");
    }
}

/// Returns the syslog priority for a log level.
fn priority(level: tracing::Level) -> u8 {
    match level {
        tracing::Level::ERROR => 3,
        tracing::Level::WARN => 4,
        tracing::Level::INFO => 6,
        _ => 7,
    }
}

impl<S, N, F> FormatEvent<S, N> for WithProcess<F>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
    F: FormatEvent<S, N>,
{
    fn format_event(&self, context: &FmtContext<'_, S, N>, mut writer: Writer<'_>, event: &Event<'_>) -> fmt::Result {
        if self.journal {
            write!(writer, "<{}>", priority(*event.metadata().level()))?;
        }
        if !self.json {
            write!(writer, "{}[{}] ", self.name, self.pid)?;
            return self.inner.format_event(context, writer, event);
        }
        let mut object = String::new();
        self.inner.format_event(context, Writer::new(&mut object), event)?;
        let fields = object.strip_prefix('{').unwrap_or(&object);
        write!(writer, r#"{{"daemon":"{}","pid":{},{fields}"#, self.name, self.pid)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filter_for_one_daemon_does_not_silence_the_others() {
        // `trace` is lowered to the most verbose level that is compiled into this build.
        let finest = format!("mareedb_gatewayd::peer={STATIC_MAX_LEVEL}");
        for (text, parts) in [
            ("storaged=debug", ["mareedb_storaged=debug", "info"]),
            ("warn,gatewayd::peer=trace", [finest.as_str(), "warn"]),
            ("mareedb_storaged=debug", ["mareedb_storaged=debug", "info"]),
        ] {
            let rendered = filter(text).unwrap().to_string();
            let rendered: Vec<&str> = rendered.split(',').collect();
            assert!(parts.iter().all(|part| rendered.contains(part)), "{text}: {rendered:?}");
        }
        let off = filter("off").unwrap().to_string();
        let at_info: Vec<&str> = off.split(',').filter(|it| it.contains("info")).collect();
        assert_eq!(at_info, ["audit=info"]);
    }

    #[test]
    fn filters_are_checked() {
        for good in ["info", "warn,mareedb_storaged=debug", "off"] {
            filter(good).unwrap();
        }
        let rendered = filter("info").unwrap().to_string();
        let quiet = format!("{RAFT_TARGET}=error");
        assert!(rendered.contains(&quiet), "{rendered}");
        let named = format!("info,{RAFT_TARGET}=debug");
        let named = filter(&named).unwrap().to_string();
        assert!(!named.contains(&quiet), "{named}");
        // Debug builds include `trace` events, but release builds do not.
        let finest = filter("trace,storaged=trace").unwrap().to_string();
        let has_trace = STATIC_MAX_LEVEL == LevelFilter::TRACE;
        assert_eq!(finest.contains("mareedb_storaged=trace"), has_trace, "{finest}");
        assert!(filter("loud=very").unwrap_err().contains("loud=very"));
    }
}
