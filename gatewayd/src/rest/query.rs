//! Parses query strings and rejects unknown parameters.
//!
//! Every request accepts `timeout_ms` and `encoding`. They are parsed up front, so that no handler can forget them.

use super::App;
use super::reply::Failure;
use axum::extract::FromRequestParts;
use axum::http::Uri;
use axum::http::request::Parts;
use mareedb_api::ApiError;
use mareedb_api::rest::{Encoding, decode_key};
use parking_lot::Mutex;
use std::collections::BTreeMap;

/// The parameters that every request accepts.
const UNIVERSAL: [&str; 2] = ["timeout_ms", "encoding"];

/// The parameters of a request. [`Params::finish`] rejects any that the handler has not read.
#[derive(Debug)]
pub struct Params {
    timeout_ms: u64,
    encoding: Encoding,
    values: BTreeMap<String, Vec<bytes::Bytes>>,
    seen: Mutex<Vec<&'static str>>,
}

fn duplicate_error(name: &str) -> ApiError {
    ApiError::bad_request(format!("parameter {name} is given more than once"))
}

impl Params {
    /// Parses a query string.
    ///
    /// # Errors
    /// Returns an error for invalid percent-encoding, a duplicate parameter, or an invalid `timeout_ms` or `encoding`.
    pub fn parse(query: &str) -> Result<Params, ApiError> {
        Params::parse_with(query, &[])
    }

    /// Parses the query string of a request. The timeout is validated even for requests that never wait.
    pub(super) fn of(uri: &Uri, app: &App) -> Result<Params, Failure> {
        let params = Params::parse(uri.query().unwrap_or_default())?;
        if params.timeout_ms != 0 {
            app.router.deadline(params.timeout_ms)?;
        }
        Ok(params)
    }

    /// Like [`Params::parse`], but allows the `repeatable` parameters to occur more than once.
    pub(super) fn parse_with(query: &str, repeatable: &[&str]) -> Result<Params, ApiError> {
        let mut values = BTreeMap::<_, Vec<_>>::new();
        for pair in query.split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            // In a query string `+` means a space, as in HTML form encoding.
            let value = value.replace('+', "%20");
            let decoded =
                decode_key(&value).map_err(|error| ApiError::bad_request(format!("parameter {name}: {error}")))?;
            let all = values.entry(name.to_owned()).or_default();
            all.push(decoded);
            if all.len() > 1 && !repeatable.contains(&name) {
                return Err(duplicate_error(name));
            }
        }
        let mut params = Params { timeout_ms: 0, encoding: Encoding::default(), values, seen: Mutex::default() };
        params.timeout_ms = match params.number("timeout_ms")? {
            Some(0) => {
                return Err(ApiError::bad_request("timeout_ms is 0, but must be at least 1"));
            }
            given => given.unwrap_or(0),
        };
        if let Some(text) = params.text("encoding") {
            params.encoding =
                text.parse().map_err(|error| ApiError::bad_request(format!("encoding is '{text}', {error}")))?;
        }
        Ok(params)
    }

    /// Returns a parameter as bytes, or `None` if it is absent.
    pub fn bytes(&self, name: &'static str) -> Option<bytes::Bytes> {
        self.all(name).first().cloned()
    }

    /// Returns all values of a repeatable parameter.
    pub(super) fn all(&self, name: &'static str) -> &[bytes::Bytes] {
        // Most requests have no parameters, and so no unknown one.
        if !self.values.is_empty() {
            self.seen.lock().push(name);
        }
        self.values.get(name).map_or(&[], Vec::as_slice)
    }

    /// Adds the fields of `body` as parameters. The body is empty or a JSON object of strings, numbers and booleans.
    pub fn add_body(&mut self, body: &[u8]) -> Result<(), ApiError> {
        const FIELDS_MAX: usize = 256;
        let body = body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(body);
        if body.trim_ascii().is_empty() {
            return Ok(());
        }
        crate::limits::decoding::check_json(body, FIELDS_MAX)?;
        let fields: serde_json::Map<_, _> = serde_json::from_slice(body)
            .map_err(|error| ApiError::bad_request(format!("the request body is not a valid JSON object: {error}")))?;
        // These have already been read.
        if let Some(name) = UNIVERSAL.into_iter().find(|name| fields.contains_key(*name)) {
            return Err(ApiError::bad_request(format!("{name} must be in the query string, not in the body")));
        }
        for (name, value) in fields {
            let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
            if self.values.contains_key(&name) {
                return Err(duplicate_error(&name));
            }
            self.values.insert(name, vec![text.into()]);
        }
        Ok(())
    }

    /// Returns a positive integer parameter, or 0 if it is absent. An explicit 0 is an error.
    pub(super) fn positive(&self, name: &'static str) -> Result<u64, ApiError> {
        match self.number(name)? {
            Some(0) => Err(ApiError::bad_request(format!("{name} is 0: use a positive value or omit it"))),
            given => Ok(given.unwrap_or(0)),
        }
    }

    /// Returns a time parameter in milliseconds since the Unix epoch, or 0 if it is absent.
    pub fn time(&self, name: &'static str) -> Result<u64, ApiError> {
        let time = self.text(name).map(|text| mareedb_api::time::parse(&text)).transpose();
        Ok(time.map_err(|error| ApiError::bad_request(format!("{name}: {error}")))?.unwrap_or(0))
    }

    /// Returns a parameter as text. Invalid UTF-8 is replaced, since no valid text parameter contains any.
    pub fn text(&self, name: &'static str) -> Option<String> {
        self.bytes(name).map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
    }

    /// Returns an unsigned integer parameter, or `None` if it is absent.
    pub fn number(&self, name: &'static str) -> Result<Option<u64>, ApiError> {
        match self.text(name) {
            None => Ok(None),
            Some(text) => text
                .parse()
                .map(Some)
                .map_err(|_| ApiError::bad_request(format!("{name} is '{text}': expected a non-negative integer"))),
        }
    }

    /// Returns a boolean parameter, which defaults to false.
    pub fn flag(&self, name: &'static str) -> Result<bool, ApiError> {
        match self.text(name).as_deref() {
            None | Some("false" | "0") => Ok(false),
            Some("true" | "1" | "") => Ok(true),
            Some(other) => Err(ApiError::bad_request(format!("{name} is '{other}': expected true or false"))),
        }
    }

    /// Returns `timeout_ms`, or 0 if it is absent.
    pub fn timeout_ms(&self) -> u64 {
        self.timeout_ms
    }

    /// Returns `encoding`, which defaults to base64.
    pub fn encoding(&self) -> Encoding {
        self.encoding
    }

    /// Returns `revision`, or 0 if it is absent.
    pub fn revision(&self) -> Result<u64, ApiError> {
        match self.number("revision")? {
            Some(0) => Err(ApiError::bad_request("revision is 0; omit it to read the latest revision")),
            given => Ok(given.unwrap_or(0)),
        }
    }

    /// Returns `consistency` as its protobuf enum value. The default is linearizable.
    pub fn consistency(&self) -> Result<i32, ApiError> {
        use mareedb_api::v1::Consistency;
        match self.text("consistency").as_deref() {
            None | Some("linearizable") => Ok(Consistency::Linearizable.into()),
            Some("stale") => Ok(Consistency::Stale.into()),
            Some(other) => {
                Err(ApiError::bad_request(format!("consistency is '{other}': expected linearizable or stale")))
            }
        }
    }

    /// Returns `max_staleness_ms`, or 0 if it is absent.
    pub fn max_staleness_ms(&self) -> Result<u64, ApiError> {
        let Some(ms) = self.number("max_staleness_ms")? else {
            return Ok(0);
        };
        if ms == 0 {
            return Err(ApiError::bad_request("max_staleness_ms is 0; omit it for a linearizable read"));
        }
        if self.text("consistency").as_deref() == Some("linearizable") {
            let message = "consistency=linearizable cannot be combined with max_staleness_ms, which allows stale reads";
            return Err(ApiError::bad_request(message).with_remedy("Omit consistency when you set max_staleness_ms."));
        }
        Ok(ms)
    }

    /// Checks that the handler has read every parameter.
    ///
    /// # Errors
    /// Returns an error that names the first unknown parameter.
    pub fn finish(&self) -> Result<(), ApiError> {
        let seen = self.seen.lock();
        match self.values.keys().find(|name| !seen.contains(&name.as_str())) {
            None => Ok(()),
            Some(name) => {
                let mut known = [&seen[..], &UNIVERSAL[..]].concat();
                known.sort_unstable();
                known.dedup();
                Err(ApiError::bad_request(format!("unknown parameter {name}; expected one of: {}", known.join(", "))))
            }
        }
    }
}

impl FromRequestParts<App> for Params {
    type Rejection = Failure;
    async fn from_request_parts(parts: &mut Parts, app: &App) -> Result<Params, Failure> {
        Params::of(&parts.uri, app)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn unknown_repeated_and_malformed_parameters_are_errors() {
        let params = Params::parse("prefix=a%2Fb&limit=5").unwrap();
        assert_eq!(params.bytes("prefix").as_deref(), Some(&b"a/b"[..]));
        assert_eq!(params.number("limit").unwrap(), Some(5));
        assert!(params.finish().is_ok());
        assert!(Params::parse("a=1&a=2").is_err());
        assert!(Params::parse("a=%zz").is_err());
        let params = Params::parse("colour=red").unwrap();
        assert!(params.finish().is_err());
        assert!(Params::parse("limit=many").unwrap().number("limit").is_err());
    }

    #[test]
    fn parameters_of_every_request_are_always_known() {
        let params = Params::parse("timeout_ms=7&encoding=utf8").unwrap();
        assert!(params.finish().is_ok());
        assert_eq!((params.timeout_ms(), params.encoding()), (7, Encoding::Utf8));
        let none = Params::parse("").unwrap();
        assert_eq!((none.timeout_ms(), none.encoding()), (0, Encoding::Base64));
        for wrong in ["timeout_ms=0", "timeout_ms=soon", "encoding=UTF8"] {
            assert!(Params::parse(wrong).is_err(), "{wrong}");
        }
    }

    proptest! {
        #[test]
        fn hostile_queries_never_panic(query in ".{0,80}") {
            if let Ok(params) = Params::parse(&query) {
                let _ = (params.timeout_ms(), params.revision(), params.encoding(), params.flag("keys_only"));
                let _ = params.finish();
            }
        }
    }
}
