//! Checks the public contract against its documentation and against the released versions.

mod errors_page;
mod protos;
mod released;
