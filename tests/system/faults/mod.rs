//! Tests clusters under load while processes, disks, clocks and networks fail.

mod chaos;
mod clock;
mod consensus_threads;
mod disk;
mod kills;
mod pauses;
mod progress;
mod threads;
