//! The outcome of a gRPC call, read from its trailers.

use http::{HeaderMap, HeaderName, HeaderValue, header};
use mareedb_api::{ApiError, ErrorCode};

/// The outcome of a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The call succeeded.
    Accepted,
    /// The call was rejected with OVERLOADED.
    Overloaded {
        /// Whether the response has a `retry-after` header.
        retry_after: bool,
    },
    /// The call failed with any other Maree-DB or gRPC error code.
    Other(String),
}

impl Outcome {
    /// Decodes the trailers of a response. The HPACK block must not reference a dynamic table.
    pub fn decode(block: &[u8]) -> Outcome {
        let decoded = match loona_hpack::Decoder::new().decode(block) {
            Ok(decoded) => decoded,
            Err(error) => return Outcome::Other(format!("unreadable headers: {error}")),
        };
        let headers = decoded.iter().filter_map(|(name, value)| {
            let name = HeaderName::from_bytes(name).ok()?;
            Some((name, HeaderValue::from_bytes(value).ok()?))
        });
        from_headers(&headers.collect())
    }
}

fn from_headers(headers: &HeaderMap) -> Outcome {
    let Some(status) = tonic::Status::from_header_map(headers) else {
        return Outcome::Other("no status".into());
    };
    if status.code() == tonic::Code::Ok {
        return Outcome::Accepted;
    }
    match ApiError::from_status(&status) {
        Some(error) if error.code == ErrorCode::Overloaded => {
            Outcome::Overloaded { retry_after: headers.contains_key(header::RETRY_AFTER) }
        }
        Some(error) => Outcome::Other(error.code.as_str().to_owned()),
        None => Outcome::Other(format!("{:?}", status.code())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn block(status: &tonic::Status) -> Vec<u8> {
        let mut headers = HeaderMap::new();
        status.add_header(&mut headers).unwrap();
        let fields = headers.iter().map(|(name, value)| (name.as_str().as_bytes(), value.as_bytes()));
        loona_hpack::Encoder::new().encode(fields)
    }

    #[test]
    fn each_status_has_its_outcome() {
        let overloaded = ApiError::new(ErrorCode::Overloaded, "full").to_status();
        let other = ApiError::new(ErrorCode::NoQuorum, "none").to_status();
        assert_eq!(Outcome::decode(&block(&tonic::Status::ok(""))), Outcome::Accepted);
        assert_eq!(Outcome::decode(&block(&overloaded)), Outcome::Overloaded { retry_after: true });
        assert_eq!(Outcome::decode(&block(&other)), Outcome::Other("NO_QUORUM".into()));
        assert_eq!(Outcome::decode(&block(&tonic::Status::unavailable(""))), Outcome::Other("Unavailable".into()));
        assert!(matches!(Outcome::decode(&[0x80]), Outcome::Other(_)));
    }
}
