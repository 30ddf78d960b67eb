//! Loads the configuration file and adds the checks that depend on the logging library or on the contents of the data
//! directory.

use super::logging;
use mareedb_config::{Config, missing_peers_problem};
use std::path::Path;

/// Reads and validates the configuration file. The error lists all problems found.
pub fn load(path: &Path) -> Result<Config, String> {
    mareedb_config::load_with(path, |config| {
        let filter = logging::filter(&config.log.level).err();
        let filter = filter.map(|message| ("log.level".to_owned(), message));
        // An existing member knows its peers regardless of its configuration.
        let has_data = Path::new(&config.server.data_dir).join("log/shard-0").is_dir();
        let missing_peers = missing_peers_problem(&config.cluster).filter(|_| !has_data);
        filter.into_iter().chain(missing_peers).collect()
    })
    .map_err(|problems| problems.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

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
    fn every_level_is_a_filter() {
        for level in ["error", "warn", "info", "debug", "trace", "off"] {
            let config = loaded(&format!("[log]\nlevel = \"{level}\"\n")).unwrap();
            assert_eq!(config.log.level, level);
        }
    }
}
