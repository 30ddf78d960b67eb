//! Custom JSON encodings for fields of generated messages. `build.rs` refers to these modules in `#[serde(with)]`.

use super::{Decimal, Encoding};
use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};

/// Bytes as standard base64.
pub(crate) mod base64 {
    use super::*;

    pub(crate) fn serialize<S: Serializer>(bytes: &Bytes, to: S) -> Result<S::Ok, S::Error> {
        let text = Encoding::Base64.write(bytes);
        text.map_err(ser::Error::custom)?.serialize(to)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Bytes, D::Error> {
        let text = String::deserialize(from)?;
        let bytes = Encoding::Base64.read(&text);
        bytes.map_err(|_| de::Error::invalid_value(de::Unexpected::Str(&text), &"base64"))
    }
}

/// A list of byte strings, each as standard base64.
pub(crate) mod base64_list {
    use super::*;

    #[derive(Serialize, Deserialize)]
    struct Item(#[serde(with = "base64")] Bytes);

    pub(crate) fn serialize<S: Serializer>(list: &[Bytes], to: S) -> Result<S::Ok, S::Error> {
        to.collect_seq(list.iter().cloned().map(Item))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<Bytes>, D::Error> {
        let items = Vec::<Item>::deserialize(from)?;
        Ok(items.into_iter().map(|item| item.0).collect())
    }
}

/// An integer as a [`Decimal`].
pub(crate) mod decimal {
    use super::*;

    pub(crate) fn serialize<S: Serializer>(number: &u64, to: S) -> Result<S::Ok, S::Error> {
        Decimal(*number).serialize(to)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
        Ok(Decimal::deserialize(from)?.0)
    }
}

/// An integer as a [`Decimal`], or null.
pub(crate) mod optional_decimal {
    use super::*;

    pub(crate) fn serialize<S: Serializer>(number: &Option<u64>, to: S) -> Result<S::Ok, S::Error> {
        number.map(Decimal).serialize(to)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Option<u64>, D::Error> {
        Ok(Option::<Decimal>::deserialize(from)?.map(|number| number.0))
    }
}

#[cfg(test)]
mod tests {
    use crate::v1::{Difference, Receipt};
    use serde_json::json;

    #[test]
    fn bytes_are_standard_base64() {
        let receipt = Receipt {
            leaf: 7,
            data: vec![0xfb, 0xff].into(),
            path: vec!["a".into(), "b".into()],
            ..Receipt::default()
        };
        let document = json!({
            "checkpoint": "", "keys": [], "voters": 0, "leaf": 7, "data": "+/8=", "path": ["YQ==", "Yg=="],
        });
        assert_eq!(serde_json::to_value(&receipt).unwrap(), document);
        assert_eq!(serde_json::from_value(document).ok(), Some(receipt));
        assert!(serde_json::from_value::<Receipt>(json!({"path": ["-"]})).is_err());
    }

    #[test]
    fn revisions_keep_all_their_digits() {
        let difference = Difference { revision: Some(u64::MAX), ..Difference::default() };
        let document = serde_json::to_value(&difference).unwrap();
        assert_eq!(document["revision"], "18446744073709551615");
        assert!(document["log_index"].is_null());
        assert_eq!(serde_json::from_value(document).ok(), Some(difference));
    }
}
