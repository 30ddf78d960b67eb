use super::*;
use crate::telemetry::metrics::DISK;

const NOW: u64 = 1_700_000_000_000;

/// Returns a ten-second sample that ended `seconds_ago` before `NOW`.
fn sample(seconds_ago: u64) -> v1::Sample {
    v1::Sample {
        at_unix_ms: NOW - seconds_ago * 1_000,
        span_ms: 10_000,
        reads: 100,
        writes: 50,
        first_bucket: 12,
        write_counts: vec![40, 0, 10],
        leader: 1,
        disk_writes: 50,
        step_us: vec![100, 0, 100, 1_000, 100],
        restarts: vec![0, 0, 0],
        ..v1::Sample::default()
    }
}

/// Returns ten minutes of samples. `change` may modify each sample, or drop it by returning false.
fn samples(change: impl Fn(u64, &mut v1::Sample) -> bool) -> Vec<v1::Sample> {
    let all = (0..60).rev().map(|at| at * 10);
    all.filter_map(|ago| {
        let mut sample = sample(ago);
        change(ago, &mut sample).then_some(sample)
    })
    .collect()
}

fn names() -> BTreeMap<u64, String> {
    [(1, "node1".into()), (2, "node2".into())].into()
}

fn build_history(samples: &SamplesByNode, elections: &[v1::Election]) -> v1::History {
    history(HOUR, NOW, samples, samples, elections, &names(), false)
}

#[test]
fn counts_of_all_nodes_are_added() {
    let whole = samples(|_, _| true);
    let half = samples(|ago, _| ago < 300);
    let history = build_history(&[("node1".into(), whole), ("node2".into(), half)].into(), &[]);
    let last = history.points.last().unwrap();
    assert_eq!((last.reads_per_s, last.writes_per_s), (20.0, 10.0));
    assert_eq!((last.first_bucket, &*last.write_counts), (12, &[160, 0, 40][..]));
    let first = history.points.first().unwrap();
    assert_eq!(first.writes_per_s, 5.0);
    // There are no points before the first sample.
    assert!(history.points.len() < 35, "{}", history.points.len());
}

#[test]
fn sample_gaps_mark_ongoing_and_past_downtime() {
    let whole = samples(|_, _| true);
    let gone = samples(|ago, _| ago > 100);
    let back = samples(|ago, _| !(200..300).contains(&ago));
    let all = [("node1".into(), whole), ("node2".into(), gone), ("node3".into(), back)];
    let election = v1::Election {
        at_unix_ms: NOW - 109_000,
        group: 1,
        term: 2,
        leader: "node1".into(),
        reason: "node2 refused connections".into(),
    };
    let before = v1::Election { at_unix_ms: NOW - 9_000_000, leader: "node2".into(), ..election.clone() };
    let history = build_history(&all.into(), &[election, before]);
    let marks: Vec<_> =
        history.marks.iter().map(|mark| (&*mark.node, &*mark.kind, mark.until_unix_ms.is_some())).collect();
    assert_eq!(marks, [("node3", "down", true), ("node2", "down", false)]);
    assert_eq!(
        history.events[0].text,
        "node2 went down. node1 became leader; writes waited up to 1 ms. No requests failed."
    );
    assert_eq!(history.events[1].text, "node3 was down for 100 s. No requests failed.");
    assert_eq!(history.leader_changes[0].from, "node2");
}

#[test]
fn restarts_and_slow_disks_are_marked() {
    let node = samples(|ago, sample| {
        sample.restarts[1] = u32::from(ago < 400);
        if (100..150).contains(&ago) {
            sample.step_us[DISK] = 64_000;
        }
        if ago < 30 {
            sample.failed = 2;
            sample.disk_stalled = true;
        }
        true
    });
    let history = build_history(&[("node1".into(), node)].into(), &[]);
    let marks: Vec<_> = history.marks.iter().map(|mark| &*mark.kind).collect();
    assert_eq!(marks, ["restart", "slow_disk", "stalled_disk"]);
    let texts: Vec<_> = history.events.iter().map(|event| &*event.text).collect();
    assert_eq!(
        texts,
        [
            "6 requests failed within 30 s.",
            "The disk of node1 stalled and has not recovered.",
            "The disk of node1 was slow for 50 s.",
            "A daemon on node1 restarted.",
        ]
    );
}

#[test]
fn consistently_slow_disk_is_marked_relative_to_a_fast_one() {
    let quick = samples(|_, _| true);
    let slow = samples(|_, sample| {
        sample.step_us[DISK] = 205_000;
        true
    });
    let history = build_history(&[("node1".into(), quick), ("node2".into(), slow)].into(), &[]);
    let marks: Vec<_> = history.marks.iter().map(|mark| (&*mark.node, &*mark.kind, mark.until_unix_ms)).collect();
    assert_eq!(marks, [("node2", "slow_disk", None)]);
}

#[test]
fn period_is_leaderless_if_most_nodes_report_no_leader() {
    let node = samples(|ago, sample| {
        sample.leader = match ago {
            0..100 => 2,
            100..200 => 0,
            _ => 1,
        };
        true
    });
    let history = build_history(&[("node1".into(), node)].into(), &[]);
    let leaders: Vec<_> = history.leaders.iter().map(|span| &*span.node).collect();
    assert_eq!(leaders, ["node1", "", "node2"]);
    assert!(history.leaders.windows(2).all(|two| two[0].until_unix_ms == two[1].from_unix_ms));
}

#[test]
fn outage_outranks_less_important_events() {
    let node = samples(|ago, sample| {
        // The disk is intermittently slow.
        if ago > 200 && ago % 60 < 20 {
            sample.step_us[DISK] = 64_000;
        }
        if (100..130).contains(&ago) {
            (sample.leader, sample.failed) = (0, 31);
        }
        true
    });
    let history = build_history(&[("node1".into(), node)].into(), &[]);
    assert_eq!(history.events[0].text, "No leader for 30 s: reads and writes were blocked, and 93 requests failed.");
}

#[test]
fn daily_curve_has_the_peak_load_per_quarter_hour() {
    let mut node = samples(|_, _| true);
    node[0].load = 400;
    node[59].load = 900;
    let day = day(NOW, &[("node1".into(), node)].into());
    assert_eq!(day.shares.len(), 96);
    assert_eq!(day.shares[95], 0.9);
    assert_eq!(day.shares[0], -1.0);
}

#[test]
fn windows_have_names() {
    assert_eq!(Window::named(""), Some(HOUR));
    assert_eq!(Window::named("7d").unwrap().series, Series::FiveMinutes);
    assert_eq!(Window::named("1 h"), None);
}

#[test]
fn a_node_that_was_removed_is_not_down() {
    let gone = samples(|ago, _| ago > 100);
    let all = [("node1".into(), gone.clone()), ("node9".into(), gone)];
    let history = build_history(&all.into(), &[]);
    let down: Vec<&str> = history.marks.iter().map(|mark| &*mark.node).collect();
    assert_eq!(down, ["node1"], "node9 is no longer a member");
}

#[test]
fn history_handles_a_clock_near_the_epoch() {
    let soon_after_1970 = 5_000;
    let samples = SamplesByNode::new();
    assert_eq!(day(soon_after_1970, &samples).shares.len(), 96);
    history(HOUR, soon_after_1970, &samples, &samples, &[], &names(), false);
}

#[test]
fn late_report_does_not_lower_the_latest_rate() {
    let idle = samples(|_, sample| {
        sample.writes = 0;
        true
    });
    let busy = samples(|ago, _| ago >= 10);
    let all = [("node1".into(), idle), ("node2".into(), busy)];
    let history = build_history(&all.into(), &[]);
    let rates: Vec<f64> = history.points.iter().map(|point| point.writes_per_s).collect();
    assert!(rates.iter().all(|rate| *rate == 5.0), "{rates:?}");
}

#[test]
fn a_change_of_the_clusters_leader_is_listed() {
    let reason = "node2 handed over".into();
    let election = v1::Election { at_unix_ms: NOW - 9_000, group: 0, term: 2, leader: "node1".into(), reason };
    let before = v1::Election { at_unix_ms: NOW - 9_000_000, leader: "node2".into(), ..election.clone() };
    let history = build_history(&SamplesByNode::new(), &[election, before]);
    assert_eq!(history.leader_changes[0].to, "node1");
    assert_eq!(history.events[0].text, "node1 became leader of the cluster: node2 handed over.");
}
