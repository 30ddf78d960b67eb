#![no_main]

libfuzzer_sys::fuzz_target!(
    init: mareedb_fuzz::start("trust"),
    |bytes: &[u8]| mareedb_fuzz::trust::run(bytes)
);
