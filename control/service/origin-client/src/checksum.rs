//! The checksum algorithms of S3, and their names in headers.

use aws_lc_rs::digest;
use crc_fast::CrcAlgorithm;
use md5::Digest as _;
use reqwest::header::HeaderMap;

/// The common prefix of checksum headers.
pub const HEADER_PREFIX: &str = "x-amz-checksum-";
/// The header that selects the algorithm of a copy or a multipart upload.
pub const ALGORITHM_HEADER: &str = "x-amz-checksum-algorithm";
/// The header that says whether a checksum covers the bytes of an object or the digests of its parts.
pub const TYPE_HEADER: &str = "x-amz-checksum-type";

/// A checksum algorithm. Those that come first are faster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[expect(missing_docs, reason = "the variants are the names of the algorithms")]
pub enum Algorithm {
    Crc32,
    Crc32c,
    Crc64Nvme,
    Md5,
    Sha1,
    Sha256,
    Sha512,
}

impl Algorithm {
    /// All algorithms.
    pub const ALL: [Self; 7] =
        [Self::Crc32, Self::Crc32c, Self::Crc64Nvme, Self::Md5, Self::Sha1, Self::Sha256, Self::Sha512];

    /// Returns the name in S3's API.
    pub fn name(self) -> &'static str {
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
    pub fn from_header(name: &str) -> Option<Self> {
        Self::from_name(name.strip_prefix(HEADER_PREFIX)?)
    }

    /// Returns the algorithm with which a client asks the server to compute a checksum.
    pub fn requested(headers: &HeaderMap) -> Option<Self> {
        Self::from_name(headers.get(ALGORITHM_HEADER)?.to_str().ok()?)
    }

    /// Returns the name of the header that carries a checksum.
    pub fn header(self) -> String {
        format!("{HEADER_PREFIX}{}", self.name().to_ascii_lowercase())
    }

    /// Returns the checksum of some bytes.
    pub fn of(self, bytes: &[u8]) -> Vec<u8> {
        let mut hasher = self.hasher();
        hasher.update(bytes);
        hasher.finish()
    }

    /// Starts a checksum.
    pub fn hasher(self) -> Hasher {
        let crc = |algorithm, bytes| Hasher::Crc(Box::new(crc_fast::Digest::new(algorithm)), bytes);
        match self {
            Self::Crc32 => crc(CrcAlgorithm::Crc32IsoHdlc, 4),
            Self::Crc32c => crc(CrcAlgorithm::Crc32Iscsi, 4),
            Self::Crc64Nvme => crc(CrcAlgorithm::Crc64Nvme, 8),
            Self::Md5 => Hasher::Md5(Box::default()),
            Self::Sha1 => Hasher::sha(&digest::SHA1_FOR_LEGACY_USE_ONLY),
            Self::Sha256 => Hasher::sha(&digest::SHA256),
            Self::Sha512 => Hasher::sha(&digest::SHA512),
        }
    }
}

/// An incremental checksum.
pub enum Hasher {
    /// MD5.
    Md5(Box<md5::Md5>),
    /// A CRC and its length in bytes.
    Crc(Box<crc_fast::Digest>, usize),
    /// One of the SHA family.
    Sha(Box<digest::Context>),
}

impl Hasher {
    pub(super) fn sha(algorithm: &'static digest::Algorithm) -> Self {
        Self::Sha(Box::new(digest::Context::new(algorithm)))
    }

    /// Adds the next bytes.
    pub fn update(&mut self, bytes: &[u8]) {
        match self {
            Self::Md5(sum) => sum.update(bytes),
            Self::Crc(sum, _) => sum.update(bytes),
            Self::Sha(sum) => sum.update(bytes),
        }
    }

    /// Returns the checksum. A CRC is big-endian.
    pub fn finish(self) -> Vec<u8> {
        match self {
            Self::Md5(sum) => sum.finalize().to_vec(),
            Self::Crc(sum, bytes) => sum.finalize().to_be_bytes()[8 - bytes..].to_vec(),
            Self::Sha(sum) => sum.finish().as_ref().to_vec(),
        }
    }
}
