//! Converts a JSON request to the protobuf encoding. Fields may have their proto name or its camel case, and unknown
//! fields are ignored. Errors never quote a value, because it may be a password (SEC-13).

use super::numbers::{normalize, parse_whole};
use super::schema::SCHEMA;
use crate::etcd::nested_txn;
use crate::limits::decoding::check_json;
use base64::Engine;
use base64::engine::general_purpose::{STANDARD_NO_PAD, URL_SAFE_NO_PAD};
use prost::encoding;
use prost_types::FieldDescriptorProto;
use prost_types::field_descriptor_proto::{Label, Type};
use serde::Deserialize;
use serde_json::{Map, Value};

/// The maximum number of JSON values in a request, which bounds the memory of the parsed document.
const ELEMENTS_MAX: usize = 1 << 16;
/// The maximum nesting of objects and arrays, which bounds the recursion. A transaction has three levels.
const DEPTH_MAX: usize = 400;
const _: () = assert!(DEPTH_MAX > 3 * (nested_txn::DEPTH_MAX + 1), "too deep a transaction should get etcd's error");

/// Converts a request for `method`, or returns the reason why it is invalid.
pub(crate) fn parse_request(method: &str, json: &[u8]) -> Result<Vec<u8>, String> {
    check_json(json, ELEMENTS_MAX).map_err(|error| error.message)?;
    let encode = |object| encode_message(SCHEMA.methods[method].input_type(), &object);
    // Few clients write integers in another notation, so only they pay for a second pass.
    encode(parse(json)?).or_else(|_| encode(parse(&normalize(json))?))
}

fn parse(json: &[u8]) -> Result<Map<String, Value>, String> {
    if depth(json) > DEPTH_MAX {
        return Err(format!("objects and arrays are nested more than {DEPTH_MAX} deep"));
    }
    let mut parser = serde_json::Deserializer::from_slice(json);
    parser.disable_recursion_limit();
    Map::deserialize(&mut parser).and_then(|object| parser.end().map(|()| object)).map_err(|error| error.to_string())
}

/// Returns the deepest nesting of objects and arrays.
fn depth(json: &[u8]) -> usize {
    let (mut depth, mut deepest, mut in_string, mut bytes) = (0_usize, 0, false, json.iter());
    while let Some(byte) = bytes.next() {
        match byte {
            b'"' => in_string = !in_string,
            b'\\' => drop(bytes.next()),
            b'{' | b'[' if !in_string => (depth, deepest) = (depth + 1, deepest.max(depth + 1)),
            b'}' | b']' if !in_string => depth = depth.saturating_sub(1),
            _ => {}
        }
    }
    deepest
}

fn encode_message(type_name: &str, object: &Map<String, Value>) -> Result<Vec<u8>, String> {
    let mut out = Vec::new();
    for field in &SCHEMA.messages[type_name].field {
        match (object.get(field.json_name()).or_else(|| object.get(field.name())), field.label()) {
            (None | Some(Value::Null), _) => {}
            (Some(Value::Array(items)), Label::Repeated) => {
                items.iter().try_for_each(|item| encode_field(field, item, &mut out))?;
            }
            (Some(_), Label::Repeated) => return Err(format!("{} must be an array", field.name())),
            (Some(value), _) => encode_field(field, value, &mut out)?,
        }
    }
    Ok(out)
}

fn encode_field(field: &FieldDescriptorProto, value: &Value, out: &mut Vec<u8>) -> Result<(), String> {
    let (tag, text) = (field.number().cast_unsigned(), value.as_str());
    let must_be = |expected: &str| format!("{} must be {expected}", field.name());
    match field.r#type() {
        Type::Message => {
            let object = value.as_object().ok_or_else(|| must_be("an object"))?;
            encoding::bytes::encode(tag, &encode_message(field.type_name(), object)?, out);
        }
        Type::Bytes => {
            let bytes = text.and_then(decode_base64).ok_or_else(|| must_be("a base64 string"))?;
            encoding::bytes::encode(tag, &bytes, out);
        }
        Type::String => encoding::string::encode(tag, &text.ok_or_else(|| must_be("a string"))?.to_owned(), out),
        Type::Bool => encoding::bool::encode(tag, &value.as_bool().ok_or_else(|| must_be("true or false"))?, out),
        Type::Enum => {
            let variants = SCHEMA.enums[field.type_name()].iter();
            let named = variants.clone().find(|variant| Some(variant.name()) == text).map(|variant| variant.number());
            let number = named.or_else(|| value.as_i64()?.try_into().ok()).ok_or_else(|| {
                must_be(&format!("one of {}", variants.map(|variant| variant.name()).collect::<Vec<_>>().join(", ")))
            })?;
            encoding::int32::encode(tag, &number, out);
        }
        Type::Uint64 => {
            let number = value.as_u64().or_else(|| parse_whole(text?));
            encoding::uint64::encode(tag, &number.ok_or_else(|| must_be("an unsigned 64-bit integer"))?, out);
        }
        _ => {
            let number = value.as_i64().or_else(|| parse_whole(text?));
            encoding::int64::encode(tag, &number.ok_or_else(|| must_be("a 64-bit integer"))?, out);
        }
    }
    Ok(())
}

/// Decodes either alphabet, with or without padding. Line breaks are ignored, because many encoders insert them.
fn decode_base64(text: &str) -> Option<Vec<u8>> {
    let text: String = text.lines().collect();
    let text = text.trim_end_matches('=');
    STANDARD_NO_PAD.decode(text).or_else(|_| URL_SAFE_NO_PAD.decode(text)).ok()
}
