//! The member table, exactly as shown in the clustering guide.

use crate::table::thousands;
use mareedb_api::v1;
use mareedb_api::values::{GroupKind, MemberStatus, ValidatorState};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use unicode_width::UnicodeWidthStr;

/// Minimum column widths, from the guide. A column grows to fit its cells.
const COLUMN_WIDTHS: [usize; 5] = [10, 11, 10, 11, 11];
/// The column headers.
pub const HEADERS: [&str; 5] = ["Node", "Role", "Lag", "Writes/s", "Status"];
/// Number of lines above the first member's row.
pub const HEAD_LINES: usize = 5;

/// The writes per second of each group.
pub type Rates = BTreeMap<u64, f64>;

/// Measures the write rate between two samples.
#[derive(Default)]
pub struct WriteRate {
    /// The time of the previous sample, and each group's commit index at that time.
    previous: Option<(Instant, BTreeMap<u64, u64>)>,
}

impl WriteRate {
    /// Returns the writes per second since the last successful sample, or `None` for the first sample.
    pub fn rate(&mut self, status: &v1::ClusterStatusResponse) -> Option<Rates> {
        let now = Instant::now();
        let data = status.groups.iter().filter(|group| group.kind != GroupKind::Meta.as_str());
        let commits: BTreeMap<u64, u64> = data.filter_map(|group| Some((group.id, group.commit_index?))).collect();
        let rate = self.previous.as_ref().map(|(at, then)| {
            // Skip replicas that are new since the previous sample, or their entire history would count as new writes.
            let grown =
                commits.iter().filter_map(|(group, index)| Some((*group, index.saturating_sub(*then.get(group)?))));
            let seconds = now.duration_since(*at).as_secs_f64().max(0.001);
            // An `f64` is precise enough for display.
            grown.map(|(group, entries)| (group, entries as f64 / seconds)).collect()
        });
        self.previous = Some((now, commits));
        rate
    }
}

/// Returns the writes per second that a member orders, or `None` if it leads no keys.
pub fn rate_of(status: &v1::ClusterStatusResponse, rates: &Rates, member: &v1::Member) -> Option<f64> {
    // In BFT mode, every node orders all writes.
    let led = status.groups.iter().filter(|it| status.bft.is_some() || it.leader.as_ref() == Some(&member.name));
    led.filter_map(|group| rates.get(&group.id).copied()).reduce(|sum, rate| sum + rate)
}

/// Formats an interval, for example as `2s`.
pub fn interval_text(interval: Duration) -> String {
    let ms = interval.as_millis();
    if ms.is_multiple_of(1000) { format!("{}s", ms / 1000) } else { format!("{ms}ms") }
}

/// Returns each member's cells, in the order of [`HEADERS`].
pub fn rows(status: &v1::ClusterStatusResponse, rate: Option<&Rates>) -> Vec<[String; 5]> {
    let row = |member: &v1::Member| {
        let is_leader = Some(&member.name) == status.leader.as_ref();
        let writes = rate.and_then(|rates| rate_of(status, rates, member)).map(|rate| {
            let rate = format!("{rate:.0}").parse().unwrap_or(0);
            thousands(rate)
        });
        let mut validators = status.bft.iter().flat_map(|bft| &bft.validators);
        let not_voting = validators.find(|it| {
            it.name == member.name
                && it.state != ValidatorState::Voting.as_str()
                && member.status == MemberStatus::Ok.as_str()
        });
        let lag = member.lag_ms.filter(|_| !is_leader).map(|lag| format!("{lag}ms"));
        [
            format!("{}{}", member.name, if is_leader { " ★" } else { "" }),
            member.role.clone(),
            lag.unwrap_or_else(|| "—".into()),
            writes.unwrap_or_else(|| "—".into()),
            not_voting.map_or(&member.status, |validator| &validator.state).clone(),
        ]
    };
    status.members.iter().map(row).collect()
}

/// Renders `rows` as a newline-terminated table with borders.
pub fn boxed(rows: &[&[String]], interval: Duration) -> String {
    let mut widths = COLUMN_WIDTHS;
    for row in rows {
        for (width, cell) in widths.iter_mut().zip(*row) {
            // Leave a space on each side.
            *width = (*width).max(cell.width() + 2);
        }
    }
    let rule = |left: &str, middle: &str, right: &str| {
        let cells: Vec<String> = widths.iter().map(|width| "─".repeat(*width)).collect();
        format!("{left}{}{right}\n", cells.join(middle))
    };
    let line = |cells: &[String]| {
        let cells: Vec<String> = cells
            .iter()
            .zip(widths)
            .map(|(cell, width)| {
                let text = format!(" {cell}");
                let padding = width.saturating_sub(text.width());
                format!("{text}{}", " ".repeat(padding))
            })
            .collect();
        format!("│{}│\n", cells.join("│"))
    };
    let width: usize = widths.iter().sum::<usize>() + widths.len() - 1;
    let title = format!(" Maree-DB Cluster Monitor — refreshes every {}", interval_text(interval));
    let mut out = rule("┌", "─", "┐");
    out.push_str(&format!("│{title}{}│\n", " ".repeat(width.saturating_sub(title.width()))));
    out.push_str(&rule("├", "┬", "┤"));
    out.push_str(&line(&HEADERS.map(str::to_owned)));
    out.push_str(&rule("├", "┼", "┤"));
    for row in rows {
        out.push_str(&line(row));
    }
    out.push_str(&rule("└", "┴", "┘"));
    out
}

/// Renders the member table of a cluster.
pub fn draw(status: &v1::ClusterStatusResponse, interval: Duration, rate: Option<&Rates>) -> String {
    let rows = rows(status, rate);
    let rows: Vec<&[String]> = rows.iter().map(<[_; 5]>::as_slice).collect();
    boxed(&rows, interval)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_matches_the_clustering_guide() {
        let member = |name: &str, role: &str, lag: u64| v1::Member {
            name: name.into(),
            role: role.into(),
            status: "ok".into(),
            lag_ms: Some(lag),
            ..v1::Member::default()
        };
        let group = |id, leader: &str| v1::Group { id, leader: Some(leader.into()), ..Default::default() };
        let mut status = v1::ClusterStatusResponse {
            groups: vec![group(1, "node1")],
            leader: Some("node1".into()),
            members: vec![member("node1", "leader", 0), member("node2", "follower", 1), member("node3", "follower", 2)],
            ..v1::ClusterStatusResponse::default()
        };
        let text = draw(&status, Duration::from_secs(2), Some(&[(1, 14_203.0)].into()));
        let expected = "\
┌─────────────────────────────────────────────────────────┐
│ Maree-DB Cluster Monitor — refreshes every 2s           │
├──────────┬───────────┬──────────┬───────────┬───────────┤
│ Node     │ Role      │ Lag      │ Writes/s  │ Status    │
├──────────┼───────────┼──────────┼───────────┼───────────┤
│ node1 ★  │ leader    │ —        │ 14,203    │ ok        │
│ node2    │ follower  │ 1ms      │ —         │ ok        │
│ node3    │ follower  │ 2ms      │ —         │ ok        │
└──────────┴───────────┴──────────┴───────────┴───────────┘
";
        assert_eq!(text, expected);

        status.groups.extend([group(2, "node3"), group(3, "node3")]);
        let rows = rows(&status, Some(&[(1, 0.0), (2, 5.0), (3, 7.0)].into()));
        assert_eq!(Vec::from_iter(rows.iter().map(|row| &*row[3])), ["0", "—", "12"]);
    }

    #[test]
    fn a_long_name_widens_its_column() {
        let row = ["database-17 ★", "leader", "—", "1", "ok"].map(str::to_owned);
        let text = boxed(&[&row], Duration::from_millis(250));
        assert!(text.contains("│ database-17 ★ │ leader    │"), "{text}");
        let widths: Vec<usize> = text.lines().map(UnicodeWidthStr::width).collect();
        assert!(widths.iter().all(|width| *width == widths[0]), "{text}");
    }

    #[test]
    fn writes_are_counted_from_the_last_successful_status() {
        let status = |commit_index| v1::ClusterStatusResponse {
            groups: vec![v1::Group { kind: "data".into(), commit_index: Some(commit_index), ..v1::Group::default() }],
            ..v1::ClusterStatusResponse::default()
        };
        let mut writes = WriteRate::default();
        assert_eq!(writes.rate(&status(5)), None);
        assert!(writes.rate(&status(5_000_000)).unwrap()[&0] > 0.0);
        // This status comes from a node that lags behind the previous one.
        assert_eq!(writes.rate(&status(4_999_999)), Some([(0, 0.0)].into()));
        let mut with_new_replica = status(4_999_999);
        with_new_replica.groups.push(v1::Group { id: 2, ..with_new_replica.groups[0].clone() });
        assert_eq!(writes.rate(&with_new_replica), Some([(0, 0.0)].into()));
    }
}
