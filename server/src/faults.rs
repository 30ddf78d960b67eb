//! The node with fault injection: the same program, built so that tests can cause faults. See storaged/src/io/faults.rs.

#[path = "main.rs"]
mod program;

fn main() -> std::process::ExitCode {
    program::main()
}
