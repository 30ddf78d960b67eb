#![no_main]

libfuzzer_sys::fuzz_target!(
    init: mareedb_fuzz::start("connection"),
    |bytes: &[u8]| mareedb_fuzz::connection::run(bytes)
);
