//! Write requests: uploads to names of the cluster, and uploads and deletions that are forwarded to buckets.
//!
//! Only the signature of `s3.write_access_key` permits them. A bucket is written with the credentials of the
//! node.

use std::sync::Arc;

use axum::body::Body;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, header};
use axum::response::Response;
use velo_object::SizedBlob;

use super::error::{Code, S3Error};
use super::multipart::upload_response;
use super::payload::{declared_length, receive, temporary_file};
use super::signature::Authorization;
use super::{ApiError, Endpoint, NAMES_BUCKET, Request, not_implemented, proxy_response};
use crate::imports::s3_object;
use crate::remote::{Bucket, UploadBody};
use crate::uploads::{Attributes, Condition, check_key};

/// Maximum size of the part list of a multipart upload.
const MAX_LIST_BYTES: u64 = 8 << 20;
/// Standard headers that are forwarded to the bucket, in addition to `x-amz-*`.
const FORWARDED_HEADERS: [HeaderName; 9] = [
    header::CACHE_CONTROL,
    header::CONTENT_DISPOSITION,
    header::CONTENT_ENCODING,
    header::CONTENT_LANGUAGE,
    header::CONTENT_TYPE,
    header::EXPIRES,
    header::IF_MATCH,
    header::IF_NONE_MATCH,
    HeaderName::from_static("content-md5"),
];
/// `x-amz-*` headers that apply only between the client and this node.
const HOP_HEADERS: [&str; 6] = [
    "x-amz-content-sha256",
    "x-amz-date",
    "x-amz-decoded-content-length",
    "x-amz-security-token",
    "x-amz-trailer",
    "x-amz-user-agent",
];

/// A supported write operation.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Operation {
    Put,
    CreateMultipart,
    UploadPart(String, String),
    CompleteMultipart(String),
    AbortMultipart(String),
    Delete,
    DeleteMany,
}

impl Operation {
    fn parse(request: &Request) -> Option<Self> {
        let names = request.parameters.iter().map(|(name, _)| name.as_str());
        let mut names: Vec<&str> = names.filter(|name| *name != "x-id").collect();
        names.sort();
        let value = |name| request.parameter(name).unwrap_or_default().to_owned();
        let has_key = !request.key.is_empty();
        Some(match (request.method.as_str(), names.as_slice()) {
            ("PUT", []) if has_key => Self::Put,
            ("POST", ["uploads"]) if has_key => Self::CreateMultipart,
            ("PUT", ["partNumber", "uploadId"]) if has_key => {
                Self::UploadPart(value("uploadId"), value("partNumber"))
            }
            ("POST", ["uploadId"]) if has_key => Self::CompleteMultipart(value("uploadId")),
            ("DELETE", ["uploadId"]) if has_key => Self::AbortMultipart(value("uploadId")),
            ("DELETE", [] | ["versionId"]) if has_key => Self::Delete,
            ("POST", ["delete"]) if !has_key => Self::DeleteMany,
            _ => return None,
        })
    }
}

impl Endpoint {
    /// Handles a write request.
    pub(super) async fn write(
        &self,
        request: &Request,
        auth: Authorization,
        body: Body,
    ) -> Result<Response, S3Error> {
        if !auth.may_write {
            return Err(match self.settings.write_secret_key.is_empty() {
                true => not_implemented("write: `s3.write_access_key` is not set on this node"),
                false => {
                    S3Error::new(Code::AccessDenied, "only `s3.write_access_key` of this node may write")
                }
            });
        }
        let operation =
            Operation::parse(request).filter(|_| !request.headers.contains_key("x-amz-copy-source"));
        let operation = operation.ok_or_else(|| not_implemented("support this S3 operation"))?;
        if request.bucket == NAMES_BUCKET {
            return self.write_name(request, operation, auth, body).await;
        }
        let bucket = self.open_bucket(&request.bucket)?;
        self.write_bucket(&bucket, request, &operation, auth, body).await
    }

    async fn write_name(
        &self,
        request: &Request,
        operation: Operation,
        auth: Authorization,
        body: Body,
    ) -> Result<Response, S3Error> {
        if [header::IF_MATCH, header::IF_NONE_MATCH].iter().any(|name| request.headers.contains_key(name)) {
            return Err(not_implemented("support conditional uploads to names"));
        }
        if matches!(operation, Operation::Delete | Operation::DeleteMany) {
            return Err(not_implemented("delete names or their files: use `velo ref rm`"));
        }
        check_key(&request.key)?;
        let (target, key) = (request.key.clone(), request.key.as_str());
        match operation {
            Operation::CreateMultipart => self.uploads.create(&self.node, target, key),
            Operation::UploadPart(id, number) => {
                self.uploads.upload_part((&id, &number), &target, &request.headers, auth, body).await
            }
            Operation::AbortMultipart(id) => self.uploads.abort(&id, &target),
            Operation::CompleteMultipart(id) => {
                let list = self.receive_part_list(&request.headers, auth, body).await?;
                self.uploads.complete(&self.node, (&id, key), &target, &list).await
            }
            Operation::Put | Operation::Delete | Operation::DeleteMany => {
                let file = temporary_file(self.node.temporary_dir())?;
                let received = receive((&file, 0), &request.headers, auth, body).await?;
                let content = self.store(&file, received.size_bytes).await?;
                self.node
                    .uploads()
                    .put(
                        key,
                        content,
                        Attributes { etag: content.blob.to_hex(), headers: Vec::new() },
                        Condition::None,
                    )
                    .await?;
                Ok(upload_response(&content.blob.to_hex(), received.checksum))
            }
        }
    }

    /// Receives the part list of a multipart upload.
    async fn receive_part_list(
        &self,
        headers: &HeaderMap,
        auth: Authorization,
        body: Body,
    ) -> Result<String, S3Error> {
        use std::os::unix::fs::FileExt as _;
        if declared_length(headers, &auth)? > MAX_LIST_BYTES {
            return Err(S3Error::new(Code::EntityTooLarge, "the list is too long"));
        }
        let file = temporary_file(self.node.temporary_dir())?;
        let received = receive((&file, 0), headers, auth, body).await?;
        let mut list = vec![0; usize::try_from(received.size_bytes).unwrap_or(0)];
        // The data is still in the page cache, so this read does not block.
        file.read_exact_at(&mut list, 0).map_err(|error| S3Error::new(Code::InternalError, error))?;
        String::from_utf8(list).map_err(|_| S3Error::new(Code::MalformedXML, "the list is not UTF-8"))
    }

    /// Adds a temporary file to the store.
    async fn store(&self, file: &std::fs::File, size_bytes: u64) -> Result<SizedBlob, S3Error> {
        let file = file.try_clone().map_err(|error| S3Error::new(Code::InternalError, error))?;
        let ingested = self.node.velod().adopt(size_bytes, file.into()).await;
        let ingested = ingested.map_err(|error| S3Error::from(ApiError::from(error)))?;
        Ok(SizedBlob { blob: ingested.blob, size_bytes })
    }

    async fn write_bucket(
        &self,
        bucket: &Arc<Bucket>,
        request: &Request,
        operation: &Operation,
        auth: Authorization,
        body: Body,
    ) -> Result<Response, S3Error> {
        let mut headers: HeaderMap = request
            .headers
            .iter()
            .filter(|(name, _)| {
                let is_s3_header =
                    name.as_str().starts_with("x-amz-") && !HOP_HEADERS.contains(&name.as_str());
                is_s3_header || FORWARDED_HEADERS.contains(name)
            })
            .map(|(name, value)| (name.clone(), value.clone()))
            .collect();
        remove_chunked_encoding(&mut headers);
        let has_body = request.method == Method::PUT || request.headers.contains_key(header::CONTENT_LENGTH);
        let (mut content, mut file) = (None, None);
        if has_body {
            let temp_file = temporary_file(self.node.temporary_dir())?;
            let received = receive((&temp_file, 0), &request.headers, auth, body).await?;
            if let Some((name, value)) = received.checksum
                && let (Ok(name), Ok(value)) = (name.parse::<HeaderName>(), value.parse::<HeaderValue>())
            {
                headers.insert(name, value);
            }
            file = Some((Arc::clone(&temp_file), received.size_bytes));
            let (size_bytes, sha256) = (received.size_bytes, received.sha256);
            content = Some(UploadBody { file: temp_file, size_bytes, sha256 });
        }
        let path = format!("{}/{}", bucket.name(), request.key);
        let response =
            bucket.write(request.method.clone(), &request.key, &request.parameters, headers, content).await;
        // Even a failed request may have changed the object.
        match request.key.as_str() {
            "" => self.heads.invalidate_prefix(&path),
            _ => self.heads.invalidate(&path),
        }
        let response = response?;
        if *operation == Operation::Put
            && response.status().is_success()
            && let Some((file, size_bytes)) = file.filter(|(_, size_bytes)| *size_bytes > 0)
        {
            let mut metadata = response.headers().clone();
            metadata.insert(header::CONTENT_LENGTH, size_bytes.into());
            if let Some(source) = s3_object(format!("s3://{path}"), &metadata) {
                let stored = self.store(&file, size_bytes).await;
                let recorded = match stored {
                    Ok(content) => {
                        self.node.record_upload(&source, content).await.map_err(|error| error.to_string())
                    }
                    Err(error) => Err(error.message),
                };
                if let Err(error) = recorded {
                    tracing::debug!(error, path, "cannot cache an upload: it will be read from its bucket");
                }
            }
        }
        Ok(proxy_response(response))
    }
}

/// Removes `aws-chunked` from `Content-Encoding`, because the bucket receives the decoded body.
fn remove_chunked_encoding(headers: &mut HeaderMap) {
    let Some(encoding) = headers.remove(header::CONTENT_ENCODING) else { return };
    let encodings = encoding.to_str().unwrap_or_default().split(',').map(str::trim);
    let remaining: Vec<&str> = encodings.filter(|encoding| !["", "aws-chunked"].contains(encoding)).collect();
    if let Some(remaining) = Some(remaining.join(",")).filter(|remaining| !remaining.is_empty())
        && let Ok(remaining) = remaining.parse()
    {
        headers.insert(header::CONTENT_ENCODING, remaining);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_operations_from_method_and_parameters() {
        let parse = |method: Method, key: &str, parameters: &[(&str, &str)]| {
            let parameters = parameters.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
            let (bucket, key, headers) = ("b".to_owned(), key.to_owned(), HeaderMap::new());
            Operation::parse(&Request { method, bucket, key, parameters: parameters.collect(), headers })
        };
        let upload = ("uploadId", "u");
        assert_eq!(parse(Method::PUT, "k", &[("x-id", "PutObject")]), Some(Operation::Put));
        assert_eq!(
            parse(Method::PUT, "k", &[("partNumber", "2"), upload]),
            Some(Operation::UploadPart("u".into(), "2".into()))
        );
        assert_eq!(parse(Method::POST, "k", &[upload]), Some(Operation::CompleteMultipart("u".into())));
        assert_eq!(parse(Method::DELETE, "k", &[upload]), Some(Operation::AbortMultipart("u".into())));
        assert_eq!(parse(Method::DELETE, "k", &[]), Some(Operation::Delete));
        assert_eq!(parse(Method::POST, "", &[("delete", "")]), Some(Operation::DeleteMany));
        for (method, key, name) in [
            (Method::PUT, "", ""),
            (Method::DELETE, "", ""),
            (Method::PUT, "k", "acl"),
            (Method::PUT, "", "policy"),
        ] {
            let parameters: &[_] = if name.is_empty() { &[] } else { &[(name, "")] };
            assert_eq!(parse(method, key, parameters), None, "{name}");
        }
    }

    #[test]
    fn aws_chunked_is_removed_from_the_content_encoding() {
        for (input, remaining) in
            [("aws-chunked", None), ("gzip,aws-chunked", Some("gzip")), ("gzip", Some("gzip"))]
        {
            let mut headers =
                HeaderMap::from_iter([(header::CONTENT_ENCODING, input.parse().expect("a value"))]);
            remove_chunked_encoding(&mut headers);
            assert_eq!(
                headers.get(header::CONTENT_ENCODING).and_then(|value| value.to_str().ok()),
                remaining
            );
        }
    }
}
