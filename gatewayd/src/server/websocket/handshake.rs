//! Accepts a WebSocket handshake, and derives the request that the WebSocket stands for.

use crate::limits::responses::ResponseBody;
use axum::body::Body;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::{Method, Request, Response, StatusCode, Version};
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};

/// The text that RFC 6455 appends to the client's key.
const KEY_SUFFIX: &[u8] = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
const VERSION: &str = "13";
/// The subprotocol that precedes a token. It is the only way for a page to put one into a handshake.
const BEARER: &str = "Bearer";

fn list(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &str> {
    let values = headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).map(str::trim)
}

/// Returns whether a request asks for a WebSocket.
pub(super) fn is_requested<B>(request: &Request<B>) -> bool {
    let has = |name, token: &str| list(request.headers(), name).any(|it| it.eq_ignore_ascii_case(token));
    has(header::UPGRADE, "websocket")
        && has(header::CONNECTION, "upgrade")
        && (request.method(), request.version()) == (&Method::GET, Version::HTTP_11)
}

/// Returns the response to a handshake. Its status is 101 unless the handshake is invalid.
pub(super) fn respond(headers: &HeaderMap) -> Response<ResponseBody> {
    let has_version = list(headers, header::SEC_WEBSOCKET_VERSION).any(|version| version == VERSION);
    let (response, body) = match headers.get(header::SEC_WEBSOCKET_KEY).filter(|_| has_version) {
        Some(key) => {
            let hash = digest(&SHA1_FOR_LEGACY_USE_ONLY, &[key.as_bytes(), KEY_SUFFIX].concat());
            let mut response = Response::builder()
                .status(StatusCode::SWITCHING_PROTOCOLS)
                .header(header::UPGRADE, "websocket")
                .header(header::CONNECTION, "Upgrade")
                .header(header::SEC_WEBSOCKET_ACCEPT, STANDARD.encode(hash));
            if list(headers, header::SEC_WEBSOCKET_PROTOCOL).next() == Some(BEARER) {
                response = response.header(header::SEC_WEBSOCKET_PROTOCOL, BEARER);
            }
            (response, Body::empty())
        }
        None => (
            Response::builder().status(StatusCode::BAD_REQUEST).header(header::SEC_WEBSOCKET_VERSION, VERSION),
            Body::from("a WebSocket handshake needs Sec-WebSocket-Key and Sec-WebSocket-Version: 13\n"),
        ),
    };
    response.body(ResponseBody::small(body)).expect("the headers are valid")
}

/// Returns whether a handshake may come from a browser. Browsers send several of these headers, and a page has no
/// influence on any of them.
fn may_be_from_browser(headers: &HeaderMap) -> bool {
    ["accept-language", "pragma", "sec-fetch-mode", "sec-fetch-site"].iter().any(|name| headers.contains_key(*name))
        || headers.get(header::USER_AGENT).is_some_and(|agent| agent.as_bytes().starts_with(b"Mozilla"))
}

/// Returns the token that follows the subprotocol [`BEARER`], as an `authorization` header.
fn authorization(headers: &HeaderMap) -> Option<HeaderValue> {
    let mut protocols = list(headers, header::SEC_WEBSOCKET_PROTOCOL);
    let token = protocols.next().filter(|first| *first == BEARER).and(protocols.next())?;
    // Browsers reject these two characters of a login token in a subprotocol, so a page has to percent-encode them.
    HeaderValue::try_from(token.replace("%3A", ":").replace("%40", "@")).ok()
}

/// Turns a handshake into the JSON request that its messages are the body of. SEC-11: as a POST, it is subject to the
/// rules for requests that can write.
pub(super) fn into_call<B>(handshake: Request<B>) -> Request<()> {
    let mut call = handshake.map(drop);
    *call.method_mut() = Method::POST;
    let headers = call.headers_mut();
    headers.remove(header::CONTENT_TYPE);
    if let Some(token) = authorization(headers) {
        headers.insert(header::AUTHORIZATION, token);
    }
    // Many WebSocket libraries make up an origin.
    if !may_be_from_browser(headers) {
        headers.remove(header::ORIGIN);
    }
    call
}
