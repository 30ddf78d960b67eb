//! Holds commands until a block includes them: [`author`] bundles this node's commands, and [`pool`] stores the
//! validated bundles of all nodes.

pub(super) mod author;
pub(super) mod pool;
