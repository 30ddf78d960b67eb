//! Generates the OpenAPI document from the [route table](super::routes).

pub(super) mod schemas;

use super::route::{Docs, JSON, Message, Parameter, Status, document, header};
use super::routes::{self, common};
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use mareedb_api::rest::ErrorBody;
use schemars::SchemaGenerator;
use serde_json::{Value, json};
use std::sync::LazyLock;

const DESCRIPTION: &str = "A strongly consistent, replicated key-value database. Any node can serve any request. Paths \
    under /v1 reject unknown and duplicate query parameters; only the ranges of a watch may be repeated. Responses may \
    gain fields, but existing fields are never renamed or removed. Every path that supports GET also supports HEAD. If \
    authentication is enabled, any path except the health checks may return 401 UNAUTHENTICATED or 403 \
    PERMISSION_DENIED.";
const OTHER_ERRORS: &str = "Any other error, such as 404 for an unknown path, 405 for an unsupported method, or an \
    error added in a later version.";
const RETRY_AFTER: Parameter =
    header("Retry-After", schemas::INTEGER, "Number of seconds to wait before retrying.").example("1");

/// Serves the document. It is generated on first use, so that it does not delay a restart.
pub(super) async fn serve() -> Response {
    static TEXT: LazyLock<String> = LazyLock::new(|| format!("{}\n", generate()));
    ([(CONTENT_TYPE, JSON)], TEXT.as_str()).into_response()
}

fn generate() -> Value {
    let (mut generator, mut paths, mut tags) = (schemas::generator(), json!({}), Vec::new());
    for (tag, description, routes) in routes::by_tag() {
        tags.push(json!({ "name": tag, "description": description }));
        for route in routes.into_iter().filter(|route| route.docs.id.is_some()) {
            let path = &mut paths[route.docs.path.unwrap_or(route.path).replace('*', "")];
            let in_path = route.docs.parameters.iter().filter(|it| it.location == "path");
            path["parameters"] = in_path.map(|it| parameter(it, &mut generator)).collect();
            path[route.method.as_str().to_lowercase()] = operation(tag, route.path, route.docs, &mut generator);
        }
    }
    json!({
        "openapi": "3.1.0",
        "info": { "title": "Maree-DB", "version": "1", "description": DESCRIPTION },
        "servers": [{ "url": "/", "description": "The node that serves this file." }],
        "security": [{}, { "token": [] }, { "password": [] }, { "certificate": [] }],
        "tags": tags,
        "paths": paths,
        "components": {
            "securitySchemes": {
                "token": { "type": "http", "scheme": "bearer" },
                "password": { "type": "http", "scheme": "basic" },
                "certificate": { "type": "mutualTLS" },
            },
            "schemas": schemas::components(generator),
        },
    })
}

fn operation(tag: &str, path: &str, mut docs: Docs, generator: &mut SchemaGenerator) -> Value {
    let error = |description| Message(description, vec![document::<ErrorBody>()]);
    let mut out = json!({ "tags": [tag], "operationId": docs.id, "summary": docs.summary });
    if path.starts_with("/v1/") {
        docs.parameters.extend([common::TIMEOUT_MS, common::ENCODING]);
        docs.statuses.extend([common::BAD_REQUEST, common::OVERLOADED]);
        out["responses"]["default"] = message(error(OTHER_ERRORS), &[], generator);
    }
    if let Some(description) = docs.description {
        out["description"] = description.into();
    }
    out["parameters"] = docs.parameters.iter().map(|it| parameter(it, generator)).collect();
    if let Some(body) = docs.body {
        out["requestBody"] = message(body, &[], generator);
        out["requestBody"]["required"] = (!docs.is_body_optional).into();
    }
    out["responses"]["200"] = message(docs.response, &docs.response_headers, generator);
    for Status(status, description) in docs.statuses {
        out["responses"][status.to_string()] = match status {
            429 => message(error(description), &[RETRY_AFTER], generator),
            400.. => message(error(description), &[], generator),
            _ => json!({ "description": description }),
        };
    }
    out
}

fn message(Message(description, contents): Message, headers: &[Parameter], generator: &mut SchemaGenerator) -> Value {
    let mut out = json!({ "description": description });
    for content in contents {
        out["content"][content.media_type] = with_example((content.schema)(generator), content.example);
    }
    for header in headers {
        out["headers"][header.name] = described_value(header, generator);
    }
    out
}

fn parameter(parameter: &Parameter, generator: &mut SchemaGenerator) -> Value {
    let mut out = described_value(parameter, generator);
    out["name"] = parameter.name.into();
    out["in"] = parameter.location.into();
    out["required"] = parameter.is_required.into();
    out
}

fn described_value(parameter: &Parameter, generator: &mut SchemaGenerator) -> Value {
    let mut out = with_example((parameter.schema)(generator), parameter.example);
    out["description"] = parameter.description.into();
    out
}

/// Combines a schema with its example, which is written in JSON unless the schema describes a string.
fn with_example(schema: Value, example: Option<&str>) -> Value {
    let example = match example {
        None => return json!({ "schema": schema }),
        Some(text) if schema["type"] == "string" => Value::from(text),
        Some(text) => text.parse().expect("an example is valid JSON"),
    };
    json!({ "schema": schema, "example": example })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_reference_resolves() {
        let document = generate();
        for rest in document.to_string().split(r##""$ref":"#"##).skip(1) {
            let target = rest.split('"').next().unwrap();
            assert!(document.pointer(target).is_some(), "{target}");
        }
    }

    #[test]
    fn only_aliases_and_the_manual_are_undocumented() {
        let undocumented = routes::all().into_iter().filter(|route| route.docs.id.is_none());
        assert_eq!(undocumented.map(|route| route.path).collect::<Vec<_>>(), ["/v1/kv/", "/", "/docs/{*page}"]);
    }
}
