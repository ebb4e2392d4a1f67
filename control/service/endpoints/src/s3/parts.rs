//! The parts of a multipart upload: their selection by the client's list, their digests, and their assembly.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::StreamExt as _;
use parking_lot::Mutex;
use velo_core::velod::Velod;
use velo_http_server::ApiError;
use velo_object::SizedBlob;
use velo_origin_client::{Element, PipeWriter, RemoteError};

use super::checksum::{Algorithm, Checksum};
use super::error::{Code, S3Error};
use super::payload::ReceivedBody;

/// Size of one read from the temporary file.
const CHUNK_BYTES: u64 = 1 << 20;

/// A received part.
#[derive(Debug, Clone)]
pub(super) struct Part {
    /// Position in the upload's temporary file.
    pub(super) offset: u64,
    pub(super) body: ReceivedBody,
    pub(super) modified_ms: u64,
}

impl Part {
    pub(super) fn etag(&self) -> String {
        hex::encode(&self.body.digests[&Algorithm::Md5])
    }
}

/// The part numbers and ETags of a CompleteMultipartUpload request, in ascending order.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct PartList(Vec<(u32, String)>);

impl PartList {
    pub(super) fn parse(list: &Element) -> Result<Self, S3Error> {
        let parts = list.children_named("Part").map(|part| {
            let number = part.get("PartNumber")?.trim().parse::<u32>().ok()?;
            Some((number, part.get("ETag")?.trim().trim_matches('"').to_owned()))
        });
        let parts = parts
            .collect::<Option<Vec<_>>>()
            .filter(|parts| !parts.is_empty() && list.name() == "CompleteMultipartUpload")
            .ok_or_else(|| S3Error::new(Code::MalformedXML, "the body is not a list of parts"))?;
        if !parts.is_sorted_by(|(a, _), (b, _)| a < b) {
            return Err(S3Error::new(Code::InvalidPartOrder, "the parts are not in ascending order"));
        }
        Ok(Self(parts))
    }

    /// Returns the object's ETag as S3 computes it: the MD5 of the parts' MD5s, and their number.
    pub(super) fn etag(&self) -> String {
        let mut hasher = Algorithm::Md5.hasher();
        self.0.iter().for_each(|(_, etag)| hasher.update(&hex::decode(etag).unwrap_or_default()));
        format!("{}-{}", hex::encode(hasher.finish()), self.0.len())
    }

    /// Returns the listed parts.
    pub(super) fn select(&self, received: &BTreeMap<u32, Part>) -> Result<Vec<Part>, S3Error> {
        let parts = self.0.iter().map(|(number, etag)| {
            let invalid = || {
                S3Error::new(Code::InvalidPart, format!("part {number} is missing or has a different ETag"))
            };
            received.get(number).filter(|part| part.etag() == *etag).cloned().ok_or_else(invalid)
        });
        parts.collect()
    }
}

/// Computes the checksum of the parts' checksums.
pub(super) fn composite_checksum(algorithm: Algorithm, parts: &[Part]) -> Result<Checksum, S3Error> {
    let missing =
        || S3Error::new(Code::InvalidRequest, format!("a part has no {} checksum", algorithm.name()));
    let mut hasher = algorithm.hasher();
    for part in parts {
        hasher.update(part.body.digests.get(&algorithm).ok_or_else(missing)?);
    }
    let value = format!("{}-{}", Checksum::new(algorithm, &hasher.finish()).value, parts.len());
    Ok(Checksum { algorithm, value })
}

/// Stores the parts as one blob. With an algorithm, it also returns the checksum of that blob.
pub(super) async fn assemble(
    velod: &Velod,
    file: Arc<File>,
    parts: Vec<Part>,
    algorithm: Option<Algorithm>,
) -> Result<(SizedBlob, Option<Checksum>), S3Error> {
    let size_bytes = parts.iter().map(|part| part.body.size_bytes).sum();
    let ranges = parts.into_iter().flat_map(|part| {
        let end = part.offset + part.body.size_bytes;
        (part.offset..end)
            .step_by(CHUNK_BYTES as usize)
            .map(move |offset| offset..end.min(offset + CHUNK_BYTES))
    });
    let hasher = Arc::new(Mutex::new(algorithm.map(Algorithm::hasher)));
    let shared = (file, Arc::clone(&hasher));
    let chunks = futures_util::stream::iter(ranges).then(move |range| {
        let (file, hasher) = shared.clone();
        let read = velo_runtime::spawn_blocking(move || {
            let mut bytes = vec![0; (range.end - range.start) as usize];
            file.read_exact_at(&mut bytes, range.start)?;
            if let Some(hasher) = &mut *hasher.lock() {
                hasher.update(&bytes);
            }
            Ok(Bytes::from(bytes))
        });
        async move {
            let read = read.await.map_err(std::io::Error::other).and_then(|read| read);
            read.map_err(|error| RemoteError::Failed { url: "a part".to_owned(), reason: error.to_string() })
        }
    });
    let (writer, reader) = PipeWriter::new(chunks.boxed()).map_err(S3Error::internal)?;
    let (ingested, written) = tokio::join!(velod.ingest_sized(size_bytes, reader), writer.run());
    written?;
    let blob = ingested.map_err(ApiError::from)?.blob;
    let checksum = algorithm.zip(hasher.lock().take());
    let checksum = checksum.map(|(algorithm, hasher)| Checksum::new(algorithm, &hasher.finish()));
    Ok((SizedBlob { blob, size_bytes }, checksum))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn part_lists_must_be_well_formed_and_ascending() {
        let list = |parts: &str| {
            let list = format!("<CompleteMultipartUpload xmlns=\"x\">{parts}</CompleteMultipartUpload>");
            PartList::parse(&Element::parse(&list).expect("XML")).map_err(|error| error.code)
        };
        let part =
            |number: u32| format!("<Part><ETag>&quot;a&quot;</ETag><PartNumber>{number}</PartNumber></Part>");
        assert_eq!(list(&(part(1) + &part(3))), Ok(PartList(vec![(1, "a".to_owned()), (3, "a".to_owned())])));
        assert_eq!(list(&(part(3) + &part(1))), Err(Code::InvalidPartOrder));
        assert_eq!(list(&(part(1) + &part(1))), Err(Code::InvalidPartOrder));
        assert_eq!(list(""), Err(Code::MalformedXML));
    }
}
