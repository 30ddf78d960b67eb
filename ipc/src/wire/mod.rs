//! All messages that daemons exchange over rings.
//!
//! Every message is a serde type encoded with postcard, which uses little-endian varints and is not self-describing.
//! Both ends of a link always run the same executable (ARCHITECTURE.md), so ring messages need no compatibility rules.
//! Types that are stored on disk or sent to other nodes are documented as such and versioned separately. Decoders never
//! panic: malformed input yields a [`WireError`].
//!
//! | Channel | Direction | Message |
//! |---|---|---|
//! | log (per shard) | consensusd -> storaged | [`storage::ToStorage`] |
//! | log (per shard) | storaged -> consensusd | [`storage::FromStorage`] |
//! | client | gatewayd -> consensusd | [`gateway::ToConsensus`] |
//! | client | consensusd -> gatewayd | [`gateway::FromConsensus`] |
//! | peer | both | [`peer::PeerIn`], [`peer::PeerOut`] |
//! | bulk | both | [`peer::PeerIn`], [`peer::PeerOut`] with appends and snapshots |
//! | read (per reader) | gatewayd -> storaged | [`read::SentReadCall`] |
//! | read (per reader) | storaged -> gatewayd | [`read::ReadReply`] |

pub mod bft;
pub mod gateway;
pub mod ids;
pub mod keyring;
pub mod large;
pub mod partition;
pub mod peer;
pub mod read;
pub mod selector;
pub mod stable;
pub mod storage;
pub mod tamperlock;
pub mod view;

pub use ids::*;
pub use large::{Encoded, decode_record};

use postcard::ser_flavors::{Flavor, Size};
use postcard::{DecodeError, DeserializerError};
use serde::{Deserialize, Serialize};
use std::convert::Infallible;

/// An error from decoding a message.
#[derive(Debug, thiserror::Error)]
#[error("cannot decode {expected}: {reason}")]
pub struct WireError {
    /// The type that was expected.
    pub expected: &'static str,
    /// What is wrong with the bytes.
    pub reason: &'static str,
}

const TRUNCATED: &str = "the data ends too early";

/// A postcard flavor that appends whole slices. The built-in flavor appends them byte by byte.
struct Appender<'a>(&'a mut Vec<u8>);

impl Flavor for Appender<'_> {
    type Output = ();
    type PushError = Infallible;
    type FinalizeError = Infallible;

    #[inline]
    fn try_push(&mut self, byte: u8) -> Result<(), Infallible> {
        self.0.push(byte);
        Ok(())
    }

    #[inline]
    fn try_extend(&mut self, bytes: &[u8]) -> Result<(), Infallible> {
        self.0.extend_from_slice(bytes);
        Ok(())
    }

    fn finalize(self) -> Result<(), Infallible> {
        Ok(())
    }
}

/// Encodes `message` and appends it to `out`.
///
/// # Panics
/// Panics if serialization fails. This cannot happen for the types in this module, which have no maps of unknown length
/// and no borrowed custom serializers.
pub fn encode_into<T: Serialize>(message: &T, out: &mut Vec<u8>) {
    postcard::serialize_with_flavor(message, Appender(out)).expect("wire types always encode");
}

/// Returns the size of `message` without encoding it.
///
/// # Panics
/// Panics under the same conditions as [`encode_into`].
pub fn encoded_len<T: Serialize>(message: &T) -> usize {
    postcard::serialize_with_flavor(message, Size::default()).expect("wire types always encode")
}

/// Encodes `message` into a new buffer of exactly the required size.
///
/// # Panics
/// Panics under the same conditions as [`encode_into`].
pub fn encode<T: Serialize>(message: &T) -> Vec<u8> {
    let mut out = Vec::with_capacity(encoded_len(message));
    encode_into(message, &mut out);
    out
}

/// Decodes the message at the start of `bytes` and returns it with the remaining bytes.
///
/// # Errors
/// Returns an error if `bytes` does not start with a valid message.
pub fn decode_first<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<(T, &'a [u8]), WireError> {
    let expected = std::any::type_name::<T>();
    postcard::take_from_bytes::<T>(bytes).map_err(|error| {
        // postcard's own messages are only the names of its variants.
        let reason = match error {
            DeserializerError::Decode(DecodeError::Pop(_)) => TRUNCATED,
            DeserializerError::Decode(DecodeError::BadUtf8) => "a string is not valid UTF-8",
            DeserializerError::Decode(_) => "a field has an invalid encoding",
            _ => "a field has an unknown variant or an invalid value",
        };
        WireError { expected, reason }
    })
}

/// Decodes exactly one message.
///
/// # Errors
/// Returns an error if the message is invalid or followed by trailing bytes.
pub fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, WireError> {
    let (message, rest) = decode_first(bytes)?;
    if rest.is_empty() {
        Ok(message)
    } else {
        Err(WireError { expected: std::any::type_name::<T>(), reason: "further bytes follow the message" })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_round_trips_and_trailing_bytes_are_an_error() {
        let message =
            storage::ToStorage::Truncate { group: FIRST_DATA_GROUP, last: Some(LogPosition { term: 3, index: 9 }) };
        let mut bytes = encode(&message);
        assert_eq!(bytes.capacity(), bytes.len());
        assert_eq!(decode::<storage::ToStorage>(&bytes).unwrap(), message);
        bytes.push(0);
        assert!(decode::<storage::ToStorage>(&bytes).is_err());
        assert!(decode::<storage::ToStorage>(&bytes[..1]).is_err());
    }
}
