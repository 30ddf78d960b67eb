//! Compiles the protos without `protoc` and saves their descriptors for gRPC reflection and JSON transcoding.

use prost::Message;
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{FieldDescriptorProto, FileDescriptorSet};
use std::error::Error;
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
const REQUESTS: [&str; 9] =
    ["AuthChange", "UserChange", "RoleChange", "TokenChange", "Rights", "Policy", "User", "Role", "EtcdAccounts"];
const SERDE: &str = "#[derive(serde::Serialize, serde::Deserialize, schemars::JsonSchema)] #[serde(default)]";

/// Returns the `rest::fields` module that encodes `field` in JSON and the type that has its schema, or `None` if
/// serde's default encoding applies.
fn json_encoding(field: &FieldDescriptorProto) -> Option<(&'static str, &'static str)> {
    let is_large = field.name().ends_with("revision") || field.name() == "log_index";
    match field.r#type() {
        Type::Bytes if field.label() == Label::Repeated => Some(("base64_list", "Vec<crate::rest::schema::Base64>")),
        Type::Bytes => Some(("base64", "crate::rest::schema::Base64")),
        Type::Uint64 if is_large && field.proto3_optional() => {
            Some(("optional_decimal", "crate::rest::schema::OptionalDecimal"))
        }
        Type::Uint64 if is_large => Some(("decimal", "crate::rest::Decimal")),
        _ => None,
    }
}

/// Parses the files `names` in `folder`, and saves their descriptors in a file that is named after the folder.
fn parse(folder: &str, names: &[&str]) -> Result<FileDescriptorSet, Box<dyn Error>> {
    let descriptors = protox::compile(names.iter().map(|name| format!("{folder}/{name}.proto")), ["proto"])?;
    let out = PathBuf::from(std::env::var("OUT_DIR")?).join(format!("{}.bin", folder.replace('/', "_")));
    // tonic ignores its own option for this when it is given precompiled descriptors.
    std::fs::write(out, descriptors.encode_to_vec())?;
    Ok(descriptors)
}

fn compile_native() -> Result<(), Box<dyn Error>> {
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
    let descriptors = parse("mareedb/v1", &names)?;
    let mut builder = tonic_prost_build::configure().bytes(".").skip_debug([".mareedb.v1.UserChange"]);
    for file in &descriptors.file {
        if !DOCUMENTS.contains(&file.name()) {
            continue;
        }
        for message in &file.message_type {
            let path = format!(".mareedb.v1.{}", message.name());
            for field in &message.field {
                if let Some((module, schema)) = json_encoding(field) {
                    let with =
                        format!(r#"#[serde(with = "crate::rest::fields::{module}")] #[schemars(with = "{schema}")]"#);
                    builder = builder.field_attribute(format!("{path}.{}", field.name()), with);
                }
            }
            builder = builder.type_attribute(&path, SERDE);
            if REQUESTS.contains(&message.name()) {
                builder = builder.type_attribute(&path, "#[serde(deny_unknown_fields)]");
            }
        }
    }
    // The JSON of a cluster that does not use the etcd API has none of these fields.
    for field in [".mareedb.v1.Rights.etcd_read", ".mareedb.v1.Rights.etcd_write", ".mareedb.v1.Rights.etcd_ranges"] {
        builder = builder.field_attribute(field, r#"#[serde(skip_serializing_if = "Vec::is_empty")]"#);
    }
    for field in [".mareedb.v1.Policy.etcd", ".mareedb.v1.Policy.local"] {
        builder = builder.field_attribute(field, r#"#[serde(skip_serializing_if = "Option::is_none")]"#);
    }
    // Over REST, the timeout is a query parameter.
    builder = builder.field_attribute(".mareedb.v1.AuthChange.timeout_ms", "#[schemars(skip)]");
    // Documents in `rest` that are `Eq` contain these messages. prost omits `Eq` if a message has a list of messages.
    for message in ["Reason", "Security", "BftStatus"] {
        builder = builder.type_attribute(format!(".mareedb.v1.{message}"), "#[derive(Eq)]");
    }
    builder.compile_fds(descriptors)?;
    Ok(())
}

fn compile_etcd() -> Result<(), Box<dyn Error>> {
    let descriptors = parse("etcd", &["kv", "watch", "lease", "cluster", "auth", "lock", "election"])?;
    let with_secrets =
        ["AuthenticateRequest", "AuthenticateResponse", "AuthUserAddRequest", "AuthUserChangePasswordRequest"]
            .map(|name| format!(".etcdserverpb.{name}"));
    // gatewayd serves these calls without tonic.
    tonic_prost_build::configure().build_server(false).bytes(".").skip_debug(with_secrets).compile_fds(descriptors)?;
    Ok(())
}

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=proto");
    compile_native()?;
    compile_etcd()
}
