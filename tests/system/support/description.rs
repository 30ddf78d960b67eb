//! Validates responses against `/openapi.json`.

use http::Method;
use mareedb_testbed::cluster::Node;
use mareedb_testbed::http::Response;
use serde_json::Value;

/// A node's OpenAPI document.
pub struct Description(Value);

impl Description {
    pub async fn of(node: &Node) -> Description {
        Description(node.get_json("/openapi.json").await.expect("the node should serve the OpenAPI document"))
    }

    fn resolve<'a>(&'a self, part: &'a Value) -> &'a Value {
        let referred = part["$ref"].as_str().and_then(|path| path.strip_prefix('#'));
        referred.map_or(part, |path| self.0.pointer(path).expect(path))
    }

    /// Asserts that the response's status, error code and body are documented for this method and path.
    pub fn check(&self, method: &Method, path: &str, response: &Response) {
        let operation = &self.0["paths"][path][method.as_str().to_lowercase()];
        let status = response.status.as_str();
        let described = self.resolve(&operation["responses"][status]);
        assert!(described.is_object(), "{method} {path}: status {status} is not documented");
        let body = response.json();
        if let Some(code) = body["code"].as_str() {
            let text = described["description"].as_str().expect("the response should have a description");
            assert!(text.contains(code), "{method} {path}: {code} is not in '{text}'");
        }
        let schema = &described["content"]["application/json"]["schema"];
        self.check_value(schema, &body, path);
    }

    /// Asserts that a value matches its schema: it has the correct type, all required fields and no undocumented ones.
    fn check_value(&self, schema: &Value, value: &Value, at: &str) {
        let schema = self.resolve(schema);
        // The schema describes a nullable object.
        if let Some([document, null]) = schema["oneOf"].as_array().map(Vec::as_slice) {
            return self.check_value(if value.is_null() { null } else { document }, value, at);
        }
        let is = |kind: &Value| match kind.as_str() {
            Some("object") => value.is_object(),
            Some("array") => value.is_array(),
            Some("string") => value.is_string(),
            Some("integer") => value.is_u64(),
            Some("boolean") => value.is_boolean(),
            Some("null") => value.is_null(),
            other => panic!("{at}: unsupported schema type: {other:?}"),
        };
        let is_right = match &schema["type"] {
            Value::Array(kinds) => kinds.iter().any(is),
            kind => is(kind),
        };
        assert!(is_right, "{at}: {value} does not match {schema}");
        for name in schema["required"].as_array().into_iter().flatten() {
            let name = name.as_str().expect("the field name should be a string");
            assert!(value.get(name).is_some(), "{at}: required field {name} is missing from {value}");
        }
        for (name, part) in value.as_object().into_iter().flatten() {
            let described = &schema["properties"][name];
            assert!(described.is_object(), "{at}: field {name} is not documented");
            self.check_value(described, part, &format!("{at}/{name}"));
        }
        for part in value.as_array().into_iter().flatten() {
            self.check_value(&schema["items"], part, at);
        }
    }
}
