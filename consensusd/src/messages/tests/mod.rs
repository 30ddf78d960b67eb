//! Tests of the encoding of messages between nodes.

mod format;
