//! Entry point of `cargo bench-ipc`. The benchmark is implemented in the library crate.

fn main() -> std::process::ExitCode {
    mareedb_bench_ipc::main()
}
