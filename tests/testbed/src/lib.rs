//! Runs real clusters on one machine for tests, the chaos runner, benchmarks and the demo.
//!
//! This crate interacts with nodes only as users do: through process signals and the public API.
//!
//! - [`cluster`] configures nodes, starts them, and waits until they are healthy.
//! - [`net`] runs each node in a network namespace, so that links can be cut, delayed or throttled (requires root).
//! - [`control_group`] limits the CPU and memory of nodes (requires root).
//! - [`disk`] gives a node its own file system, which can be frozen or filled (requires root).
//! - [`load`] generates a constant write load and verifies that no write was lost or applied twice.
//! - [`failover`] injects daemon and node failures under that load.
//! - [`etcd`] finds a real etcd to compare with, and waits for servers of the etcd API.
//! - [`kubernetes`] finds a real kube-apiserver.
//! - [`release`] lists the earlier releases and finds their executables.
//! - [`http`] provides the HTTP client for tests and load generators.
//! - [`tls`] sets up TLS and users on nodes, and the matching client settings.
//! - [`directory`] locks a run's directory, so that no other run uses or empties it.
//! - [`process`] spawns child processes that die with this process.
//!
//! This example starts three nodes and writes a key:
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
//! The nodes are killed when `cluster` is dropped or when this process exits for any reason.

pub mod cluster;
pub mod control_group;
pub mod directory;
pub mod disk;
pub mod etcd;
pub mod failover;
pub mod http;
pub mod kubernetes;
pub mod load;
pub mod net;
pub mod process;
pub mod release;
pub mod tls;
