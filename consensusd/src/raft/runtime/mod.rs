//! The async runtime for openraft: Tokio, or the simulated runtime on a thread that has entered a simulation.

#[cfg(not(feature = "simulation"))]
pub use openraft_rt_tokio::TokioRuntime as Runtime;
#[cfg(feature = "simulation")]
pub use switch::Runtime;

#[cfg(feature = "simulation")]
#[expect(clippy::disallowed_methods, reason = "falls back to Tokio outside a simulation")]
mod switch;
