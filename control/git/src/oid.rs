//! Names of Git's objects, in either of its two formats.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// Which hash a repository uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ObjectFormat {
    /// SHA-1, Git's first and usual one.
    Sha1,
    /// SHA-256.
    Sha256,
}

impl ObjectFormat {
    /// As `git init --object-format` has it.
    pub fn name(self) -> &'static str {
        match self {
            Self::Sha1 => "sha1",
            Self::Sha256 => "sha256",
        }
    }

    /// What Git writes where there is no object.
    pub fn zero(self) -> String {
        "0".repeat(match self {
            Self::Sha1 => 40,
            Self::Sha256 => 64,
        })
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

/// The name of an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Oid {
    /// Of a SHA-1 repository.
    Sha1([u8; 20]),
    /// Of a SHA-256 repository.
    Sha256([u8; 32]),
}

/// Why a text names no object.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not the name of a Git object")]
pub struct OidError(String);

impl Oid {
    /// The format of the repository that it belongs to.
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

    /// Reads what may be all zeros, as Git writes where there is no object.
    ///
    /// # Errors
    /// [`OidError`].
    pub fn optional(text: &str) -> Result<Option<Self>, OidError> {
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
        let wrong = |_| OidError(text.chars().take(80).collect());
        if text.len() == 64 {
            let mut bytes = [0; 32];
            hex::decode_to_slice(text, &mut bytes).map_err(wrong)?;
            return Ok(Self::Sha256(bytes));
        }
        let mut bytes = [0; 20];
        hex::decode_to_slice(text, &mut bytes).map_err(wrong)?;
        Ok(Self::Sha1(bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_objects() {
        let text = "deadbeef".repeat(5);
        let oid: Oid = text.parse().expect("40 digits");
        assert_eq!((oid.to_string(), oid.format()), (text, ObjectFormat::Sha1));
        assert_eq!(Oid::optional(&ObjectFormat::Sha256.zero()), Ok(None));
        for wrong in ["", "deadbeef", &"g".repeat(40), &"0".repeat(41), &"é".repeat(20)] {
            assert!(wrong.parse::<Oid>().is_err(), "{wrong}");
        }
    }
}
