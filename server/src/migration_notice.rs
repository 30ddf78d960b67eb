//! Tells the operator in `--check` that starting this release will migrate the node's data.

use mareedb_config::Config;
use mareedb_consensusd::bootstrap::{IDENTITY, decode_identity};
use mareedb_ipc::wire::stable::command::MIN_LEVEL;
use mareedb_storaged::offline_recovery;

/// Returns the warning for a data directory below the minimum format level, or `None` if there is none or it cannot be
/// read.
pub(crate) fn warning(config: &Config) -> Option<String> {
    let survey = offline_recovery::survey(config).ok()?;
    let record = survey.records.iter().find(|record| record.name == IDENTITY)?;
    let (identity, level) = decode_identity(&record.value).ok()?;
    (identity.formed.is_some() && level < MIN_LEVEL).then(|| {
        format!(
            "the data in {} has format level {level}. This release does not serve it beside older nodes. It migrates \
             the data to level {MIN_LEVEL}, with no rollback, once a quorum runs this release and no reachable member \
             runs an older one. Take a backup first, and see docs/install.md#upgrade-from-an-older-release",
            config.server.data_dir
        )
    })
}
