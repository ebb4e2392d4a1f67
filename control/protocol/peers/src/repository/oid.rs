//! Git object ids, in SHA-1 or SHA-256.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The hash algorithm of a repository.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ObjectFormat {
    /// SHA-1, Git's default.
    Sha1,
    /// SHA-256.
    Sha256,
}

impl ObjectFormat {
    /// Returns the value for `git init --object-format`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Sha1 => "sha1",
            Self::Sha256 => "sha256",
        }
    }
}

impl FromStr for ObjectFormat {
    type Err = OidError;
    fn from_str(text: &str) -> Result<Self, OidError> {
        match text {
            "sha1" => Ok(Self::Sha1),
            "sha256" => Ok(Self::Sha256),
            _ => Err(OidError(text.chars().take(80).collect())),
        }
    }
}

/// A Git object id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Oid {
    /// Of a SHA-1 repository.
    Sha1([u8; 20]),
    /// Of a SHA-256 repository.
    Sha256([u8; 32]),
}

/// An invalid object id.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not the name of a Git object")]
pub struct OidError(String);

impl Oid {
    /// Returns the hash algorithm of this id.
    pub fn format(&self) -> ObjectFormat {
        match self {
            Self::Sha1(_) => ObjectFormat::Sha1,
            Self::Sha256(_) => ObjectFormat::Sha256,
        }
    }

    /// Its bytes.
    pub fn as_bytes(&self) -> &[u8] {
        match self {
            Self::Sha1(bytes) => bytes,
            Self::Sha256(bytes) => bytes,
        }
    }

    /// Parses an id. The null id gives `None`.
    ///
    /// # Errors
    /// [`OidError`].
    pub fn parse_optional(text: &str) -> Result<Option<Self>, OidError> {
        let oid: Self = text.parse()?;
        let zero = oid.as_bytes().iter().all(|byte| *byte == 0);
        Ok((!zero).then_some(oid))
    }
}

impl fmt::Display for Oid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.as_bytes()))
    }
}

impl FromStr for Oid {
    type Err = OidError;
    fn from_str(text: &str) -> Result<Self, OidError> {
        let invalid = |_| OidError(text.chars().take(80).collect());
        if text.len() == 64 {
            let mut bytes = [0; 32];
            hex::decode_to_slice(text, &mut bytes).map_err(invalid)?;
            return Ok(Self::Sha256(bytes));
        }
        let mut bytes = [0; 20];
        hex::decode_to_slice(text, &mut bytes).map_err(invalid)?;
        Ok(Self::Sha1(bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_object_ids() {
        let text = "deadbeef".repeat(5);
        let oid: Oid = text.parse().expect("40 digits");
        assert_eq!((oid.to_string(), oid.format()), (text, ObjectFormat::Sha1));
        assert_eq!(Oid::parse_optional(&"0".repeat(64)), Ok(None));
        for invalid in ["", "deadbeef", &"g".repeat(40), &"0".repeat(41), &"é".repeat(20)] {
            assert!(invalid.parse::<Oid>().is_err(), "{invalid}");
        }
    }
}
