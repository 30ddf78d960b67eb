//! Checks compatibility with clients built from the protos of earlier releases. Every name, number and type of a
//! release must be unchanged.

use mareedb_api::FILE_DESCRIPTOR_SET;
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
    for file in files.file.iter().filter(|file| file.package() == "mareedb.v1") {
        for message in &file.message_type {
            collect_message(message, "", &mut signatures);
        }
        for kind in &file.enum_type {
            collect_enum(kind, "", &mut signatures);
        }
        for service in &file.service {
            for method in &service.method {
                signatures.insert(format!(
                    "{}.{}: {} -> {} {}",
                    service.name(),
                    method.name(),
                    method.input_type(),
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
    for release in ["0.1.0", "0.2.0"] {
        let root = format!("{RELEASED}/{release}/proto");
        let files = std::fs::read_dir(format!("{root}/mareedb/v1")).expect("the released protos should exist");
        let files = files.flatten().map(|file| format!("mareedb/v1/{}", file.file_name().display()));
        let old = protox::compile(files, [root]).expect("the released protos should compile");
        let new = FileDescriptorSet::decode(FILE_DESCRIPTOR_SET).expect("descriptors");
        let (old, new) = (signatures(&old), signatures(&new));
        assert!(old.len() > 50, "{old:?}");
        let missing: Vec<&String> = old.difference(&new).collect();
        assert!(missing.is_empty(), "{release}: {missing:#?}");
    }
}
