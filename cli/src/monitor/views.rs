//! Builds, filters and sorts the rows of each view.

use super::keys::{Controls, View};
use super::sample::Sample;
use super::table;
use crate::partition::label;
use crate::table::{ago, size, thousands};
use mareedb_api::v1;
use std::cmp::Ordering;

const UNKNOWN: &str = "—";
/// Header of the time column. Times are in UTC so that they are the same on all machines.
const UTC: &str = "UTC";

/// Returns the column headers of a view.
pub fn headers(view: View) -> &'static [&'static str] {
    match view {
        View::Nodes => &table::HEADERS,
        // RING shows the fullest ring of the whole node.
        View::Daemons => &["NODE", "DAEMON", "STATE", "UP", "RESTARTS", "MEMORY", "RING", "LAST EXIT"],
        View::Partitions => &["PARTITION", "FIRST KEY", "LEADER", "REPLICAS", "SIZE", "WRITES/S"],
        View::Slow => &[UTC, "TOOK", "OPERATION", "KEY", "MAIN CAUSE"],
        View::Leaders => &[UTC, "PARTITION", "FROM", "TO", "PAUSE", "REASON"],
    }
}

/// A cell of a row.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Cell {
    /// The displayed text.
    pub text: String,
    /// The numeric sort key, or `None` to sort by the text.
    sort_key: Option<f64>,
    /// Whether the cell needs the operator's attention.
    pub is_highlighted: bool,
}

impl Cell {
    fn text(text: impl Into<String>) -> Cell {
        Cell { text: text.into(), ..Cell::default() }
    }

    /// Creates a numeric cell that is formatted by `text`. Unknown values sort last.
    fn number(number: Option<f64>, text: impl FnOnce(f64) -> String) -> Cell {
        Cell {
            text: number.map_or_else(|| UNKNOWN.into(), text),
            sort_key: Some(number.unwrap_or(f64::INFINITY)),
            is_highlighted: false,
        }
    }

    fn highlight_if(mut self, is_highlighted: bool) -> Cell {
        self.is_highlighted = is_highlighted;
        self
    }

    fn order(&self, other: &Cell) -> Ordering {
        match (self.sort_key, other.sort_key) {
            (Some(one), Some(two)) => one.total_cmp(&two),
            _ => self.text.cmp(&other.text),
        }
    }
}

/// A table row and its details.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Row {
    /// The cells, in column order.
    pub cells: Vec<Cell>,
    /// Lines that are shown when the row is expanded.
    pub details: Vec<String>,
}

impl From<Vec<Cell>> for Row {
    fn from(cells: Vec<Cell>) -> Row {
        Row { cells, details: Vec::new() }
    }
}

/// The content of a view.
#[derive(Debug, Default, PartialEq)]
pub struct Page {
    /// A summary shown above the rows. May be empty.
    pub text: String,
    /// The filtered and sorted rows.
    pub rows: Vec<Row>,
}

/// Builds the page for the selected view, filter and sort order.
pub fn page(sample: &Sample, controls: &Controls) -> Page {
    let mut page = match (controls.view, &sample.overview, &sample.hour) {
        (View::Nodes, ..) => Page { text: String::new(), rows: nodes(sample) },
        (View::Daemons, Some(overview), _) => daemons(overview),
        (View::Partitions, Some(overview), _) => partitions(overview),
        (View::Slow, _, Some(hour)) => slow(hour),
        (View::Leaders, _, Some(hour)) => leaders(hour),
        (_, None, _) => Page {
            text: "Not available: the node sent no overview. You may need the monitor privilege.".into(),
            rows: Vec::new(),
        },
        _ => Page { text: "Data for the last hour is not available yet.".into(), rows: Vec::new() },
    };
    if !controls.filter.is_empty() {
        let filter = controls.filter.to_lowercase();
        let has = |cell: &Cell| cell.text.to_lowercase().contains(&filter);
        page.rows.retain(|row| row.cells.iter().any(has));
    }
    if let Some(column) = controls.sort {
        page.rows.sort_by(|one, two| match (one.cells.get(column), two.cells.get(column)) {
            (Some(one), Some(two)) => one.order(two),
            _ => Ordering::Equal,
        });
    }
    if controls.reverse {
        page.rows.reverse();
    }
    page
}

fn nodes(sample: &Sample) -> Vec<Row> {
    let rows = table::rows(&sample.status, sample.rate.as_ref()).into_iter();
    let rows = rows.zip(&sample.status.members).map(|(texts, member)| {
        let [name, role, lag, writes, status] = texts;
        let lag_ms = member.lag_ms.filter(|_| lag != UNKNOWN);
        let rate = sample.rate.as_ref().and_then(|rates| table::rate_of(&sample.status, rates, member));
        let is_ok = status == "ok";
        let cells = vec![
            Cell::text(name),
            Cell::text(role),
            Cell::number(lag_ms.map(|ms| ms as f64), |_| lag),
            Cell::number(rate, |_| writes),
            Cell::text(status).highlight_if(!is_ok),
        ];
        cells.into()
    });
    rows.collect()
}

fn daemons(overview: &v1::Overview) -> Page {
    let mut rows = Vec::new();
    let mut silent = Vec::new();
    for node in &overview.nodes {
        if node.daemons.is_empty() {
            silent.push(node.name.as_str());
        }
        // The daemon states of a node that has stopped reporting are stale, so show the node's state instead.
        let is_reporting = !matches!(node.state.as_str(), "down" | "silent" | "unknown");
        for daemon in &node.daemons {
            let state = if is_reporting { &daemon.state } else { &node.state };
            let is_running = state == "running";
            let is_ring_filling = node.stands_out.iter().any(|field| field == "ring_share");
            let cells = vec![
                Cell::text(&node.name),
                Cell::text(&daemon.name),
                Cell::text(state).highlight_if(!is_running),
                Cell::number(Some(daemon.uptime_ms as f64), |_| ago(daemon.uptime_ms)),
                Cell::number(Some(daemon.restarts as f64), |_| daemon.restarts.to_string()),
                Cell::number(Some(daemon.rss_bytes as f64), |_| size(daemon.rss_bytes)),
                Cell::number(node.ring_share, |share| format!("{:.0} %", share * 100.0)).highlight_if(is_ring_filling),
                Cell::text(&daemon.last_exit),
            ];
            rows.push(cells.into());
        }
    }
    let text = if silent.is_empty() {
        String::new()
    } else {
        format!("No daemon status is available for {}.", silent.join(", "))
    };
    Page { text, rows }
}

fn partitions(overview: &v1::Overview) -> Page {
    let Some(partitions) = &overview.partitions else {
        return Page::default();
    };
    let row = |partition: &v1::Partition| {
        let is_healthy = |replica: &&v1::Copy| matches!(replica.state.as_str(), "leads" | "follows");
        let (all, healthy) = (partition.copies.len(), partition.copies.iter().filter(is_healthy).count());
        let replicas = if healthy == all { all.to_string() } else { format!("{healthy} of {all}") };
        let details = partition.copies.iter();
        let details = details.map(|replica| format!("{}: {}", replica.node, replica.text));
        Row {
            cells: vec![
                Cell::number(Some(partition.id as f64), |_| label(partition.id)),
                Cell::text(&partition.start),
                match &partition.leader {
                    Some(leader) => Cell::text(leader),
                    None if overview.votes.is_some() => Cell::text("rotating"),
                    None => Cell::text("none").highlight_if(true),
                },
                Cell::number(Some(healthy as f64), |_| replicas).highlight_if(healthy < all),
                Cell::number(partition.bytes.map(|bytes| bytes as f64), |_| size(partition.bytes.unwrap_or(0))),
                Cell::number(partition.writes_per_s, rate),
            ],
            details: details.collect(),
        }
    };
    Page { text: partitions.text.clone(), rows: partitions.items.iter().chain(&partitions.etcd).map(row).collect() }
}

fn slow(hour: &v1::History) -> Page {
    let Some(slow) = &hour.slow else {
        return Page::default();
    };
    let row = |request: &v1::SlowRequest| {
        let main_cause = if request.cause.is_empty() {
            String::new()
        } else {
            format!("{}, {:.0} %", request.cause, request.cause_share * 100.0)
        };
        let mut details = vec![format!("Received by {}. {}", request.node, request.text)];
        details.extend(request.steps.iter().map(|step| {
            let mark = if step.is_cause { "▲" } else { " " };
            let (from, took) = (duration(step.from_us), duration(step.took_us));
            format!("{mark} after {from:>8}  {took:>8}  {}: {}", step.node, step.step)
        }));
        Row {
            cells: vec![
                time(request.at_unix_ms),
                Cell::number(Some(request.took_us as f64), |_| duration(request.took_us)),
                Cell::text(&request.operation),
                Cell::text(&request.key),
                Cell::text(main_cause),
            ],
            details,
        }
    };
    Page { text: slow.text.clone(), rows: slow.items.iter().map(row).collect() }
}

fn leaders(hour: &v1::History) -> Page {
    let row = |change: &v1::LeaderChange| {
        let pause = change.pause_ms.map(|ms| ms as f64);
        let cells = vec![
            time(change.at_unix_ms),
            Cell::number(Some(change.group as f64), |_| label(change.group)),
            Cell::text(if change.from.is_empty() { UNKNOWN } else { &change.from }),
            Cell::text(&change.to),
            Cell::number(pause, |_| ago(change.pause_ms.unwrap_or(0))),
            Cell::text(&change.reason),
        ];
        cells.into()
    };
    let rows: Vec<Row> =
        hour.leader_changes.iter().filter(|change| change.at_unix_ms >= hour.from_unix_ms).map(row).collect();
    let text = if rows.is_empty() { "No leader changes in the last hour." } else { "" };
    Page { text: text.into(), rows }
}

/// Formats a rate with thousands separators, such as 14,203.
pub fn rate(per_s: f64) -> String {
    thousands(format!("{per_s:.0}").parse().unwrap_or(0))
}

/// Formats microseconds in a suitable unit, such as 850 us, 1.2 ms, 140 ms or 3.4 s.
pub fn duration(us: u64) -> String {
    let (value, unit) = match us {
        0..1_000 => return format!("{us} us"),
        1_000..1_000_000 => (us as f64 / 1e3, "ms"),
        _ => (us as f64 / 1e6, "s"),
    };
    let text = if value < 10.0 { format!("{value:.1}") } else { format!("{value:.0}") };
    format!("{} {unit}", text.trim_end_matches(".0"))
}

/// Returns a cell with a UTC time of day, such as 12:44:38. No view covers more than an hour, so the date is omitted.
/// The cell sorts correctly across midnight.
fn time(unix_ms: u64) -> Cell {
    let second = unix_ms / 1_000 % 86_400;
    let (hour, minute) = (second / 3_600, second / 60 % 60);
    Cell::number(Some(unix_ms as f64), |_| format!("{hour:02}:{minute:02}:{:02}", second % 60))
}
