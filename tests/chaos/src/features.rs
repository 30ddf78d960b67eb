//! Chooses a cluster's features from a seed, and names them in results and on the command line.

use crate::cluster::Setup;
use crate::partitions::ROUNDS;
use clap::ValueEnum;
use mareedb_history::Random;
use mareedb_testbed::release::Release;
use mareedb_testbed::tls::Protection;

impl Setup {
    /// Chooses the features for `--mixed`. The seeds of all rounds of one cluster choose the same ones.
    pub(crate) fn choose_features(&mut self, seed: u64) {
        let mut random = Random::new(seed.div_ceil(ROUNDS)).fork("features", 0);
        let releases = Release::all().filter(|release| !(self.is_bft && release.is_first()));
        let origins: Vec<_> = std::iter::once(None).chain(releases.map(Some)).collect();
        if self.is_bft {
            self.protection = *random.pick(&[Protection::Open, Protection::Tls]);
            self.upgrades_from = *random.pick(&origins);
            return;
        }
        self.protection = *random.pick(Protection::value_variants());
        self.upgrades_from = *random.pick(&origins);
        self.has_partitions = random.percent(50);
        self.uses_etcd = random.percent(50);
        // A replica can move only if some node does not have one.
        self.nodes = *random.pick(if self.has_partitions { &[4, 4, 4, 5] } else { &[3, 3, 4, 5] });
    }

    /// Returns the names of the features that a round exercises. An upgrade round has only those of the old release.
    pub(crate) fn feature_names(&self, is_upgrading: bool) -> Vec<String> {
        let has_tls = self.protection != Protection::Open && !(is_upgrading && self.is_secured_after_upgrade());
        let has_groups = !(is_upgrading && self.gets_groups_after_upgrade());
        let features = [
            ("bft", self.is_bft),
            ("partitions", self.has_partitions && has_groups),
            ("etcd", self.uses_etcd && has_groups),
            ("tls", has_tls),
            ("users", has_tls && self.has_users()),
        ];
        let stage = if is_upgrading { "upgrading" } else { "upgraded" };
        let upgrade = self.upgrades_from.map(|release| format!("{stage}-{release}"));
        features.into_iter().filter(|(_, is_used)| *is_used).map(|(name, _)| name.to_owned()).chain(upgrade).collect()
    }

    /// Returns the options that select these features.
    pub(crate) fn options(&self) -> String {
        let mut text = format!("--nodes {} --protection {:?}", self.nodes, self.protection).to_lowercase();
        let flags = [(" --bft", self.is_bft), (" --partitions", self.has_partitions), (" --etcd", self.uses_etcd)];
        text.extend(flags.into_iter().filter_map(|(flag, is_set)| is_set.then_some(flag)));
        text.extend(self.upgrades_from.map(|release| format!(" --upgrade-from {release}")));
        text
    }

    pub(crate) fn has_users(&self) -> bool {
        self.protection == Protection::Users && !self.is_bft
    }

    /// Returns whether the cluster needs TLS but starts with a release that does not support it.
    pub(crate) fn is_secured_after_upgrade(&self) -> bool {
        self.protection != Protection::Open && self.upgrades_from.is_some_and(Release::is_first)
    }

    /// Returns whether the cluster starts with a release that has neither partitions nor the etcd group.
    pub(crate) fn gets_groups_after_upgrade(&self) -> bool {
        self.upgrades_from.is_some_and(|release| !release.has_partitions_and_etcd())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;
    use std::path::PathBuf;

    fn chosen(seed: u64) -> Setup {
        let mut setup = Setup {
            server: PathBuf::new(),
            dir: PathBuf::new(),
            nodes: 3,
            network: false,
            disks: false,
            is_bft: false,
            has_partitions: false,
            uses_etcd: false,
            protection: Protection::Open,
            upgrades_from: None,
        };
        setup.choose_features(seed);
        setup
    }

    #[test]
    fn the_seeds_choose_every_combination_of_features() {
        let combinations: BTreeSet<_> = (1..=5_000).map(|seed| chosen(seed).feature_names(false)).collect();
        assert_eq!(combinations.len(), (Release::all().count() + 1) * 3 * 2 * 2);
        assert!((2..=ROUNDS).all(|seed| chosen(seed).options() == chosen(1).options()));
    }

    #[test]
    fn an_upgrade_round_counts_only_the_features_of_the_old_release() {
        let all = Setup { has_partitions: true, uses_etcd: true, protection: Protection::Users, ..chosen(1) };
        let from = |version: &str| Setup { upgrades_from: version.parse().ok(), ..all.clone() };
        assert_eq!(from("0.1.0").feature_names(true), ["upgrading-0.1.0"]);
        assert_eq!(from("0.2.0").feature_names(true), ["tls", "users", "upgrading-0.2.0"]);
        assert_eq!(from("0.3.0").feature_names(true), ["partitions", "etcd", "tls", "users", "upgrading-0.3.0"]);
        assert_eq!(from("0.1.0").feature_names(false), ["partitions", "etcd", "tls", "users", "upgraded-0.1.0"]);
    }
}
