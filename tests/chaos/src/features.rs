//! Chooses a cluster's features from a seed, and names them in results and on the command line.

use crate::cluster::Setup;
use crate::partitions::ROUNDS;
use clap::ValueEnum;
use mareedb_history::Random;
use mareedb_testbed::release::Release;
use mareedb_testbed::tls::Protection;

/// One in this many clusters is filled, and one in this many runs in BFT mode. They take turns, as upgrades do,
/// because a campaign has too few clusters to leave these features to chance.
const FILLED_EVERY: u64 = 3;
const BFT_EVERY: u64 = 7;

impl Setup {
    /// Chooses the features for `--mixed`. The seeds of all rounds of one cluster choose the same ones.
    pub(crate) fn with_features_of(&self, seed: u64) -> Setup {
        let (number, mut setup) = (seed.div_ceil(ROUNDS), self.clone());
        let mut random = Random::new(number).fork("features", 0);
        setup.is_bft |= number % BFT_EVERY == BFT_EVERY - 2;
        setup.fill_mb = if number.is_multiple_of(FILLED_EVERY) { self.fill_mb } else { 0 };
        setup.threads = *random.pick(&[0, 1, 2, 4]);
        setup.has_skewed_clocks = random.percent(50);
        // Both periods above are odd, so half of the filled clusters and of those in BFT mode are upgraded too.
        setup.upgrades_from = (!number.is_multiple_of(2)).then(Release::latest);
        if setup.is_bft {
            setup.nodes = 7;
            setup.protection = *random.pick(&[Protection::Open, Protection::Tls]);
            return setup;
        }
        setup.protection = *random.pick(Protection::value_variants());
        setup.has_partitions = random.percent(50);
        setup.uses_etcd = random.percent(50);
        setup.has_zones = random.percent(50);
        // A replica can move only if some node does not have one.
        setup.nodes = *random.pick(if setup.has_partitions { &[4, 4, 4, 5] } else { &[3, 3, 4, 5] });
        setup
    }

    /// Returns the names of the features that a round exercises. An upgrade round cannot skew the clocks.
    pub(crate) fn feature_names(&self, is_upgrading: bool) -> Vec<String> {
        let features = [
            ("bft", self.is_bft),
            ("partitions", self.has_partitions),
            ("etcd", self.uses_etcd),
            ("tls", self.protection != Protection::Open),
            ("users", self.has_users()),
            ("zones", self.has_zones),
            ("skewed-clocks", self.has_skewed_clocks && !is_upgrading),
            ("filled", self.fill_mb > 0),
        ];
        let stage = if is_upgrading { "upgrading" } else { "upgraded" };
        let upgrade = self.upgrades_from.map(|release| format!("{stage}-{release}"));
        let threads = (self.threads > 0).then(|| format!("threads-{}", self.threads));
        let used = features.into_iter().filter(|(_, is_used)| *is_used).map(|(name, _)| name.to_owned());
        used.chain(threads).chain(upgrade).collect()
    }

    /// Returns the options that select these features.
    pub(crate) fn options(&self) -> String {
        let Setup { nodes, threads, fill_mb, protection, .. } = self;
        let mut text = format!("--nodes {nodes} --threads {threads} --fill-mb {fill_mb} --protection {protection:?}")
            .to_lowercase();
        let flags = [
            (" --bft", self.is_bft),
            (" --partitions", self.has_partitions),
            (" --etcd", self.uses_etcd),
            (" --zones", self.has_zones),
            (" --skewed-clocks", self.has_skewed_clocks),
            (" --upgrade", self.upgrades_from.is_some()),
        ];
        text.extend(flags.into_iter().filter_map(|(flag, is_set)| is_set.then_some(flag)));
        text
    }

    pub(crate) fn has_users(&self) -> bool {
        self.protection == Protection::Users && !self.is_bft
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;
    use std::path::PathBuf;

    fn plain() -> Setup {
        Setup::new(PathBuf::new(), PathBuf::new())
    }

    fn chosen(seed: u64) -> Setup {
        Setup { fill_mb: 1000, ..plain() }.with_features_of(seed)
    }

    #[test]
    fn the_seeds_choose_every_combination_of_features() {
        let all = (1..=40_000).map(|cluster| chosen(cluster * ROUNDS));
        let (bft, raft): (BTreeSet<_>, BTreeSet<_>) =
            all.map(|setup| setup.feature_names(false)).partition(|names| names.iter().any(|name| name == "bft"));
        // Threads, clocks, data and upgrades vary in both modes.
        let common = 4 * 2 * 2 * 2;
        assert_eq!((raft.len(), bft.len()), (3 * 2 * 2 * 2 * common, 2 * common));
        assert!((2..=ROUNDS).all(|seed| chosen(seed).options() == chosen(1).options()));
        assert_eq!((1..=6 * ROUNDS).filter(|seed| chosen(*seed).fill_mb > 0).count() as u64, 2 * ROUNDS);
    }

    #[test]
    fn an_upgrade_round_does_not_count_skewed_clocks() {
        let release = Release::latest();
        let setup = Setup { uses_etcd: true, has_skewed_clocks: true, upgrades_from: Some(release), ..plain() };
        assert_eq!(setup.feature_names(true), ["etcd", &format!("upgrading-{release}")]);
        assert_eq!(setup.feature_names(false), ["etcd", "skewed-clocks", &format!("upgraded-{release}")]);
    }
}
