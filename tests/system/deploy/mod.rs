//! Tests the server as it is deployed: its command line, its processes, the package, containers and proxies.

mod command;
mod container;
mod kubernetes;
mod packaging;
mod process;
mod proxies;
mod tools;
