//! The earlier releases from which clusters are upgraded.

use mareedb_testbed::cluster::Node;
use std::io;
use std::path::{Path, PathBuf};

/// Comments out a line of the configuration while the node runs a release that would reject it.
const DISABLED: &str = "# after the upgrade: ";
/// The earlier releases do not have SUP-3. On a saturated machine, they would kill their daemons after every start.
pub(crate) const LONG_HANG_LIMIT: &str = "hang_limit_ms = 10000";

/// An earlier release.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Release {
    /// It has no TLS, users, BFT mode, watches or leases.
    #[value(name = "0.1.0")]
    First,
    /// It has no partitions and no etcd API.
    #[value(name = "0.2.0")]
    Second,
}

impl Release {
    /// Returns the version number.
    pub fn version(self) -> &'static str {
        match self {
            Release::First => "0.1.0",
            Release::Second => "0.2.0",
        }
    }

    /// Returns the release's server executable.
    ///
    /// # Errors
    /// Returns an error if the environment does not name a directory that contains it.
    pub fn server(self) -> Result<PathBuf, String> {
        let variable = match self {
            Release::First => "MAREEDB_RELEASED",
            Release::Second => "MAREEDB_RELEASED_0_2",
        };
        let server = std::env::var_os(variable).map(|dir| PathBuf::from(dir).join("maree-db-server"));
        server.filter(|server| server.is_file()).ok_or_else(|| {
            let version = self.version();
            format!("release {version} was not found; set {variable}=$(scripts/released {version})")
        })
    }

    /// Makes a node run this release from its next start, without the settings of later releases.
    pub(crate) fn install(self, node: &mut Node) -> io::Result<()> {
        node.set_executable(self.server().map_err(io::Error::other)?);
        let (mut text, mut is_etcd) = (String::new(), false);
        for line in std::fs::read_to_string(&node.config)?.lines() {
            if line.starts_with('[') {
                is_etcd = line == "[etcd]";
            }
            let is_unknown = match line.split(' ').next() {
                Some("placement" | "heal_after_ms") => true,
                Some("io" | "sandbox_reads") => self == Release::First,
                _ => is_etcd,
            };
            text.extend([if is_unknown { DISABLED } else { "" }, line, "\n"]);
        }
        std::fs::write(&node.config, text)?;
        node.add_setting("server", LONG_HANG_LIMIT)
    }
}

/// Undoes [`Release::install`]: the node runs `server` with all its settings from its next start.
pub(crate) fn install_current(node: &mut Node, server: &Path) -> io::Result<()> {
    node.set_executable(server.to_owned());
    let text = std::fs::read_to_string(&node.config)?;
    std::fs::write(&node.config, text.replace(DISABLED, "").replace(LONG_HANG_LIMIT, ""))
}
