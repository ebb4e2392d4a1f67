//! The digests that servers report for their files, and their verification.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use futures_util::{StreamExt as _, TryStreamExt as _};
use reqwest::header::{CONTENT_RANGE, ETAG, HeaderMap};
use velo_peers::mirror::Checksum;

use super::checksum::{Algorithm, Hasher, TYPE_HEADER};
use super::validator::google_hash;
use super::{Chunks, RemoteError};

/// A running hash, and the digest that the server reported.
pub struct Digest(Option<(Hasher, Vec<u8>)>);

impl Digest {
    /// Accepts any content.
    pub fn none() -> Self {
        Self(None)
    }

    /// Expects this SHA-256 digest.
    pub fn sha256(digest: [u8; 32]) -> Self {
        Self(Some((Algorithm::Sha256.hasher(), digest.to_vec())))
    }

    /// Expects Git's SHA-1 of a blob. It detects corruption, but not a deliberate collision.
    pub fn git(digest: [u8; 20], size_bytes: u64) -> Self {
        let mut hasher = Algorithm::Sha1.hasher();
        hasher.update(format!("blob {size_bytes}\0").as_bytes());
        Self(Some((hasher, digest.to_vec())))
    }

    /// Expects this checksum.
    pub fn checksum(checksum: &Checksum) -> Self {
        let (_, algorithm, digest) = checksum.parts();
        Self(Some((Hasher::sha(algorithm), digest.to_vec())))
    }

    /// Expects the checksum in the response to a GET of a whole object.
    pub(super) fn of_body(headers: &HeaderMap) -> Self {
        Self::of_other_clouds(headers).unwrap_or_else(|| Self::of_s3_body(headers))
    }

    /// Expects the checksum in a response that describes an object.
    pub(super) fn of_object(headers: &HeaderMap) -> Self {
        Self::of_other_clouds(headers).unwrap_or_else(|| Self::of_s3_object(headers))
    }

    /// Expects the fastest checksum of Google or Azure.
    fn of_other_clouds(headers: &HeaderMap) -> Option<Self> {
        let name = if headers.contains_key(CONTENT_RANGE) { "x-ms-blob-content-md5" } else { "content-md5" };
        let of_azure = headers.get(name).filter(|_| headers.contains_key("x-ms-blob-type"));
        let digests = [
            (Algorithm::Crc32c, google_hash(headers, "crc32c=")),
            (Algorithm::Md5, google_hash(headers, "md5=")),
            (Algorithm::Md5, of_azure.and_then(|value| BASE64_STANDARD.decode(value).ok())),
        ];
        digests.into_iter().find_map(|(algorithm, digest)| {
            let digest = digest.filter(|digest| digest.len() == algorithm.of(&[]).len())?;
            Some(Self(Some((algorithm.hasher(), digest))))
        })
    }

    /// Expects the checksum in S3's response to a GET of a whole object, if it covers the object's bytes. The
    /// checksum of a multipart upload may instead cover the digests of its parts. S3 then appends their number,
    /// so that the value is no longer Base64.
    fn of_s3_body(headers: &HeaderMap) -> Self {
        if headers.get(TYPE_HEADER).is_some_and(|kind| kind != "FULL_OBJECT") {
            return Self::none();
        }
        Self(Algorithm::ALL.into_iter().find_map(|algorithm| {
            let digest = BASE64_STANDARD.decode(headers.get(algorithm.header())?).ok()?;
            (digest.len() == algorithm.hasher().finish().len()).then(|| (algorithm.hasher(), digest))
        }))
    }

    /// Like [`Self::of_s3_body`], for the response to a HEAD. Other clients verify this value only if its type is
    /// stated, so services may mark it wrongly. Without a type, it counts only for an object of one part.
    fn of_s3_object(headers: &HeaderMap) -> Self {
        let is_multipart = headers.get(ETAG).is_none_or(|etag| etag.as_bytes().contains(&b'-'));
        if is_multipart && !headers.contains_key(TYPE_HEADER) {
            Self::none()
        } else {
            Self::of_s3_body(headers)
        }
    }

    /// Expects the MD5 in an ETag of S3. That of an object with parts, or with a key of KMS or the customer, is none.
    pub(super) fn of_etag(headers: &HeaderMap) -> Self {
        let has_key = headers.get("x-amz-server-side-encryption").is_some_and(|cipher| cipher != "AES256")
            || headers.contains_key("x-amz-server-side-encryption-customer-algorithm");
        let md5 = headers.get(ETAG).and_then(|etag| hex::decode(etag.to_str().ok()?.trim_matches('"')).ok());
        Self(md5.filter(|md5| md5.len() == 16 && !has_key).map(|md5| (Algorithm::Md5.hasher(), md5)))
    }

    /// Whether any content is accepted.
    pub fn is_none(&self) -> bool {
        self.0.is_none()
    }

    /// Hashes the next bytes.
    pub fn update(&mut self, bytes: &[u8]) {
        if let Some((hasher, _)) = &mut self.0 {
            hasher.update(bytes);
        }
    }

    /// Returns whether the bytes have the expected digest.
    pub fn matches(self) -> bool {
        self.0.is_none_or(|(hasher, expected)| hasher.finish() == expected)
    }

    /// Passes the chunks on, and ends with [`RemoteError::Damaged`] unless they match.
    pub fn verify(self, chunks: Chunks, url: &str) -> Chunks {
        if self.0.is_none() {
            return chunks;
        }
        let next = |(mut digest, mut chunks, url): (Self, Chunks, String)| async move {
            let Some(chunk) = chunks.try_next().await? else {
                return if digest.matches() { Ok(None) } else { Err(RemoteError::Damaged(url)) };
            };
            digest.update(&chunk);
            Ok(Some((chunk, (digest, chunks, url))))
        };
        futures_util::stream::try_unfold((self, chunks, url.to_owned()), next).boxed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether a digest accepts `123456789`, and whether it accepts other bytes.
    fn accepts(parse: fn(&HeaderMap) -> Digest, headers: &[(&'static str, &'static str)]) -> [bool; 2] {
        let pair =
            |(name, value): &(&str, &str)| (name.parse().expect("a name"), value.parse().expect("a value"));
        let headers: HeaderMap = headers.iter().map(pair).collect();
        [b"123456789", b"123456780"].map(|content| {
            let mut digest = parse(&headers);
            digest.update(content);
            digest.matches()
        })
    }

    const VERIFIED: [bool; 2] = [true, false];
    const IGNORED: [bool; 2] = [true, true];
    const CRC32: (&str, &str) = ("x-amz-checksum-crc32", "y/Q5Jg==");

    #[test]
    fn the_check_values_of_all_algorithms_match() {
        for header in [
            CRC32,
            ("x-amz-checksum-crc32c", "4waSgw=="),
            ("x-amz-checksum-crc64nvme", "rosUhgp5mIg="),
            ("x-amz-checksum-sha1", "98O8HYCOBHMq32eZZczDTKeuNEE="),
            ("x-amz-checksum-sha256", "FeKw08M4keuw8e9gnsQZQgwg4yDOlMZfvIwzEkSOsiU="),
        ] {
            assert_eq!(accepts(Digest::of_s3_body, &[header]), VERIFIED, "{header:?}");
        }
    }

    #[test]
    fn the_checksums_of_google_and_azure_count_if_they_cover_the_body() {
        let hash = ("x-goog-hash", "other=AA==, crc32c=4waSgw==");
        let stored = ("x-goog-stored-content-encoding", "gzip");
        let azure = [("x-ms-blob-type", "BlockBlob"), ("content-md5", "JfnnlDI7RTiF9RgfG2JNCw==")];
        assert_eq!(accepts(Digest::of_body, &[hash]), VERIFIED);
        assert_eq!(accepts(Digest::of_body, &[hash, stored]), IGNORED);
        assert_eq!(accepts(Digest::of_body, &[hash, stored, ("content-encoding", "gzip")]), VERIFIED);
        assert_eq!(accepts(Digest::of_body, &azure), VERIFIED);
        assert_eq!(
            accepts(Digest::of_object, &[azure[0], azure[1], ("content-range", "bytes 0-0/9")]),
            IGNORED
        );
    }

    #[test]
    fn checksums_of_parts_and_invalid_ones_are_ignored() {
        for value in ["y/Q5Jg==-3", "", "AAAA", "?"] {
            assert_eq!(accepts(Digest::of_s3_body, &[(CRC32.0, value)]), IGNORED, "{value}");
        }
        assert_eq!(accepts(Digest::of_s3_body, &[CRC32, (TYPE_HEADER, "COMPOSITE")]), IGNORED);
        let multipart = ("etag", "\"a-3\"");
        assert_eq!(accepts(Digest::of_s3_object, &[CRC32, multipart]), IGNORED);
        assert_eq!(
            accepts(Digest::of_s3_object, &[CRC32, multipart, (TYPE_HEADER, "FULL_OBJECT")]),
            VERIFIED
        );
        assert_eq!(accepts(Digest::of_s3_object, &[CRC32, ("etag", "\"a\"")]), VERIFIED);
    }
}
