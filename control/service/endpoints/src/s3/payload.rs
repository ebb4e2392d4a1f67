//! Receives an upload into a temporary file, and verifies its length and checksums.
//!
//! A body is either plain or `aws-chunked`. Chunks may be signed individually, and may be followed by
//! trailers.
//!
//! Source: "Signature Calculations for the Authorization Header: Transferring Payload in Multiple Chunks" of
//! the S3 API reference.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use aws_lc_rs::digest;
use axum::body::Body;
use axum::http::{HeaderMap, header};
use bytes::Bytes;
use futures_util::StreamExt as _;
use velo_origin_client::Element;

use super::checksum::{Algorithm, Checksum};
use super::error::{Code, S3Error};
use super::signature::{Authorization, ChunkVerifier, UNSIGNED};
use super::spool::Spool;

/// Prefix of `x-amz-content-sha256` for an `aws-chunked` body.
const STREAMING_PREFIX: &str = "STREAMING-";
/// Maximum size of one request body, as in S3.
const MAX_BODY_BYTES: u64 = 5 << 30;
/// Maximum length of a chunk header or trailer line.
const MAX_LINE_BYTES: usize = 8 << 10;
/// Maximum size of a list of parts or keys.
const MAX_XML_BYTES: u64 = 8 << 20;
const CONTENT_MD5: &str = "content-md5";

/// A body that has not been received yet.
pub(super) struct Payload {
    auth: Authorization,
    body: Body,
    /// Whether `x-amz-checksum-*` headers describe this body.
    has_checksum_headers: bool,
    /// The checksum that is computed even if the client sends none.
    default_checksum: Option<Algorithm>,
}

/// The size and digests of a verified body.
#[derive(Debug, Clone)]
pub(super) struct ReceivedBody {
    pub(super) size_bytes: u64,
    pub(super) digests: BTreeMap<Algorithm, Vec<u8>>,
    /// The checksum that the client has sent or requested.
    pub(super) checksum: Option<Checksum>,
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
                let name = name.trim().to_ascii_lowercase();
                let value = value.trim();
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

impl Payload {
    pub(super) fn new(auth: Authorization, body: Body) -> Self {
        Self { auth, body, has_checksum_headers: true, default_checksum: None }
    }

    /// Wraps a plain body that the node itself has read.
    pub(super) fn unsigned(body: Body) -> Self {
        Self::new(Authorization::unsigned(true), body)
    }

    /// Also computes this checksum.
    pub(super) fn with_checksum(self, default_checksum: Option<Algorithm>) -> Self {
        Self { default_checksum, ..self }
    }

    /// Marks the body of CompleteMultipartUpload, whose checksum headers describe the object.
    pub(super) fn into_part_list(self) -> Self {
        Self { has_checksum_headers: false, ..self }
    }

    fn is_chunked(&self) -> bool {
        self.auth.payload_hash.starts_with(STREAMING_PREFIX)
    }

    /// Returns the declared length of the decoded body.
    pub(super) fn length(&self, headers: &HeaderMap) -> Result<u64, S3Error> {
        let name =
            if self.is_chunked() { "x-amz-decoded-content-length" } else { header::CONTENT_LENGTH.as_str() };
        match headers.get(name).and_then(|value| value.to_str().ok()?.parse::<u64>().ok()) {
            None => {
                Err(S3Error::new(Code::MissingContentLength, format!("the request has no header {name}")))
            }
            Some(length) if length > MAX_BODY_BYTES => Err(S3Error::new(
                Code::EntityTooLarge,
                "a request is limited to 5 GiB: use a multipart upload",
            )),
            Some(length) => Ok(length),
        }
    }

    /// Returns the names of the headers and trailers that carry checksums of the body.
    fn checksum_fields(&self, headers: &HeaderMap) -> Vec<(String, Algorithm)> {
        let trailer = headers.get("x-amz-trailer").and_then(|name| name.to_str().ok());
        let names = headers.keys().map(|name| name.as_str()).chain(trailer);
        let fields = names.map(|name| name.trim().to_ascii_lowercase()).filter_map(|name| {
            let algorithm = match name.as_str() {
                CONTENT_MD5 => Algorithm::Md5,
                name => Algorithm::from_header(name).filter(|_| self.has_checksum_headers)?,
            };
            Some((name, algorithm))
        });
        fields.collect()
    }

    /// Writes the body to `file` at offset `start`, and verifies it. The result includes the digest `required`.
    pub(super) async fn receive(
        self,
        (file, start): (&Arc<File>, u64),
        headers: &HeaderMap,
        required: Algorithm,
    ) -> Result<ReceivedBody, S3Error> {
        let size_bytes = self.length(headers)?;
        let fields = self.checksum_fields(headers);
        let signed_hash =
            Some(self.auth.payload_hash.clone()).filter(|hash| !self.is_chunked() && hash != UNSIGNED);
        let mut reported = self.default_checksum;
        let mut algorithms: Vec<_> =
            fields.iter().map(|(_, algorithm)| *algorithm).chain([required]).collect();
        algorithms.extend(reported.into_iter().chain(signed_hash.as_ref().map(|_| Algorithm::Sha256)));
        let mut spool = Spool::new(file, start, algorithms.into_iter());
        let trailers = self.decode_into(&mut spool, size_bytes).await?;
        let digests = spool.finish().await?;
        if signed_hash
            .is_some_and(|hash| !hash.eq_ignore_ascii_case(&hex::encode(&digests[&Algorithm::Sha256])))
        {
            let reason = "the SHA-256 of the body does not match x-amz-content-sha256";
            return Err(S3Error::new(Code::XAmzContentSHA256Mismatch, reason));
        }
        let checksum = |algorithm| Checksum::new(algorithm, &digests[&algorithm]);
        for (name, algorithm) in fields {
            let trailer =
                trailers.iter().find(|(candidate, _)| *candidate == name).map(|(_, value)| value.as_str());
            if trailer.or_else(|| headers.get(&name)?.to_str().ok()) != Some(&checksum(algorithm).value) {
                let reason = format!("the checksum of the body does not match {name}");
                return Err(S3Error::new(Code::BadDigest, reason));
            }
            if name != CONTENT_MD5 {
                reported = Some(algorithm);
            }
        }
        Ok(ReceivedBody { size_bytes, checksum: reported.map(checksum), digests })
    }

    /// Writes exactly `size_bytes` of decoded data, and returns the trailers.
    async fn decode_into(self, spool: &mut Spool, size_bytes: u64) -> Result<Vec<(String, String)>, S3Error> {
        let is_signed = self.auth.chunk_verifier.is_some();
        let mut decoder = self.is_chunked().then(|| ChunkDecoder::new(self.auth.chunk_verifier));
        let mut received_bytes = 0;
        let mut data = self.body.into_data_stream();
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
                spool.write(&slice).await?;
            }
        }
        let is_terminated = |decoder: &ChunkDecoder| {
            decoder.state == DecoderState::End || (decoder.state == DecoderState::Trailer && !is_signed)
        };
        if received_bytes != size_bytes || !decoder.as_ref().is_none_or(is_terminated) {
            let reason = format!("only {received_bytes} of {size_bytes} bytes were received");
            return Err(S3Error::new(Code::IncompleteBody, reason));
        }
        Ok(decoder.map(|decoder| decoder.trailers).unwrap_or_default())
    }

    /// Receives and parses an XML document, through a temporary file.
    pub(super) async fn receive_xml(self, file: Arc<File>, headers: &HeaderMap) -> Result<Element, S3Error> {
        if self.length(headers)? > MAX_XML_BYTES {
            return Err(S3Error::new(Code::EntityTooLarge, "an XML document is limited to 8 MiB"));
        }
        let received = self.receive((&file, 0), headers, Algorithm::Sha256).await?;
        let mut xml = vec![0; received.size_bytes as usize];
        // The data is still in the page cache, so this read does not block.
        file.read_exact_at(&mut xml, 0).map_err(S3Error::internal)?;
        let document = str::from_utf8(&xml).ok().and_then(Element::parse);
        document.ok_or_else(|| S3Error::new(Code::MalformedXML, "the body is not an XML document"))
    }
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
        let file = Arc::new(tempfile::tempfile().expect("a file"));
        let received = Payload::new(auth, body)
            .receive((&file, 5), &headers.collect(), Algorithm::Md5)
            .await
            .map_err(|error| error.code)?;
        let mut text = vec![0; received.size_bytes as usize];
        file.read_exact_at(&mut text, 5).expect("the file is readable");
        Ok(String::from_utf8(text).expect("text"))
    }

    #[tokio::test]
    async fn a_document_must_be_xml() {
        let headers = HeaderMap::from_iter([(header::CONTENT_LENGTH, 6.into())]);
        let file = Arc::new(tempfile::tempfile().expect("a file"));
        let result = Payload::unsigned("no XML".into()).receive_xml(file, &headers).await;
        assert_eq!(result.map_err(|error| error.code), Err(Code::MalformedXML));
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
