#![no_main]

libfuzzer_sys::fuzz_target!(
    init: mareedb_fuzz::start("websocket"),
    |bytes: &[u8]| mareedb_fuzz::websocket::run(bytes)
);
