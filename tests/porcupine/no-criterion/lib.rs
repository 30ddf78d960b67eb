//! An empty replacement for criterion. porcupine-rs uses it only in benchmarks, but lists it as an ordinary dependency.
