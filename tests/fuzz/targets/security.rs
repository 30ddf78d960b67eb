#![no_main]

libfuzzer_sys::fuzz_target!(
    init: mareedb_fuzz::start("security"),
    |bytes: &[u8]| mareedb_fuzz::security::run(bytes)
);
