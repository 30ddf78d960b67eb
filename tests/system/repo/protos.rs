//! Checks that the published protobuf files compile with protoc. The build uses a more lenient compiler.

use crate::support::are_installed;
use std::path::Path;
use std::process::Command;

#[test]
fn protoc_compiles_every_file_of_the_api() {
    if !are_installed(&["protoc"]) {
        return;
    }
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../api/proto");
    let folders = ["mareedb/v1", "etcd"].map(|folder| std::fs::read_dir(root.join(folder)).unwrap());
    let files = folders.into_iter().flatten().map(|entry| entry.unwrap().path());
    let mut protoc = Command::new("protoc");
    protoc.args(["--fatal_warnings", "--descriptor_set_out=/dev/null", "--proto_path"]).arg(&root).args(files);
    let compiled = protoc.output().expect("protoc should run");
    assert!(compiled.status.success(), "{}", String::from_utf8_lossy(&compiled.stderr));
}
