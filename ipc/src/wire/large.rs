//! Avoids copying large byte strings, except into and out of a ring. A decoded field shares the buffer of the received
//! record, and a sent field is copied straight from its own buffer into the ring.
//!
//! A field opts in with `#[serde(with = "large")]`. Its encoding is the same as that of [`Bytes`].

use super::{Appender, WireError, decode, encode_into};
use bytes::Bytes;
use postcard::ser_flavors::Flavor;
use serde::de::{DeserializeOwned, Error, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::cell::RefCell;
use std::convert::Infallible;
use std::fmt;

/// The field size from which copying costs more than avoiding the copy.
pub const LARGE_BYTES: usize = 4 << 10;

thread_local! {
    /// The record that is being decoded.
    static RECORD: RefCell<Option<Bytes>> = const { RefCell::new(None) };
    /// The next large field to be encoded. The outer `Option` is `None` unless an encoder is collecting large fields.
    static FIELD: RefCell<Option<Option<Bytes>>> = const { RefCell::new(None) };
    /// Replaces [`LARGE_BYTES`] while [`deserialize_together`] runs.
    static SHARED_FROM: RefCell<Option<usize>> = const { RefCell::new(None) };
}

/// A guard that sets a thread-local variable and restores its previous value on drop.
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

/// Decodes a complete message. Its large fields share the buffer of `record`, which stays allocated until the last of
/// them is dropped.
///
/// # Errors
/// Returns an error under the same conditions as [`decode`].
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

/// Measures the encoded size of a message with and without its large fields.
#[derive(Default)]
struct Sizes {
    small: usize,
    len: usize,
}

impl Flavor for Sizes {
    type Output = Sizes;
    type PushError = Infallible;
    type FinalizeError = Infallible;

    #[inline]
    fn try_push(&mut self, _: u8) -> Result<(), Infallible> {
        self.small += 1;
        self.len += 1;
        Ok(())
    }

    #[inline]
    fn try_extend(&mut self, bytes: &[u8]) -> Result<(), Infallible> {
        self.len += bytes.len();
        if take_field(bytes).is_none() {
            self.small += bytes.len();
        }
        Ok(())
    }

    fn finalize(self) -> Result<Sizes, Infallible> {
        Ok(self)
    }
}

/// A postcard flavor that collects large fields by reference instead of copying them.
struct Parts<'a> {
    small: Appender<'a>,
    large: &'a mut Vec<(usize, Bytes)>,
}

impl Flavor for Parts<'_> {
    type Output = ();
    type PushError = Infallible;
    type FinalizeError = Infallible;

    #[inline]
    fn try_push(&mut self, byte: u8) -> Result<(), Infallible> {
        self.small.try_push(byte)
    }

    #[inline]
    fn try_extend(&mut self, bytes: &[u8]) -> Result<(), Infallible> {
        if let Some(field) = take_field(bytes) {
            self.large.push((self.small.0.len(), field));
            return Ok(());
        }
        self.small.try_extend(bytes)
    }

    fn finalize(self) -> Result<(), Infallible> {
        Ok(())
    }
}

/// An encoded message whose large fields are held in separate buffers.
#[derive(Clone, Debug, Default)]
pub struct Encoded {
    /// The encoding without the large fields.
    small: Vec<u8>,
    /// The large fields, each with the offset in `small` at which it belongs.
    large: Vec<(usize, Bytes)>,
    len: usize,
}

impl Encoded {
    /// Encodes a message.
    ///
    /// # Panics
    /// Panics under the same conditions as [`super::encode`].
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

    /// Embeds the message `last` as this message's final field, which must be an empty byte string.
    ///
    /// # Panics
    /// Panics if this message does not end with an empty field.
    #[must_use]
    pub fn with_last(mut self, last: Encoded) -> Encoded {
        assert_eq!(self.small.pop(), Some(0), "the message must end with an empty field");
        encode_into(&last.len, &mut self.small);
        let before = self.small.len();
        self.small.extend_from_slice(&last.small);
        let large = last.large.into_iter();
        self.large.extend(large.map(|(at, part)| (before + at, part)));
        let large = self.large.iter().map(|(_, part)| part.len());
        self.len = self.small.len() + large.sum::<usize>();
        self
    }

    /// Returns the encoded size in bytes.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns whether the encoding is empty.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the message as a single slice, or `None` if it has separate large fields.
    pub fn as_contiguous(&self) -> Option<&[u8]> {
        self.large.is_empty().then_some(&self.small)
    }

    /// Returns the slices that make up the message, in order.
    pub fn parts(&self) -> impl Iterator<Item = &[u8]> + Clone {
        let ends = self.large.iter().map(|(at, _)| *at);
        let starts = std::iter::once(0).chain(ends.clone());
        let smalls = starts.zip(ends.chain([self.small.len()]));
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
/// Propagates errors from the serializer.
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

/// Decodes a list whose elements make up most of their record and are dropped at about the same time. Even their small
/// fields share the record's buffer.
///
/// # Errors
/// Propagates errors from the deserializer.
pub fn deserialize_together<'de, D: Deserializer<'de>, T: Deserialize<'de>>(deserializer: D) -> Result<T, D::Error> {
    let _shared = Scope::set(&SHARED_FROM, 1);
    T::deserialize(deserializer)
}

/// Decodes a field.
///
/// # Errors
/// Propagates errors from the deserializer.
pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Bytes, D::Error> {
    struct Field;
    impl Visitor<'_> for Field {
        type Value = Bytes;

        fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
            formatter.write_str("bytes")
        }

        fn visit_bytes<E: Error>(self, bytes: &[u8]) -> Result<Bytes, E> {
            if bytes.len() < SHARED_FROM.with_borrow(|bytes| bytes.unwrap_or(LARGE_BYTES)) {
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
    fn parts_match_the_plain_encoding_and_large_fields_are_not_copied() {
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
            let concatenated: Vec<u8> = encoded.parts().flatten().copied().collect();
            assert_eq!(concatenated, encode(&message));
            assert_eq!(encoded.len(), concatenated.len());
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
            let concatenated = |message: &Encoded| message.parts().flatten().copied().collect();
            let bytes: Vec<u8> = concatenated(&inner);
            let expected = encode(&(5_u8, "text", Bytes::from(bytes)));
            let composed = Encoded::of(&(5_u8, "text", Bytes::new())).with_last(inner);
            assert_eq!(concatenated(&composed), expected);
            assert_eq!(composed.len(), expected.len());
        }
    }

    #[test]
    fn small_fields_share_the_record_buffer_only_within_a_list_that_asks_for_it() {
        #[derive(Deserialize)]
        struct Page(#[serde(deserialize_with = "deserialize_together")] Vec<Message>, Message);
        let small = message(10, LARGE_BYTES, 0);
        let record = Bytes::from(encode(&(vec![&small], &small)));
        let Page(list, other) = decode_record(&record).unwrap();
        assert_eq!([&list[0], &other], [&small; 2]);
        assert_eq!([&list[0], &other].map(|it| record.as_ptr_range().contains(&it.first.as_ptr())), [true, false]);
    }

    #[test]
    fn large_fields_share_the_record_buffer() {
        let message = message(10, LARGE_BYTES, LARGE_BYTES);
        let record = Bytes::from(encode(&message));
        let is_part = |field: &Bytes| record.as_ptr_range().contains(&field.as_ptr());
        let decoded: Message = decode_record(&record).unwrap();
        assert_eq!(decoded, message);
        assert!(!is_part(&decoded.first) && !is_part(&decoded.plain) && is_part(&decoded.second));
        // A later message decoded on this thread does not share the record's buffer.
        let copied: Message = decode(&encode(&message)).unwrap();
        assert_eq!(copied, message);
        assert!(!is_part(&copied.second));
    }
}
