//! The server as it is deployed: its command line, its process, the package, containers and proxies.

mod command;
mod container;
mod packaging;
mod process;
mod proxies;
mod tools;
