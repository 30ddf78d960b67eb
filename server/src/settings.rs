//! Loads the configuration file and adds the checks that depend on the logging library or on the contents of the data
//! directory.

use super::{logging, verify};
use mareedb_config::{Config, missing_peers_problem};
use mareedb_consensusd::bootstrap::permanent_name;
use mareedb_ipc::ExitCode;
use mareedb_storaged::offline_recovery;
use std::path::Path;

/// Reads and validates the configuration file. The error lists all problems found.
pub fn load(path: &Path) -> Result<Config, String> {
    mareedb_config::load_with(path, |config| {
        let filter = logging::filter(&config.log.level).err();
        let filter = filter.map(|message| ("log.level".to_owned(), message));
        // An existing member knows its peers regardless of its configuration.
        let missing_peers = missing_peers_problem(&config.cluster).filter(|_| !has_data(config));
        filter.into_iter().chain(missing_peers).collect()
    })
    .map_err(|problems| problems.to_string())
}

fn has_data(config: &Config) -> bool {
    // Another user may run `--check`, and cannot look into the log (SEC-20).
    let found = Path::new(&config.server.data_dir).join("log/shard-0").metadata();
    found.map_or_else(|error| error.kind() == std::io::ErrorKind::PermissionDenied, |it| it.is_dir())
}

/// Returns the name of a node without `cluster.node_id`: the one in its log, or else the host name. Returns `None` if
/// the setting is present, or if the name cannot be determined.
pub fn default_name(config: &Config) -> Option<String> {
    if config.cluster.node_id.is_some() {
        return None;
    }
    let (host_name, recorded) = (config.node_name(), config.recorded_name());
    // Reading the log delays the start, so skip it if the node last ran under this host name.
    if !has_data(config) || recorded.as_ref() == Some(&host_name) {
        return Some(host_name);
    }
    // The log of a running node changes while it is read.
    if let Err((ExitCode::Locked, _)) = verify::lock(Path::new(&config.server.data_dir)) {
        return recorded;
    }
    match offline_recovery::survey(config) {
        Ok(survey) => permanent_name(&survey.records).or(Some(host_name)),
        // The log is damaged, which storaged will report.
        Err(_) => recorded,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mareedb_storaged::io::StdDisk;
    use mareedb_storaged::log::{LogOptions, Unsealed};

    fn loaded(text: &str) -> Result<Config, String> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("maree-db.toml");
        std::fs::write(&path, text).unwrap();
        load(&path).map_err(|problems| problems.replace(&path.display().to_string(), "x"))
    }

    #[test]
    fn a_wrong_filter_is_reported_with_its_line_among_other_problems() {
        let report = loaded("[server]\nrest_prt = 1\n[log]\nlevel = \"loud=very\"\n").unwrap_err();
        let lines: Vec<&str> = report.lines().collect();
        assert_eq!(lines.len(), 2, "{report}");
        assert!(lines[0].starts_with("x:2: server.rest_prt: "), "{report}");
        assert!(lines[1].starts_with("x:4: log.level: \"loud=very\" is not a valid filter"), "{report}");
        let report = loaded("[log]\nlevel = \"warning\"\n").unwrap_err();
        assert!(report.starts_with("x:2: log.level: 'warning' is"), "{report}");
    }

    #[test]
    fn only_a_new_node_requires_peers() {
        let data = tempfile::tempdir().unwrap();
        let text = format!("[server]\ndata_dir = \"{}\"\n[cluster]\nenabled = true\n", data.path().display());
        let report = loaded(&text).unwrap_err();
        assert!(report.starts_with("x: cluster.peers: is empty"), "{report}");
        std::fs::create_dir_all(data.path().join("log/shard-0")).unwrap();
        assert!(loaded(&text).is_ok());
    }

    #[test]
    fn the_log_of_a_running_node_is_not_read() {
        let data = tempfile::tempdir().unwrap();
        let mut config = Config::default();
        config.server.data_dir = data.path().display().to_string();
        let log = data.path().join("log/shard-0");
        std::fs::create_dir_all(&log).unwrap();
        // This creates the key file of an empty log.
        let options = LogOptions { segment_bytes: 1 << 20, cache_bytes_max: 0, writer: 0, acknowledged: 0 };
        Unsealed::read(&mut StdDisk::unlocked(&log), options, &|| {}).unwrap();
        std::fs::write(data.path().join(mareedb_config::NAME_FILE), "recorded-name\n").unwrap();
        let lock = std::fs::File::create(data.path().join(mareedb_supervisor::lock::LOCK_FILE)).unwrap();
        assert_eq!(default_name(&config), Some(config.node_name()), "an empty log has no name");
        lock.lock().unwrap();
        assert_eq!(default_name(&config).as_deref(), Some("recorded-name"));
    }

    #[test]
    fn every_level_is_a_filter() {
        for level in ["error", "warn", "info", "debug", "trace", "off"] {
            let config = loaded(&format!("[log]\nlevel = \"{level}\"\n")).unwrap();
            assert_eq!(config.log.level, level);
        }
    }
}
