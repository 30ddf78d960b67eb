//! A small HTTP/1.1 client whose callers can tell an error response from a lost connection.

use bytes::Bytes;
use http::{Method, Request, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use std::net::SocketAddr;
use std::time::Duration;

/// One keep-alive connection to a node's REST port, opened when it is needed.
pub struct Client {
    addr: SocketAddr,
    connection: Option<SendRequest<Full<Bytes>>>,
    /// What the connection's requests carry.
    authorization: Option<http::HeaderValue>,
}

/// A whole HTTP response.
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
    /// The body as JSON; `Null` when it is not JSON.
    pub fn json(&self) -> serde_json::Value {
        serde_json::from_slice(&self.body).unwrap_or(serde_json::Value::Null)
    }
}

/// Why there is no response.
#[derive(Debug)]
pub enum RequestError {
    /// No connection could be opened.
    Connect(std::io::Error),
    /// The connection ended before the response was complete.
    ConnectionLost(String),
    /// No response came in time.
    TimedOut,
}
impl std::fmt::Display for RequestError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            RequestError::Connect(error) => write!(f, "no connection: {error}"),
            RequestError::ConnectionLost(why) => write!(f, "connection lost: {why}"),
            RequestError::TimedOut => write!(f, "no answer in time"),
        }
    }
}
impl std::error::Error for RequestError {}

impl Client {
    /// A client of the node at `addr`; connects at the first request.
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
                .expect("it is open")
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

    /// `GET path` with a timeout of five seconds.
    pub async fn get(&mut self, path: &str) -> Result<Response, RequestError> {
        self.request(Method::GET, path, &[], Bytes::new(), Duration::from_secs(5)).await
    }

    /// `POST /v1/cluster/finalize`: whether the cluster is at its highest level, from which on its members can change.
    pub async fn finalize(&mut self) -> bool {
        let path = "/v1/cluster/finalize";
        let limit = Duration::from_secs(5);
        let answer = self.request(Method::POST, path, &[], Bytes::new(), limit);
        let answer = answer.await;
        answer.is_ok_and(|answer| answer.json() == serde_json::json!({"jobs": []}))
    }

    /// `PUT /v1/kv/{key}` with a timeout of ten seconds. `key` is in its percent-encoded form.
    pub async fn put(&mut self, key: &str, value: &[u8]) -> Result<Response, RequestError> {
        self.request(Method::PUT, &format!("/v1/kv/{key}"), &[], Bytes::copy_from_slice(value), Duration::from_secs(10))
            .await
    }
}

/// A number of the public JSON, where large ones are strings; `None`: it is neither.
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
