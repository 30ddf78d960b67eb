//! The server executable built with fault injection for tests. See storaged/src/io/faults.rs.

#[path = "main.rs"]
mod program;

fn main() -> std::process::ExitCode {
    program::main()
}
