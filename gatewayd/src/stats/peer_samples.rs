//! Retains this node's copies of its peers' samples, for as long as each peer would retain them itself.

use super::{CLOCK_AHEAD_MAX_MS, SamplesByNode};
use mareedb_api::v1;
use mareedb_ipc::Series;
use prost::Message;
use std::collections::BTreeMap;

/// The samples of one series by their end time. They are encoded, which takes a quarter of the memory.
type Encoded = BTreeMap<u64, Box<[u8]>>;

/// The samples of the other nodes, including those that have failed or were removed.
#[derive(Default)]
pub(super) struct PeerSamples(BTreeMap<(Series, String), Encoded>);

impl PeerSamples {
    /// Adds a node's samples, and evicts those of all nodes that have expired.
    pub(super) fn add(&mut self, series: Series, node: &str, samples: Vec<v1::Sample>, now_ms: u64) {
        // Accept one sample per interval, which is all that a correct node produces.
        let samples = samples.into_iter().filter(|sample| {
            sample.at_unix_ms.is_multiple_of(series.step_ms()) && sample.at_unix_ms <= now_ms + CLOCK_AHEAD_MAX_MS
        });
        let known = self.0.entry((series, node.to_owned())).or_default();
        known.extend(samples.map(|sample| (sample.at_unix_ms, sample.encode_to_vec().into())));
        self.0.retain(|(series, _), samples| {
            let oldest = now_ms.saturating_sub(series.retention_ms());
            // Leave room for the samples from before a clock was set back.
            while samples.len() as u64 > 2 * series.slots() || samples.keys().next().is_some_and(|at| *at < oldest) {
                samples.pop_first();
            }
            !samples.is_empty()
        });
    }

    /// Returns the end time of a node's newest sample at or before `until_ms`, or 0 if there is none.
    pub(super) fn newest(&self, series: Series, node: &str, until_ms: u64) -> u64 {
        let samples = self.0.get(&(series, node.to_owned()));
        samples.and_then(|samples| samples.range(..=until_ms).next_back()).map_or(0, |(at, _)| *at)
    }

    /// Returns a node's samples that ended after `after_ms`, oldest first.
    pub(super) fn of(&self, series: Series, node: &str, after_ms: u64) -> Vec<v1::Sample> {
        let samples = self.0.get(&(series, node.to_owned())).into_iter().flat_map(|all| all.range(after_ms + 1..));
        samples.filter_map(|(_, sample)| v1::Sample::decode(&**sample).ok()).collect()
    }

    /// Returns the samples of all nodes that ended after `after_ms`.
    pub(super) fn all(&self, series: Series, after_ms: u64) -> SamplesByNode {
        let nodes = self.0.keys().filter(|(of, _)| *of == series);
        nodes.map(|(_, node)| (node.clone(), self.of(series, node, after_ms))).collect()
    }
}
