//! Serialises nested byte vectors as byte strings, for `#[serde(with = "…")]`.
//!
//! serde treats a `Vec<u8>` as a sequence and makes several calls for each byte. postcard writes both forms
//! alike, so the format does not depend on this.

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_bytes::{ByteBuf, Bytes};
use velo_object::Failure;

/// A metadata key and its value.
pub type MetadataEntry = (Vec<u8>, Vec<u8>);

/// A list of byte strings.
pub(crate) mod list {
    use super::*;

    pub(crate) fn serialize<S: Serializer>(list: &[Vec<u8>], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(list.iter().map(|bytes| Bytes::new(bytes)))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Vec<u8>>, D::Error> {
        Ok(Vec::<ByteBuf>::deserialize(deserializer)?.into_iter().map(ByteBuf::into_vec).collect())
    }
}

/// A list of keys and values.
pub(crate) mod pairs {
    use super::*;

    pub(crate) fn serialize<S: Serializer>(
        pairs: &[MetadataEntry],
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(pairs.iter().map(|(key, value)| (Bytes::new(key), Bytes::new(value))))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Vec<MetadataEntry>, D::Error> {
        let pairs = Vec::<(ByteBuf, ByteBuf)>::deserialize(deserializer)?;
        Ok(pairs.into_iter().map(|(key, value)| (key.into_vec(), value.into_vec())).collect())
    }
}

/// The response to a call, or its refusal.
pub mod reply {
    use super::*;

    /// # Errors
    /// Those of the serializer.
    pub fn serialize<S: Serializer>(
        reply: &Result<Vec<u8>, Failure>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        reply.as_deref().map(Bytes::new).serialize(serializer)
    }

    /// # Errors
    /// Those of the deserializer.
    pub fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Result<Vec<u8>, Failure>, D::Error> {
        Ok(Result::<ByteBuf, Failure>::deserialize(deserializer)?.map(ByteBuf::into_vec))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    type Reply = Result<Vec<u8>, String>;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Bulk(
        #[serde(with = "serde_bytes")] Option<Vec<u8>>,
        #[serde(with = "list")] Vec<Vec<u8>>,
        #[serde(with = "pairs")] Vec<MetadataEntry>,
        #[serde(with = "reply")] Result<Vec<u8>, Failure>,
    );

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn encoding_matches_plain_vectors(plain in any::<(Option<Vec<u8>>, Vec<Vec<u8>>, Vec<MetadataEntry>, Reply)>()) {
            let encoded = postcard::to_vec(&plain).expect("serialise");
            let bulk = Bulk(plain.0, plain.1, plain.2, plain.3.map_err(|wire| Failure::decode(&wire)));
            prop_assert_eq!(&postcard::to_vec(&bulk).expect("serialise"), &encoded);
            prop_assert_eq!(postcard::from_bytes::<Bulk>(&encoded), Ok(bulk));
        }
    }
}
