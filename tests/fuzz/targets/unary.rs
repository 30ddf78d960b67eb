#![no_main]

libfuzzer_sys::fuzz_target!(
    init: mareedb_fuzz::start("unary"),
    |bytes: &[u8]| mareedb_fuzz::unary::run(bytes)
);
