//! A small HTTP/1.1 client that distinguishes error responses from lost connections.

use bytes::Bytes;
use http::{Method, Request, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use std::net::SocketAddr;
use std::time::Duration;

/// A keep-alive connection to a node's REST port, opened on demand.
pub struct Client {
    addr: SocketAddr,
    connection: Option<SendRequest<Full<Bytes>>>,
    /// The `Authorization` header for requests on this connection.
    authorization: Option<http::HeaderValue>,
}

/// A complete HTTP response.
#[derive(Debug)]
pub struct Response {
    /// HTTP status code.
    pub status: StatusCode,
    /// Header fields.
    pub headers: http::HeaderMap,
    /// The body, without its transfer encoding.
    pub body: Bytes,
}

impl Response {
    /// Parses the body as JSON. Returns `Null` if it is not valid JSON.
    pub fn json(&self) -> serde_json::Value {
        serde_json::from_slice(&self.body).unwrap_or(serde_json::Value::Null)
    }
}

/// The reason why a request received no response.
#[derive(Debug)]
pub enum RequestError {
    /// No connection could be opened.
    Connect(std::io::Error),
    /// The connection closed before the response was complete.
    ConnectionLost(String),
    /// The request timed out.
    TimedOut,
}
impl std::fmt::Display for RequestError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            RequestError::Connect(error) => write!(f, "cannot connect: {error}"),
            RequestError::ConnectionLost(reason) => write!(f, "connection lost: {reason}"),
            RequestError::TimedOut => write!(f, "request timed out"),
        }
    }
}
impl std::error::Error for RequestError {}

impl Client {
    /// Creates a client for the node at `addr`. It connects on the first request.
    pub fn new(addr: SocketAddr) -> Self {
        Client { addr, connection: None, authorization: None }
    }

    /// Opens a connection, unless one is open.
    async fn connect(&mut self) -> Result<(), RequestError> {
        let reusable = match self.connection.as_mut() {
            Some(connection) => connection.ready().await.is_ok(),
            None => false,
        };
        if !reusable {
            let security = crate::tls::security(self.addr);
            let stream = security.open(&self.addr.to_string(), b"http/1.1").await.map_err(RequestError::Connect)?;
            self.authorization = security.authorization().cloned();
            let (sender, connection) = handshake(TokioIo::new(stream))
                .await
                .map_err(|error| RequestError::ConnectionLost(error.to_string()))?;
            tokio::spawn(connection);
            self.connection = Some(sender);
        }
        Ok(())
    }

    /// Sends one request and waits for the whole response. An error closes the connection.
    pub async fn request(
        &mut self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: Bytes,
        timeout: Duration,
    ) -> Result<Response, RequestError> {
        let mut request = Request::builder().method(method).uri(path).header("host", self.addr.to_string());
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let mut request =
            request.body(Full::new(body)).map_err(|error| RequestError::ConnectionLost(error.to_string()))?;
        let exchange = async {
            self.connect().await?;
            request.headers_mut().extend(self.authorization.clone().map(|value| (http::header::AUTHORIZATION, value)));
            let response = self
                .connection
                .as_mut()
                .expect("the connection was opened above")
                .send_request(request)
                .await
                .map_err(|error| RequestError::ConnectionLost(error.to_string()))?;
            let (parts, body) = response.into_parts();
            let body =
                body.collect().await.map_err(|error| RequestError::ConnectionLost(error.to_string()))?.to_bytes();
            Ok(Response { status: parts.status, headers: parts.headers, body })
        };
        let result = tokio::time::timeout(timeout, exchange).await.unwrap_or(Err(RequestError::TimedOut));
        if result.is_err() {
            self.connection = None;
        }
        result
    }

    /// Sends `GET path` with a timeout of five seconds.
    pub async fn get(&mut self, path: &str) -> Result<Response, RequestError> {
        self.request(Method::GET, path, &[], Bytes::new(), Duration::from_secs(5)).await
    }

    /// Sends `POST /v1/cluster/finalize`. Returns whether the cluster is at its highest format level, which allows
    /// membership changes.
    pub async fn finalize(&mut self) -> bool {
        let path = "/v1/cluster/finalize?stay_open";
        let limit = Duration::from_secs(5);
        let response = self.request(Method::POST, path, &[], Bytes::new(), limit);
        let response = response.await;
        response.is_ok_and(|response| response.json() == serde_json::json!({"jobs": []}))
    }

    /// Sends `PUT /v1/kv/{key}` with a timeout of ten seconds. `key` must be percent-encoded.
    pub async fn put(&mut self, key: &str, value: &[u8]) -> Result<Response, RequestError> {
        self.request(Method::PUT, &format!("/v1/kv/{key}"), &[], Bytes::copy_from_slice(value), Duration::from_secs(10))
            .await
    }
}

/// Reads an integer from the public JSON API, which encodes large integers as strings. Returns `None` if the value is
/// neither an integer nor a numeric string.
pub fn json_u64(value: &serde_json::Value) -> Option<u64> {
    value.as_u64().or_else(|| value.as_str()?.parse().ok())
}

/// Percent-encodes everything but letters, digits and `-._~`.
pub fn percent_encode(text: &str) -> String {
    text.bytes()
        .map(|byte| match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'.' | b'_' | b'~' => char::from(byte).to_string(),
            _ => format!("%{byte:02X}"),
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_token_is_encoded_for_a_query_string() {
        assert_eq!(percent_encode("a+b/c="), "a%2Bb%2Fc%3D");
    }

    #[test]
    fn json_numbers_are_read_from_numbers_and_strings() {
        assert_eq!(json_u64(&serde_json::json!("18446744073709551615")), Some(u64::MAX));
        assert_eq!(json_u64(&serde_json::json!(7)), Some(7));
        assert_eq!(json_u64(&serde_json::json!("x")), None);
    }
}
