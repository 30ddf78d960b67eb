//! Converts a response from the protobuf encoding to JSON in one pass. This relies on how prost encodes a message: it
//! omits default values, as the JSON form must, and it writes the items of a list consecutively.

use super::schema::{Field, SCHEMA, is_placeholder, response_type};
use crate::limits::decoding::{FieldValue, fields};
use base64::display::Base64Display;
use base64::engine::general_purpose::STANDARD;
use prost_types::field_descriptor_proto::{Label, Type};
use std::io::{self, Write};

/// The offsets in the output at which streamed lists belong, and their fields.
type Gaps = Vec<(usize, Field)>;

/// Appends the JSON form of a response of `method` to `out`, without its placeholders.
pub(crate) fn print_response(method: &str, message: &[u8], out: &mut Vec<u8>) -> Gaps {
    let mut gaps = Gaps::new();
    out.reserve(message.len() / 2 * 3);
    print_message(response_type(method), message, out, &mut gaps).expect("writing to memory does not fail");
    gaps
}

/// Appends encoded values of `field`, separated by commas.
pub(crate) fn print_elements(field: Field, encoded: &[u8], out: &mut Vec<u8>) {
    out.reserve(encoded.len() / 2 * 3);
    for (index, (_, value)) in fields(encoded).enumerate() {
        out.extend((index > 0).then_some(b','));
        print_value(field, value, out, &mut Gaps::new()).expect("writing to memory does not fail");
    }
}

fn print_message(type_name: &str, message: &[u8], out: &mut Vec<u8>, gaps: &mut Gaps) -> io::Result<()> {
    let declared = &SCHEMA.messages[type_name].field;
    let (mut values, mut separator) = (fields(message).peekable(), "");
    out.push(b'{');
    while let Some((number, value)) = values.next() {
        let Some(field) = declared.iter().find(|field| field.number().cast_unsigned() == number) else { continue };
        write!(out, "{separator}\"{}\":", field.name())?;
        separator = ",";
        if field.label() != Label::Repeated {
            print_value(field, value, out, gaps)?;
            continue;
        }
        out.push(b'[');
        print_value(field, value, out, gaps)?;
        while let Some((_, item)) = values.next_if(|(next, _)| *next == number) {
            out.push(b',');
            print_value(field, item, out, gaps)?;
        }
        out.push(b']');
    }
    out.push(b'}');
    Ok(())
}

fn print_value(field: Field, value: FieldValue<'_>, out: &mut Vec<u8>, gaps: &mut Gaps) -> io::Result<()> {
    if is_placeholder(field, value) {
        gaps.push((out.len(), field));
        return Ok(());
    }
    match (value, field.r#type()) {
        (FieldValue::Delimited(message), Type::Message) => print_message(field.type_name(), message, out, gaps),
        (FieldValue::Delimited(text), Type::String) => Ok(serde_json::to_writer(out, &String::from_utf8_lossy(text))?),
        (FieldValue::Delimited(bytes), _) => write!(out, "\"{}\"", Base64Display::new(bytes, &STANDARD)),
        (FieldValue::Varint(number), Type::Bool) => write!(out, "{}", number != 0),
        (FieldValue::Varint(number), Type::Enum) => {
            let number = number.cast_signed();
            match SCHEMA.enums[field.type_name()].iter().find(|variant| i64::from(variant.number()) == number) {
                Some(variant) => write!(out, "\"{}\"", variant.name()),
                None => write!(out, "{number}"),
            }
        }
        (FieldValue::Varint(number), Type::Uint32) => write!(out, "{number}"),
        (FieldValue::Varint(number), Type::Uint64) => write!(out, "\"{number}\""),
        (FieldValue::Varint(number), _) => write!(out, "\"{}\"", number.cast_signed()),
    }
}
