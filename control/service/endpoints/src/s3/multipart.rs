//! Multipart uploads to names of the cluster.
//!
//! The parts of an upload share one unnamed temporary file, in which each has its own range. An abandoned
//! upload expires after a day, or when the process ends.

use std::collections::BTreeMap;
use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use parking_lot::Mutex;
use rustix::process::{Resource, getrlimit};
use tokio::time::Instant;
use velo_core::access::Charge;
use velo_http_server::Caller;
use velo_peers::refs::RefName;
use velo_runtime::bounded::BoundedCache;
use velo_runtime::now_ms;

use super::checksum::{ALGORITHM_HEADER, Algorithm, Checksum, ChecksumType, TYPE_HEADER};
use super::error::{Code, S3Error};
use super::names::format_time;
use super::node::S3Node;
use super::parts::{Part, PartList, assemble, composite_checksum};
use super::payload::Payload;
use super::put::{admit, write_condition};
use super::response::{document, element, header_map, quoted};
use super::{NAMES_BUCKET, Request, metadata};
use crate::uploads::{Attributes, OpenUploads, check_key, writable_name};

/// Maximum number of open uploads, and of remembered results.
const MAX_UPLOADS: usize = 10_000;
/// Idle time after which an upload expires.
const IDLE_TIMEOUT: Duration = Duration::from_hours(24);
const EXPIRY_INTERVAL: Duration = Duration::from_mins(10);
/// Maximum number of parts, as in S3.
const MAX_PARTS: u32 = 10_000;
/// Maximum number of parts or uploads in a listing, as in S3.
const MAX_LISTED: usize = 1000;

/// The key of the object, and the upload id. Ids sort by their time of creation.
type UploadKey = (String, String);

struct Upload {
    metadata: Vec<(String, String)>,
    checksum: Option<(Algorithm, ChecksumType)>,
    created_ms: u64,
    created: Instant,
    last_used: Mutex<Instant>,
    file: Arc<File>,
    /// End of the ranges that were given to parts. A range is never reused, so a part can be sent again
    /// while its earlier version is read.
    end: AtomicU64,
    parts: Mutex<BTreeMap<u32, Part>>,
    /// The quota of the received ranges.
    charges: Mutex<Vec<Charge>>,
    /// Serialises attempts to complete or abort the upload.
    finishing: tokio::sync::Mutex<()>,
}

/// The result of a completed upload.
#[derive(Clone)]
struct Completed {
    etag: String,
    checksum: Option<Checksum>,
}

/// The multipart uploads of this node.
#[derive(Default)]
pub(super) struct MultipartUploads {
    open: Mutex<BTreeMap<UploadKey, Arc<Upload>>>,
    /// A client repeats its completion request if the response was lost.
    completed: Mutex<BoundedCache<UploadKey, Completed, MAX_UPLOADS>>,
}

fn no_such_upload() -> S3Error {
    S3Error::new(Code::NoSuchUpload, "this node has no such upload: it has ended, or the node has restarted")
}

fn upload_key(request: &Request) -> UploadKey {
    (request.key.clone(), request.parameter("uploadId").unwrap_or_default().to_owned())
}

fn location_elements(key: &str) -> String {
    element("Bucket", NAMES_BUCKET) + &element("Key", key)
}

impl OpenUploads for MultipartUploads {
    fn contains(&self, name: &RefName) -> bool {
        self.open.lock().keys().any(|(key, _)| writable_name(key).as_ref() == Some(name))
    }

    fn abort_older(&self, name: &RefName, age: Duration) {
        let mut open = self.open.lock();
        open.retain(|(key, _), upload| {
            upload.created.elapsed() < age || writable_name(key).as_ref() != Some(name)
        });
    }
}

impl MultipartUploads {
    /// Creates the table, and starts the task that removes abandoned uploads.
    pub(super) fn start() -> Arc<Self> {
        let uploads = Arc::<Self>::default();
        velo_runtime::spawn_loop("multipart_expiry", &uploads, |uploads| async move {
            loop {
                tokio::time::sleep(EXPIRY_INTERVAL).await;
                uploads.open.lock().retain(|_, upload| upload.last_used.lock().elapsed() < IDLE_TIMEOUT);
            }
        });
        uploads
    }

    /// Handles CreateMultipartUpload.
    pub(super) fn create(&self, node: &dyn S3Node, request: &Request) -> Result<Response, S3Error> {
        check_key(&request.key)?;
        let checksum = Algorithm::requested(&request.headers).map(|algorithm| {
            let default = match algorithm {
                Algorithm::Crc64Nvme => ChecksumType::FullObject,
                _ => ChecksumType::Composite,
            };
            (algorithm, ChecksumType::requested(&request.headers).unwrap_or(default))
        });
        let upload = Upload {
            metadata: metadata::extract(&request.headers)?,
            checksum,
            created_ms: now_ms(),
            created: Instant::now(),
            last_used: Mutex::new(Instant::now()),
            file: node.incoming().file()?,
            end: AtomicU64::new(0),
            parts: Mutex::default(),
            charges: Mutex::default(),
            finishing: tokio::sync::Mutex::default(),
        };
        let mut random = [0; 16];
        getrandom::fill(&mut random).map_err(S3Error::internal)?;
        let id = format!("{:012x}{}", upload.created_ms, hex::encode(random));
        // Each upload holds a file descriptor.
        let max_uploads = getrlimit(Resource::Nofile).current.map_or(u64::MAX, |files| files / 2);
        let mut open = self.open.lock();
        if open.len() as u64 >= max_uploads.min(MAX_UPLOADS as u64) {
            let reason = format!("{} uploads are open on this node: complete or abort some", open.len());
            return Err(S3Error::new(Code::SlowDown, reason));
        }
        let children = location_elements(&request.key) + &element("UploadId", &id);
        open.insert((request.key.clone(), id), Arc::new(upload));
        let headers = checksum
            .map(|(algorithm, kind)| [(ALGORITHM_HEADER, algorithm.name()), (TYPE_HEADER, kind.name())]);
        Ok((headers, document("InitiateMultipartUploadResult", &children)).into_response())
    }

    fn find(&self, request: &Request) -> Result<Arc<Upload>, S3Error> {
        let upload = self.open.lock().get(&upload_key(request)).cloned().ok_or_else(no_such_upload)?;
        *upload.last_used.lock() = Instant::now();
        Ok(upload)
    }

    /// Handles UploadPart.
    pub(super) async fn upload_part(
        &self,
        node: &dyn S3Node,
        caller: &Caller,
        request: &Request,
        payload: Payload,
    ) -> Result<Response, S3Error> {
        let number = request.number("partNumber")?.filter(|number| (1..=MAX_PARTS).contains(number));
        let number =
            number.ok_or_else(|| S3Error::new(Code::InvalidArgument, "partNumber must be 1 to 10000"))?;
        let upload = self.find(request)?;
        let size_bytes = payload.length(&request.headers)?;
        let earlier_bytes = upload.end.load(Ordering::Relaxed);
        let charge = admit(node, caller, &request.key, earlier_bytes..earlier_bytes + size_bytes).await?;
        let offset = upload.end.fetch_add(size_bytes, Ordering::Relaxed);
        let payload = payload.with_checksum(upload.checksum.map(|(algorithm, _)| algorithm));
        let body = payload.receive((&upload.file, offset), &request.headers, Algorithm::Md5).await?;
        let checksum = header_map(body.checksum.as_ref().map(Checksum::header));
        let part = Part { offset, body, modified_ms: now_ms() };
        let etag = quoted(&part.etag());
        upload.charges.lock().push(charge);
        // The upload may have ended meanwhile.
        self.find(request)?.parts.lock().insert(number, part);
        Ok((checksum, [(header::ETAG, etag)]).into_response())
    }

    /// Handles AbortMultipartUpload.
    pub(super) async fn abort(&self, request: &Request) -> Result<Response, S3Error> {
        match self.find(request) {
            Ok(upload) => {
                let _guard = upload.finishing.lock().await;
                self.open.lock().remove(&upload_key(request));
            }
            // Clients abort in their cleanup code, also after a successful completion.
            Err(_) if self.completed.lock().get(&upload_key(request)).is_some() => {}
            Err(error) => return Err(error),
        }
        Ok(StatusCode::NO_CONTENT.into_response())
    }

    /// Handles CompleteMultipartUpload. After a failure the upload stays open.
    pub(super) async fn complete(
        &self,
        node: &dyn S3Node,
        request: &Request,
        list: &PartList,
    ) -> Result<Response, S3Error> {
        let key = upload_key(request);
        if let Ok(upload) = self.find(request) {
            let _guard = upload.finishing.lock().await;
            if self.find(request).is_ok() {
                let completed = upload.publish(node, request, list).await?;
                self.completed.lock().insert(key.clone(), completed);
                self.open.lock().remove(&key);
            }
        }
        let completed = self.completed.lock().get(&key).cloned();
        let Completed { etag, checksum } =
            completed.filter(|completed| completed.etag == list.etag()).ok_or_else(no_such_upload)?;
        let mut children = location_elements(&request.key) + &element("ETag", quoted(&etag));
        children.extend(
            checksum.map(|checksum| checksum.element() + &element("ChecksumType", checksum.kind().name())),
        );
        Ok(document("CompleteMultipartUploadResult", &children))
    }

    /// Handles ListParts.
    pub(super) fn list_parts(&self, request: &Request) -> Result<Response, S3Error> {
        let upload = self.find(request)?;
        let max_parts = request.number("max-parts")?.unwrap_or(MAX_LISTED).min(MAX_LISTED);
        let mut marker: u32 = request.number("part-number-marker")?.unwrap_or(0);
        let mut xml = location_elements(&request.key) + &element("UploadId", upload_key(request).1);
        xml.extend([element("PartNumberMarker", marker), element("MaxParts", max_parts)]);
        let parts = upload.parts.lock();
        let mut rest = parts.range(marker.saturating_add(1)..);
        for (number, part) in rest.by_ref().take(max_parts) {
            marker = *number;
            let fields = [
                element("PartNumber", number),
                element("LastModified", format_time(part.modified_ms)),
                element("ETag", quoted(&part.etag())),
                element("Size", part.body.size_bytes),
                part.body.checksum.as_ref().map(Checksum::element).unwrap_or_default(),
            ];
            xml += &format!("<Part>{}</Part>", fields.concat());
        }
        let is_truncated = max_parts > 0 && rest.next().is_some();
        xml.extend([element("NextPartNumberMarker", marker), element("IsTruncated", is_truncated)]);
        Ok(document("ListPartsResult", &xml))
    }

    /// Handles ListMultipartUploads.
    pub(super) fn list_uploads(&self, request: &Request) -> Result<Response, S3Error> {
        let [prefix, delimiter, key_marker, id_marker] =
            ["prefix", "delimiter", "key-marker", "upload-id-marker"]
                .map(|name| request.parameter(name).unwrap_or_default());
        let max_uploads = request.number("max-uploads")?.unwrap_or(MAX_LISTED).min(MAX_LISTED);
        let mut uploads = Vec::new();
        let mut folders = Vec::new();
        let mut last = (key_marker, id_marker);
        let mut is_truncated = false;
        let open = self.open.lock();
        for ((key, id), upload) in open.range((prefix.max(key_marker).to_owned(), String::new())..) {
            let Some(rest) = key.strip_prefix(prefix) else { break };
            let folder = rest.find(delimiter).filter(|_| !delimiter.is_empty());
            let folder = folder.map(|index| &key[..prefix.len() + index + delimiter.len()]);
            let entry = folder.map_or((key.as_str(), id.as_str()), |folder| (folder, ""));
            // A marker without an id covers all uploads of its key.
            if entry <= last || (entry.0, "") == last {
                continue;
            }
            if uploads.len() + folders.len() == max_uploads {
                is_truncated = max_uploads > 0;
                break;
            }
            last = entry;
            if let Some(folder) = folder {
                folders.push(format!("<CommonPrefixes>{}</CommonPrefixes>", element("Prefix", folder)));
            } else {
                let initiated = element("Initiated", format_time(upload.created_ms));
                uploads.push(format!(
                    "<Upload>{}{}{initiated}</Upload>",
                    element("Key", key),
                    element("UploadId", id)
                ));
            }
        }
        let children = [
            element("Bucket", NAMES_BUCKET),
            element("Prefix", prefix),
            element("KeyMarker", key_marker),
            element("UploadIdMarker", id_marker),
            element("NextKeyMarker", last.0),
            element("NextUploadIdMarker", last.1),
            element("MaxUploads", max_uploads),
            element("IsTruncated", is_truncated),
            uploads.concat(),
            folders.concat(),
        ];
        Ok(document("ListMultipartUploadsResult", &children.concat()))
    }
}

impl Upload {
    /// Assembles the listed parts, verifies the object's size and checksum, and writes it to its key.
    async fn publish(
        &self,
        node: &dyn S3Node,
        request: &Request,
        list: &PartList,
    ) -> Result<Completed, S3Error> {
        let condition = write_condition(request)?;
        let parts = list.select(&self.parts.lock())?;
        let size_bytes: u64 = parts.iter().map(|part| part.body.size_bytes).sum();
        if request.headers.get("x-amz-mp-object-size").is_some_and(|size| *size != size_bytes.to_string()) {
            let reason =
                format!("the parts have {size_bytes} bytes, which differs from x-amz-mp-object-size");
            return Err(S3Error::new(Code::InvalidRequest, reason));
        }
        let expected = Checksum::from_headers(&request.headers);
        let method =
            self.checksum.or(expected.as_ref().map(|checksum| (checksum.algorithm, checksum.kind())));
        let (full_object, composite) = match method {
            None => (None, None),
            Some((algorithm, kind)) => match ChecksumType::requested(&request.headers).unwrap_or(kind) {
                ChecksumType::FullObject => (Some(algorithm), None),
                ChecksumType::Composite => (None, Some(composite_checksum(algorithm, &parts)?)),
            },
        };
        let store = || assemble(node.velod(), Arc::clone(&self.file), parts.clone(), full_object);
        let (content, checksum) = node.uploads().room.write(size_bytes, store).await?;
        let checksum = checksum.or(composite);
        // Clients may omit the number of parts from a composite checksum.
        if let (Some(expected), Some(actual)) = (&expected, &checksum)
            && expected != actual
            && (expected.algorithm, Some(expected.value.as_str()))
                != (actual.algorithm, actual.value.split('-').next())
        {
            let reason = format!("the checksum of the object does not match {}", expected.algorithm.header());
            return Err(S3Error::new(Code::BadDigest, reason));
        }
        let etag = list.etag();
        let mut headers = self.metadata.clone();
        headers.extend(checksum.iter().flat_map(Checksum::object_headers));
        node.uploads()
            .put(&request.key, content, Attributes { etag: etag.clone(), headers }, condition)
            .await?;
        Ok(Completed { etag, checksum })
    }
}
