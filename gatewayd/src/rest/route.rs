//! The vocabulary in which [`super::routes`] declares a route.

use super::App;
use super::openapi::schemas::{Schema, of};
use crate::pipeline::Operation;
use axum::handler::Handler;
use axum::http::Method;
use axum::routing::{MethodRouter, on};
use schemars::JsonSchema;

type Text = &'static str;

/// A method and path, with its operation, its handler and its description.
pub(super) struct Route {
    pub(super) method: Method,
    /// The path in axum's syntax.
    pub(super) path: Text,
    pub(super) operation: Operation,
    pub(super) handler: MethodRouter<App>,
    pub(super) docs: Docs,
}

/// What the OpenAPI document says about a route.
#[derive(Default)]
pub(super) struct Docs {
    /// The `operationId`. A route without one is left out of the document.
    pub(super) id: Option<Text>,
    pub(super) summary: Text,
    pub(super) description: Option<Text>,
    pub(super) path: Option<Text>,
    pub(super) parameters: Vec<Parameter>,
    pub(super) body: Option<Message>,
    pub(super) is_body_optional: bool,
    pub(super) response: Message,
    pub(super) response_headers: Vec<Parameter>,
    pub(super) statuses: Vec<Status>,
}

/// The description of a request or response body, and the forms that it can take.
#[derive(Default)]
pub(super) struct Message(pub(super) Text, pub(super) Vec<Content>);

/// An HTTP status other than 200, and its meaning. That of an error names the possible error codes.
#[derive(Clone, Copy)]
pub(super) struct Status(pub(super) u16, pub(super) Text);

pub(super) fn route<T: 'static>(
    method: Method,
    path: Text,
    operation: Operation,
    handler: impl Handler<T, App>,
) -> Route {
    let handler = on(method.clone().try_into().expect("routes use standard methods"), handler);
    Route { method, path, operation, handler, docs: Docs::default() }
}

impl Route {
    pub(super) fn summary(mut self, id: Text, summary: Text) -> Route {
        (self.docs.id, self.docs.summary) = (Some(id), summary);
        self
    }

    pub(super) fn description(mut self, description: Text) -> Route {
        self.docs.description = Some(description);
        self
    }

    /// Documents another path, for a handler that splits a wildcard into several parameters.
    pub(super) fn documented_path(mut self, path: Text) -> Route {
        self.docs.path = Some(path);
        self
    }

    pub(super) fn parameters(mut self, parameters: &[Parameter]) -> Route {
        self.docs.parameters = parameters.into();
        self
    }

    pub(super) fn body(mut self, description: Text, content: Content) -> Route {
        self.docs.body = Some(Message(description, vec![content]));
        self
    }

    /// Documents an optional JSON body whose fields replace query parameters.
    pub(super) fn parameters_in_body(mut self, schema: Schema) -> Route {
        self.docs.is_body_optional = true;
        self.body("The parameters can be sent in the body instead of the query.", content(JSON, schema))
    }

    pub(super) fn response(mut self, description: Text, contents: &[Content]) -> Route {
        self.docs.response = Message(description, contents.into());
        self
    }

    pub(super) fn response_headers(mut self, headers: &[Parameter]) -> Route {
        self.docs.response_headers = headers.into();
        self
    }

    pub(super) fn statuses(mut self, statuses: &[Status]) -> Route {
        self.docs.statuses = statuses.into();
        self
    }
}

/// A query parameter, a path parameter or a header.
#[derive(Clone, Copy)]
pub(super) struct Parameter {
    pub(super) name: Text,
    pub(super) location: Text,
    pub(super) schema: Schema,
    pub(super) description: Text,
    pub(super) is_required: bool,
    pub(super) example: Option<Text>,
}

pub(super) const fn query(name: Text, schema: Schema, description: Text) -> Parameter {
    Parameter { name, location: "query", schema, description, is_required: false, example: None }
}

pub(super) const fn path(name: Text, schema: Schema, description: Text) -> Parameter {
    Parameter { location: "path", ..query(name, schema, description).required() }
}

pub(super) const fn header(name: Text, schema: Schema, description: Text) -> Parameter {
    Parameter { location: "header", ..query(name, schema, description) }
}

impl Parameter {
    pub(super) const fn required(self) -> Parameter {
        Parameter { is_required: true, ..self }
    }

    pub(super) const fn example(self, example: Text) -> Parameter {
        Parameter { example: Some(example), ..self }
    }
}

pub(super) const JSON: Text = "application/json";

/// A body of one media type.
#[derive(Clone, Copy)]
pub(super) struct Content {
    pub(super) media_type: Text,
    pub(super) schema: Schema,
    pub(super) example: Option<Text>,
}

pub(super) fn content(media_type: Text, schema: Schema) -> Content {
    Content { media_type, schema, example: None }
}

pub(super) fn document<T: JsonSchema>() -> Content {
    content(JSON, of::<T>)
}

impl Content {
    pub(super) fn example(self, example: Text) -> Content {
        Content { example: Some(example), ..self }
    }
}
