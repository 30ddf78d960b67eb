//! Real clusters on one machine, for tests, the chaos runner, benchmarks and the demo.
//!
//! Everything here sees nodes as their users do: as processes that take signals, and through the public API.
//!
//! - [`cluster`]: writes the configurations of some nodes, starts them, and waits until they are healthy.
//! - [`net`]: puts each node into a network namespace, so that the links between them can be cut, delayed or narrowed (needs root).
//! - [`control_group`]: holds nodes to a share of the processors, or to little memory (needs root).
//! - [`disk`]: gives a node a file system of its own, which can be frozen or filled (needs root).
//! - [`load`]: a constant load of writes, and the check that none of them was lost or applied twice.
//! - [`failover`]: daemons and nodes that fail under such a load.
//! - [`http`]: the HTTP client that tests and loads use.
//! - [`tls`]: TLS and users for nodes, and how the clients here reach a node that has them.
//! - [`directory`]: the directory of a run, which no other run uses or empties meanwhile.
//! - [`process`]: child processes that end with this one.
//!
//! Three nodes, one write:
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use mareedb_testbed::cluster::{Addresses, Cluster, Options};
//! use std::time::Duration;
//!
//! let addresses = Addresses::claim(3);
//! let mut cluster = Cluster::prepare(&Options {
//!     server: mareedb_testbed::process::sibling_executable("maree-db-server")?,
//!     dir: "target/example".into(),
//!     hosts: addresses.hosts.clone(),
//!     config: String::new(),
//! })?;
//! cluster.start_all()?;
//! cluster.await_healthy(Duration::from_secs(60)).await?;
//! cluster.nodes[0].client().put("key", b"value").await?;
//! # Ok(())
//! # }
//! ```
//!
//! The nodes end when `cluster` is dropped, and with this process, however it ends.

pub mod cluster;
pub mod control_group;
pub mod directory;
pub mod disk;
pub mod failover;
pub mod http;
pub mod load;
pub mod net;
pub mod process;
pub mod tls;
