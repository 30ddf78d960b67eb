//! Checks compatibility with clients built from the protos of the latest release. Each of its names, numbers and types
//! must be unchanged.

use mareedb_api::{FILE_DESCRIPTOR_SET, etcd};
use prost::Message;
use prost_types::{DescriptorProto, EnumDescriptorProto, FileDescriptorSet};
use std::collections::BTreeSet;

const RELEASED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/system/upgrade");

fn collect_message(message: &DescriptorProto, at: &str, signatures: &mut BTreeSet<String>) {
    let at = format!("{at}.{}", message.name());
    for field in &message.field {
        let group = field.oneof_index.map(|_| field.proto3_optional());
        signatures.insert(format!(
            "{at}: {} {} = {:?} {:?} {} {group:?}",
            field.name(),
            field.number(),
            field.r#type(),
            field.label(),
            field.type_name()
        ));
    }
    for inner in &message.nested_type {
        collect_message(inner, &at, signatures);
    }
    for inner in &message.enum_type {
        collect_enum(inner, &at, signatures);
    }
}

fn collect_enum(kind: &EnumDescriptorProto, at: &str, signatures: &mut BTreeSet<String>) {
    for value in &kind.value {
        let name = format!("{at}.{}: {} = {}", kind.name(), value.name(), value.number());
        signatures.insert(name);
    }
}

/// Returns the signature of every field, enum value and method that a client can depend on.
fn signatures(files: &FileDescriptorSet) -> BTreeSet<String> {
    let mut signatures = BTreeSet::new();
    for file in &files.file {
        let package = file.package();
        for message in &file.message_type {
            collect_message(message, package, &mut signatures);
        }
        for kind in &file.enum_type {
            collect_enum(kind, package, &mut signatures);
        }
        for service in &file.service {
            for method in &service.method {
                signatures.insert(format!(
                    "{package}.{}.{}: {} {} -> {} {}",
                    service.name(),
                    method.name(),
                    method.input_type(),
                    method.client_streaming(),
                    method.output_type(),
                    method.server_streaming()
                ));
            }
        }
    }
    signatures
}

#[test]
fn released_definitions_are_unchanged() {
    // Concatenating encoded messages merges them.
    let new = FileDescriptorSet::decode(&*[FILE_DESCRIPTOR_SET, etcd::FILE_DESCRIPTOR_SET].concat());
    let new = signatures(&new.expect("the descriptors should be valid"));
    let mut releases = include_str!("../../../tests/releases.txt").lines();
    let latest = releases.rfind(|line| line.starts_with(char::is_numeric)).and_then(|line| line.split(' ').next());
    let root = format!("{RELEASED}/{}/proto", latest.expect("there should be a release"));
    let folders = ["mareedb/v1", "etcd"].map(|name| std::fs::read_dir(format!("{root}/{name}")));
    let entries = folders.into_iter().flat_map(|folder| folder.expect("the release's protos should be recorded"));
    let files = entries.map(|file| file.expect("the entry should be readable").path());
    let old = signatures(&protox::compile(files, [&root]).expect("the released protos should compile"));
    assert!(old.len() > 50, "{old:?}");
    let missing: Vec<&String> = old.difference(&new).collect();
    assert!(missing.is_empty(), "{missing:#?}");
}
