//! Writes the reference page to standard output.
#![allow(clippy::print_stdout, reason = "this program exists to print the page")]

fn main() {
    print!("{}", mareedb_config::reference::page());
}
