//! JSON schemas for the fields whose Rust type does not determine their JSON form. A field selects one with
//! `#[schemars(with = "..")]`. An `Option` that is omitted rather than null names its inner type in the same way.

use super::{Compare, CompareOp, Decimal};
use crate::ErrorCode;
use schemars::{JsonSchema, SchemaGenerator};
use serde_json::{Value, json};

/// Implements [`JsonSchema`] with a JSON literal. The schema is either `named` or `inline`.
macro_rules! json_schema {
    (named $($rest:tt)*) => { $crate::rest::schema::json_schema!(true, $($rest)*); };
    (inline $($rest:tt)*) => { $crate::rest::schema::json_schema!(false, $($rest)*); };
    ($is_named:literal, $name:ident, $generator:pat => $schema:tt) => {
        impl schemars::JsonSchema for $name {
            fn inline_schema() -> bool {
                !$is_named
            }

            fn schema_name() -> std::borrow::Cow<'static, str> {
                stringify!($name).into()
            }

            fn json_schema($generator: &mut schemars::SchemaGenerator) -> schemars::Schema {
                schemars::json_schema!($schema)
            }
        }
    };
}
pub(crate) use json_schema;

fn reference<T: JsonSchema>(generator: &mut SchemaGenerator) -> Value {
    generator.subschema_for::<T>().to_value()
}

const DIGITS: &str = "^[0-9]+$";

json_schema!(named Decimal, _ => {
    "description": "An unsigned 64-bit integer as a decimal string, because many JSON parsers lose precision above \
                    2^53.",
    "type": "string",
    "pattern": DIGITS,
});

pub(crate) enum OptionalDecimal {}
json_schema!(inline OptionalDecimal, _ => { "type": ["string", "null"], "pattern": DIGITS });

pub(crate) enum Revision {}
json_schema!(named Revision, _ => {
    "description": "A revision as a decimal string. Later writes have larger revisions, but revisions are not \
                    consecutive.",
    "type": "string",
    "pattern": DIGITS,
    "examples": ["470707320420564992"],
});

pub(crate) enum Integer {}
json_schema!(named Integer, generator => {
    "description": "An unsigned 64-bit integer, as a number or a decimal string.",
    "oneOf": [{ "type": "integer", "minimum": 0 }, reference::<Decimal>(generator)],
});

pub(crate) enum Bytes {}
json_schema!(named Bytes, _ => {
    "description": "A byte string in standard base64, or in plain text with encoding=utf8. Padding is included in \
                    responses and optional in requests.",
    "type": "string",
});

pub(crate) enum Base64 {}
json_schema!(inline Base64, _ => { "type": "string", "contentEncoding": "base64" });

pub(crate) enum Flag {}
json_schema!(inline Flag, _ => { "type": "boolean", "default": false });

pub(crate) enum SchemaVersion {}
json_schema!(inline SchemaVersion, _ => { "type": "integer", "const": crate::SCHEMA_VERSION });

json_schema!(inline ErrorCode, _ => { "type": "string", "examples": ErrorCode::ALL.map(ErrorCode::as_str) });

// The type of `value` depends on `target`, which a derived schema cannot express.
json_schema!(named Compare, generator => {
    "description": "Compares the state of key with value, using op. An absent key has a version and revisions of 0, \
                    and any comparison of its value is false.",
    "oneOf": [
        comparison::<Bytes>(generator, json!({ "const": "value" })),
        comparison::<Integer>(generator, json!({ "enum": ["version", "create_revision", "mod_revision"] })),
    ],
});

fn comparison<V: JsonSchema>(generator: &mut SchemaGenerator, target: Value) -> Value {
    let or_absent = "The comparison also holds if the key is absent.";
    json!({
        "type": "object",
        "required": ["key", "target", "op", "value"],
        "additionalProperties": false,
        "properties": {
            "key": reference::<Bytes>(generator),
            "target": target,
            "op": reference::<CompareOp>(generator),
            "value": reference::<V>(generator),
            "or_absent": { "description": or_absent, "type": "boolean", "default": false },
        },
    })
}
