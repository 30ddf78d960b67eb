//! All messages that daemons exchange over rings.
//!
//! Every message is a serde type in postcard encoding (little-endian varints, no self-description). Both ends of a
//! link are always the same executable (ARCHITECTURE.md), so that the ring encoding needs no compatibility rules; what is
//! written to disk or sent to another node says so in its doc comment and carries a version of its own. Decoders never
//! panic: hostile bytes give a [`WireError`].
//!
//! | lane | direction | message |
//! |---|---|---|
//! | log (a shard) | consensusd -> storaged | [`storage::ToStorage`] |
//! | log (a shard) | storaged -> consensusd | [`storage::FromStorage`] |
//! | client | gatewayd -> consensusd | [`gateway::ToConsensus`] |
//! | client | consensusd -> gatewayd | [`gateway::FromConsensus`] |
//! | peer | both | [`peer::PeerIn`], [`peer::PeerOut`] |
//! | bulk | both | [`peer::PeerIn`], [`peer::PeerOut`] with appends and snapshots |
//! | read (a reader) | gatewayd -> storaged | [`read::ReadCall`] |
//! | read (a reader) | storaged -> gatewayd | [`read::ReadReply`] |

pub mod bft;
pub mod gateway;
pub mod ids;
pub mod large;
pub mod lasting;
pub mod partition;
pub mod peer;
pub mod read;
pub mod storage;
pub mod tamperlock;
pub mod view;

pub use ids::*;
pub use large::{Encoded, decode_record};

use postcard::ser_flavors::{Flavor, Size};
use serde::{Deserialize, Serialize};

/// A message that could not be decoded.
#[derive(Debug, thiserror::Error)]
#[error("cannot decode {what}: {source}")]
pub struct WireError {
    /// The type that was expected.
    pub what: &'static str,
    /// What the decoder met.
    pub source: postcard::Error,
}

/// Copies slices whole; postcard's own flavor would append them byte by byte.
struct Appender<'a>(&'a mut Vec<u8>);

impl Flavor for Appender<'_> {
    type Output = ();

    #[inline]
    fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
        self.0.push(byte);
        Ok(())
    }

    #[inline]
    fn try_extend(&mut self, bytes: &[u8]) -> postcard::Result<()> {
        self.0.extend_from_slice(bytes);
        Ok(())
    }

    fn finalize(self) -> postcard::Result<()> {
        Ok(())
    }
}

/// Encodes `message`, appending to `out`.
///
/// # Panics
/// Never for the types of this module: they hold no maps with unknown length and no borrowed custom serializers.
pub fn encode_into<T: Serialize>(message: &T, out: &mut Vec<u8>) {
    postcard::serialize_with_flavor(message, Appender(out)).expect("wire types always encode");
}

/// Encodes `message` into a fresh buffer of its size.
///
/// # Panics
/// As [`encode_into`].
pub fn encode<T: Serialize>(message: &T) -> Vec<u8> {
    let bytes = postcard::serialize_with_flavor(message, Size::default());
    let mut out = Vec::with_capacity(bytes.expect("wire types always encode"));
    encode_into(message, &mut out);
    out
}

/// Decodes the message that `bytes` begin with, and returns what follows it.
///
/// # Errors
/// They begin with none.
pub fn decode_first<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<(T, &'a [u8]), WireError> {
    let what = std::any::type_name::<T>();
    postcard::take_from_bytes::<T>(bytes).map_err(|source| WireError { what, source })
}

/// Decodes one whole message; bytes left over are an error.
pub fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, WireError> {
    let (message, rest) = decode_first(bytes)?;
    if rest.is_empty() {
        Ok(message)
    } else {
        Err(WireError { what: std::any::type_name::<T>(), source: postcard::Error::DeserializeBadEncoding })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_comes_back_and_leftover_bytes_are_an_error() {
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
