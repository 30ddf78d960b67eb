//! An index of the descriptors of the etcd API, built on first use.

use crate::limits::decoding::FieldValue;
use prost::Message;
use prost_types::{
    DescriptorProto, EnumValueDescriptorProto, FieldDescriptorProto, FileDescriptorSet, MethodDescriptorProto,
};
use std::collections::{BTreeMap, HashMap};
use std::sync::LazyLock;

/// Methods by their gRPC path, and types by the qualified name with which descriptors refer to them.
#[derive(Default)]
pub(super) struct Schema {
    pub(super) methods: BTreeMap<String, MethodDescriptorProto>,
    pub(super) messages: HashMap<String, DescriptorProto>,
    pub(super) enums: HashMap<String, Vec<EnumValueDescriptorProto>>,
}

pub(super) static SCHEMA: LazyLock<Schema> = LazyLock::new(|| {
    let descriptors = FileDescriptorSet::decode(mareedb_api::etcd::FILE_DESCRIPTOR_SET);
    let mut schema = Schema::default();
    for file in descriptors.expect("the build encodes valid descriptors").file {
        let package = file.package();
        for service in &file.service {
            for method in &service.method {
                schema.methods.insert(format!("/{package}.{}/{}", service.name(), method.name()), method.clone());
            }
        }
        schema.enums.extend(file.enum_type.iter().map(|it| (format!(".{package}.{}", it.name()), it.value.clone())));
        for message in &file.message_type {
            let name = format!(".{package}.{}", message.name());
            schema.enums.extend(message.enum_type.iter().map(|it| (format!("{name}.{}", it.name()), it.value.clone())));
            schema.messages.insert(name, message.clone());
        }
    }
    schema
});

/// Returns the gRPC paths of all methods, in alphabetical order.
pub fn methods() -> impl Iterator<Item = &'static str> {
    SCHEMA.methods.keys().map(String::as_str)
}

/// Returns the kind of `method`, as the label `grpc_type` names it.
pub(crate) fn grpc_type(method: &str) -> &'static str {
    let method = &SCHEMA.methods[method];
    match (method.client_streaming(), method.server_streaming()) {
        (false, false) => "unary",
        (false, true) => "server_stream",
        (true, _) => "bidi_stream",
    }
}

/// The descriptor of a field.
pub(crate) type Field = &'static FieldDescriptorProto;

/// Returns the name of the type with which `method` responds.
pub(crate) fn response_type(method: &str) -> &'static str {
    SCHEMA.methods[method].output_type()
}

pub(crate) fn field(type_name: &str, number: u32) -> Option<Field> {
    SCHEMA.messages[type_name].field.iter().find(|field| field.number().cast_unsigned() == number)
}

/// Returns whether a value stands for a streamed list (see [`crate::service::etcd::Listed`]).
pub(crate) fn is_placeholder(field: Field, value: FieldValue<'_>) -> bool {
    matches!(value, FieldValue::Delimited([]))
        && matches!(field.name(), "kvs" | "prev_kv" | "prev_kvs" | "keys" | "leases")
}

#[cfg(test)]
mod tests {
    use super::*;
    use prost_types::field_descriptor_proto::{Label, Type};

    #[test]
    fn the_protos_use_only_types_that_are_converted() {
        for (name, message) in &SCHEMA.messages {
            for field in &message.field {
                // Lists of numbers are packed, and are therefore parsed but not printed.
                let may_be_number = field.label() != Label::Repeated || name.ends_with("Request");
                let is_converted = match field.r#type() {
                    Type::Message => SCHEMA.messages.contains_key(field.type_name()),
                    Type::Enum => may_be_number && SCHEMA.enums.contains_key(field.type_name()),
                    Type::Int64 | Type::Uint64 | Type::Bool => may_be_number,
                    Type::Uint32 => may_be_number && name.ends_with("Response"),
                    other => matches!(other, Type::Bytes | Type::String),
                };
                assert!(is_converted, "{name}.{}", field.name());
            }
        }
    }
}
