#![no_main]

libfuzzer_sys::fuzz_target!(
    init: mareedb_fuzz::start("bft"),
    |bytes: &[u8]| mareedb_fuzz::bft::run(bytes)
);
