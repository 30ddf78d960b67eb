//! Checks compatibility with clients built from the protos of release 0.1.0. Every name, number and type of that
//! release must be unchanged.

use mareedb_api::FILE_DESCRIPTOR_SET;
use prost::Message;
use prost_types::{DescriptorProto, EnumDescriptorProto, FileDescriptorSet};
use std::collections::BTreeSet;

const RELEASED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/system/upgrade/0.1.0/proto");

fn of_message(message: &DescriptorProto, at: &str, facts: &mut BTreeSet<String>) {
    let at = format!("{at}.{}", message.name());
    for field in &message.field {
        let group = field.oneof_index.map(|_| field.proto3_optional());
        facts.insert(format!(
            "{at}: {} {} = {:?} {:?} {} {group:?}",
            field.name(),
            field.number(),
            field.r#type(),
            field.label(),
            field.type_name()
        ));
    }
    for inner in &message.nested_type {
        of_message(inner, &at, facts);
    }
    for inner in &message.enum_type {
        of_enum(inner, &at, facts);
    }
}

fn of_enum(kind: &EnumDescriptorProto, at: &str, facts: &mut BTreeSet<String>) {
    for value in &kind.value {
        let name = format!("{at}.{}: {} = {}", kind.name(), value.name(), value.number());
        facts.insert(name);
    }
}

/// Returns the signature of every field, enum value and method that a client can depend on.
fn facts(files: &FileDescriptorSet) -> BTreeSet<String> {
    let mut facts = BTreeSet::new();
    for file in files.file.iter().filter(|file| file.package() == "mareedb.v1") {
        for message in &file.message_type {
            of_message(message, "", &mut facts);
        }
        for kind in &file.enum_type {
            of_enum(kind, "", &mut facts);
        }
        for service in &file.service {
            for method in &service.method {
                facts.insert(format!(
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
    facts
}

#[test]
fn all_that_old_programs_know_is_as_it_was() {
    let files = ["kv", "cluster", "node"].map(|name| format!("mareedb/v1/{name}.proto"));
    let old = protox::compile(files, [RELEASED]).expect("the released protos should compile");
    let new = FileDescriptorSet::decode(FILE_DESCRIPTOR_SET).expect("descriptors");
    let (old, new) = (facts(&old), facts(&new));
    assert!(old.len() > 50, "{old:?}");
    let missing: Vec<&String> = old.difference(&new).collect();
    assert!(missing.is_empty(), "{missing:#?}");
}
