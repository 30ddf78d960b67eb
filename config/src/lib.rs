//! The schema, defaults and validation of `maree-db.toml`, and the generator of its reference page.
//!
//! All problems in a file are reported together, each with its line, its key and, for an unknown key, the closest
//! match.

mod addresses;
pub mod bounds;
mod etcd;
mod load;
mod log_level;
mod nearest;
mod problems;
pub mod reference;
mod schema;
mod security;
mod shards;
mod syntax;
mod validate;

pub use addresses::{host_of, is_loopback};
pub use load::{load, load_with, parse};
pub use log_level::LEVEL_BYTES_MAX;
pub use problems::{Problem, Problems};
pub use schema::*;
pub use shards::{TASKS_BASE, TASKS_PER_SHARD, TASKS_PER_WORKER, tasks_for};
pub use validate::{MESSAGE_EXTRA_BYTES, missing_peers_problem};

/// File name of the admin socket in `server.data_dir`.
pub const ADMIN_SOCKET: &str = "admin.sock";
/// Name of the file in `server.data_dir` in which a node without `cluster.node_id` records the name that it runs under.
pub const NAME_FILE: &str = "node-name";

impl Config {
    /// Returns the name in [`NAME_FILE`], if there is one.
    pub fn recorded_name(&self) -> Option<String> {
        let text = std::fs::read_to_string(std::path::Path::new(&self.server.data_dir).join(NAME_FILE)).ok()?;
        // A file without the final newline was not written completely.
        text.strip_suffix('\n').map(str::to_owned)
    }

    /// Returns a copy in which `cluster.node_id` defaults to `name`.
    #[must_use]
    pub fn with_default_name(&self, name: Option<String>) -> Config {
        let mut config = self.clone();
        config.cluster.node_id = config.cluster.node_id.or(name);
        config
    }

    /// Returns this node's name: `cluster.node_id` if it is set, otherwise the host name.
    ///
    /// A node keeps its name when the host name changes, so apply [`Config::with_default_name`] to a configuration that
    /// was read from a file. The daemons inherit one to which it has been applied.
    pub fn node_name(&self) -> String {
        self.cluster.node_id.clone().unwrap_or_else(|| {
            let host = nix::unistd::gethostname().unwrap_or_default();
            host.to_string_lossy().into_owned()
        })
    }

    /// Returns the number of file descriptors that a daemon may need for the connections on all ports, for peer streams
    /// and for storage files.
    pub fn descriptors_needed(&self) -> u64 {
        let ports = 2 + u64::from(self.etcd.enabled);
        self.limits.connections_max.saturating_mul(ports).saturating_add(1024)
    }
}
