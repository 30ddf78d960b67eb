//! Prometheus' text exposition format.

use mareedb_ipc::{BOUNDS_US, HistogramSnapshot};
use std::fmt::Write;

/// The exported bucket bounds, in microseconds. Dashboards and alerts rely on them, so they must not change. Each
/// bucket is the sum of finer internal buckets.
const PAGE_BOUNDS_US: [u64; 16] = [
    50, 100, 200, 400, 800, 1_600, 3_200, 6_400, 12_800, 25_600, 51_200, 102_400, 204_800, 409_600, 1_638_400,
    6_553_600,
];
// Every exported bound must also be an internal bound, or the finer buckets could not be summed up to it.
const _: () = {
    let (mut at, mut found) = (0, 0);
    while at < BOUNDS_US.len() {
        if found < PAGE_BOUNDS_US.len() && BOUNDS_US[at] == PAGE_BOUNDS_US[found] {
            found += 1;
        }
        at += 1;
    }
    assert!(found == PAGE_BOUNDS_US.len());
};

/// A page in Prometheus' text exposition format.
#[derive(Default)]
pub(crate) struct Text(pub(crate) String);

impl Text {
    pub(crate) fn family(&mut self, name: &str, kind: &str, help: &str) {
        let _ = writeln!(self.0, "# HELP {name} {help}\n# TYPE {name} {kind}");
    }

    pub(crate) fn sample(&mut self, name: &str, labels: &[(&str, &str)], value: f64) {
        let labels: Vec<String> =
            labels.iter().map(|(label, value)| format!("{label}=\"{}\"", escaped(value))).collect();
        let labels = match labels.len() {
            0 => String::new(),
            _ => format!("{{{}}}", labels.join(",")),
        };
        let _ = writeln!(self.0, "{name}{labels} {value}");
    }

    pub(crate) fn gauge(&mut self, name: &str, help: &str, value: u64) {
        self.family(name, "gauge", help);
        self.sample(name, &[], value as f64);
    }

    pub(crate) fn histogram(&mut self, name: &str, label: Option<(&str, &str)>, counted: &HistogramSnapshot) {
        self.histogram_with(name, label.as_slice(), &PAGE_BOUNDS_US, counted);
    }

    /// Writes a histogram with other bucket bounds, each of which must be one of [`BOUNDS_US`].
    pub(crate) fn histogram_with(
        &mut self,
        name: &str,
        labels: &[(&str, &str)],
        bounds_us: &[u64],
        counted: &HistogramSnapshot,
    ) {
        let bucket = format!("{name}_bucket");
        let bounded = bounds_us.iter().map(|&us| {
            let seconds = us as f64 / 1e6;
            (seconds.to_string(), counted.count_up_to(us))
        });
        let all = ("+Inf".to_owned(), counted.count());
        // Omit the buckets if no histogram has been reported.
        let has_buckets = !counted.buckets.is_empty();
        for (bound, count) in bounded.chain([all]).filter(|_| has_buckets) {
            let labels: Vec<(&str, &str)> = labels.iter().copied().chain([("le", &*bound)]).collect();
            self.sample(&bucket, &labels, count as f64);
        }
        self.sample(&format!("{name}_sum"), labels, counted.sum_us as f64 / 1e6);
        self.sample(&format!("{name}_count"), labels, counted.count() as f64);
    }
}

fn escaped(value: &str) -> String {
    value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n")
}
