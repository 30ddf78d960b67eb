//! Leadership transfers.

pub(crate) mod policy;
