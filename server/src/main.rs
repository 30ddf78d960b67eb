//! The server executable, which runs in one of four roles.
//!
//! When started manually or by systemd, it runs as the supervisor. When it finds resources inherited from a supervisor,
//! it runs as the daemon of the inherited role.

mod allocator;
mod audit_file;
mod before_threads;
mod certificates;
mod daemon;
mod logging;
mod manual;
mod migration_notice;
mod node;
mod output;
mod recover;
mod settings;
mod threads;
mod verify;

use mareedb_ipc::Inheritance;

/// Daemons allocate for every request and free on other threads. See ADR 17 for a comparison of jemalloc
/// with the C library's allocator.
#[global_allocator]
static ALLOCATOR: allocator::Allocator = allocator::Allocator;

/// Options that jemalloc reads before the first allocation, tuned for a small footprint on a shared machine.
///
/// There are two arenas instead of four per core, and the supervisor adds more for daemons with many threads. A
/// background thread returns freed memory to the system after one second, so an idle daemon shrinks. `retain:false`
/// also releases the address space, which counts against limits such as `ulimit -d`.
#[unsafe(export_name = "_rjem_malloc_conf")]
pub static ALLOCATOR_CONFIG: &[u8] =
    b"narenas:2,retain:false,dirty_decay_ms:1000,muzzy_decay_ms:0,background_thread:true,max_background_threads:1\0";

// Building the whole workspace enables simulation in the daemons, so such a build is only for tests.
const _: () = assert!(
    !mareedb_ipc::world::SIMULATED || cfg!(debug_assertions),
    "build the server without the simulation: cargo build --release -p maree-db-server"
);

/// Runs the supervisor or a daemon.
pub fn main() -> std::process::ExitCode {
    // The feature applies to every executable in the package, including the regular server. ./test enables it for both
    // in order to compile the daemons only once.
    if cfg!(all(feature = "faults", not(debug_assertions))) && !env!("CARGO_BIN_NAME").ends_with("-faults") {
        eprintln!(
            "error: this executable was built with fault injection for tests; rebuild it without --features faults"
        );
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

    /// Reads a jemalloc option that has the same size as `T`.
    fn option<T: Default>(name: &CStr) -> T {
        let mut value = T::default();
        let mut len = size_of::<T>();
        // SAFETY: `name` is NUL-terminated, and jemalloc writes at most `len` bytes, which is the size of `value`.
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
