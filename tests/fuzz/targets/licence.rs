#![no_main]

libfuzzer_sys::fuzz_target!(
    init: mareedb_fuzz::start("licence"),
    |bytes: &[u8]| mareedb_fuzz::licence::run(bytes)
);
