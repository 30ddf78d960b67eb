//! Answers as HTTP: documents, and errors with their code.

use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use mareedb_api::ApiError;
use serde::Serialize;

/// A document with status 200.
pub(super) fn json<T: Serialize>(document: &T) -> Response {
    Json::of(document).into_response()
}

fn with_status<T: Serialize>(status: StatusCode, document: &T) -> Response {
    Json::of(document).with_status(status)
}

/// A document in JSON.
pub(super) struct Json(Result<Vec<u8>, serde_json::Error>);

impl Json {
    pub(super) fn of<T: Serialize>(document: &T) -> Json {
        Json(serde_json::to_vec(document).map(|mut body| {
            body.push(b'\n');
            body
        }))
    }

    fn with_status(self, status: StatusCode) -> Response {
        match self.0 {
            Ok(body) => (status, [(header::CONTENT_TYPE, "application/json")], body).into_response(),
            Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
        }
    }
}

impl IntoResponse for Json {
    fn into_response(self) -> Response {
        self.with_status(StatusCode::OK)
    }
}

/// An error as the answer to a request.
#[derive(Debug)]
pub struct Failure {
    status: StatusCode,
    error: ApiError,
}

impl Failure {
    /// An error whose HTTP status is not that of its code.
    pub(super) fn with_status(status: StatusCode, error: ApiError) -> Failure {
        Failure { status, error }
    }
    /// The error's code, for metrics.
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
            // A browser then asks for user and password.
            let challenge = HeaderValue::from_static("Basic realm=\"Maree-DB\", charset=\"UTF-8\"");
            response.headers_mut().insert(header::WWW_AUTHENTICATE, challenge);
        }
        // For the audit log.
        response.extensions_mut().insert(self.error.code);
        response
    }
}
