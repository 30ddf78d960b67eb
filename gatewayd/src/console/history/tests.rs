use super::*;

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
    history(HOUR, NOW, samples, v1::Journal::default(), elections, &names())
}

/// Returns a period that started and ended the given numbers of seconds before `NOW`.
fn period(kind: PeriodKind, node: &str, from_ago: u64, until_ago: Option<u64>) -> v1::Period {
    v1::Period {
        kind: kind.into(),
        node: node.into(),
        from_unix_ms: NOW - from_ago * 1_000,
        until_unix_ms: until_ago.map(|ago| NOW - ago * 1_000),
        ..v1::Period::default()
    }
}

fn election(ago: u64, term: u64, leader: &str, reason: &str) -> v1::Election {
    v1::Election { at_unix_ms: NOW - ago * 1_000, group: 1, term, leader: leader.into(), reason: reason.into() }
}

fn history_of(periods: Vec<v1::Period>, elections: &[v1::Election]) -> v1::History {
    history(HOUR, NOW, &SamplesByNode::new(), v1::Journal { until_unix_ms: NOW, periods }, elections, &names())
}

/// Returns each event with its age in seconds.
fn texts(history: &v1::History) -> Vec<(u64, &str)> {
    history.events.iter().map(|event| ((NOW - event.at_unix_ms) / 1_000, &*event.text)).collect()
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
fn a_crash_is_not_blamed_for_an_earlier_election_and_no_claim_is_made_about_its_requests() {
    let crash = v1::Period { is_stopped: true, ..period(PeriodKind::Offline, "node2", 100, None) };
    let elections = [election(110, 2, "node1", "node2 handed over"), election(9_000, 1, "node2", "")];
    let history = history_of(vec![crash], &elections);
    assert_eq!(texts(&history), [(100, "node2 went down."), (110, "node1 became leader: node2 handed over.")]);
    assert_eq!((&*history.marks[0].kind, history.marks[0].until_unix_ms), ("down", None));
    assert_eq!(
        history.failures.unwrap().text,
        "The nodes reported no server-side errors. Requests that did not reach node2 while it was down are unknown."
    );
    let cut_off = history_of(vec![period(PeriodKind::Offline, "node2", 100, None)], &[]);
    assert!(cut_off.failures.unwrap().text.ends_with("node2 while it was unreachable are unknown."));
}

#[test]
fn an_election_that_the_same_node_wins_is_listed_with_the_whole_pause() {
    let periods = vec![
        period(PeriodKind::Leader, "", 150, Some(100)),
        period(PeriodKind::Leader, "node1", 9_000, Some(150)),
        period(PeriodKind::Leader, "node1", 100, None),
        v1::Period { group: 1, term: 2, ..period(PeriodKind::Leaderless, "", 150, Some(100)) },
    ];
    let history =
        history_of(periods, &[election(100, 2, "node1", "no leader was known"), election(9_000, 1, "node1", "")]);
    assert_eq!(Vec::from_iter(history.leader_changes.iter().map(|change| change.pause_ms)), [Some(50_000), None]);
    let expected = [
        (100, "node1 became leader again: no leader was known; writes paused for 50 s."),
        (150, "No leader for 50 s: reads and writes were blocked."),
    ];
    assert_eq!(texts(&history), expected);
    let leaders = history.leaders.iter().map(|it| (&*it.node, (it.until_unix_ms - it.from_unix_ms) / 1_000));
    assert_eq!(Vec::from_iter(leaders), [("node1", 3_450), ("", 50), ("node1", 100)]);
}

#[test]
fn a_pause_does_not_end_when_the_old_leader_is_merely_online_again() {
    let pause =
        |term, from, until| v1::Period { group: 1, term, ..period(PeriodKind::Leaderless, "", from, Some(until)) };
    let (first, last) = (election(9_000, 1, "node1", ""), election(100, 3, "node2", ""));
    let history = history_of(vec![pause(1, 150, 102), pause(3, 101, 100)], &[last.clone(), first.clone()]);
    assert_eq!(history.leader_changes[0].pause_ms, Some(50_000));
    let elections = [last, election(102, 2, "node3", ""), first];
    let history = history_of(vec![pause(2, 150, 102), pause(3, 101, 100)], &elections);
    assert_eq!(history.leader_changes[0].pause_ms, Some(1_000));
}

#[test]
fn the_outage_of_one_partition_is_an_event_but_not_the_pause_of_an_earlier_election() {
    let outage = v1::Period { group: 1, term: 1, ..period(PeriodKind::Leaderless, "", 150, Some(100)) };
    let history = history_of(vec![outage], &[election(9_000, 1, "node1", "")]);
    assert_eq!(texts(&history), [(150, "Partition 1 had no leader for 50 s: its keys were unavailable.")]);
    assert_eq!(history.leader_changes[0].pause_ms, None);
}

#[test]
fn the_length_of_an_outage_is_not_stated_if_a_part_was_not_observed() {
    let periods = vec![
        period(PeriodKind::Observed, "", 900, Some(800)),
        period(PeriodKind::Observed, "", 150, None),
        period(PeriodKind::Leader, "", 150, Some(100)),
        v1::Period { group: 1, term: 2, ..period(PeriodKind::Leaderless, "", 150, Some(100)) },
        v1::Period { is_stopped: true, ..period(PeriodKind::Offline, "node2", 820, Some(800)) },
        v1::Period { is_stopped: true, ..period(PeriodKind::Offline, "node2", 150, None) },
    ];
    let history =
        history_of(periods, &[election(100, 2, "node1", "no leader was known"), election(9_000, 1, "node1", "")]);
    let expected = [
        (100, "node1 became leader again: no leader was known."),
        (150, "No leader for at least 50 s: reads and writes were blocked."),
        (150, "node2 went down. This may have happened earlier."),
        (820, "node2 was down for at least 20 s."),
    ];
    assert_eq!(texts(&history), expected);
}

#[test]
fn restarts_name_their_daemon() {
    let restart = |(daemon, ago): (&str, u64)| v1::Period {
        daemon: daemon.into(),
        ..period(PeriodKind::Restart, "node1", ago, Some(ago))
    };
    let restarts = [("gatewayd", 4_000), ("gatewayd", 300), ("storaged", 200), ("storaged", 195), ("storaged", 50)];
    let history = history_of(restarts.map(restart).into(), &[]);
    let expected = [
        (50, "storaged on node1 restarted."),
        (200, "storaged on node1 restarted 2 times."),
        (300, "gatewayd on node1 restarted."),
    ];
    assert_eq!((texts(&history), history.marks.len()), (expected.to_vec(), 4));
}

#[test]
fn an_outage_outranks_less_important_events() {
    let mut periods = vec![period(PeriodKind::Halted, "", 3_000, Some(2_970))];
    periods.extend((1..50).map(|at| period(PeriodKind::SlowDisk, "node1", at * 40, Some(at * 40 - 20))));
    let history = history_of(periods, &[]);
    let oldest = (3_000, "Too few validators voted for 30 s: reads and writes were blocked.");
    assert_eq!(texts(&history).last(), Some(&oldest));
}

#[test]
fn failed_requests_are_dated_by_their_own_times() {
    let node = samples(|ago, sample| {
        if (100..130).contains(&ago) {
            sample.failed = 31;
            sample.first_failure_unix_ms = sample.at_unix_ms - 3_000;
            sample.last_failure_unix_ms = sample.at_unix_ms;
        }
        true
    });
    let history = build_history(&[("node1".into(), node)].into(), &[]);
    assert_eq!(texts(&history), [(123, "93 requests failed within 24 s.")]);
}

#[test]
fn a_suspended_node_does_not_lower_the_rates_of_the_others() {
    let suspended = samples(|ago, sample| {
        (sample.writes, sample.span_ms) = (0, if ago == 100 { 100_000 } else { 10_000 });
        !(110..200).contains(&ago)
    });
    let history = build_history(&[("node1".into(), samples(|_, _| true)), ("node2".into(), suspended)].into(), &[]);
    assert!(history.points.iter().all(|point| point.writes_per_s == 5.0), "{:?}", history.points);
    assert_eq!(history.points.iter().filter(|point| point.unreported == ["node2"]).count(), 4);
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
fn a_node_that_was_removed_is_not_expected_to_report() {
    let gone = samples(|ago, _| ago > 100);
    let all = [("node1".into(), samples(|_, _| true)), ("node2".into(), gone.clone()), ("node9".into(), gone)];
    assert_eq!(build_history(&all.into(), &[]).points.last().unwrap().unreported, ["node2"]);
}

#[test]
fn history_handles_a_clock_near_the_epoch() {
    let soon_after_1970 = 5_000;
    let samples = SamplesByNode::new();
    assert_eq!(day(soon_after_1970, &samples).shares.len(), 96);
    history(HOUR, soon_after_1970, &samples, v1::Journal::default(), &[], &names());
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
