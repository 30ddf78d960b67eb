//! Adds an optional field to a released struct without changing the bytes of the values that lack it.
//!
//! Postcard has no field tags, and these structs are nested in others, so a field cannot simply be appended. Instead,
//! one counter of the struct is preceded by a marker that it never reaches, and by the new field.

use serde::de::{Error, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::marker::PhantomData;

const MARKER: u64 = u64::MAX;

/// A counter, and the optional field that is encoded with it.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Extended<T>(pub(super) u64, pub(super) Option<T>);

impl<T: Serialize> Serialize for Extended<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Extended(counter, None) => (counter,).serialize(serializer),
            Extended(counter, Some(field)) => (MARKER, field, counter).serialize(serializer),
        }
    }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Extended<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_tuple(2, ExtendedVisitor(PhantomData))
    }
}

struct ExtendedVisitor<T>(PhantomData<T>);

impl<'de, T: Deserialize<'de>> Visitor<'de> for ExtendedVisitor<T> {
    type Value = Extended<T>;

    fn expecting(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str("a counter with an optional field")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut parts: A) -> Result<Self::Value, A::Error> {
        let first = parts.next_element()?.ok_or_else(|| A::Error::invalid_length(0, &self))?;
        if first != MARKER {
            return Ok(Extended(first, None));
        }
        let (field, counter) = parts.next_element()?.ok_or_else(|| A::Error::invalid_length(1, &self))?;
        Ok(Extended(counter, Some(field)))
    }
}

/// Implements `Serialize` and `Deserialize` for a struct. Its fields are listed in their encoded order, with the
/// counter and the optional field in brackets.
macro_rules! extended_format {
    ($name:ident { $($before:ident,)* [$counter:ident, $optional:ident] $(, $after:ident)* }) => {
        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                let extended = $crate::bft_types::optional_field::Extended(self.$counter, self.$optional);
                ($(&self.$before,)* extended, $(&self.$after,)*).serialize(serializer)
            }
        }

        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                let ($($before,)* $crate::bft_types::optional_field::Extended($counter, $optional), $($after,)*) =
                    serde::Deserialize::deserialize(deserializer)?;
                Ok($name { $($before,)* $counter, $optional, $($after,)* })
            }
        }
    };
}
pub(super) use extended_format;

#[cfg(test)]
mod tests {
    use super::*;
    use mareedb_ipc::wire::{decode, encode};

    #[test]
    fn only_a_value_with_the_optional_field_has_new_bytes() {
        let marked = [&[0xff; 9][..], &[1, 4, 7, 9]].concat();
        for (field, bytes) in [(None, vec![7, 9]), (Some(4_u32), marked)] {
            let value = (Extended(7, field), 9_u8);
            assert_eq!(encode(&value), bytes);
            assert_eq!(decode::<(Extended<u32>, u8)>(&bytes).unwrap(), value);
        }
    }
}
