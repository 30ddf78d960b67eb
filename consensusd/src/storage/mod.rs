//! The client side of storaged's log channel. Both consensus engines use it to write logs and apply entries.

pub(crate) mod apply;
pub mod log_link;
pub mod session;
