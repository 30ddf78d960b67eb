//! The node: one executable, four roles.
//!
//! Started by hand or by systemd it is the supervisor. Started by a supervisor, which it sees by its inheritance, it is the
//! daemon of the role that it inherits. Nothing else lives here.

mod allocator;
mod audit_file;
mod certificates;
mod daemon;
mod logging;
mod manual;
mod node;
mod output;
mod recover;
mod settings;
mod threads;
mod verify;

use mareedb_ipc::Inheritance;

/// Daemons allocate per request, and free on other threads. docs/performance.md compares it with the C library's allocator.
#[global_allocator]
static ALLOCATOR: allocator::Allocator = allocator::Allocator;

/// jemalloc's options, which it reads before its first use. A node is meant to be small, beside other programs: two arenas
/// instead of four a core, as few threads here allocate much at the same time. Freed memory goes back to the system after a
/// second, by a thread of the allocator's own, so that a daemon that has become idle is small again; its addresses too
/// (`retain`), which a limit like `ulimit -d` counts.
#[unsafe(export_name = "_rjem_malloc_conf")]
pub static ALLOCATOR_CONFIG: &[u8] =
    b"narenas:2,retain:false,dirty_decay_ms:1000,muzzy_decay_ms:0,background_thread:true,max_background_threads:1\0";

// A build of the whole workspace enables the simulation in the daemons; such a build is for tests.
const _: () = assert!(
    !mareedb_ipc::world::SIMULATED || cfg!(debug_assertions),
    "build the server without the simulation: cargo build --release -p maree-db-server"
);

/// Runs the supervisor or a daemon.
pub fn main() -> std::process::ExitCode {
    // The feature applies to every executable of the package, also to this one. ./test builds it so, to build the daemons only once.
    if cfg!(all(feature = "faults", not(debug_assertions))) && !env!("CARGO_BIN_NAME").ends_with("-faults") {
        eprintln!("error: this executable was built with faults for tests; build it without --features faults");
        return mareedb_ipc::ExitCode::Usage.into();
    }
    if Inheritance::present() { daemon::run().into() } else { node::run().into() }
}

#[cfg(test)]
mod tests {
    use std::ffi::{CStr, c_char, c_int, c_void};

    unsafe extern "C" {
        fn _rjem_mallctl(
            name: *const c_char,
            old: *mut c_void,
            old_len: *mut usize,
            new: *mut c_void,
            new_len: usize,
        ) -> c_int;
    }

    /// The value of an option of jemalloc, whose size is that of `T`.
    fn option<T: Default>(name: &CStr) -> T {
        let mut value = T::default();
        let mut len = size_of::<T>();
        // SAFETY: the name ends with a zero, and the allocator writes at most `len` bytes, and only if it has exactly so many.
        let failed =
            unsafe { _rjem_mallctl(name.as_ptr(), (&raw mut value).cast(), &raw mut len, std::ptr::null_mut(), 0) };
        assert_eq!(failed, 0, "{name:?}");
        value
    }

    #[test]
    fn the_allocator_has_read_its_configuration() {
        assert_eq!(option::<u32>(c"opt.narenas"), 2);
        assert_eq!(option::<isize>(c"opt.dirty_decay_ms"), 1000);
        assert_eq!(option::<isize>(c"opt.muzzy_decay_ms"), 0);
        assert_eq!(option::<u8>(c"opt.background_thread"), 1);
    }
}
