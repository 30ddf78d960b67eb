//! Decides whether a series of samples levels off.
//!
//! The first third of the series is a warm-up, and the last third is compared with the second. Flushes and compactions
//! make most figures a sawtooth, whose mean and slope depend on where its teeth are cut. Its troughs and peaks do not,
//! so the rule compares a low and a high quantile. A sawtooth passes if its period is at most a third of the series.
//! A steady rise fails even if it is within the limits of that comparison.

use serde::Serialize;

/// The number of parts into which the series after the warm-up is divided to find a steady rise.
const PARTS: usize = 8;

/// How much a figure may rise.
#[derive(Clone, Copy)]
pub(super) struct Rule {
    /// The percentile that represents the peaks. The 5th represents the troughs.
    high_percent: usize,
    /// Each percentile may rise by this share, plus `slack`.
    share: f64,
    slack: f64,
}

pub(super) const MEMORY_MIB: Rule = Rule { high_percent: 95, share: 0.03, slack: 1.0 };
pub(super) const DISK_MIB: Rule = Rule { high_percent: 95, share: 0.05, slack: 1.0 };
pub(super) const DESCRIPTORS: Rule = Rule { high_percent: 95, share: 0.03, slack: 2.0 };
/// The peaks of latency mostly show what else runs on the machine, so the median takes their place.
pub(super) const LATENCY_MS: Rule = Rule { high_percent: 50, share: 0.5, slack: 2.0 };

/// The low and the high percentile of a figure in the second and in the last third of a run.
#[derive(Debug, Serialize)]
pub(super) struct Trend {
    pub name: String,
    before: [f64; 2],
    after: [f64; 2],
    maximum: f64,
    pub is_level: bool,
}

/// Returns the smallest value that `percent` of the values do not exceed, or 0 if there are none.
pub(super) fn percentile(values: &[f64], percent: usize) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    sorted.get((sorted.len() * percent).div_ceil(100).saturating_sub(1)).copied().unwrap_or(0.0)
}

/// Returns whether each part has a higher minimum than the previous one, and the total rise exceeds `slack`.
fn rises_steadily(values: &[f64], slack: f64) -> bool {
    let parts = values.chunks_exact((values.len() / PARTS).max(1));
    let minima: Vec<f64> = parts.map(|part| percentile(part, 0)).collect();
    minima.is_sorted_by(|earlier, later| earlier < later)
        && minima.first().zip(minima.last()).is_some_and(|(first, last)| last - first > slack)
}

impl Trend {
    pub(super) fn of(name: String, values: &[f64], rule: Rule) -> Trend {
        let third = values.len() / 3;
        let judged = &values[values.len() - 2 * third..];
        let (before, after) = judged.split_at(third);
        let [before, after] = [before, after].map(|part| [5, rule.high_percent].map(|it| percentile(part, it)));
        let is_within = |(before, after): (f64, f64)| after <= before * (1.0 + rule.share) + rule.slack;
        let is_level = third > 0 && before.into_iter().zip(after).all(is_within) && !rises_steadily(judged, rule.slack);
        Trend { name, before, after, maximum: percentile(values, 100), is_level }
    }
}

pub(super) fn print(trends: &[Trend]) {
    println!("\n{:<28} {:>17} {:>17} {:>8}", "low and high percentile", "second third", "last third", "maximum");
    for Trend { name, before: [a, b], after: [c, d], maximum, is_level } in trends {
        let verdict = if *is_level { "level" } else { "rising" };
        println!("{name:<28} {a:>8.1} {b:>8.1} {c:>8.1} {d:>8.1} {maximum:>8.1}  {verdict}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Judges two hours of a figure that is given as a function of the minute.
    fn is_level(rule: Rule, figure: impl Fn(f64) -> f64) -> bool {
        let values: Vec<f64> = (0..720).map(|sample| figure(f64::from(sample) / 6.0)).collect();
        Trend::of(String::new(), &values, rule).is_level
    }

    /// Rises from 100 to 160 in each period.
    fn sawtooth(minute: f64, period: f64) -> f64 {
        100.0 + 60.0 * (minute / period).fract()
    }

    #[test]
    fn a_sawtooth_is_level_unless_it_hides_a_slow_leak() {
        for period in [1.0, 5.0, 7.3, 13.0, 27.0, 33.0, 40.0] {
            for phase in (0..40).map(f64::from) {
                let teeth = |minute: f64| sawtooth(minute + phase, period);
                assert!(is_level(MEMORY_MIB, teeth), "{period} {phase}");
                assert!(!is_level(MEMORY_MIB, |minute| teeth(minute) + 0.2 * minute), "{period} {phase}");
            }
        }
    }

    #[test]
    fn a_warm_up_a_decline_and_a_short_spike_are_level() {
        assert!(is_level(MEMORY_MIB, |minute| 150.0 * (minute / 35.0).min(1.0)));
        assert!(is_level(DISK_MIB, |minute| 400.0 - minute));
        assert!(is_level(MEMORY_MIB, |minute| if (100.0..101.0).contains(&minute) { 300.0 } else { 100.0 }));
    }

    #[test]
    fn rising_peaks_and_rising_troughs_are_each_enough() {
        assert!(!is_level(DISK_MIB, |minute| 100.0 + minute * (minute / 5.0).fract()));
        assert!(!is_level(DISK_MIB, |minute| 300.0 - (150.0 - minute) * (minute / 5.0).fract()));
    }

    #[test]
    fn one_descriptor_per_compaction_is_a_leak() {
        assert!(!is_level(DESCRIPTORS, |minute| 150.0 + (minute / 5.0).floor()));
    }

    #[test]
    fn latency_may_be_disturbed_but_must_not_grow() {
        assert!(is_level(LATENCY_MS, |minute| if (90.0..105.0).contains(&minute) { 200.0 } else { 10.0 }));
        assert!(!is_level(LATENCY_MS, |minute| 10.0 + minute * minute / 100.0));
    }

    #[test]
    fn a_steady_rise_within_the_limits_is_not_level() {
        assert!(!is_level(LATENCY_MS, |minute| 10.0 + minute / 4.0));
        assert!(!is_level(MEMORY_MIB, |minute| 150.0 + minute / 20.0));
    }

    #[test]
    fn too_few_samples_are_not_level() {
        assert!(!Trend::of(String::new(), &[1.0, 1.0], MEMORY_MIB).is_level);
    }
}
