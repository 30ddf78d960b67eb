//! Converts a JSON request to the protobuf encoding. Fields may have their proto name or its camel case, and unknown
//! fields are ignored. Errors never quote a value, because it may be a password (SEC-13).

use super::numbers::{normalize, parse_whole};
use super::schema::{Field, SCHEMA};
use crate::etcd::decoder::TXN;
use crate::etcd::nested_txn;
use crate::limits::decoding::check_json;
use base64::Engine;
use base64::engine::general_purpose::{STANDARD_NO_PAD, URL_SAFE_NO_PAD};
use prost::encoding;
use prost_types::FieldDescriptorProto;
use prost_types::field_descriptor_proto::{Label, Type};
use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::Value;
use std::fmt;

/// The maximum number of JSON values in a request other than a transaction, whose decoder has its own limit.
const ELEMENTS_MAX: usize = 1 << 16;
/// The maximum nesting of objects and arrays, which bounds the recursion. A transaction has three levels.
const DEPTH_MAX: usize = 400;
const _: () = assert!(DEPTH_MAX > 3 * (nested_txn::DEPTH_MAX + 1), "too deep a transaction should get etcd's error");

/// Converts a request for `method`, or returns the reason why it is invalid.
pub(crate) fn parse_request(method: &str, json: &[u8]) -> Result<Vec<u8>, String> {
    if method != TXN {
        check_json(json, ELEMENTS_MAX).map_err(|error| error.message)?;
    }
    if depth(json) > DEPTH_MAX {
        return Err(format!("objects and arrays are nested more than {DEPTH_MAX} deep"));
    }
    let type_name = SCHEMA.methods[method].input_type();
    let converted = match convert(type_name, json) {
        // Few clients write integers in another notation, so only they pay for a second pass.
        Err(error) if error.is_data() => convert(type_name, &normalize(json)),
        converted => converted,
    };
    converted.map_err(|error| {
        let text = error.to_string();
        // An invalid value is identified by its field, because the second pass has moved it.
        text.rsplit_once(" at line ").filter(|_| error.is_data()).map_or(&text[..], |(reason, _)| reason).to_owned()
    })
}

/// Converts a document while it is parsed. As a tree, a wide transaction would take fifty times its size.
fn convert(type_name: &'static str, json: &[u8]) -> Result<Vec<u8>, serde_json::Error> {
    let mut parser = serde_json::Deserializer::from_slice(json);
    parser.disable_recursion_limit();
    let message = parser.deserialize_map(Request(type_name))?;
    parser.end().map(|()| message)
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

/// Encodes the fields of an object in the order of their declaration. Of a field that occurs twice, the last counts.
fn encode_message<'de, A: MapAccess<'de>>(type_name: &str, mut object: A) -> Result<Vec<u8>, A::Error> {
    let fields = &SCHEMA.messages[type_name].field;
    let mut encoded = vec![Vec::<u8>::new(); fields.len()];
    while let Some(name) = object.next_key::<String>()? {
        let Some(at) = fields.iter().position(|field| field.json_name() == name || field.name() == name) else {
            object.next_value::<IgnoredAny>()?;
            continue;
        };
        encoded[at].clear();
        object.next_value_seed(FieldEncoder { field: &fields[at], is_item: false, out: &mut encoded[at] })?;
    }
    Ok(encoded.concat())
}

/// Encodes the outermost object as a message of this type.
struct Request(&'static str);

impl<'de> Visitor<'de> for Request {
    type Value = Vec<u8>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, object: A) -> Result<Vec<u8>, A::Error> {
        encode_message(self.0, object)
    }
}

/// Appends the value of a field, or one item of its list.
struct FieldEncoder<'a> {
    field: Field,
    is_item: bool,
    out: &'a mut Vec<u8>,
}

impl FieldEncoder<'_> {
    fn expects_list(&self) -> bool {
        self.field.label() == Label::Repeated && !self.is_item
    }

    /// Encodes a value that has no parts. No field accepts `Null`, so that yields the error for a wrong type.
    fn scalar<E: Error>(self, value: Value) -> Result<(), E> {
        if self.expects_list() {
            return Err(E::custom(format!("{} must be an array", self.field.name())));
        }
        encode_scalar(self.field, &value, self.out).map_err(E::custom)
    }
}

impl<'de> DeserializeSeed<'de> for FieldEncoder<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for FieldEncoder<'_> {
    type Value = ();

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("any value")
    }

    fn visit_unit<E: Error>(self) -> Result<(), E> {
        if self.is_item { self.scalar(Value::Null) } else { Ok(()) }
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<(), E> {
        self.scalar(value.into())
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<(), E> {
        self.scalar(value.into())
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<(), E> {
        self.scalar(value.into())
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<(), E> {
        self.scalar(value.into())
    }

    fn visit_str<E: Error>(self, value: &str) -> Result<(), E> {
        self.scalar(value.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        if !self.expects_list() {
            return self.scalar(Value::Null);
        }
        let FieldEncoder { field, out, .. } = self;
        while items.next_element_seed(FieldEncoder { field, is_item: true, out: &mut *out })?.is_some() {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, object: A) -> Result<(), A::Error> {
        if self.expects_list() || self.field.r#type() != Type::Message {
            return self.scalar(Value::Null);
        }
        let message = encode_message(self.field.type_name(), object)?;
        encoding::bytes::encode(self.field.number().cast_unsigned(), &message, self.out);
        Ok(())
    }
}

fn encode_scalar(field: &FieldDescriptorProto, value: &Value, out: &mut Vec<u8>) -> Result<(), String> {
    let (tag, text) = (field.number().cast_unsigned(), value.as_str());
    let must_be = |expected: &str| format!("{} must be {expected}", field.name());
    match field.r#type() {
        Type::Message => return Err(must_be("an object")),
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
