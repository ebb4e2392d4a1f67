//! Messages of the mirrors for container images and packages.

use std::fmt;

use aws_lc_rs::digest::{Algorithm, SHA1_FOR_LEGACY_USE_ONLY, SHA256, SHA512, digest};
use serde::{Deserialize, Serialize};
use velo_object::{BlobId, ErrorCode};

use crate::readers::Key;

/// The digest by which a registry or an index identifies a file.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Checksum {
    /// SHA-1, for old npm packages. It detects damage, but not a deliberate collision.
    Sha1([u8; 20]),
    /// SHA-256.
    Sha256([u8; 32]),
    /// The 64 bytes of SHA-512.
    Sha512(Vec<u8>),
}

impl Checksum {
    /// Accepts `sha1`, `sha256` and `sha512` with a digest of the right length.
    pub fn new(algorithm: &str, bytes: &[u8]) -> Option<Self> {
        match algorithm {
            "sha1" => bytes.try_into().ok().map(Self::Sha1),
            "sha256" => bytes.try_into().ok().map(Self::Sha256),
            "sha512" if bytes.len() == 64 => Some(Self::Sha512(bytes.to_vec())),
            _ => None,
        }
    }

    /// Like [`Self::new`], for hexadecimal digits.
    pub fn from_hex(algorithm: &str, digits: &str) -> Option<Self> {
        Self::new(algorithm, &hex::decode(digits).ok()?)
    }

    /// Computes the SHA-256 of `content`.
    pub fn of(content: &[u8]) -> Self {
        Self::Sha256(digest(&SHA256, content).as_ref().try_into().expect("32 bytes"))
    }

    /// Returns the name of the algorithm, its implementation, and the digest.
    pub fn parts(&self) -> (&'static str, &'static Algorithm, &[u8]) {
        match self {
            Self::Sha1(bytes) => ("sha1", &SHA1_FOR_LEGACY_USE_ONLY, bytes),
            Self::Sha256(bytes) => ("sha256", &SHA256, bytes),
            Self::Sha512(bytes) => ("sha512", &SHA512, bytes),
        }
    }

    /// Returns whether this is the digest of `content`.
    pub fn matches(&self, content: &[u8]) -> bool {
        let (_, algorithm, expected) = self.parts();
        digest(algorithm, content).as_ref() == expected
    }
}

impl fmt::Display for Checksum {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (name, _, bytes) = self.parts();
        write!(formatter, "{name}:{}", hex::encode(bytes))
    }
}

/// The kind of request for a document.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum DocumentMethod {
    /// Headers and body.
    #[default]
    Get,
    /// Only headers.
    Head,
    /// The headers of a request for the first byte, which show whether the server supports ranges.
    FirstByte,
}

/// One caller's request for a document: a manifest, an index, or the headers of a file.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct DocumentRequest {
    /// The upstream URL.
    pub url: String,
    /// The `Accept` header, or empty.
    pub accept: String,
    /// The caller's `Authorization` header.
    pub authorization: Option<String>,
    /// A refusal ends the caller's offline access to all documents with this scope. Defaults to the URL.
    pub scope: String,
    /// Time for which upstream's response to this caller counts as current.
    pub max_age_s: u32,
    /// The kind of request.
    pub method: DocumentMethod,
    /// The digest of an immutable document. Its revalidation only checks the caller's access.
    pub checksum: Option<Checksum>,
}

/// A successful response. It is also stored as JSON.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct DocumentRecord {
    /// The URL after redirects, without its query.
    pub url: String,
    /// Selected headers, with lower-case names.
    pub headers: Vec<(String, String)>,
    /// The id of the body.
    pub blob: BlobId,
    /// Its size.
    pub size_bytes: u64,
    /// The body, if it is a short text. Other bodies are in the store.
    pub text: Option<String>,
}

/// An error response of upstream.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Refusal {
    /// The requested URL, without secrets.
    pub url: String,
    /// The HTTP status.
    pub status: u16,
    /// Selected headers, with lower-case names.
    pub headers: Vec<(String, String)>,
    /// The body, or nothing if it is too long.
    #[serde(with = "serde_bytes")]
    pub body: Vec<u8>,
}

/// The result of a request to upstream.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum DocumentOutcome {
    /// Upstream has sent or confirmed the document.
    Found(DocumentRecord),
    /// Upstream has responded with an error.
    Refused(Refusal),
    /// No usable response has arrived.
    Failed(ErrorCode, String),
}

/// Unverified bytes of a running download.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Arrived {
    /// The size of the complete file, if it is known.
    pub file_bytes: Option<u64>,
    /// Empty if nothing has arrived at the requested offset.
    #[serde(with = "serde_bytes")]
    pub bytes: Vec<u8>,
}

/// A request to the member that reads a document or file for the cluster.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum MirrorRequest {
    /// Starts or polls a revalidation.
    Document {
        /// The document and the caller.
        request: Box<DocumentRequest>,
        /// The value of [`MirrorResponse::Pending`], except in the first request.
        ticket: Option<u64>,
    },
    /// Reads from a running download.
    Read {
        /// The file or segment.
        key: Key,
        /// The offset in it.
        offset: u64,
    },
    /// Removes the mappings of segments whose file did not match its digest.
    Discard(Vec<Key>),
}

/// The response to a [`MirrorRequest`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum MirrorResponse {
    /// The caller polls again with this ticket.
    Pending(u64),
    /// The time of upstream's response in milliseconds since the Unix epoch, and the result.
    Document(u64, Box<DocumentOutcome>),
    /// The result of a read.
    Arrived(Arrived),
    /// The mappings are removed.
    Discarded,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksums_match_the_vectors_of_fips_180() {
        for text in [
            "sha1:a9993e364706816aba3e25717850c26c9cd0d89d",
            "sha256:ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad",
            "sha512:ddaf35a193617abacc417349ae20413112e6fa4e89a97ea20a9eeee64b55d39a\
             2192992a274fc1a836ba3c23a3feebbd454d4423643ce80e2a9ac94fa54ca49f",
        ] {
            let (algorithm, digits) = text.split_once(':').expect("two parts");
            let checksum = Checksum::from_hex(algorithm, digits).expect("valid");
            assert!(checksum.matches(b"abc") && !checksum.matches(b"abd"));
            assert_eq!(checksum.to_string(), text);
            assert_eq!(Checksum::from_hex(algorithm, &digits[2..]), None);
        }
    }
}
