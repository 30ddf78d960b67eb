//! A minimal HTTP client for REST routes that have no gRPC equivalent.

use http_body_util::{BodyExt, Empty, Limited};
use hyper::Request;
use hyper::body::Bytes;
use hyper::client::conn::http1;
use hyper::header::{AUTHORIZATION, HOST};
use hyper_util::rt::TokioIo;
use mareedb_client::Security;
use std::time::Duration;

/// Maximum size of a response body.
const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// Sends a GET request and returns the response body.
///
/// # Errors
/// Returns an error if no successful response arrives within `limit`.
pub async fn get(security: &Security, address: &str, path: &str, limit: Duration) -> Result<Bytes, String> {
    let call = async {
        let stream = security.open(address, b"http/1.1").await.map_err(text)?;
        let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(text)?;
        tokio::spawn(connection);
        let mut request = Request::get(path).header(HOST, address).body(Empty::<Bytes>::new()).map_err(text)?;
        request.headers_mut().extend(security.authorization().map(|value| (AUTHORIZATION, value.clone())));
        let response = sender.send_request(request).await.map_err(text)?;
        if !response.status().is_success() {
            return Err(response.status().to_string());
        }
        let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX);
        body.collect().await.map(|body| body.to_bytes()).map_err(text)
    };
    match tokio::time::timeout(limit, call).await {
        Ok(response) => response.map_err(|reason| format!("{address}{path}: {reason}")),
        Err(_) => Err(format!("{address}{path}: no response within {limit:?}")),
    }
}

fn text(error: impl ToString) -> String {
    error.to_string()
}
