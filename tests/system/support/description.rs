//! Holds answers to `/openapi.json`.

use http::Method;
use mareedb_testbed::cluster::Node;
use mareedb_testbed::http::Response;
use serde_json::Value;

/// What the description of the API says.
pub struct Description(Value);

impl Description {
    pub async fn of(node: &Node) -> Description {
        Description(node.get_json("/openapi.json").await.expect("it is served"))
    }

    fn resolve<'a>(&'a self, part: &'a Value) -> &'a Value {
        let referred = part["$ref"].as_str().and_then(|path| path.strip_prefix('#'));
        referred.map_or(part, |path| self.0.pointer(path).expect(path))
    }

    /// Panics unless the path may answer so: with this status, code and document.
    pub fn check(&self, method: &Method, path: &str, response: &Response) {
        let operation = &self.0["paths"][path][method.as_str().to_lowercase()];
        let status = response.status.as_str();
        let described = self.resolve(&operation["responses"][status]);
        assert!(described.is_object(), "{method} {path}: {status} is not described");
        let body = response.json();
        if let Some(code) = body["code"].as_str() {
            let text = described["description"].as_str().expect("a description");
            assert!(text.contains(code), "{method} {path}: {code} is not in '{text}'");
        }
        let schema = &described["content"]["application/json"]["schema"];
        self.check_value(schema, &body, path);
    }

    /// Panics unless the value has exactly what its schema names.
    fn check_value(&self, schema: &Value, value: &Value, at: &str) {
        let schema = self.resolve(schema);
        // A document, or null.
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
            other => panic!("{at}: no type that this test knows: {other:?}"),
        };
        let is_right = match &schema["type"] {
            Value::Array(kinds) => kinds.iter().any(is),
            kind => is(kind),
        };
        assert!(is_right, "{at}: {value} is not as in {schema}");
        for name in schema["required"].as_array().into_iter().flatten() {
            let name = name.as_str().expect("a name");
            assert!(value.get(name).is_some(), "{at}: no {name} in {value}");
        }
        for (name, part) in value.as_object().into_iter().flatten() {
            let described = &schema["properties"][name];
            assert!(described.is_object(), "{at}: {name} is not described");
            self.check_value(described, part, &format!("{at}/{name}"));
        }
        for part in value.as_array().into_iter().flatten() {
            self.check_value(&schema["items"], part, at);
        }
    }
}
