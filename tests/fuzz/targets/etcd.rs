#![no_main]

libfuzzer_sys::fuzz_target!(
    init: mareedb_fuzz::start("etcd"),
    |bytes: &[u8]| mareedb_fuzz::etcd::run(bytes)
);
