//! Compiles the protos without `protoc` and saves their descriptors for gRPC reflection.

use prost::Message;
use prost_types::FieldDescriptorProto;
use prost_types::field_descriptor_proto::{Label, Type};
use std::path::PathBuf;

/// Files whose messages also serve as JSON documents of the REST API.
const DOCUMENTS: [&str; 7] = [
    "mareedb/v1/partition.proto",
    "mareedb/v1/auth.proto",
    "mareedb/v1/security.proto",
    "mareedb/v1/bft.proto",
    "mareedb/v1/reason.proto",
    "mareedb/v1/console.proto",
    "mareedb/v1/trust.proto",
];
/// Documents that clients send. They reject unknown fields, because a misspelt field could silently fail to revoke a
/// permission.
const REQUESTS: [&str; 8] =
    ["AuthChange", "UserChange", "RoleChange", "TokenChange", "Rights", "Policy", "User", "Role"];
const SERDE: &str = "#[derive(serde::Serialize, serde::Deserialize)] #[serde(default)]";

/// Returns the `rest::fields` module that encodes `field` in JSON, or `None` if serde's default encoding applies.
fn serde_module(field: &FieldDescriptorProto) -> Option<&'static str> {
    let is_large = field.name().ends_with("revision") || field.name() == "log_index";
    match field.r#type() {
        Type::Bytes if field.label() == Label::Repeated => Some("base64_list"),
        Type::Bytes => Some("base64"),
        Type::Uint64 if is_large && field.proto3_optional() => Some("optional_decimal"),
        Type::Uint64 if is_large => Some("decimal"),
        _ => None,
    }
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let names = [
        "kv",
        "cluster",
        "node",
        "reason",
        "console",
        "vitals",
        "trust",
        "bft",
        "lease",
        "backup",
        "auth",
        "security",
        "partition",
    ];
    let files = names.map(|name| format!("mareedb/v1/{name}.proto"));
    println!("cargo:rerun-if-changed=proto");
    let descriptors = protox::compile(files, ["proto"])?;
    let out = PathBuf::from(std::env::var("OUT_DIR")?).join("mareedb_v1.bin");
    // tonic ignores its own option for this when it is given precompiled descriptors.
    std::fs::write(out, descriptors.encode_to_vec())?;
    let mut builder = tonic_prost_build::configure().bytes(".").skip_debug([".mareedb.v1.UserChange"]);
    for file in &descriptors.file {
        if !DOCUMENTS.contains(&file.name()) {
            continue;
        }
        for message in &file.message_type {
            let path = format!(".mareedb.v1.{}", message.name());
            for field in &message.field {
                if let Some(module) = serde_module(field) {
                    let with = format!(r#"#[serde(with = "crate::rest::fields::{module}")]"#);
                    builder = builder.field_attribute(format!("{path}.{}", field.name()), with);
                }
            }
            builder = builder.type_attribute(&path, SERDE);
            if REQUESTS.contains(&message.name()) {
                builder = builder.type_attribute(&path, "#[serde(deny_unknown_fields)]");
            }
        }
    }
    builder.compile_fds(descriptors)?;
    Ok(())
}
