//! `maree-db.toml`: schema, defaults, validation, and the reference page that is made from them.
//!
//! Every problem of a file is reported at once, with its line, its key, and the nearest key that exists.

mod addresses;
pub mod bounds;
mod level;
mod load;
mod nearest;
mod problems;
pub mod reference;
mod schema;
mod security;
mod syntax;
mod validate;

pub use addresses::is_loopback;
pub use level::LEVEL_BYTES_MAX;
pub use load::{load, load_with, parse};
pub use problems::{Problem, Problems};
pub use schema::*;
pub use validate::{MESSAGE_EXTRA_BYTES, why_never_found};

/// The socket for administration, in `server.data_dir`.
pub const ADMIN_SOCKET: &str = "admin.sock";

impl Config {
    /// This node's name: `cluster.node_id`, else the host name.
    pub fn node_name(&self) -> String {
        self.cluster.node_id.clone().unwrap_or_else(|| {
            let host = nix::unistd::gethostname().unwrap_or_default();
            host.to_string_lossy().into_owned()
        })
    }
}
