#![no_main]

libfuzzer_sys::fuzz_target!(
    init: mareedb_fuzz::start("etcd_file"),
    |bytes: &[u8]| mareedb_fuzz::etcd_file::run(bytes)
);
