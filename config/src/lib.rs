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
mod syntax;
mod validate;

pub use addresses::{host_of, is_loopback};
pub use load::{load, load_with, parse};
pub use log_level::LEVEL_BYTES_MAX;
pub use problems::{Problem, Problems};
pub use schema::*;
pub use validate::{MESSAGE_EXTRA_BYTES, missing_peers_problem};

/// File name of the admin socket in `server.data_dir`.
pub const ADMIN_SOCKET: &str = "admin.sock";

impl Config {
    /// Returns this node's name: `cluster.node_id` if it is set, otherwise the host name.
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
