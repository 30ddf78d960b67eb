//! The sender's half of the protocol by which each write takes effect once (ONCE-1). storaged has the other half.
//!
//! It does no I/O, so gatewayd and the simulation's clients run the same code.

mod retry;
mod session;

pub use retry::{Attempt, Failure, WriteState};
pub use session::{Request, Sessions};
