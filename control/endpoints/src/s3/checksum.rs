//! The checksum algorithms of S3, and their names in headers and XML.

use aws_lc_rs::digest;
use axum::http::HeaderMap;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use crc_fast::CrcAlgorithm;
use md5::Digest as _;

use super::response::element;

/// The common prefix of checksum headers.
pub(super) const HEADER_PREFIX: &str = "x-amz-checksum-";
/// The header that selects the algorithm of a copy or a multipart upload.
pub(super) const ALGORITHM_HEADER: &str = "x-amz-checksum-algorithm";
/// The header that carries a [`ChecksumType`].
pub(super) const TYPE_HEADER: &str = "x-amz-checksum-type";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Algorithm {
    Crc32,
    Crc32c,
    Crc64Nvme,
    Md5,
    Sha1,
    Sha256,
    Sha512,
}

impl Algorithm {
    pub(super) const ALL: [Self; 7] =
        [Self::Crc32, Self::Crc32c, Self::Crc64Nvme, Self::Md5, Self::Sha1, Self::Sha256, Self::Sha512];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Crc32 => "CRC32",
            Self::Crc32c => "CRC32C",
            Self::Crc64Nvme => "CRC64NVME",
            Self::Md5 => "MD5",
            Self::Sha1 => "SHA1",
            Self::Sha256 => "SHA256",
            Self::Sha512 => "SHA512",
        }
    }

    fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|algorithm| algorithm.name().eq_ignore_ascii_case(name))
    }

    /// Returns the algorithm of a header such as `x-amz-checksum-crc32`.
    pub(super) fn from_header(name: &str) -> Option<Self> {
        Self::from_name(name.strip_prefix(HEADER_PREFIX)?)
    }

    /// Returns the algorithm with which the client asks the server to compute a checksum.
    pub(super) fn requested(headers: &HeaderMap) -> Option<Self> {
        Self::from_name(headers.get(ALGORITHM_HEADER)?.to_str().ok()?)
    }

    pub(super) fn header(self) -> String {
        format!("{HEADER_PREFIX}{}", self.name().to_ascii_lowercase())
    }

    pub(super) fn element_name(self) -> String {
        format!("Checksum{}", self.name())
    }

    pub(super) fn hasher(self) -> Hasher {
        let crc = |algorithm, bytes| Hasher::Crc(Box::new(crc_fast::Digest::new(algorithm)), bytes);
        let sha = |algorithm| Hasher::Sha(Box::new(digest::Context::new(algorithm)));
        match self {
            Self::Crc32 => crc(CrcAlgorithm::Crc32IsoHdlc, 4),
            Self::Crc32c => crc(CrcAlgorithm::Crc32Iscsi, 4),
            Self::Crc64Nvme => crc(CrcAlgorithm::Crc64Nvme, 8),
            Self::Md5 => Hasher::Md5(Box::default()),
            Self::Sha1 => sha(&digest::SHA1_FOR_LEGACY_USE_ONLY),
            Self::Sha256 => sha(&digest::SHA256),
            Self::Sha512 => sha(&digest::SHA512),
        }
    }
}

/// An incremental checksum.
pub(super) enum Hasher {
    Md5(Box<md5::Md5>),
    /// A CRC and its length in bytes.
    Crc(Box<crc_fast::Digest>, usize),
    Sha(Box<digest::Context>),
}

impl Hasher {
    pub(super) fn update(&mut self, bytes: &[u8]) {
        match self {
            Self::Md5(sum) => sum.update(bytes),
            Self::Crc(sum, _) => sum.update(bytes),
            Self::Sha(sum) => sum.update(bytes),
        }
    }

    pub(super) fn finish(self) -> Vec<u8> {
        match self {
            Self::Md5(sum) => sum.finalize().to_vec(),
            Self::Crc(sum, bytes) => sum.finalize().to_be_bytes()[8 - bytes..].to_vec(),
            Self::Sha(sum) => sum.finish().as_ref().to_vec(),
        }
    }
}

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
        element(&self.algorithm.element_name(), &self.value)
    }
}
