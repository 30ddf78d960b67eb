//! Large byte strings in messages, which are not copied more often than the rings do: what comes stays a part of the received record, and
//! what is sent goes into the ring from where it lies.
//!
//! A field takes part with `#[serde(with = "large")]`. Its encoding is that of [`Bytes`].

use super::{Appender, WireError, decode, encode_into};
use bytes::Bytes;
use postcard::ser_flavors::Flavor;
use serde::de::{DeserializeOwned, Error, Visitor};
use serde::{Deserializer, Serialize, Serializer};
use std::cell::RefCell;
use std::fmt;

/// From so many bytes on a copy costs more than what it takes to do without.
pub const LARGE_BYTES: usize = 4 << 10;

thread_local! {
    /// The record that is decoded.
    static RECORD: RefCell<Option<Bytes>> = const { RefCell::new(None) };
    /// The field that is encoded next; the outer `None`: nobody asks for it.
    static FIELD: RefCell<Option<Option<Bytes>>> = const { RefCell::new(None) };
}

/// Sets a thread's variable while it lives.
struct Scope<T: 'static>(&'static std::thread::LocalKey<RefCell<Option<T>>>, Option<T>);

impl<T> Scope<T> {
    fn set(key: &'static std::thread::LocalKey<RefCell<Option<T>>>, value: T) -> Scope<T> {
        Scope(key, key.replace(Some(value)))
    }
}

impl<T> Drop for Scope<T> {
    fn drop(&mut self) {
        self.0.set(self.1.take());
    }
}

/// Decodes a whole message, whose large fields stay parts of `record`: its memory is freed when the last of them is dropped.
///
/// # Errors
/// As [`decode`].
pub fn decode_record<T: DeserializeOwned>(record: &Bytes) -> Result<T, WireError> {
    let _record = (record.len() >= LARGE_BYTES).then(|| Scope::set(&RECORD, record.clone()));
    decode(record)
}

/// Takes the field whose bytes are about to be encoded, if it is large.
fn take_field(bytes: &[u8]) -> Option<Bytes> {
    if bytes.len() < LARGE_BYTES {
        return None;
    }
    let is_field = |field: &mut Bytes| std::ptr::eq(&raw const **field, bytes);
    FIELD.with_borrow_mut(|field| field.as_mut()?.take_if(is_field))
}

/// Counts the bytes of a message, and those outside of large fields.
#[derive(Default)]
struct Sizes {
    small: usize,
    len: usize,
}

impl Flavor for Sizes {
    type Output = Sizes;

    #[inline]
    fn try_push(&mut self, _: u8) -> postcard::Result<()> {
        self.small += 1;
        self.len += 1;
        Ok(())
    }

    #[inline]
    fn try_extend(&mut self, bytes: &[u8]) -> postcard::Result<()> {
        self.len += bytes.len();
        if take_field(bytes).is_none() {
            self.small += bytes.len();
        }
        Ok(())
    }

    fn finalize(self) -> postcard::Result<Sizes> {
        Ok(self)
    }
}

/// Takes large fields as they are.
struct Parts<'a> {
    small: Appender<'a>,
    large: &'a mut Vec<(usize, Bytes)>,
}

impl Flavor for Parts<'_> {
    type Output = ();

    #[inline]
    fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
        self.small.try_push(byte)
    }

    #[inline]
    fn try_extend(&mut self, bytes: &[u8]) -> postcard::Result<()> {
        if let Some(field) = take_field(bytes) {
            self.large.push((self.small.0.len(), field));
            return Ok(());
        }
        self.small.try_extend(bytes)
    }

    fn finalize(self) -> postcard::Result<()> {
        Ok(())
    }
}

/// A message in its encoding, of which large fields are parts of their own.
#[derive(Clone, Debug, Default)]
pub struct Encoded {
    /// All but those.
    small: Vec<u8>,
    /// Each with the length of `small` before it.
    large: Vec<(usize, Bytes)>,
    len: usize,
}

impl Encoded {
    /// Encodes a message.
    ///
    /// # Panics
    /// As [`super::encode`].
    pub fn of<T: Serialize>(message: &T) -> Encoded {
        let field = Scope::set(&FIELD, None);
        let sizes = postcard::serialize_with_flavor(message, Sizes::default());
        let Sizes { small, len } = sizes.expect("wire types always encode");
        let (mut bytes, mut large) = (Vec::with_capacity(small), Vec::new());
        if small == len {
            drop(field);
            encode_into(message, &mut bytes);
        } else {
            let parts = Parts { small: Appender(&mut bytes), large: &mut large };
            postcard::serialize_with_flavor(message, parts).expect("wire types always encode");
        }
        let small = bytes;
        Encoded { small, large, len }
    }

    /// Puts another message into this one's last field, a byte string that is empty so far.
    ///
    /// # Panics
    /// This one ends otherwise.
    #[must_use]
    pub fn with_last(mut self, last: Encoded) -> Encoded {
        assert_eq!(self.small.pop(), Some(0), "an empty field ends the message");
        encode_into(&last.len, &mut self.small);
        let before = self.small.len();
        self.small.extend_from_slice(&last.small);
        let large = last.large.into_iter();
        self.large.extend(large.map(|(at, part)| (before + at, part)));
        let large = self.large.iter().map(|(_, part)| part.len());
        self.len = self.small.len() + large.sum::<usize>();
        self
    }

    /// Bytes of the message.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether it has none.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The whole message, if it is in one piece.
    pub fn whole(&self) -> Option<&[u8]> {
        self.large.is_empty().then_some(&self.small)
    }

    /// Its parts, in order.
    pub fn parts(&self) -> impl Iterator<Item = &[u8]> + Clone {
        let ends = self.large.iter().map(|(at, _)| *at);
        let begins = std::iter::once(0).chain(ends.clone());
        let smalls = begins.zip(ends.chain([self.small.len()]));
        let larges = self.large.iter().map(|(_, part)| &part[..]);
        let larges = larges.map(Some).chain([None]);
        let parts = smalls.map(|(from, to)| &self.small[from..to]).zip(larges);
        parts.flat_map(|(small, large)| std::iter::once(small).chain(large))
    }
}

impl From<Vec<u8>> for Encoded {
    fn from(small: Vec<u8>) -> Encoded {
        Encoded { len: small.len(), small, large: Vec::new() }
    }
}

/// Encodes a field.
///
/// # Errors
/// The serializer's.
pub fn serialize<S: Serializer>(field: &Bytes, serializer: S) -> Result<S::Ok, S::Error> {
    if field.len() >= LARGE_BYTES {
        FIELD.with_borrow_mut(|next| {
            if let Some(next) = next {
                *next = Some(field.clone());
            }
        });
    }
    serializer.serialize_bytes(field)
}

/// Decodes a field.
///
/// # Errors
/// The deserializer's.
pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Bytes, D::Error> {
    struct Field;
    impl Visitor<'_> for Field {
        type Value = Bytes;

        fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
            formatter.write_str("bytes")
        }

        fn visit_bytes<E: Error>(self, bytes: &[u8]) -> Result<Bytes, E> {
            if bytes.len() < LARGE_BYTES {
                return Ok(Bytes::copy_from_slice(bytes));
            }
            let part = RECORD.with_borrow(|record| {
                let record = record.as_ref()?;
                let range = record.as_ptr_range();
                let is_part = range.contains(&bytes.as_ptr()) && bytes.as_ptr_range().end <= range.end;
                is_part.then(|| record.slice_ref(bytes))
            });
            Ok(part.unwrap_or_else(|| Bytes::copy_from_slice(bytes)))
        }

        fn visit_byte_buf<E: Error>(self, bytes: Vec<u8>) -> Result<Bytes, E> {
            Ok(Bytes::from(bytes))
        }
    }
    deserializer.deserialize_byte_buf(Field)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::encode;
    use serde::Deserialize;

    #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
    struct Message {
        number: u64,
        #[serde(with = "crate::wire::large")]
        first: Bytes,
        plain: Bytes,
        #[serde(with = "crate::wire::large")]
        second: Bytes,
        end: u8,
    }

    fn message(first: usize, plain: usize, second: usize) -> Message {
        let bytes = |byte: u8, len: usize| Bytes::from(vec![byte; len]);
        Message { number: 300, first: bytes(1, first), plain: bytes(2, plain), second: bytes(3, second), end: 7 }
    }

    #[test]
    fn the_parts_are_the_encoding_and_large_fields_are_not_copied() {
        let large = LARGE_BYTES;
        for (first, plain, second, parts) in [
            (0, 0, 0, 1),
            (large - 1, large, large - 1, 1),
            (large, 0, 0, 3),
            (large, large, 3 * large, 5),
            (0, 2 * large, large, 3),
        ] {
            let message = message(first, plain, second);
            let encoded = Encoded::of(&message);
            assert_eq!(encoded.parts().count(), parts);
            let together: Vec<u8> = encoded.parts().flatten().copied().collect();
            assert_eq!(together, encode(&message));
            assert_eq!(encoded.len(), together.len());
            for field in [&message.first, &message.second] {
                let is_part = encoded.parts().any(|part| part.as_ptr() == field.as_ptr());
                assert_eq!(is_part, field.len() >= large);
            }
        }
    }

    #[test]
    fn a_message_in_the_last_field_is_encoded_like_its_bytes() {
        for inner in [0, 100, 200, LARGE_BYTES, 5 * LARGE_BYTES] {
            let inner = Encoded::of(&message(inner, inner, inner));
            let together = |message: &Encoded| message.parts().flatten().copied().collect();
            let bytes: Vec<u8> = together(&inner);
            let whole = encode(&(5_u8, "text", Bytes::from(bytes)));
            let composed = Encoded::of(&(5_u8, "text", Bytes::new())).with_last(inner);
            assert_eq!(together(&composed), whole);
            assert_eq!(composed.len(), whole.len());
        }
    }

    #[test]
    fn large_fields_stay_parts_of_the_record() {
        let message = message(10, LARGE_BYTES, LARGE_BYTES);
        let record = Bytes::from(encode(&message));
        let is_part = |field: &Bytes| record.as_ptr_range().contains(&field.as_ptr());
        let decoded: Message = decode_record(&record).unwrap();
        assert_eq!(decoded, message);
        assert!(!is_part(&decoded.first) && !is_part(&decoded.plain) && is_part(&decoded.second));
        // Another message of this thread is no part of it.
        let copied: Message = decode(&encode(&message)).unwrap();
        assert_eq!(copied, message);
        assert!(!is_part(&copied.second));
    }
}
