//! Faults that tests plant in a whole process, such as a daemon of a real node. tests/planted-faults.txt lists them.

use std::sync::LazyLock;

/// Returns whether the environment variable `MAREEDB_PLANTED` names this fault. Without the `faults` feature, the
/// variable is never read and the result is a constant `false`.
#[inline]
pub fn planted(fault: &str) -> bool {
    static PLANTED: LazyLock<String> = LazyLock::new(|| std::env::var("MAREEDB_PLANTED").unwrap_or_default());
    cfg!(feature = "faults") && *PLANTED == fault
}
