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
