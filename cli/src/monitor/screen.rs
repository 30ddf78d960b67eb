//! Draws the monitor: the current view, the verdict with its remedies, the charts and the key hints.

use super::chart;
use super::keys::{Controls, View};
use super::sample::Sample;
use super::table;
use super::views::{self, Page, Row, headers, page};
use crate::failure::Failure;
use crate::table::ago;
use mareedb_api::v1;
use ratatui::Frame;
use ratatui::style::{Color, Modifier, Style};
use ratatui::text::{Line, Span};
use ratatui::widgets::Paragraph;
use unicode_width::{UnicodeWidthChar, UnicodeWidthStr};

/// Width of a chart in characters.
const CHART_WIDTH: usize = 16;
/// Lines reserved for the verdict when the rows do not all fit.
const VERDICT_LINES: usize = 5;
/// Minimum number of visible rows, even if they displace the verdict.
const ROWS_MIN: usize = 3;

const HELP: &str = " 1 nodes       members, with their role and replication lag
 2 daemons     processes of all nodes, with their last exit reason
 3 partitions  key ranges and their leaders; Enter shows the replicas
 4 slow        slowest requests of the last hour; Enter shows their steps
 5 leaders     leader changes in the last hour, with the reason

 s  sort by the next column       r  reverse the order
 /  filter rows by text           Esc  clear the filter
 p  pause                         + -  refresh less often, more often
 Up Down  move                    q  quit

 The charts cover the last 10 minutes. The figures next to them are the write
 rate of the last second and the write latency of the last minute.

 Press any key to close this help.";

/// The input for drawing one frame.
pub struct FrameInput<'a> {
    /// The latest sample, or `None` while the first one is being fetched.
    pub sample: Option<&'a Result<Sample, Failure>>,
    /// The state that is controlled from the keyboard.
    pub controls: &'a Controls,
    /// Whether colours may be used.
    pub has_colours: bool,
    /// The current Unix time in milliseconds.
    pub now_unix_ms: u64,
}

/// Draws one frame. Returns the total number of rows in the view.
pub fn draw(frame: &mut Frame<'_>, input: &FrameInput<'_>) -> usize {
    let area = frame.area();
    let (width, height) = (usize::from(area.width), usize::from(area.height));
    let (mut lines, rows) = if input.controls.help {
        (HELP.lines().map(Line::from).collect(), 0)
    } else {
        input.lines(width, height.saturating_sub(1))
    };
    lines.truncate(height.saturating_sub(1));
    lines.resize(height.saturating_sub(1), Line::default());
    lines.push(input.footer());
    frame.render_widget(Paragraph::new(lines), area);
    rows
}

impl FrameInput<'_> {
    fn lines(&self, width: usize, height: usize) -> (Vec<Line<'static>>, usize) {
        let sample = match self.sample {
            None => return (vec![Line::from(" Querying the cluster...")], 0),
            Some(Err(failure)) => {
                let text = failure.text();
                let lines = text.lines().flat_map(|line| wrapped(line, width));
                return (lines.map(Line::from).collect(), 0);
            }
            Some(Ok(sample)) => sample,
        };
        let page = page(sample, self.controls);
        let verdict_lines = self.verdict_lines(sample, width);
        let has_details = page.rows.iter().any(|row| !row.details.is_empty());
        let mut text = Vec::new();
        if !page.text.is_empty() {
            text = wrapped(&format!(" {}", page.text), width);
        }
        let fixed = if self.controls.view == View::Nodes {
            table::HEAD_LINES + 1
        } else {
            // Add the header line and the blank line below the rows.
            text.len() + 2
        };
        let details = self.details(&page, width);
        // Also reserve one line for the charts and one for the range of visible rows.
        let reserved = details.len() + verdict_lines.len().min(VERDICT_LINES) + 2;
        let available = height.saturating_sub(fixed + reserved).max(ROWS_MIN);
        let first = if has_details {
            // Scroll so that the selected row is visible.
            (self.controls.row + 1).saturating_sub(available)
        } else {
            self.controls.row.min(page.rows.len().saturating_sub(available))
        };
        let visible: Vec<&Row> = page.rows.iter().skip(first).take(available).collect();
        let selected = has_details.then(|| self.controls.row.saturating_sub(first));
        let mut lines = if self.controls.view == View::Nodes {
            self.member_table(&visible)
        } else {
            let mut lines: Vec<_> = text.into_iter().map(Line::from).collect();
            lines.extend(self.plain_table(&visible, selected));
            lines
        };
        if visible.len() < page.rows.len() {
            let (from, to) = (first + 1, first + visible.len());
            lines.push(format!(" {from} to {to} of {}", page.rows.len()).into());
        }
        lines.extend(details.into_iter().map(Line::from));
        if self.controls.view != View::Nodes {
            lines.push(Line::default());
        }
        // Truncate long findings so that the line of charts stays visible.
        let mut verdict_lines = verdict_lines;
        let charts = sample.recent.as_ref().map(charts);
        let available = height.saturating_sub(lines.len() + usize::from(charts.is_some()));
        verdict_lines.truncate(available);
        lines.extend(verdict_lines);
        lines.extend(charts.map(Line::from));
        let overview = sample.overview.as_ref().filter(|_| self.controls.view == View::Nodes);
        lines.extend(overview.and_then(received_writes).iter().flat_map(|text| wrapped(text, width)).map(Line::from));
        (lines, page.rows.len())
    }

    /// Returns the details of the selected row if it is expanded.
    fn details(&self, page: &Page, width: usize) -> Vec<String> {
        let selected = page.rows.get(self.controls.row);
        match selected.filter(|_| self.controls.expanded) {
            Some(row) => row.details.iter().flat_map(|line| wrapped(&format!("   {line}"), width)).collect(),
            None => Vec::new(),
        }
    }

    fn member_table(&self, rows: &[&Row]) -> Vec<Line<'static>> {
        let texts: Vec<Vec<String>> =
            rows.iter().map(|row| row.cells.iter().map(|cell| cell.text.clone()).collect()).collect();
        let texts: Vec<&[String]> = texts.iter().map(Vec::as_slice).collect();
        let text = table::boxed(&texts, self.controls.interval);
        let line = |(at, line): (usize, &str)| {
            let row = at.checked_sub(table::HEAD_LINES).and_then(|at| rows.get(at));
            let is_highlighted = row.is_some_and(|row| row.cells.iter().any(|cell| cell.is_highlighted));
            // The status cell is between the last two vertical borders.
            match line.trim_end_matches('│').rfind('│') {
                Some(rule) if is_highlighted => {
                    let (before, status) = line.split_at(rule + '│'.len_utf8());
                    let (status, after) = status.split_at(status.len() - '│'.len_utf8());
                    Line::from(vec![
                        Span::raw(before.to_owned()),
                        Span::styled(status.to_owned(), self.warning()),
                        Span::raw(after.to_owned()),
                    ])
                }
                _ => Line::from(line.to_owned()),
            }
        };
        text.lines().enumerate().map(line).collect()
    }

    fn plain_table(&self, rows: &[&Row], selected: Option<usize>) -> Vec<Line<'static>> {
        let headers = headers(self.controls.view);
        let widths: Vec<usize> = (0..headers.len())
            .map(|column| {
                let cells = rows.iter().filter_map(|row| row.cells.get(column));
                let widest = cells.map(|cell| cell.text.width()).max();
                widest.unwrap_or(0).max(headers[column].width())
            })
            .collect();
        let padded = |text: &str, column: usize| {
            let padding = widths[column].saturating_sub(text.width()) + 2;
            format!("{text}{}", " ".repeat(padding))
        };
        let head = (0..headers.len()).map(|column| padded(headers[column], column));
        let bold = Style::new().add_modifier(Modifier::BOLD);
        let mut lines = vec![Line::styled(format!(" {}", head.collect::<String>()), bold)];
        for (at, row) in rows.iter().enumerate() {
            let cells = row.cells.iter().enumerate().take(headers.len());
            let cells = cells.map(|(column, cell)| {
                let style = if cell.is_highlighted { self.warning() } else { Style::new() };
                Span::styled(padded(&cell.text, column), style)
            });
            let mark = if selected == Some(at) { ">" } else { " " };
            let line = Line::from_iter(std::iter::once(Span::raw(mark)).chain(cells));
            lines.push(if selected == Some(at) { line.style(bold) } else { line });
        }
        lines
    }

    /// Renders the verdict and the remedy for each finding.
    fn verdict_lines(&self, sample: &Sample, width: usize) -> Vec<Line<'static>> {
        let Some(overview) = &sample.overview else {
            return self.reason_lines(&sample.status, width);
        };
        let (mark, style) = match overview.level.as_str() {
            "ok" => (" ", Style::new()),
            "warn" => ("▲", self.warning()),
            "bad" => ("×", self.alarm()),
            _ => ("?", self.warning()),
        };
        let headline = overview.headline.trim_end_matches('.');
        let mut text = format!(" {mark} {headline}.");
        if let Some(since) = overview.since_unix_ms {
            let ms = self.now_unix_ms.saturating_sub(since);
            text.push_str(&format!(" For {}.", ago(ms)));
        }
        let mut lines: Vec<_> = wrapped(&text, width).into_iter().map(|line| Line::styled(line, style)).collect();
        for finding in &overview.findings {
            let sentence = finding.headline.trim_end_matches('.');
            if !headline.contains(sentence) {
                let sentence = wrapped(&format!("   {sentence}."), width);
                lines.extend(sentence.into_iter().map(Line::from));
            }
            lines.extend(self.steps(finding, width));
        }
        lines
    }

    /// Renders the reasons and remedies from the cluster status, for nodes that provide no overview.
    fn reason_lines(&self, status: &v1::ClusterStatusResponse, width: usize) -> Vec<Line<'static>> {
        let mut lines = Vec::new();
        for reason in &status.reasons {
            let text = wrapped(&format!(" ▲ {}", reason.message), width);
            lines.extend(text.into_iter().map(|line| Line::styled(line, self.warning())));
            lines.extend(self.steps(reason, width));
        }
        lines
    }

    fn steps(&self, reason: &v1::Reason, width: usize) -> Vec<Line<'static>> {
        let bold = Style::new().add_modifier(Modifier::BOLD);
        let mut lines = Vec::new();
        for step in &reason.steps {
            let text = step.text.trim_end_matches(['.', ':']);
            let action = if step.command.is_empty() { &step.link } else { &step.command };
            let whole = format!("   {text}: {action}");
            if whole.width() <= width {
                lines.push(Line::from(vec![Span::raw(format!("   {text}: ")), Span::styled(action.clone(), bold)]));
                continue;
            }
            let text = wrapped(&format!("   {text}:"), width).into_iter();
            lines.extend(text.map(Line::from));
            let action = wrapped(&format!("     {action}"), width).into_iter();
            lines.extend(action.map(|line| Line::styled(line, bold)));
        }
        lines
    }

    /// Renders the key hints, or the active pause, sort and filter settings.
    fn footer(&self) -> Line<'static> {
        let controls = self.controls;
        if controls.typing {
            return format!(" find: {}_   Enter to apply, Esc to show all", controls.filter).into();
        }
        let mut active = Vec::new();
        if controls.paused {
            active.push("paused, p resumes".to_owned());
        }
        if let Some(name) = controls.sort.and_then(|column| headers(controls.view).get(column)) {
            active.push(format!("sorted by {}", name.to_lowercase()));
        }
        if controls.reverse {
            active.push("reversed".into());
        }
        if !controls.filter.is_empty() {
            active.push(format!("only rows with '{}', Esc shows all", controls.filter));
        }
        if active.is_empty() {
            let text = " 1 nodes  2 daemons  3 partitions  4 slow  5 leaders   s sort  p pause  ? help";
            return text.into();
        }
        let bold = Style::new().add_modifier(Modifier::BOLD);
        Line::from(vec![Span::styled(format!(" {}", active.join(", ")), bold), Span::raw("   ? help")])
    }

    fn warning(&self) -> Style {
        self.coloured(Color::Yellow)
    }

    fn alarm(&self) -> Style {
        self.coloured(Color::Red)
    }

    fn coloured(&self, colour: Color) -> Style {
        let bold = Style::new().add_modifier(Modifier::BOLD);
        if self.has_colours { bold.fg(colour) } else { bold }
    }
}

/// Relates the table's write rates to those of the web console, which counts a write at the node that received it.
fn received_writes(overview: &v1::Overview) -> Option<String> {
    let rates = overview.nodes.iter().filter_map(|it| Some(format!("{} {}", it.name, views::rate(it.writes_per_s?))));
    let rates = rates.collect::<Vec<_>>().join(", ");
    let place = if overview.votes.is_some() { "every validator" } else { "its leader" };
    (!rates.is_empty()).then(|| format!(" The table counts a write at {place}. Writes/s from clients: {rates}."))
}

/// Renders the charts of the write rate and the p99 write latency.
fn charts(recent: &v1::History) -> String {
    let (writes, rate) = chart::writes(recent, CHART_WIDTH);
    let (latencies, p99_us) = chart::latencies(recent, CHART_WIDTH);
    let rate = rate.map_or_else(|| "—".into(), views::rate);
    let p99 = p99_us.and_then(|us| format!("{us:.0}").parse().ok());
    let p99 = p99.map_or_else(|| "—".into(), views::duration);
    format!(" writes/s {writes} {rate:<9}  p99 latency {latencies} {p99}")
}

/// Wraps `text` to `width` at word boundaries. Continuation lines are indented like the first line.
fn wrapped(text: &str, width: usize) -> Vec<String> {
    let indent = text.len() - text.trim_start_matches([' ', '▲', '×', '?']).len();
    let indent = " ".repeat(text[..indent].width().min(width / 2));
    let mut lines = Vec::new();
    let mut line = String::new();
    for word in text.split_inclusive(' ') {
        if line.width() + word.trim_end().width() > width && !line.trim().is_empty() {
            lines.push(std::mem::replace(&mut line, indent.clone()));
        }
        // Split a word that is longer than a line, such as a path in a command.
        for letter in word.chars() {
            if line.width() + letter.width().unwrap_or(0) > width && letter != ' ' {
                lines.push(std::mem::replace(&mut line, indent.clone()));
            }
            line.push(letter);
        }
    }
    lines.push(line);
    lines.iter().map(|line| line.trim_end().to_owned()).collect()
}
