//! Disables the histograms of openraft's runtime statistics by replacing the `base2histogram` crate (ADR 1).
//!
//! openraft creates these histograms even without its `runtime-stats` feature, in which case nothing can read them. The
//! first one makes `base2histogram` build 26 MB of lookup tables, which would delay every restart of consensusd.

#![allow(missing_docs, reason = "these are the items that openraft imports, and they do nothing")]

use std::marker::PhantomData;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Histogram<T = ()>(PhantomData<T>);

impl<T> Histogram<T> {
    pub fn new() -> Histogram<T> {
        Histogram(PhantomData)
    }

    pub fn record(&mut self, _value: u64) {}

    pub fn record_n(&mut self, _value: u64, _count: u64) {}

    pub fn total(&self) -> u64 {
        0
    }

    pub fn percentile_stats(&self) -> PercentileStats {
        PercentileStats::default()
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PercentileStats {
    pub samples: u64,
    pub p0_1: u64,
    pub p1: u64,
    pub p5: u64,
    pub p10: u64,
    pub p50: u64,
    pub p90: u64,
    pub p99: u64,
    pub p99_9: u64,
}

impl std::fmt::Display for PercentileStats {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str("not collected")
    }
}

#[derive(Default)]
pub struct AsciiChart;

impl AsciiChart {
    pub fn new() -> AsciiChart {
        AsciiChart
    }

    pub fn add(self, _name: &str, _histogram: Histogram) -> AsciiChart {
        self
    }

    pub fn detailed(&self) -> &'static str {
        "not collected"
    }
}
