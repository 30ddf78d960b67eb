//! Converts JSON documents and API errors into HTTP responses.

use crate::limits::memory::SMALL_BYTES;
use crate::limits::responses::Charged;
use axum::body::Body;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use mareedb_api::ApiError;
use serde::Serialize;

/// Returns a JSON response with status 200.
pub(super) fn json<T: Serialize>(document: &T) -> Response {
    Json::of(document).into_response()
}

fn with_status<T: Serialize>(status: StatusCode, document: &T) -> Response {
    Json::of(document).with_status(status)
}

/// A serialized JSON document.
pub(super) struct Json(Result<Vec<u8>, serde_json::Error>);

impl Json {
    pub(super) fn of<T: Serialize>(document: &T) -> Json {
        Json(serde_json::to_vec(document).map(|mut body| {
            body.push(b'\n');
            // The budget is charged only for the length.
            if body.len() > SMALL_BYTES {
                body.shrink_to_fit();
            }
            body
        }))
    }

    /// Returns the size of the document.
    pub(super) fn bytes(&self) -> usize {
        self.0.as_ref().map_or(0, Vec::len)
    }

    fn with_status(self, status: StatusCode) -> Response {
        match self.0 {
            Ok(body) => {
                let kind = [(header::CONTENT_TYPE, HeaderValue::from_static("application/json"))];
                (status, kind, Body::from(body)).into_response()
            }
            Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
        }
    }
}

impl IntoResponse for Json {
    fn into_response(self) -> Response {
        self.with_status(StatusCode::OK)
    }
}

impl<T: IntoResponse> IntoResponse for Charged<T> {
    fn into_response(self) -> Response {
        let mut response = self.0.into_response();
        if let Some(capacity) = self.1 {
            capacity.pass_to_body(response.extensions_mut());
        }
        response
    }
}

/// An API error with its HTTP status.
#[derive(Debug)]
pub struct Failure {
    status: StatusCode,
    error: ApiError,
}

impl Failure {
    /// Creates a failure that overrides the error code's default HTTP status.
    pub(super) fn with_status(status: StatusCode, error: ApiError) -> Failure {
        Failure { status, error }
    }
    /// Returns the error code, for use as a metric label.
    pub(super) fn code(&self) -> &'static str {
        self.error.code.as_str()
    }
}

impl From<ApiError> for Failure {
    fn from(error: ApiError) -> Failure {
        let status = StatusCode::from_u16(error.code.http_status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        Failure { status, error }
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        let mut response = with_status(self.status, &self.error.to_body());
        if let Some(seconds) = self.error.code.retry_after_s() {
            response.headers_mut().insert(header::RETRY_AFTER, seconds.into());
        }
        if self.status == StatusCode::UNAUTHORIZED {
            // The challenge makes a browser prompt for a user name and password.
            let challenge = HeaderValue::from_static("Basic realm=\"Maree-DB\", charset=\"UTF-8\"");
            response.headers_mut().insert(header::WWW_AUTHENTICATE, challenge);
        }
        // The audit log reads the error code from this extension.
        response.extensions_mut().insert(self.error.code);
        response
    }
}
