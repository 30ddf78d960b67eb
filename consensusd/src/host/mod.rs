//! The main loop, which moves messages between the rings and the replicas and runs periodic work.
//!
//! The loop never waits for the disk or for a peer. Such work runs in tasks, which report back through events.
//!
//! A replica runs on the thread of its shard, so its status can change during an iteration. A task that acts on a replica
//! must be spawned on that thread (RAFT-8).
//!
//! The state is divided into parts. Those in `node` exist in both consensus modes, and `mode` holds either the parts of
//! `raft` or those of `bft`. Only `main_loop` and the top modules of `raft` and `bft` see all parts of the node, and
//! they determine the order of the work. All other code names the parts that it uses, either as parameters or as the
//! fields of a short-lived handler.

mod admin;
mod announce;
mod bft;
mod cluster;
mod copied;
mod events;
mod groups;
mod health;
mod io;
mod log_retention;
mod main_loop;
mod mode;
mod node;
mod raft;
mod rings;
mod shard_loop;
mod stored;
mod tamperlock;
mod timer;
pub mod view;

pub use main_loop::Host;
pub use shard_loop::ShardLoop;
