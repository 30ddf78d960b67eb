//! The async runtime for openraft: tokio's, or the simulation's in a thread that has entered its world.

#[cfg(not(feature = "simulation"))]
pub use openraft_rt_tokio::TokioRuntime as Runtime;
#[cfg(feature = "simulation")]
pub use switch::Runtime;

#[cfg(feature = "simulation")]
#[expect(clippy::disallowed_methods, reason = "outside of a simulation they are tokio's")]
mod switch;
