//! The checksums of uploads, and their names in headers and XML.

use axum::http::HeaderMap;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
pub(super) use velo_origin_client::checksum::{
    ALGORITHM_HEADER, Algorithm, HEADER_PREFIX, Hasher, TYPE_HEADER,
};

use super::response::element;

/// The input of an object's checksum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ChecksumType {
    /// The bytes of the object.
    FullObject,
    /// The digests of its parts.
    Composite,
}

impl ChecksumType {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::FullObject => "FULL_OBJECT",
            Self::Composite => "COMPOSITE",
        }
    }

    pub(super) fn requested(headers: &HeaderMap) -> Option<Self> {
        let name = headers.get(TYPE_HEADER)?;
        [Self::FullObject, Self::Composite].into_iter().find(|kind| name == kind.name())
    }
}

/// A checksum as clients see it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Checksum {
    pub(super) algorithm: Algorithm,
    /// Base64. A composite checksum ends with a hyphen and the number of parts.
    pub(super) value: String,
}

impl Checksum {
    pub(super) fn new(algorithm: Algorithm, digest: &[u8]) -> Self {
        Self { algorithm, value: BASE64_STANDARD.encode(digest) }
    }

    /// Returns the first checksum in the headers.
    pub(super) fn from_headers(headers: &HeaderMap) -> Option<Self> {
        headers.iter().find_map(|(name, value)| {
            let algorithm = Algorithm::from_header(name.as_str())?;
            Some(Self { algorithm, value: String::from_utf8_lossy(value.as_bytes()).into_owned() })
        })
    }

    pub(super) fn kind(&self) -> ChecksumType {
        if self.value.contains('-') { ChecksumType::Composite } else { ChecksumType::FullObject }
    }

    pub(super) fn header(&self) -> (String, String) {
        (self.algorithm.header(), self.value.clone())
    }

    /// Returns the headers of an object with this checksum.
    pub(super) fn object_headers(&self) -> [(String, String); 2] {
        [self.header(), (TYPE_HEADER.to_owned(), self.kind().name().to_owned())]
    }

    pub(super) fn element(&self) -> String {
        element(&format!("Checksum{}", self.algorithm.name()), &self.value)
    }
}
