//! Write requests: uploads to names of the cluster, and uploads and deletions that are forwarded to buckets.
//!
//! Only the signature of `s3.write_access_key` permits them. A bucket is written with the credentials of the node.

use std::sync::Arc;

use axum::body::Body;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, header};
use axum::response::Response;
use velo_object::Named;

use super::error::{Code, S3Error};
use super::multipart::tagged;
use super::payload::{announced, receive, scratch};
use super::publish::UploadTarget;
use super::signature::Proof;
use super::{ApiError, Asked, Endpoint, NAMES, not_implemented, passed_on};
use crate::imports::s3_object;
use crate::remote::{Bucket, Content};

/// Maximum size of the part list of a multipart upload.
const MOST_LIST_BYTES: u64 = 8 << 20;
/// Standard headers that are forwarded to the bucket, in addition to `x-amz-*`.
const HANDED_ON: [HeaderName; 9] = [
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
const OF_THE_WAY: [&str; 6] = [
    "x-amz-content-sha256",
    "x-amz-date",
    "x-amz-decoded-content-length",
    "x-amz-security-token",
    "x-amz-trailer",
    "x-amz-user-agent",
];

/// A supported write operation.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Change {
    Put,
    BeginParts,
    Part(String, String),
    CompleteParts(String),
    AbortParts(String),
    Delete,
    DeleteMany,
}

impl Change {
    fn of(asked: &Asked) -> Option<Self> {
        let names = asked.parameters.iter().map(|(name, _)| name.as_str());
        let mut names: Vec<&str> = names.filter(|name| *name != "x-id").collect();
        names.sort();
        let value = |name| asked.parameter(name).unwrap_or_default().to_owned();
        let has_key = !asked.key.is_empty();
        Some(match (asked.method.as_str(), names.as_slice()) {
            ("PUT", []) if has_key => Self::Put,
            ("POST", ["uploads"]) if has_key => Self::BeginParts,
            ("PUT", ["partNumber", "uploadId"]) if has_key => {
                Self::Part(value("uploadId"), value("partNumber"))
            }
            ("POST", ["uploadId"]) if has_key => Self::CompleteParts(value("uploadId")),
            ("DELETE", ["uploadId"]) if has_key => Self::AbortParts(value("uploadId")),
            ("DELETE", [] | ["versionId"]) if has_key => Self::Delete,
            ("POST", ["delete"]) if !has_key => Self::DeleteMany,
            _ => return None,
        })
    }
}

impl Endpoint {
    /// Handles a write request.
    pub(super) async fn change(&self, asked: &Asked, proof: Proof, body: Body) -> Result<Response, S3Error> {
        if !proof.may_write {
            return Err(match self.settings.write_secret_key.is_empty() {
                true => not_implemented("write: `s3.write_access_key` is not set on this node"),
                false => {
                    S3Error::new(Code::AccessDenied, "only `s3.write_access_key` of this node may write")
                }
            });
        }
        let change = Change::of(asked).filter(|_| !asked.headers.contains_key("x-amz-copy-source"));
        let change = change.ok_or_else(|| not_implemented("support this S3 operation"))?;
        if asked.bucket == NAMES {
            return self.change_name(asked, change, proof, body).await;
        }
        let bucket = self.bucket(&asked.bucket)?;
        self.change_bucket(&bucket, asked, &change, proof, body).await
    }

    async fn change_name(
        &self,
        asked: &Asked,
        change: Change,
        proof: Proof,
        body: Body,
    ) -> Result<Response, S3Error> {
        if [header::IF_MATCH, header::IF_NONE_MATCH].iter().any(|name| asked.headers.contains_key(name)) {
            return Err(not_implemented("support conditional uploads to names"));
        }
        if matches!(change, Change::Delete | Change::DeleteMany) {
            return Err(not_implemented("delete names or their files: use `velo ref rm`"));
        }
        let (target, key) = (UploadTarget::of(&asked.key)?, asked.key.as_str());
        match change {
            Change::BeginParts => self.uploads.begin(&self.node, target, key),
            Change::Part(id, number) => {
                self.uploads.take((&id, &number), &target, &asked.headers, proof, body).await
            }
            Change::AbortParts(id) => self.uploads.abort(&id, &target),
            Change::CompleteParts(id) => {
                let list = self.list(&asked.headers, proof, body).await?;
                self.uploads.complete(&self.node, &self.publisher, (&id, key), &target, &list).await
            }
            Change::Put | Change::Delete | Change::DeleteMany => {
                let file = scratch(self.node.temporary_dir())?;
                let received = receive((&file, 0), &asked.headers, proof, body).await?;
                let content = self.keep(&file, received.size_bytes).await?;
                self.publisher.put(&self.node, target, content).await?;
                Ok(tagged(&content.blob.to_hex(), received.checksum))
            }
        }
    }

    /// Receives the part list of a multipart upload.
    async fn list(&self, headers: &HeaderMap, proof: Proof, body: Body) -> Result<String, S3Error> {
        use std::os::unix::fs::FileExt as _;
        if announced(headers, &proof)? > MOST_LIST_BYTES {
            return Err(S3Error::new(Code::EntityTooLarge, "the list is too long"));
        }
        let file = scratch(self.node.temporary_dir())?;
        let received = receive((&file, 0), headers, proof, body).await?;
        let mut list = vec![0; usize::try_from(received.size_bytes).unwrap_or(0)];
        // It was written a moment ago, so this does not wait for the disk.
        file.read_exact_at(&mut list, 0).map_err(|error| S3Error::new(Code::InternalError, error))?;
        String::from_utf8(list).map_err(|_| S3Error::new(Code::MalformedXML, "the list is not UTF-8"))
    }

    /// Adds a temporary file to the store.
    async fn keep(&self, file: &std::fs::File, size_bytes: u64) -> Result<Named, S3Error> {
        let file = file.try_clone().map_err(|error| S3Error::new(Code::InternalError, error))?;
        let ingested = self.node.velod().adopt(size_bytes, file.into()).await;
        let ingested = ingested.map_err(|error| S3Error::from(ApiError::from(error)))?;
        Ok(Named { blob: ingested.blob, size_bytes })
    }

    async fn change_bucket(
        &self,
        bucket: &Arc<Bucket>,
        asked: &Asked,
        change: &Change,
        proof: Proof,
        body: Body,
    ) -> Result<Response, S3Error> {
        let mut headers: HeaderMap = asked
            .headers
            .iter()
            .filter(|(name, _)| {
                let of_s3 = name.as_str().starts_with("x-amz-") && !OF_THE_WAY.contains(&name.as_str());
                of_s3 || HANDED_ON.contains(name)
            })
            .map(|(name, value)| (name.clone(), value.clone()))
            .collect();
        without_chunks(&mut headers);
        let has_body = asked.method == Method::PUT || asked.headers.contains_key(header::CONTENT_LENGTH);
        let (mut content, mut file) = (None, None);
        if has_body {
            let scratch = scratch(self.node.temporary_dir())?;
            let received = receive((&scratch, 0), &asked.headers, proof, body).await?;
            if let Some((name, value)) = received.checksum
                && let (Ok(name), Ok(value)) = (name.parse::<HeaderName>(), value.parse::<HeaderValue>())
            {
                headers.insert(name, value);
            }
            file = Some((Arc::clone(&scratch), received.size_bytes));
            let (size_bytes, sha256) = (received.size_bytes, received.sha256);
            content = Some(Content { file: scratch, size_bytes, sha256 });
        }
        let place = format!("{}/{}", bucket.name(), asked.key);
        let answer =
            bucket.write(asked.method.clone(), &asked.key, &asked.parameters, headers, content).await;
        // Even a failed request may have changed the object.
        match asked.key.as_str() {
            "" => self.heads.forget_all(&place),
            _ => self.heads.forget(&place),
        }
        let answer = answer?;
        if *change == Change::Put
            && answer.status().is_success()
            && let Some((file, size_bytes)) = file.filter(|(_, size_bytes)| *size_bytes > 0)
        {
            let mut said = answer.headers().clone();
            said.insert(header::CONTENT_LENGTH, size_bytes.into());
            if let Some(source) = s3_object(format!("s3://{place}"), &said) {
                let kept = self.keep(&file, size_bytes).await;
                let known = match kept {
                    Ok(content) => {
                        self.node.record_upload(&source, content).await.map_err(|error| error.to_string())
                    }
                    Err(error) => Err(error.message),
                };
                if let Err(error) = known {
                    tracing::debug!(error, place, "cannot cache an upload: it will be read from its bucket");
                }
            }
        }
        Ok(passed_on(answer))
    }
}

/// Removes `aws-chunked` from `Content-Encoding`, because the bucket receives the decoded body.
fn without_chunks(headers: &mut HeaderMap) {
    let Some(encoding) = headers.remove(header::CONTENT_ENCODING) else { return };
    let encodings = encoding.to_str().unwrap_or_default().split(',').map(str::trim);
    let left: Vec<&str> = encodings.filter(|encoding| !["", "aws-chunked"].contains(encoding)).collect();
    if let Some(left) = Some(left.join(",")).filter(|left| !left.is_empty())
        && let Ok(left) = left.parse()
    {
        headers.insert(header::CONTENT_ENCODING, left);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operations_are_known_by_method_and_parameters() {
        let of = |method: Method, key: &str, parameters: &[(&str, &str)]| {
            let parameters = parameters.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
            let (bucket, key, headers) = ("b".to_owned(), key.to_owned(), HeaderMap::new());
            Change::of(&Asked { method, bucket, key, parameters: parameters.collect(), headers })
        };
        let upload = ("uploadId", "u");
        assert_eq!(of(Method::PUT, "k", &[("x-id", "PutObject")]), Some(Change::Put));
        assert_eq!(
            of(Method::PUT, "k", &[("partNumber", "2"), upload]),
            Some(Change::Part("u".into(), "2".into()))
        );
        assert_eq!(of(Method::POST, "k", &[upload]), Some(Change::CompleteParts("u".into())));
        assert_eq!(of(Method::DELETE, "k", &[upload]), Some(Change::AbortParts("u".into())));
        assert_eq!(of(Method::DELETE, "k", &[]), Some(Change::Delete));
        assert_eq!(of(Method::POST, "", &[("delete", "")]), Some(Change::DeleteMany));
        for (method, key, name) in [
            (Method::PUT, "", ""),
            (Method::DELETE, "", ""),
            (Method::PUT, "k", "acl"),
            (Method::PUT, "", "policy"),
        ] {
            let parameters: &[_] = if name.is_empty() { &[] } else { &[(name, "")] };
            assert_eq!(of(method, key, parameters), None, "{name}");
        }
    }

    #[test]
    fn the_chunks_of_the_way_are_no_encoding_of_the_object() {
        for (given, left) in
            [("aws-chunked", None), ("gzip,aws-chunked", Some("gzip")), ("gzip", Some("gzip"))]
        {
            let mut headers =
                HeaderMap::from_iter([(header::CONTENT_ENCODING, given.parse().expect("a value"))]);
            without_chunks(&mut headers);
            assert_eq!(headers.get(header::CONTENT_ENCODING).and_then(|value| value.to_str().ok()), left);
        }
    }
}
