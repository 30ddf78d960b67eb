//! Rejects cross-site requests. Any web page can make a visitor's browser send requests to machines that only the
//! visitor can reach. Only the origins in `server.origins` may do so, and they may also read the responses (CORS).
//!
//! Browsers identify the site in `Sec-Fetch-Site` over HTTPS and on localhost, and otherwise in `Origin` if the request
//! can modify state. Other clients send neither header. Following a link is allowed.

use crate::router::Router;
use axum::extract::Request;
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use mareedb_api::{
    AGE_HEADER, ApiError, EXPIRES_HEADER, ErrorCode, LEASE_HEADER, MIXED_REVISIONS_HEADER, REVISION_HEADER,
};
use mareedb_planted::planted;
use std::net::IpAddr;

const FETCH_SITE: &str = "sec-fetch-site";
const FETCH_MODE: &str = "sec-fetch-mode";
/// The header with the host that the client requested from a proxy. A page can set it only after a preflight.
const FORWARDED_HOST: &str = "x-forwarded-host";
/// How long a browser may cache a preflight response, in seconds.
const PREFLIGHT_CACHE_S: u32 = 600;

/// Checks that a request's origin is [allowed](allowed_origin). Returns the response if it is a CORS preflight request.
pub(crate) fn screen_origin(router: &Router, request: &Request, is_etcd: bool) -> Result<Option<Response>, ApiError> {
    let (method, headers) = (request.method(), request.headers());
    if allowed_origin(router, headers, is_etcd).is_none() {
        let host = request.uri().authority().map(|host| host.as_str());
        if is_cross_site(method, headers, host) || may_be_dns_rebinding(router, method, headers) {
            return Err(forbidden(headers));
        }
    } else if method == Method::OPTIONS && headers.contains_key(header::ACCESS_CONTROL_REQUEST_METHOD) {
        return Ok(Some(preflight_response(headers.get(header::ACCESS_CONTROL_REQUEST_HEADERS).cloned())));
    }
    Ok(None)
}

/// Returns the request's `Origin` if `server.origins` allows it or, for the etcd API, `etcd.origins`.
pub(crate) fn allowed_origin<'a>(router: &Router, headers: &'a HeaderMap, is_etcd: bool) -> Option<&'a HeaderValue> {
    let (common, etcd) = (&router.config.server.origins, &router.config.etcd.origins);
    headers.get(header::ORIGIN).filter(|origin| is_allowed(common, origin) || (is_etcd && is_allowed(etcd, origin)))
}

/// Allows pages from `origin` to read a response.
pub(crate) fn add_cors_headers(headers: &mut HeaderMap, origin: HeaderValue) {
    headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    headers.append(header::VARY, HeaderValue::from_static("origin"));
    let exposed = format!(
        "etag, retry-after, {REVISION_HEADER}, {AGE_HEADER}, {EXPIRES_HEADER}, {LEASE_HEADER}, \
         {MIXED_REVISIONS_HEADER}"
    );
    if let Ok(exposed) = HeaderValue::try_from(exposed) {
        headers.insert(header::ACCESS_CONTROL_EXPOSE_HEADERS, exposed);
    }
}

/// Builds the response to a CORS preflight request.
pub(crate) fn preflight_response(wanted_headers: Option<HeaderValue>) -> Response {
    let mut response = StatusCode::NO_CONTENT.into_response();
    let headers = response.headers_mut();
    let methods = HeaderValue::from_static("GET, HEAD, PUT, POST, DELETE");
    headers.insert(header::ACCESS_CONTROL_ALLOW_METHODS, methods);
    headers.insert(header::ACCESS_CONTROL_MAX_AGE, PREFLIGHT_CACHE_S.into());
    if let Some(wanted) = wanted_headers {
        headers.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, wanted);
    }
    // Pages on public sites need this header if the node has a private address.
    let private = HeaderName::from_static("access-control-allow-private-network");
    headers.insert(private, HeaderValue::from_static("true"));
    response
}

fn is_allowed(allowed: &[String], origin: &HeaderValue) -> bool {
    let is = |allowed: &String| allowed == "*" || allowed.as_bytes() == origin.as_bytes();
    allowed.iter().any(is)
}

/// Returns whether the request comes from a page on another site. `http2_host` is the `:authority`, which replaces the
/// `Host` header in HTTP/2.
fn is_cross_site(method: &Method, headers: &HeaderMap, http2_host: Option<&str>) -> bool {
    let is = |name: &str, text: &str| headers.get(name).is_some_and(|value| value == text);
    if headers.contains_key(FETCH_SITE) {
        let follows_a_link = is(FETCH_MODE, "navigate") && method == Method::GET;
        return !is(FETCH_SITE, "same-origin") && !is(FETCH_SITE, "none") && !follows_a_link;
    }
    // These methods are safe, and the page cannot read the response. Non-browser clients may also send `Origin`.
    if [Method::GET, Method::HEAD, Method::OPTIONS].contains(method) {
        return false;
    }
    let Some(origin) = headers.get(header::ORIGIN) else {
        return false;
    };
    let host = origin.to_str().ok().and_then(|text| text.split_once("://"));
    let Some((_, host)) = host else {
        return true;
    };
    http2_host != Some(host) && !is(header::HOST.as_str(), host) && !is(FORWARDED_HOST, host)
}

/// Returns whether a write may be a DNS rebinding attack, in which a site points its own name at this node (SEC-11).
/// The attack requires a host name and plain HTTP.
fn may_be_dns_rebinding(router: &Router, method: &Method, headers: &HeaderMap) -> bool {
    let origin = headers.get(header::ORIGIN).filter(|_| !method.is_safe());
    let origin = origin.and_then(|origin| Uri::try_from(origin.as_bytes()).ok());
    let Some(host) = origin.as_ref().filter(|it| it.scheme_str() != Some("https")).and_then(Uri::host) else {
        return false;
    };
    !is_own_host(router, host)
}

/// Returns whether a host is an IP address or a name of this node, so that no other site controls where it leads.
fn is_own_host(router: &Router, host: &str) -> bool {
    planted!(AnyHostName => return true);
    let is = |own: &str| own.eq_ignore_ascii_case(host);
    host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
        || is("localhost")
        || router.config.server.advertise_addr.iter().any(|own| is(own))
        || router.view().is_some_and(|view| is(&view.me.name))
        || nix::unistd::gethostname().is_ok_and(|machine| machine.to_str().is_some_and(is))
}

/// Returns whether a header shows that a request has passed a proxy.
pub(crate) fn is_proxy_header(name: &[u8]) -> bool {
    matches!(name, b"forwarded" | b"via" | b"x-real-ip") || name.starts_with(b"x-forwarded-")
}

/// ACCESS-14: returns whether a program on this machine has sent a request for someone else, as a proxy or as a browser
/// that shows another site.
pub(crate) fn is_relayed<B>(router: &Router, request: &axum::http::Request<B>) -> bool {
    let headers = request.headers();
    let text = |name| headers.get(name).map(|value| value.to_str().unwrap_or("?"));
    let host = request.uri().authority().map(Authority::as_str).or_else(|| text(header::HOST));
    // A page cannot send gRPC's content type without `Origin`, and gRPC clients put any name into the authority.
    let is_grpc = text(header::CONTENT_TYPE).is_some_and(|kind| kind.starts_with("application/grpc"))
        && request.method() == Method::POST
        && !headers.contains_key(header::ORIGIN);
    let is_foreign = |host: &str| !host.parse().is_ok_and(|host: Authority| is_own_host(router, host.host()));
    planted!(RelayedRequestsTrusted => return false);
    headers.keys().any(|name| is_proxy_header(name.as_ref()))
        || text(header::ORIGIN).is_some_and(|origin| origin.split_once("://").map(|(_, host)| host) != host)
        || (!is_grpc && host.is_some_and(is_foreign))
}

fn forbidden(headers: &HeaderMap) -> ApiError {
    let origin = headers.get(header::ORIGIN);
    let origin = origin.map_or("another site".into(), |origin| String::from_utf8_lossy(origin.as_bytes()));
    let message = format!("the request was not executed: browser requests from {origin} are not allowed");
    ApiError::new(ErrorCode::Forbidden, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        pairs
            .iter()
            .map(|(name, value)| {
                let name = HeaderName::from_static(name);
                (name, HeaderValue::from_static(value))
            })
            .collect()
    }

    /// A request's method and headers, and whether it is cross-site.
    type Case<'a> = (&'a Method, &'a [(&'static str, &'static str)], bool);

    #[test]
    fn only_browser_requests_from_other_sites_are_cross_site() {
        let (get, post) = (Method::GET, Method::POST);
        let host = ("host", "db1:8080");
        let cases: [Case<'_>; 15] = [
            // Non-browser clients.
            (&post, &[host], false),
            (&get, &[host, ("origin", "http://a.example")], false),
            // Over HTTPS, or on localhost.
            (&post, &[("sec-fetch-site", "same-origin"), ("origin", "https://proxy")], false),
            (&post, &[("sec-fetch-site", "none")], false),
            (&post, &[("sec-fetch-site", "cross-site"), ("origin", "https://a.example")], true),
            (&post, &[("sec-fetch-site", "same-site")], true),
            (&get, &[("sec-fetch-site", "cross-site"), ("sec-fetch-mode", "no-cors")], true),
            (&get, &[("sec-fetch-site", "cross-site"), ("sec-fetch-mode", "navigate")], false),
            (&post, &[("sec-fetch-site", "cross-site"), ("sec-fetch-mode", "navigate")], true),
            // Over plain HTTP.
            (&post, &[host, ("origin", "http://db1:8080")], false),
            (&post, &[host, ("origin", "http://db1:8081")], true),
            (&post, &[host, ("origin", "http://a.example")], true),
            (&post, &[host, ("origin", "null")], true),
            (&post, &[("host", "maree"), ("x-forwarded-host", "db"), ("origin", "https://db")], false),
            (&Method::DELETE, &[host, ("origin", "http://a.example")], true),
        ];
        for (method, pairs, expected) in cases {
            assert_eq!(is_cross_site(method, &headers(pairs), None), expected, "{method} {pairs:?}");
        }
        // HTTP/2 has no `Host` header.
        let own = headers(&[("origin", "http://db1:8080")]);
        assert!(!is_cross_site(&post, &own, Some("db1:8080")));
        assert!(is_cross_site(&post, &own, Some("db2:8080")));
    }

    #[test]
    fn origins_match_exactly_or_by_wildcard() {
        let site = HeaderValue::from_static("https://a.example");
        let allows = |origins: &[&str]| {
            let origins: Vec<String> = origins.iter().map(|text| (*text).to_owned()).collect();
            is_allowed(&origins, &site)
        };
        assert!(!allows(&[]) && !allows(&["http://a.example", "https://a.example:8443"]));
        assert!(allows(&["https://b.example", "https://a.example"]) && allows(&["*"]));
    }
}
