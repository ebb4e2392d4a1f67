//! Receives an upload into a temporary file, and verifies its length and checksums.
//!
//! A body is either plain or `aws-chunked`. Chunks may be signed individually, and may be followed by
//! trailers.
//!
//! Source: "Signature Calculations for the Authorization Header: Transferring Payload in Multiple Chunks" of
//! the S3 API reference.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use aws_lc_rs::digest;
use axum::body::Body;
use axum::http::{HeaderMap, header};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use crc_fast::CrcAlgorithm;
use futures_util::StreamExt as _;
use md5::Digest as _;

use super::error::{Code, S3Error};
use super::signature::{Authorization, ChunkVerifier, UNSIGNED};

/// Prefix of `x-amz-content-sha256` for an `aws-chunked` body.
const STREAMING_PREFIX: &str = "STREAMING-";
/// Maximum size of one request body, as in S3.
const MAX_BODY_BYTES: u64 = 5 << 30;
/// Maximum length of a chunk header or trailer line.
const MAX_LINE_BYTES: usize = 8 << 10;
/// Bytes that are buffered before a write to disk.
const WRITE_BUFFER_BYTES: usize = 1 << 20;

/// The size and digests of a verified body.
#[derive(Debug)]
pub(super) struct ReceivedBody {
    pub(super) size_bytes: u64,
    pub(super) sha256: [u8; 32],
    /// The header name and value of the client's checksum.
    pub(super) checksum: Option<(String, String)>,
}

/// An incremental checksum.
enum Checksum {
    Md5(Box<md5::Md5>),
    Crc(Box<crc_fast::Digest>, usize),
    Sha(Box<digest::Context>),
}

impl Checksum {
    /// Returns the algorithm for a checksum header.
    fn for_header(name: &str) -> Option<Self> {
        let crc = |algorithm, bytes| Self::Crc(Box::new(crc_fast::Digest::new(algorithm)), bytes);
        let sha = |algorithm| Self::Sha(Box::new(digest::Context::new(algorithm)));
        Some(match name {
            "content-md5" => Self::Md5(Box::default()),
            "x-amz-checksum-crc32" => crc(CrcAlgorithm::Crc32IsoHdlc, 4),
            "x-amz-checksum-crc32c" => crc(CrcAlgorithm::Crc32Iscsi, 4),
            "x-amz-checksum-crc64nvme" => crc(CrcAlgorithm::Crc64Nvme, 8),
            "x-amz-checksum-sha1" => sha(&digest::SHA1_FOR_LEGACY_USE_ONLY),
            "x-amz-checksum-sha256" => sha(&digest::SHA256),
            _ => return None,
        })
    }

    fn update(&mut self, bytes: &[u8]) {
        match self {
            Self::Md5(sum) => sum.update(bytes),
            Self::Crc(sum, _) => sum.update(bytes),
            Self::Sha(sum) => sum.update(bytes),
        }
    }

    fn finish(self) -> String {
        match self {
            Self::Md5(sum) => BASE64_STANDARD.encode(sum.finalize()),
            Self::Crc(sum, bytes) => BASE64_STANDARD.encode(&sum.finalize().to_be_bytes()[8 - bytes..]),
            Self::Sha(sum) => BASE64_STANDARD.encode(sum.finish()),
        }
    }
}

/// The element that the decoder expects next.
#[derive(Debug, PartialEq, Eq)]
enum DecoderState {
    /// The length of a chunk, and its signature.
    ChunkHeader,
    /// The remaining bytes of the chunk.
    Data(u64),
    /// The line break after a chunk.
    ChunkEnd,
    /// The lines after the last chunk.
    Trailer,
    End,
}

/// An incremental decoder for `aws-chunked` bodies.
struct ChunkDecoder {
    state: DecoderState,
    line: Vec<u8>,
    verifier: Option<ChunkVerifier>,
    signature: String,
    hash: digest::Context,
    trailers: Vec<(String, String)>,
}

fn malformed(reason: &str) -> S3Error {
    S3Error::new(Code::InvalidRequest, format!("the body is not valid `aws-chunked` data: {reason}"))
}

fn signature_mismatch() -> S3Error {
    S3Error::new(Code::SignatureDoesNotMatch, "a chunk of the body has a wrong signature")
}

impl ChunkDecoder {
    fn new(chain: Option<ChunkVerifier>) -> Self {
        let hash = digest::Context::new(&digest::SHA256);
        Self {
            state: DecoderState::ChunkHeader,
            line: Vec::new(),
            verifier: chain,
            signature: String::new(),
            hash,
            trailers: Vec::new(),
        }
    }

    /// Decodes more input, and returns the payload bytes in it.
    fn decode(&mut self, mut bytes: Bytes) -> Result<Vec<Bytes>, S3Error> {
        let mut content = Vec::new();
        while !bytes.is_empty() && self.state != DecoderState::End {
            if let DecoderState::Data(remaining) = self.state {
                let slice = bytes.split_to(bytes.len().min(usize::try_from(remaining).unwrap_or(usize::MAX)));
                if self.verifier.is_some() {
                    self.hash.update(&slice);
                }
                self.state = DecoderState::Data(remaining - slice.len() as u64);
                content.push(slice);
                if self.state == DecoderState::Data(0) {
                    self.end_chunk()?;
                    self.state = DecoderState::ChunkEnd;
                }
                continue;
            }
            let end = bytes.iter().position(|byte| *byte == b'\n');
            self.line.extend_from_slice(&bytes.split_to(end.map_or(bytes.len(), |end| end + 1)));
            if self.line.len() > MAX_LINE_BYTES {
                return Err(malformed("a line is too long"));
            }
            if end.is_some() {
                let line = String::from_utf8(std::mem::take(&mut self.line));
                let line = line.map_err(|_| malformed("a line is not text"))?;
                self.line(line.trim_end_matches(['\r', '\n']))?;
            }
        }
        Ok(content)
    }

    fn end_chunk(&mut self) -> Result<(), S3Error> {
        let hash = std::mem::replace(&mut self.hash, digest::Context::new(&digest::SHA256)).finish();
        let is_valid =
            self.verifier.as_mut().is_none_or(|chain| chain.verify_chunk(hash.as_ref(), &self.signature));
        if is_valid { Ok(()) } else { Err(signature_mismatch()) }
    }

    fn line(&mut self, line: &str) -> Result<(), S3Error> {
        match self.state {
            DecoderState::ChunkEnd if line.is_empty() => self.state = DecoderState::ChunkHeader,
            DecoderState::ChunkEnd => return Err(malformed("a chunk is longer than its declared length")),
            DecoderState::ChunkHeader => {
                let (length, extension) = line.split_once(';').unwrap_or((line, ""));
                let length =
                    u64::from_str_radix(length.trim(), 16).map_err(|_| malformed("a chunk has no length"))?;
                extension
                    .strip_prefix("chunk-signature=")
                    .unwrap_or_default()
                    .clone_into(&mut self.signature);
                self.state = DecoderState::Data(length);
                if length == 0 {
                    self.end_chunk()?;
                    self.state = DecoderState::Trailer;
                }
            }
            DecoderState::Trailer if line.is_empty() => {
                // Some clients send an empty line before the trailers' signature, too.
                if self.trailers.is_empty() || self.verifier.is_none() {
                    self.state = DecoderState::End;
                }
            }
            DecoderState::Trailer => {
                let (name, value) = line.split_once(':').ok_or_else(|| malformed("a trailer has no name"))?;
                let (name, value) = (name.trim().to_ascii_lowercase(), value.trim());
                if name != "x-amz-trailer-signature" {
                    self.trailers.push((name, value.to_owned()));
                } else if let Some(chain) = &mut self.verifier {
                    let lines: String =
                        self.trailers.iter().map(|(name, value)| format!("{name}:{value}\n")).collect();
                    if !chain.verify_trailer(&lines, value) {
                        return Err(signature_mismatch());
                    }
                    self.state = DecoderState::End;
                }
            }
            DecoderState::Data(_) | DecoderState::End => {}
        }
        Ok(())
    }
}

/// Returns the declared length of the decoded body.
pub(super) fn declared_length(headers: &HeaderMap, auth: &Authorization) -> Result<u64, S3Error> {
    let is_chunked = auth.payload_hash.starts_with(STREAMING_PREFIX);
    let name = if is_chunked { "x-amz-decoded-content-length" } else { header::CONTENT_LENGTH.as_str() };
    let length = headers.get(name).and_then(|value| value.to_str().ok()?.parse::<u64>().ok());
    match length {
        None => Err(S3Error::new(Code::MissingContentLength, format!("the request has no header {name}"))),
        Some(length) if length > MAX_BODY_BYTES => {
            Err(S3Error::new(Code::EntityTooLarge, "a request is limited to 5 GiB: use a multipart upload"))
        }
        Some(length) => Ok(length),
    }
}

/// Creates an unnamed file, which disappears when it is closed.
pub(super) fn temporary_file(folder: &std::path::Path) -> Result<Arc<File>, S3Error> {
    tempfile::tempfile_in(folder).map(Arc::new).map_err(|error| write_error(&error))
}

fn write_error(error: &std::io::Error) -> S3Error {
    S3Error::new(
        Code::InternalError,
        format!("cannot write a file in the data directory of the node: {error}"),
    )
}

/// Writes a body to `file` at offset `start`, and verifies it.
pub(super) async fn receive(
    (file, start): (&Arc<File>, u64),
    headers: &HeaderMap,
    auth: Authorization,
    body: Body,
) -> Result<ReceivedBody, S3Error> {
    let size_bytes = declared_length(headers, &auth)?;
    let is_chunked = auth.payload_hash.starts_with(STREAMING_PREFIX);
    let header_value =
        |name: &str| headers.get(name).and_then(|value| value.to_str().ok()).map(str::to_owned);
    let trailer = header_value("x-amz-trailer").map(|name| name.trim().to_ascii_lowercase());
    let header_names = headers.keys().map(|name| name.as_str().to_owned()).chain(trailer);
    let mut hashers: Vec<(String, Checksum)> =
        header_names.filter_map(|name| Checksum::for_header(&name).map(|hasher| (name, hasher))).collect();
    let mut hash = digest::Context::new(&digest::SHA256);
    let is_signed = auth.chunk_verifier.is_some();
    let mut decoder = is_chunked.then(|| ChunkDecoder::new(auth.chunk_verifier));
    let (mut received_bytes, mut buffer, mut data) = (0, Vec::new(), body.into_data_stream());
    while let Some(bytes) = data.next().await {
        let bytes = bytes.map_err(|_| S3Error::new(Code::IncompleteBody, "the body ended early"))?;
        let content = match &mut decoder {
            Some(decoder) => decoder.decode(bytes)?,
            None => vec![bytes],
        };
        for slice in content {
            received_bytes += slice.len() as u64;
            if received_bytes > size_bytes {
                return Err(S3Error::new(
                    Code::InvalidRequest,
                    "the body is longer than its declared length",
                ));
            }
            hash.update(&slice);
            hashers.iter_mut().for_each(|(_, hasher)| hasher.update(&slice));
            buffer.extend_from_slice(&slice);
        }
        if buffer.len() >= WRITE_BUFFER_BYTES {
            let offset = start + received_bytes - buffer.len() as u64;
            write(file, offset, std::mem::replace(&mut buffer, Vec::with_capacity(WRITE_BUFFER_BYTES)))
                .await?;
        }
    }
    let offset = start + received_bytes - buffer.len() as u64;
    write(file, offset, buffer).await?;
    let is_terminated = |decoder: &ChunkDecoder| {
        decoder.state == DecoderState::End || (decoder.state == DecoderState::Trailer && !is_signed)
    };
    if received_bytes != size_bytes || !decoder.as_ref().is_none_or(is_terminated) {
        return Err(S3Error::new(
            Code::IncompleteBody,
            format!("only {received_bytes} of {size_bytes} bytes were received"),
        ));
    }
    let sha256: [u8; 32] = hash.finish().as_ref().try_into().expect("a SHA-256 has 32 bytes");
    if !is_chunked
        && auth.payload_hash != UNSIGNED
        && hex::encode(sha256) != auth.payload_hash.to_ascii_lowercase()
    {
        let reason = "the SHA-256 of the body does not match x-amz-content-sha256";
        return Err(S3Error::new(Code::XAmzContentSHA256Mismatch, reason));
    }
    let trailers = decoder.map(|decoder| decoder.trailers).unwrap_or_default();
    let mut checksum = None;
    for (name, hasher) in hashers {
        let from_trailer =
            trailers.iter().find(|(candidate, _)| *candidate == name).map(|(_, value)| value.clone());
        let expected = from_trailer.or_else(|| header_value(&name)).unwrap_or_default();
        if hasher.finish() != expected {
            return Err(S3Error::new(
                Code::BadDigest,
                format!("the checksum of the body does not match {name}"),
            ));
        }
        if name != "content-md5" {
            checksum = Some((name, expected));
        }
    }
    Ok(ReceivedBody { size_bytes, sha256, checksum })
}

async fn write(file: &Arc<File>, offset: u64, bytes: Vec<u8>) -> Result<(), S3Error> {
    let file = Arc::clone(file);
    let written = tokio::task::spawn_blocking(move || file.write_all_at(&bytes, offset)).await;
    written.map_err(std::io::Error::other).and_then(|written| written).map_err(|error| write_error(&error))
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn upload(
        headers: &[(&'static str, &str)],
        payload: &str,
        body: &'static str,
    ) -> Result<String, Code> {
        let headers = headers
            .iter()
            .map(|(name, value)| (name.parse().expect("a name"), value.parse().expect("a value")));
        let auth = Authorization { may_write: true, payload_hash: payload.to_owned(), chunk_verifier: None };
        // Single bytes exercise every possible split of the input.
        let bytes = body.bytes().map(|byte| Ok::<_, std::io::Error>(Bytes::from(vec![byte])));
        let body = Body::from_stream(futures_util::stream::iter(bytes));
        let file = temporary_file(&std::env::temp_dir()).expect("a file");
        let received =
            receive((&file, 5), &headers.collect(), auth, body).await.map_err(|error| error.code)?;
        let mut text = vec![0; received.size_bytes as usize];
        file.read_exact_at(&mut text, 5).expect("the file is readable");
        Ok(String::from_utf8(text).expect("text"))
    }

    #[tokio::test]
    async fn length_and_checksums_are_verified() {
        let length = ("content-length", "3");
        let sha256 = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
        for sum in [
            ("content-md5", "kAFQmDzST7DWlj99KOF/cg=="),
            ("x-amz-checksum-crc32", "NSRBwg=="),
            ("x-amz-checksum-crc32c", "Nks/tw=="),
            ("x-amz-checksum-crc64nvme", "BeXKuz/B+us="),
            ("x-amz-checksum-sha1", "qZk+NkcGgWq6PiVxeFDCbJzQ2J0="),
            ("x-amz-checksum-sha256", "ungWv48Bz+pBQUDeXa4iI7ADYaOWF3qctBD/YfIAFa0="),
        ] {
            assert_eq!(upload(&[length, sum], sha256, "abc").await.as_deref(), Ok("abc"), "{sum:?}");
            assert_eq!(upload(&[length, sum], UNSIGNED, "abd").await, Err(Code::BadDigest), "{sum:?}");
        }
        assert_eq!(upload(&[length], sha256, "abd").await, Err(Code::XAmzContentSHA256Mismatch));
        assert_eq!(upload(&[length], UNSIGNED, "ab").await, Err(Code::IncompleteBody));
        assert_eq!(upload(&[length], UNSIGNED, "abcd").await, Err(Code::InvalidRequest));
        assert_eq!(upload(&[], UNSIGNED, "abc").await, Err(Code::MissingContentLength));
        let too_large = ("content-length", "5368709121");
        assert_eq!(upload(&[too_large], UNSIGNED, "abc").await, Err(Code::EntityTooLarge));
    }

    #[tokio::test]
    async fn chunks_are_decoded_and_their_trailer_is_verified() {
        let encoding = "STREAMING-UNSIGNED-PAYLOAD-TRAILER";
        let headers = [("x-amz-decoded-content-length", "3"), ("x-amz-trailer", "x-amz-checksum-crc32")];
        let body = "2\r\nab\r\n1\r\nc\r\n0\r\nx-amz-checksum-crc32:NSRBwg==\r\n\r\n";
        assert_eq!(upload(&headers, encoding, body).await.as_deref(), Ok("abc"));
        let wrong = "3\r\nabd\r\n0\r\nx-amz-checksum-crc32:NSRBwg==\r\n\r\n";
        assert_eq!(upload(&headers, encoding, wrong).await, Err(Code::BadDigest));
        assert_eq!(upload(&headers, encoding, "3\r\nabc\r\n").await, Err(Code::IncompleteBody));
        assert_eq!(upload(&headers, encoding, "2\r\nabc\r\n0\r\n\r\n").await, Err(Code::InvalidRequest));
        assert_eq!(upload(&headers, encoding, "x\r\nabc\r\n").await, Err(Code::InvalidRequest));
    }
}
