//! The schemas of the OpenAPI document. schemars derives those of the documents from their types.

use mareedb_api::rest::{Changes, Order};
use schemars::generate::SchemaSettings;
use schemars::{JsonSchema, SchemaGenerator};
use serde_json::{Map, Value, json};

const PATH: &str = "#/components/schemas/";
/// Released documents make these types nullable with `anyOf`, and all others with `oneOf`. Both mean the same here, but
/// client generators treat them differently.
const NULLABLE_BY_ANY_OF: [&str; 9] =
    ["DiskRoom", "Failures", "Feature", "Load", "LoadCurve", "Partitions", "SlowRequests", "Spare", "WritePath"];

/// Returns a schema, and registers the types that it refers to. It runs only when the document is first requested.
pub(crate) type Schema = fn(&mut SchemaGenerator) -> Value;

pub(crate) const STRING: Schema = |_| json!({ "type": "string" });
pub(crate) const STRINGS: Schema = |_| json!({ "type": "array", "items": { "type": "string" } });
pub(crate) const NON_EMPTY: Schema = |_| json!({ "type": "string", "minLength": 1 });
pub(crate) const BINARY: Schema = |_| json!({ "type": "string", "format": "binary" });
pub(crate) const BOOLEAN: Schema = |_| json!({ "type": "boolean" });
pub(crate) const FLAG: Schema = |_| json!({ "enum": ["true", "false", "1", "0", ""], "default": "false" });
pub(crate) const INTEGER: Schema = |_| json!({ "type": "integer" });
pub(crate) const UNSIGNED: Schema = |_| json!({ "type": "integer", "minimum": 0 });
pub(crate) const ZERO_BY_DEFAULT: Schema = |_| json!({ "type": "integer", "minimum": 0, "default": 0 });
pub(crate) const POSITIVE: Schema = |_| json!({ "type": "integer", "minimum": 1 });
pub(crate) const POSITIVE_DECIMAL: Schema = |_| json!({ "type": "string", "pattern": "^0*[1-9][0-9]*$" });
pub(crate) const TTL: Schema = |_| json!({ "type": "integer", "minimum": 100, "maximum": 315_360_000_000_u64 });
pub(crate) const REVISION: Schema = |_| named("Revision");

/// Refers to a schema that has no public type.
pub(crate) fn named(name: &str) -> Value {
    json!({ "$ref": format!("{PATH}{name}") })
}

pub(crate) fn of<T: JsonSchema>(generator: &mut SchemaGenerator) -> Value {
    json!(generator.subschema_for::<T>())
}

/// Describes a response that is one of two documents. It also lists their fields, for clients that ignore `anyOf`.
pub(crate) fn either<A: JsonSchema, B: JsonSchema>(generator: &mut SchemaGenerator) -> Value {
    let mut properties = Map::new();
    for schema in [B::json_schema(generator), A::json_schema(generator)] {
        let mut schema = json!(schema);
        adapt(&mut schema);
        properties.append(schema["properties"].as_object_mut().expect("a document has fields"));
    }
    json!({ "type": "object", "anyOf": [of::<A>(generator), of::<B>(generator)], "properties": properties })
}

/// Describes an object that may have only the given properties.
pub(crate) fn object(properties: Value) -> Value {
    json!({ "type": "object", "additionalProperties": false, "properties": properties })
}

pub(super) fn generator() -> SchemaGenerator {
    SchemaSettings::draft2019_09().with(|settings| settings.definitions_path = PATH.into()).into_generator()
}

/// Returns the schemas of all types that the routes have registered.
pub(super) fn components(mut generator: SchemaGenerator) -> Value {
    // OpenAPI cannot refer to the type of a server-sent event.
    of::<Changes>(&mut generator);
    let mut all = json!(generator.take_definitions(false));
    adapt(&mut all);
    all["Empty"] = json!({ "description": "An empty response.", "type": "object" });
    // schemars has no attributes for the following keywords.
    all["Order"]["default"] = json!(Order::default());
    all["Txn"]["minProperties"] = json!(1);
    for range in ["KeyRange", "RangeOp"] {
        all[range]["not"] =
            json!({ "anyOf": [{ "required": ["prefix", "start"] }, { "required": ["prefix", "end"] }] });
    }
    all["LocalReplica"]["properties"]["role"]["examples"] = json!(["leader", "follower", "candidate", "learner"]);
    all["Disk"]["properties"]["io"]["examples"] = json!(["io_uring", "threads"]);
    for field in ["create_revision", "mod_revision"] {
        all["Attestation"]["properties"][field]["examples"] = all["Revision"]["examples"].clone();
    }
    // A token is also part of a request, which imports a policy.
    all["Token"]["required"] = json!([]);
    all
}

/// Rewrites all schemas within `value` in the form that the released documents use.
fn adapt(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(adapt),
        Value::Object(schema) => {
            schema.values_mut().for_each(adapt);
            unwrap_description(schema);
            adapt_integer(schema);
            adapt_nullable(schema);
            flatten_enum(schema);
            // Only requests reject unknown fields.
            if schema.contains_key("additionalProperties") {
                omit_null_in_request(schema);
            } else {
                require_response_fields(schema);
            }
        }
        _ => {}
    }
}

/// schemars keeps the line breaks of a comment.
fn unwrap_description(schema: &mut Map<String, Value>) {
    if let Some(Value::String(text)) = schema.get_mut("description") {
        *text = Vec::from_iter(text.split("\n\n").map(|paragraph| paragraph.replace('\n', " "))).join("\n\n");
    }
}

/// OpenAPI has no unsigned formats.
fn adapt_integer(schema: &mut Map<String, Value>) {
    if let Some(format) = schema.get_mut("format").filter(|format| *format == "uint32" || *format == "uint64") {
        *format = json!("int64");
    }
}

fn adapt_nullable(schema: &mut Map<String, Value>) {
    if let Some(cases) = schema.remove("anyOf") {
        let keyword = if NULLABLE_BY_ANY_OF.iter().any(|name| cases[0] == named(name)) { "anyOf" } else { "oneOf" };
        schema.insert(keyword.into(), cases);
    }
}

/// schemars makes a separate alternative of each documented variant.
fn flatten_enum(schema: &mut Map<String, Value>) {
    let Some(Value::Array(cases)) = schema.get("oneOf") else { return };
    if let Some(values) = cases.iter().map(|case| case.get("const").cloned()).collect::<Option<Value>>() {
        schema.remove("oneOf");
        schema.extend([("type".into(), json!("string")), ("enum".into(), values)]);
    }
}

/// A client omits an optional scalar instead of sending null.
fn omit_null_in_request(schema: &mut Map<String, Value>) {
    let Some(Value::Object(fields)) = schema.get_mut("properties") else { return };
    for field in fields.values_mut().filter(|field| field["type"][1] == "null") {
        *field = json!({ "type": field["type"][0], "description": field["description"] });
    }
}

/// schemars describes what a reader accepts, but a node always writes the fields that are nullable or have a default.
fn require_response_fields(schema: &mut Map<String, Value>) {
    let mut required = schema.get("required").and_then(Value::as_array).cloned().unwrap_or_default();
    // Some client generators order the parameters of a constructor by this list.
    required.sort_by(|one, other| one.as_str().cmp(&other.as_str()));
    let Some(Value::Object(fields)) = schema.get_mut("properties") else { return };
    for (name, field) in fields {
        let has_default = field.as_object_mut().and_then(|field| field.remove("default")).is_some();
        if has_default || field["type"][1] == "null" || field["oneOf"][1]["type"] == "null" {
            required.push(json!(name));
        }
    }
    schema.insert("required".into(), required.into());
}
