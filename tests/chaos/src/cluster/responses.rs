//! Sends the runner's status requests, and records the failed responses that a violation may rest on.

use super::TestCluster;
use mareedb_testbed::http::{Client, RequestError, Response};
use serde_json::Value;
use std::collections::VecDeque;
use std::time::{Duration, SystemTime};

/// Timeout for a status request, which is needed because a stopped node never responds.
const STATUS_TIMEOUT: Duration = Duration::from_millis(400);
/// On a busy machine, a TLS handshake alone can take longer than [`STATUS_TIMEOUT`].
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);
const RESPONSES_MAX: usize = 2000;
const BODY_BYTES_MAX: usize = 2000;

/// The most recent failed responses, each with the index of its node.
#[derive(Default)]
pub(super) struct Responses(VecDeque<(usize, String)>);

impl Responses {
    fn add(&mut self, at: usize, request: &str, response: &str) {
        if self.0.len() == RESPONSES_MAX {
            self.0.pop_front();
        }
        let unix_ms = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis();
        let time = mareedb_api::time::show(u64::try_from(unix_ms).unwrap_or(0));
        self.0.push_back((at, format!("{time} node{}: {request}: {response}", at + 1)));
    }

    fn last(&self, at: usize) -> Option<&str> {
        self.0.iter().rev().find(|(node, _)| *node == at).map(|(_, text)| text.as_str())
    }
}

/// Returns the status and body of a response, or the reason why there is none.
pub(crate) fn describe(result: &Result<Response, RequestError>) -> String {
    match result {
        Ok(Response { status, body, .. }) => {
            format!("{status} {}", String::from_utf8_lossy(&body[..body.len().min(BODY_BYTES_MAX)]))
        }
        Err(error) => error.to_string(),
    }
}

impl TestCluster {
    /// Records the response to a failed request of the runner.
    pub(crate) fn record_response(&self, at: usize, request: &str, response: &str) {
        self.responses.lock().add(at, request, response);
    }

    /// Returns the last response that was recorded for a node.
    pub(crate) fn last_response(&self, at: usize) -> String {
        self.responses.lock().last(at).map_or_else(|| format!("node{}: no request has failed", at + 1), str::to_owned)
    }

    /// Returns the responses that were recorded since the last call, oldest first.
    pub(crate) fn take_responses(&self) -> Vec<String> {
        self.responses.lock().0.drain(..).map(|(_, text)| text).collect()
    }

    /// Sends `GET path` to a node and parses the body as JSON. Returns `None` unless the node responds with status 200
    /// within `STATUS_TIMEOUT`.
    pub async fn get_json(&self, at: usize, path: &str) -> Option<Value> {
        self.get_json_within(at, path, STATUS_TIMEOUT).await.ok()
    }

    /// Like [`TestCluster::get_json`], but has a longer timeout and records a failure. Use it if a missing response
    /// counts as a violation.
    pub async fn get_json_for_check(&self, at: usize, path: &str) -> Option<Value> {
        let result = self.get_json_within(at, path, CHECK_TIMEOUT).await;
        result.inspect_err(|response| self.record_response(at, &format!("GET {path}"), response)).ok()
    }

    async fn get_json_within(&self, at: usize, path: &str, limit: Duration) -> Result<Value, String> {
        let addr = self.node(at).rest();
        let idle = self.slots[at].status_client.lock().take();
        let mut last = String::new();
        // An idle connection may be broken or have outdated credentials, so a new one gets a second attempt.
        for mut client in idle.into_iter().chain([Client::new(addr)]) {
            match client.request(http::Method::GET, path, &[], bytes::Bytes::new(), limit).await {
                Ok(response) if response.status == 200 => {
                    *self.slots[at].status_client.lock() = Some(client);
                    return Ok(response.json());
                }
                result @ Err(RequestError::TimedOut) => return Err(describe(&result)),
                result => last = describe(&result),
            }
        }
        Err(last)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_latest_responses_are_kept() {
        let mut responses = Responses::default();
        responses.add(0, "GET /old", "503");
        responses.add(1, "GET /a", "503 NOT_READY");
        for _ in 1..RESPONSES_MAX {
            responses.add(2, "GET /b", "request timed out");
        }
        assert_eq!(responses.last(0), None);
        assert!(responses.last(1).unwrap().ends_with("node2: GET /a: 503 NOT_READY"));
    }
}
