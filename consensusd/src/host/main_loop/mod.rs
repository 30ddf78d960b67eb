//! The main loop's inputs.

pub(crate) mod gateway;
pub(crate) mod peers;
#[cfg(test)]
pub(crate) mod tests;
