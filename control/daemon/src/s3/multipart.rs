//! Multipart uploads to names of the cluster.
//!
//! The parts of an upload share one unnamed temporary file. An abandoned upload expires after a day, or when
//! the process ends.

use std::collections::HashMap;
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::http::{HeaderMap, header};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use futures_util::StreamExt as _;
use parking_lot::Mutex;
use quick_xml::escape::escape;
use tokio::sync::OnceCell;
use velo_object::SizedBlob;

use super::error::{Code, S3Error, XML};
use super::node::S3Node;
use super::payload::{ReceivedBody, declared_length, receive, temporary_file};
use super::signature::Authorization;
use crate::endpoint::ApiError;
use crate::remote::{Element, PipeWriter, RemoteError};
use crate::uploads::{Attributes, Condition};
use crate::velod::VelodError;

/// Maximum number of open uploads. Each holds a file descriptor.
const MAX_UPLOADS: usize = 256;
/// Idle time after which an upload expires.
const IDLE_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// Maximum number of parts, as in S3.
const MAX_PARTS: u32 = 10_000;
/// Interval between keep-alive bytes while an upload is completed. Clients time out after a minute.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// Size of one read from the temporary file.
const CHUNK_BYTES: u64 = 1 << 20;

/// The position of a received part in the temporary file.
#[derive(Debug, Clone)]
struct Part {
    offset: u64,
    size_bytes: u64,
    etag: String,
}

/// The received parts of an upload.
struct Parts {
    file: Arc<File>,
    end: u64,
    parts: HashMap<u32, Part>,
}

struct Upload {
    target: String,
    last_used: Mutex<Instant>,
    /// `None` after completion.
    parts: Mutex<Option<Parts>>,
    /// The ETag of the completed object.
    etag: OnceCell<String>,
}

/// Open uploads by id. Completed ones stay for a while, because a client may repeat the completion request.
#[derive(Default)]
pub(super) struct Uploads(Mutex<HashMap<String, Arc<Upload>>>);

fn no_such_upload() -> S3Error {
    S3Error::new(Code::NoSuchUpload, "this node has no such upload: it has ended, or the node has restarted")
}

impl Uploads {
    /// Handles CreateMultipartUpload.
    pub(super) fn create(
        &self,
        node: &Arc<dyn S3Node>,
        target: String,
        key: &str,
    ) -> Result<Response, S3Error> {
        let mut random = [0; 16];
        getrandom::fill(&mut random).map_err(|error| S3Error::new(Code::InternalError, error))?;
        let id = hex::encode(random);
        let file = temporary_file(node.temporary_dir())?;
        let parts = Mutex::new(Some(Parts { file, end: 0, parts: HashMap::new() }));
        let upload = Upload { target, last_used: Mutex::new(Instant::now()), parts, etag: OnceCell::new() };
        let mut uploads = self.0.lock();
        uploads.retain(|_, old| old.last_used.lock().elapsed() < IDLE_TIMEOUT);
        if uploads.len() >= MAX_UPLOADS {
            uploads.retain(|_, old| old.parts.lock().is_some());
        }
        if uploads.len() >= MAX_UPLOADS {
            return Err(S3Error::new(Code::SlowDown, format!("{MAX_UPLOADS} uploads are open on this node")));
        }
        uploads.insert(id.clone(), Arc::new(upload));
        let key = escape(key);
        Ok(xml_response(&format!(
            "<InitiateMultipartUploadResult xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\"><Bucket>velo</Bucket><Key>{key}</Key><UploadId>{id}</UploadId></InitiateMultipartUploadResult>"
        )))
    }

    fn find(&self, id: &str, target: &str) -> Result<Arc<Upload>, S3Error> {
        let upload = self.0.lock().get(id).filter(|upload| upload.target == *target).cloned();
        let upload = upload.ok_or_else(no_such_upload)?;
        *upload.last_used.lock() = Instant::now();
        Ok(upload)
    }

    /// Handles UploadPart.
    pub(super) async fn upload_part(
        &self,
        (id, number): (&str, &str),
        target: &str,
        headers: &HeaderMap,
        auth: Authorization,
        body: Body,
    ) -> Result<Response, S3Error> {
        let number = number.parse().ok().filter(|number| (1..=MAX_PARTS).contains(number));
        let number =
            number.ok_or_else(|| S3Error::new(Code::InvalidArgument, "partNumber must be 1 to 10000"))?;
        let upload = self.find(id, target)?;
        let size_bytes = declared_length(headers, &auth)?;
        let (file, offset) = {
            let mut parts = upload.parts.lock();
            let parts = parts.as_mut().ok_or_else(no_such_upload)?;
            let offset = parts.end;
            parts.end += size_bytes;
            (Arc::clone(&parts.file), offset)
        };
        let ReceivedBody { sha256, checksum, .. } = receive((&file, offset), headers, auth, body).await?;
        let etag = hex::encode(sha256);
        if let Some(parts) = &mut *upload.parts.lock() {
            parts.parts.insert(number, Part { offset, size_bytes, etag: etag.clone() });
        }
        Ok(upload_response(&etag, checksum))
    }

    /// Handles AbortMultipartUpload.
    pub(super) fn abort(&self, id: &str, target: &str) -> Result<Response, S3Error> {
        self.find(id, target)?;
        self.0.lock().remove(id);
        Ok(axum::http::StatusCode::NO_CONTENT.into_response())
    }

    /// Handles CompleteMultipartUpload.
    pub(super) async fn complete(
        &self,
        node: &Arc<dyn S3Node>,

        (id, key): (&str, &str),
        target: &str,
        list: &str,
    ) -> Result<Response, S3Error> {
        let (upload, list) = (self.find(id, target)?, parse_part_list(list)?);
        let (node, key) = (node.clone(), key.to_owned());
        let mut task = tokio::spawn(async move {
            let etag = upload.etag.get_or_try_init(|| upload.assemble(&node, &list)).await?;
            Ok::<_, S3Error>(format!(
                "<CompleteMultipartUploadResult xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\"><Bucket>velo</Bucket><Key>{}</Key><ETag>&quot;{etag}&quot;</ETag></CompleteMultipartUploadResult>",
                escape(&key)
            ))
        });
        if let Ok(result) = tokio::time::timeout(KEEP_ALIVE_INTERVAL, &mut task).await {
            return Ok(xml_response(&result.map_err(|error| S3Error::new(Code::InternalError, error))??));
        }
        // Like S3, send status 200 and then spaces until the result is known. The body may be an error.
        let rest = futures_util::stream::unfold(Some(task), |task| async move {
            let mut task = task?;
            match tokio::time::timeout(KEEP_ALIVE_INTERVAL, &mut task).await {
                Err(_) => Some((" ".to_owned(), Some(task))),
                Ok(result) => {
                    let result = result.unwrap_or_else(|error| Err(S3Error::new(Code::InternalError, error)));
                    Some((result.unwrap_or_else(|error| error.element()), None))
                }
            }
        });
        let first = futures_util::stream::iter([XML.to_owned()]);
        let body = Body::from_stream(first.chain(rest).map(Ok::<_, std::io::Error>));
        Ok(([(header::CONTENT_TYPE, "application/xml")], body).into_response())
    }
}

impl Upload {
    async fn assemble(&self, node: &Arc<dyn S3Node>, list: &[(u32, String)]) -> Result<String, S3Error> {
        let (file, selected_parts) = {
            let parts = self.parts.lock();
            let parts = parts.as_ref().ok_or_else(no_such_upload)?;
            let selected_parts = list.iter().map(|(number, etag)| {
                let part = parts.parts.get(number).filter(|part| part.etag == *etag);
                part.cloned().ok_or_else(|| {
                    S3Error::new(
                        Code::InvalidPart,
                        format!("part {number} is missing or has a different ETag"),
                    )
                })
            });
            (Arc::clone(&parts.file), selected_parts.collect::<Result<Vec<Part>, _>>()?)
        };
        let size_bytes = selected_parts.iter().map(|part| part.size_bytes).sum();
        let ranges = selected_parts.into_iter().flat_map(|part| {
            let end = part.offset + part.size_bytes;
            (part.offset..end)
                .step_by(CHUNK_BYTES as usize)
                .map(move |offset| offset..end.min(offset + CHUNK_BYTES))
        });
        let chunks = futures_util::stream::iter(ranges).then(move |range| {
            let file = Arc::clone(&file);
            async move {
                let read = tokio::task::spawn_blocking(move || {
                    let mut bytes = vec![0; usize::try_from(range.end - range.start).unwrap_or(0)];
                    file.read_exact_at(&mut bytes, range.start).map(|()| Bytes::from(bytes))
                });
                let read = read.await.map_err(std::io::Error::other).and_then(|read| read);
                read.map_err(|error| RemoteError::Failed { url: String::new(), reason: error.to_string() })
            }
        });
        let to_s3_error = |error: ApiError| S3Error::from(error);
        let pipe_error = |error: std::io::Error| to_s3_error(VelodError::Down(error.to_string()).into());
        let (writer, reader) = PipeWriter::new(chunks.boxed(), "").map_err(pipe_error)?;
        let (ingested, written) = tokio::join!(node.velod().ingest_sized(size_bytes, reader), writer.run());
        written.map_err(|error| to_s3_error(error.into()))?;
        let blob = ingested.map_err(|error| to_s3_error(error.into()))?.blob;
        node.uploads()
            .put(
                &self.target,
                SizedBlob { blob, size_bytes },
                Attributes { etag: blob.to_hex(), headers: Vec::new() },
                Condition::None,
            )
            .await?;
        self.parts.lock().take();
        Ok(blob.to_hex())
    }
}

/// Parses the part numbers and ETags in a CompleteMultipartUpload request.
fn parse_part_list(list: &str) -> Result<Vec<(u32, String)>, S3Error> {
    let malformed = || S3Error::new(Code::MalformedXML, "the body is not a list of parts");
    let list =
        Element::parse(list).filter(|list| list.name() == "CompleteMultipartUpload").ok_or_else(malformed)?;
    let parts = list.children_named("Part").map(|part| {
        let number = part.get("PartNumber")?.trim().parse::<u32>().ok()?;
        Some((number, part.get("ETag")?.trim().trim_matches('"').to_owned()))
    });
    let parts = parts.collect::<Option<Vec<_>>>().filter(|parts| !parts.is_empty()).ok_or_else(malformed)?;
    if !parts.is_sorted_by(|(a, _), (b, _)| a < b) {
        return Err(S3Error::new(Code::InvalidPartOrder, "the parts are not in ascending order"));
    }
    Ok(parts)
}

fn xml_response(element: &str) -> Response {
    ([(header::CONTENT_TYPE, "application/xml")], format!("{XML}{element}")).into_response()
}

/// Builds the response to a successful upload.
pub(super) fn upload_response(etag: &str, checksum: Option<(String, String)>) -> Response {
    let mut response = [(header::ETAG, format!("\"{etag}\""))].into_response();
    if let Some((name, value)) = checksum
        && let (Ok(name), Ok(value)) = (name.parse::<header::HeaderName>(), value.parse())
    {
        response.headers_mut().insert(name, value);
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn part_lists_must_be_well_formed_and_ascending() {
        let list = |parts: &str| {
            let list = format!("<CompleteMultipartUpload xmlns=\"x\">{parts}</CompleteMultipartUpload>");
            parse_part_list(&list).map_err(|error| error.code)
        };
        let part =
            |number: u32| format!("<Part><ETag>&quot;a&quot;</ETag><PartNumber>{number}</PartNumber></Part>");
        assert_eq!(list(&(part(1) + &part(3))), Ok(vec![(1, "a".to_owned()), (3, "a".to_owned())]));
        assert_eq!(list(&(part(3) + &part(1))), Err(Code::InvalidPartOrder));
        assert_eq!(list(&(part(1) + &part(1))), Err(Code::InvalidPartOrder));
        assert_eq!(list(""), Err(Code::MalformedXML));
        assert_eq!(parse_part_list("no XML").map_err(|error| error.code), Err(Code::MalformedXML));
    }
}
