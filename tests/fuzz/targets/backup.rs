#![no_main]

libfuzzer_sys::fuzz_target!(
    init: mareedb_fuzz::start("backup"),
    |bytes: &[u8]| mareedb_fuzz::backup::run(bytes)
);
