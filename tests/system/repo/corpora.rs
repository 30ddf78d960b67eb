//! Runs the fuzz targets on their committed corpora and seeds, as a regression test for what fuzzing has found.

// Some items are used only by the fuzzer.
#[allow(dead_code)]
#[path = "../../fuzz/src/lib.rs"]
mod targets;

use std::path::Path;

#[test]
fn no_input_of_the_corpora_makes_a_target_panic() {
    let corpora = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/fuzz/corpus");
    for target in targets::TARGETS {
        let dir = corpora.join(target.name);
        let mut inputs: Vec<_> = std::fs::read_dir(&dir)
            .unwrap_or_else(|error| panic!("{}: {error}", dir.display()))
            .map(|entry| entry.expect("the directory entry should be readable").path())
            .collect();
        assert!(!inputs.is_empty(), "{}", dir.display());
        inputs.sort();
        for input in inputs {
            // This output is shown only if the test fails. The last path is then the failing input.
            eprintln!("{}", input.display());
            (target.run)(&std::fs::read(&input).expect("the input should be readable"));
        }
        for seed in (target.seeds)() {
            (target.run)(&seed);
        }
    }
}

#[test]
fn random_snapshot_files_are_read_back_and_their_damage_is_found() {
    let mut rejections = Vec::new();
    for seed in 0..300 {
        eprintln!("seed {seed}");
        let mut random = mareedb_history::Random::new(seed);
        let mut byte = |limit| u8::try_from(random.below(limit)).unwrap();
        let (shape, changes) = (byte(256), byte(200));
        let history = Vec::from_iter((0..changes).map(|_| (byte(40), (byte(4) > 0).then(|| byte(256)))));
        // The structure of a file is at the start of its pages of 512 bytes.
        let flips = (0..=byte(4)).map(|_| (512 * u32::from(byte(256)) + u32::from(byte(80)), 1_u8 << byte(8)));
        rejections.extend(targets::etcd_file::check(shape, &history, &Vec::from_iter(flips)));
    }
    // The damage must get past both checksums, into the pages and into the records.
    for reason in ["invalid header", "outside its space", "out of order", "invalid revision", "invalid key"] {
        assert!(rejections.iter().any(|it| it.contains(reason)), "{reason}: {rejections:?}");
    }
    assert!(!rejections.iter().any(|it| it.contains("checksum")), "{rejections:?}");
    let written_by_etcd = include_bytes!("../../fuzz/corpus/etcd_file/written-by-etcd");
    assert_eq!(targets::etcd_file::rejection(written_by_etcd, u64::MAX), None);
}
