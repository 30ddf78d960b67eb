//! Validates responses against `/openapi.json`.

use http::Method;
use mareedb_testbed::cluster::Node;
use mareedb_testbed::http::Response;
use serde_json::Value;

/// A node's OpenAPI document.
pub struct ApiSpec(Value);

impl ApiSpec {
    pub async fn fetch(node: &Node) -> ApiSpec {
        ApiSpec(node.get_json("/openapi.json").await.expect("the node should serve the OpenAPI document"))
    }

    fn resolve<'a>(&'a self, part: &'a Value) -> &'a Value {
        let reference = part["$ref"].as_str().and_then(|path| path.strip_prefix('#'));
        reference.map_or(part, |path| self.0.pointer(path).expect(path))
    }

    /// Asserts that the response's status, error code and body are documented for this method and path.
    pub fn check(&self, method: &Method, path: &str, response: &Response) {
        let operation = &self.0["paths"][path][method.as_str().to_lowercase()];
        let status = response.status.as_str();
        let documented = self.resolve(&operation["responses"][status]);
        assert!(documented.is_object(), "{method} {path}: status {status} is not documented");
        let body = response.json();
        if let Some(code) = body["code"].as_str() {
            let text = documented["description"].as_str().expect("the response should have a description");
            assert!(text.contains(code), "{method} {path}: {code} is not in '{text}'");
        }
        let schema = &documented["content"]["application/json"]["schema"];
        self.check_value(schema, &body, path);
    }

    /// Asserts that a value matches its schema: it has the correct type, all required fields and no undocumented ones.
    fn check_value(&self, schema: &Value, value: &Value, location: &str) {
        let schema = self.resolve(schema);
        // The schema describes a nullable object.
        if let Some([document, null]) = schema["oneOf"].as_array().map(Vec::as_slice) {
            return self.check_value(if value.is_null() { null } else { document }, value, location);
        }
        let has_type = |kind: &Value| match kind.as_str() {
            Some("object") => value.is_object(),
            Some("array") => value.is_array(),
            Some("string") => value.is_string(),
            Some("integer") => value.is_u64(),
            Some("boolean") => value.is_boolean(),
            Some("null") => value.is_null(),
            other => panic!("{location}: unsupported schema type: {other:?}"),
        };
        let type_matches = match &schema["type"] {
            Value::Array(kinds) => kinds.iter().any(has_type),
            kind => has_type(kind),
        };
        assert!(type_matches, "{location}: {value} does not match {schema}");
        for name in schema["required"].as_array().into_iter().flatten() {
            let name = name.as_str().expect("the field name should be a string");
            assert!(value.get(name).is_some(), "{location}: required field {name} is missing from {value}");
        }
        for (name, part) in value.as_object().into_iter().flatten() {
            let documented = &schema["properties"][name];
            assert!(documented.is_object(), "{location}: field {name} is not documented");
            self.check_value(documented, part, &format!("{location}/{name}"));
        }
        for part in value.as_array().into_iter().flatten() {
            self.check_value(&schema["items"], part, location);
        }
    }
}
