//! Tests of the rendered monitor, on a terminal of 80 by 24 and at other sizes.

use super::keys::Controls;
use super::sample::Sample;
use super::screen::{FrameInput, draw};
use crate::failure::Failure;
use crossterm::event::{KeyCode, KeyEvent, KeyModifiers};
use mareedb_api::v1;
use ratatui::Terminal;
use ratatui::backend::TestBackend;
use ratatui::style::Color;
use std::time::Duration;

const NOW: u64 = 1_766_400_000_000;

fn member(name: &str, role: &str, status: &str, lag_ms: Option<u64>) -> v1::Member {
    v1::Member { name: name.into(), role: role.into(), status: status.into(), lag_ms, ..v1::Member::default() }
}

fn daemon(name: &str, state: &str, restarts: u64, last_exit: &str) -> v1::DaemonOverview {
    v1::DaemonOverview {
        name: name.into(),
        state: state.into(),
        uptime_ms: 7_500_000,
        restarts,
        last_exit: last_exit.into(),
        rss_bytes: 41_000_000,
        ..v1::DaemonOverview::default()
    }
}

/// Returns a sample of a three-node cluster in which node3 is down.
fn degraded() -> Sample {
    let status = v1::ClusterStatusResponse {
        verdict: "degraded".into(),
        leader: Some("node1".into()),
        observed_by: "node1".into(),
        members: vec![
            member("node1", "leader", "ok", Some(0)),
            member("node2", "follower", "ok", Some(1)),
            member("node3", "follower", "down", None),
        ],
        reasons: vec![v1::Reason {
            code: "MEMBER_DOWN".into(),
            message: "node3 was not heard of for 5 min".into(),
            ..v1::Reason::default()
        }],
        ..v1::ClusterStatusResponse::default()
    };
    let finding = v1::Reason {
        code: "MEMBER_DOWN".into(),
        headline: "node3 is down".into(),
        steps: vec![v1::Step {
            text: "On node3".into(),
            command: "systemctl start mareedb".into(),
            ..v1::Step::default()
        }],
        ..v1::Reason::default()
    };
    let overview = v1::Overview {
        level: "warn".into(),
        headline: "Works, but node3 is down and nothing is to spare".into(),
        since_unix_ms: Some(NOW - 300_000),
        findings: vec![finding],
        nodes: vec![
            v1::NodeOverview {
                name: "node1".into(),
                ring_share: Some(0.03),
                writes_per_s: Some(4_203.0),
                daemons: vec![
                    daemon("gatewayd", "running", 0, ""),
                    daemon("storaged", "restarting", 12, "killed by signal 9"),
                ],
                ..v1::NodeOverview::default()
            },
            v1::NodeOverview {
                name: "node2".into(),
                state: "silent".into(),
                daemons: vec![daemon("gatewayd", "running", 0, "")],
                ..v1::NodeOverview::default()
            },
            v1::NodeOverview { name: "node3".into(), ..v1::NodeOverview::default() },
        ],
        partitions: Some(v1::Partitions {
            etcd: None,
            text: "1 partition.".into(),
            items: vec![v1::Partition {
                id: 1,
                leader: Some("node1".into()),
                bytes: Some(12_400_000_000),
                writes_per_s: Some(14_203.0),
                copies: vec![
                    replica("node1", "leads", "leads it, 12.4 GB"),
                    replica("node3", "down", "down for 5 min"),
                ],
                ..v1::Partition::default()
            }],
        }),
        ..v1::Overview::default()
    };
    let point = |at_s: u64, writes_per_s: f64| v1::Point {
        at_unix_ms: NOW - 600_000 + at_s * 1_000,
        writes_per_s,
        first_bucket: 28,
        write_counts: vec![100],
        ..v1::Point::default()
    };
    Sample {
        status: v1::ClusterStatusResponse {
            groups: vec![v1::Group { id: 1, leader: status.leader.clone(), ..Default::default() }],
            ..status
        },
        rate: Some([(1, 14_203.0)].into()),
        overview: Some(overview),
        recent: Some(v1::History {
            from_unix_ms: NOW - 600_000,
            until_unix_ms: NOW,
            points: vec![point(0, 7_000.0), point(300, 1.0), point(599, 14_203.0)],
            ..v1::History::default()
        }),
        hour: Some(hour()),
    }
}

fn replica(node: &str, state: &str, text: &str) -> v1::Copy {
    v1::Copy { node: node.into(), state: state.into(), text: text.into() }
}

fn hour() -> v1::History {
    let slow = |took_us: u64, key: &str| v1::SlowRequest {
        at_unix_ms: NOW,
        operation: "put".into(),
        key: key.into(),
        node: "node2".into(),
        took_us,
        cause: "disk of node1".into(),
        cause_share: 0.82,
        text: "Its disk was slow.".into(),
        steps: vec![v1::SlowStep {
            node: "node1".into(),
            step: "written to disk".into(),
            from_us: 900,
            took_us: took_us / 2,
            is_cause: true,
        }],
        ..v1::SlowRequest::default()
    };
    v1::History {
        slow: Some(v1::SlowRequests {
            text: "9 of 10 waited for the disk of node1.".into(),
            items: vec![slow(140_000, "orders/"), slow(9_200, "users/")],
        }),
        leader_changes: vec![v1::LeaderChange {
            at_unix_ms: NOW,
            group: 1,
            to: "node1".into(),
            reason: "node2 was stopped".into(),
            pause_ms: Some(1_940),
            ..v1::LeaderChange::default()
        }],
        ..v1::History::default()
    }
}

/// Returns the state after pressing these keys. `\n` is Enter and `v` is Down.
fn controls(letters: &str) -> Controls {
    let mut controls = Controls::new(Duration::from_secs(2));
    for letter in letters.chars() {
        let code = match letter {
            '\n' => KeyCode::Enter,
            'v' => KeyCode::Down,
            letter => KeyCode::Char(letter),
        };
        controls.press(KeyEvent::new(code, KeyModifiers::NONE));
    }
    controls
}

struct Rendered {
    lines: Vec<String>,
    colours: Vec<Color>,
}

fn render(size: (u16, u16), sample: &Result<Sample, Failure>, controls: &Controls, has_colours: bool) -> Rendered {
    let mut terminal = Terminal::new(TestBackend::new(size.0, size.1)).unwrap();
    let input = FrameInput { sample: Some(sample), controls, has_colours, now_unix_ms: NOW };
    terminal
        .draw(|frame| {
            draw(frame, &input);
        })
        .unwrap();
    let cells = terminal.backend().buffer().content();
    let line = |cells: &[ratatui::buffer::Cell]| {
        let text: String = cells.iter().map(|cell| cell.symbol()).collect();
        text.trim_end().to_owned()
    };
    Rendered {
        lines: cells.chunks(size.0.into()).map(line).collect(),
        colours: cells.iter().map(|cell| cell.fg).collect(),
    }
}

fn render_80x24(letters: &str) -> Vec<String> {
    render((80, 24), &Ok(degraded()), &controls(letters), true).lines
}

const KEYS: &str = " 1 nodes  2 daemons  3 partitions  4 slow  5 leaders   s sort  p pause  ? help";

#[test]
fn the_first_view_is_the_guides_table_with_the_verdict_below() {
    let lines = render_80x24("");
    let expected = [
        "┌─────────────────────────────────────────────────────────┐",
        "│ Maree-DB Cluster Monitor — refreshes every 2s           │",
        "├──────────┬───────────┬──────────┬───────────┬───────────┤",
        "│ Node     │ Role      │ Lag      │ Writes/s  │ Status    │",
        "├──────────┼───────────┼──────────┼───────────┼───────────┤",
        "│ node1 ★  │ leader    │ —        │ 14,203    │ ok        │",
        "│ node2    │ follower  │ 1ms      │ —         │ ok        │",
        "│ node3    │ follower  │ —        │ —         │ down      │",
        "└──────────┴───────────┴──────────┴───────────┴───────────┘",
        " ▲ Works, but node3 is down and nothing is to spare. For 5 min.",
        "   On node3: systemctl start mareedb",
        " writes/s ▄       ▁      █ 14,203     p99 latency █       █      █ 6.4 ms",
        " The table counts a write at its leader. Writes/s from clients: node1 4,203.",
    ];
    assert_eq!(lines[..expected.len()], expected);
    assert_eq!((lines.len(), &*lines[23]), (24, KEYS));
}

#[test]
fn each_view_has_its_rows() {
    let daemons = render_80x24("2");
    assert!(daemons[0].starts_with(" No daemon status is available for node3."));
    let storaged = " node1  storaged  restarting  2 h 5 min  12        41 MB   3 %   killed by signal 9";
    assert_eq!(daemons[3], storaged[..80].trim_end());
    let silent = " node2  gatewayd  silent ";
    assert!(daemons[4].starts_with(silent), "the node's state should replace a stale daemon state: {daemons:?}");
    let partitions = render_80x24("3");
    assert_eq!(partitions[0], " 1 partition.");
    let words: Vec<&str> = partitions[2].split_whitespace().collect();
    assert_eq!(words, [">1", "node1", "1", "of", "2", "12.4", "GB", "14,203"]);
    let leaders = render_80x24("5");
    assert!(leaders[1].starts_with(" 10:40:00  1 ") && leaders[1].contains("1.9 s  node2 was stopped"), "{leaders:?}");
    for lines in [daemons, partitions, leaders] {
        assert!(lines.iter().any(|line| line.contains("systemctl start")));
        assert_eq!(lines[23], KEYS);
    }
}

#[test]
fn enter_shows_the_steps_of_the_selected_request() {
    let closed = render_80x24("4");
    assert_eq!(closed[0], " 9 of 10 waited for the disk of node1.");
    let first = ">10:40:00  140 ms  put        orders/  disk of node1, 82 %";
    assert_eq!(closed[2], first);
    assert!(!closed.iter().any(|line| line.contains("written to disk")));
    let opened = render_80x24("4v\n");
    assert!(opened[3].starts_with(">10:40:00  9.2 ms"), "{opened:?}");
    let step = "   ▲ after   900 us    4.6 ms  node1: written to disk";
    assert!(opened.iter().any(|line| line == step), "{opened:#?}");
}

#[test]
fn rows_are_sorted_reversed_and_searched() {
    let names = |lines: &[String]| -> Vec<String> {
        let rows = lines.iter().filter(|line| line.starts_with("│ node"));
        rows.map(|row| row["│ ".len()..][..5].to_owned()).collect()
    };
    assert_eq!(names(&render_80x24("r")), ["node3", "node2", "node1"]);
    // Sort by lag. Unknown values come last.
    let sorted = render_80x24("sss");
    assert_eq!(names(&sorted), ["node2", "node1", "node3"]);
    assert_eq!(sorted[23], " sorted by lag   ? help");
    let found = render_80x24("/DOWN\n");
    assert_eq!(names(&found), ["node3"]);
    assert!(found[23].contains("only rows with 'DOWN'"), "{}", found[23]);
    assert!(render_80x24("/x")[23].starts_with(" find: x_"));
    assert!(render_80x24("p")[23].starts_with(" paused"));
}

#[test]
fn text_is_the_same_without_colours() {
    let sample = Ok(degraded());
    let coloured = render((80, 24), &sample, &controls(""), true);
    assert!(coloured.colours.contains(&Color::Yellow));
    let plain = render((80, 24), &sample, &controls(""), false);
    assert!(plain.colours.iter().all(|colour| *colour == Color::Reset));
    assert_eq!(plain.lines, coloured.lines);
}

#[test]
fn long_table_scrolls_and_keeps_the_verdict_visible() {
    let mut sample = degraded();
    let more = (4..=40).map(|at| member(&format!("node{at}"), "follower", "ok", Some(1)));
    sample.status.members.extend(more);
    let sample = Ok(sample);
    let lines = render((80, 24), &sample, &controls(""), true).lines;
    assert!(lines.iter().any(|line| line.contains("systemctl start")));
    assert!(lines.iter().any(|line| line.starts_with(" 1 to ")));
    assert!(lines.iter().any(|line| line.starts_with(" writes/s")));
    let moved = render((80, 24), &sample, &controls("vvvvv"), true).lines;
    assert!(moved[5].starts_with("│ node6 "), "{moved:#?}");
}

#[test]
fn every_size_can_be_drawn() {
    for letters in ["", "2", "3\n", "4\n", "5", "?", "/x"] {
        for size in [(1, 1), (10, 3), (40, 10), (80, 24), (200, 60)] {
            let lines = render(size, &Ok(degraded()), &controls(letters), true).lines;
            assert_eq!(lines.len(), usize::from(size.1), "{letters} {size:?}");
        }
    }
    // A verdict that is wider than the terminal wraps at word boundaries.
    let narrow = render((40, 24), &Ok(degraded()), &controls(""), true).lines;
    assert!(narrow.contains(&" ▲ Works, but node3 is down and nothing".to_owned()));
    assert!(narrow.contains(&"   is to spare. For 5 min.".to_owned()), "{narrow:#?}");
}

#[test]
fn node_without_an_overview_shows_only_status_reasons() {
    let mut sample = degraded();
    (sample.overview, sample.recent, sample.hour) = (None, None, None);
    let sample = Ok(sample);
    let lines = render((80, 24), &sample, &controls(""), true).lines;
    assert!(lines[7].contains("node3"), "{lines:#?}");
    assert_eq!(lines[9], " ▲ node3 was not heard of for 5 min");
    let lines = render((80, 24), &sample, &controls("2"), true).lines;
    assert_eq!(lines[0], " Not available: the node sent no overview. You may need the monitor privilege.");
}

#[test]
fn error_replaces_the_table() {
    let lost = Failure::NoConnection(vec![("n1:7001".into(), "refused".into())]);
    let lines = render((80, 24), &Err(lost), &controls(""), true).lines;
    assert_eq!(lines[0], "error: no node responded");
    assert!(lines[1].contains("n1:7001: refused"));
    assert_eq!(lines[23], KEYS);
}
