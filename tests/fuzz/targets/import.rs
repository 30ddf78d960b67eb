#![no_main]

libfuzzer_sys::fuzz_target!(
    init: mareedb_fuzz::start("import"),
    |bytes: &[u8]| mareedb_fuzz::import::run(bytes)
);
