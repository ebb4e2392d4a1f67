//! A client for the objects of the uploaded name.

use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use md5::{Digest, Md5};

use super::api::Api;
use crate::operation::{KEYS, Key, UPLOAD_NAME};
use crate::world::{HttpRequest, HttpResponse, Port, S3_KEYS, World};

const HOST: &str = "localhost";

pub struct Bucket<'a, W>(pub Api<'a, W>);

impl<W: World> Bucket<'_, W> {
    pub async fn put(&self, key: Key, bytes: &[u8]) -> Result<()> {
        self.send("PUT", path(key), bytes).await.map(drop)
    }

    /// Begins a multipart upload with one part, and completes it if asked to.
    pub async fn put_parts(&self, key: Key, bytes: &[u8], completes: bool) -> Result<()> {
        let path = path(key);
        let created = String::from_utf8(self.send("POST", format!("{path}?uploads="), &[]).await?.body)?;
        let id = created
            .split(['<', '>'])
            .skip_while(|part| *part != "UploadId")
            .nth(1)
            .context("no upload id")?;
        let part = self.send("PUT", format!("{path}?partNumber=1&uploadId={id}"), bytes).await?;
        if completes {
            let etag = part.etag.context("the part has no ETag")?;
            let part = format!("<Part><PartNumber>1</PartNumber><ETag>{etag}</ETag></Part>");
            let list = format!("<CompleteMultipartUpload>{part}</CompleteMultipartUpload>");
            let response = self.send("POST", format!("{path}?uploadId={id}"), list.as_bytes()).await?;
            let text = String::from_utf8(response.body)?;
            ensure!(!text.contains("<Error>"), "{text}");
        }
        Ok(())
    }

    pub async fn delete(&self, key: Key) -> Result<()> {
        self.send("DELETE", path(key), &[]).await.map(drop)
    }

    /// Reads an object, and compares it.
    pub async fn expect(&self, key: Key, bytes: &[u8]) -> Result<()> {
        ensure!(self.send("GET", path(key), &[]).await?.body == bytes, "the object has other bytes");
        Ok(())
    }

    /// Returns the listed ETag of each key. A listing fetches no object.
    pub async fn etags(&self) -> Result<Vec<(String, String)>> {
        let response = self.send("GET", format!("/velo?list-type=2&prefix={}", prefix()), &[]).await?;
        let text = String::from_utf8(response.body)?;
        let entry = |xml: &str| {
            let field = |tag| xml.split(['<', '>']).skip_while(|part| *part != tag).nth(1);
            let etag = field("ETag")?.replace("&quot;", "").replace('"', "");
            Some((field("Key")?.rsplit('/').next()?.to_owned(), etag))
        };
        Ok(text.split("<Contents>").filter_map(entry).collect())
    }

    /// Returns the size of the parts of the node's unfinished multipart uploads.
    pub async fn unfinished_bytes(&self) -> Result<u64> {
        let mut bytes = 0;
        for key in KEYS {
            for id in self.list(format!("/velo?prefix={}{key}&uploads=", prefix()), "UploadId").await? {
                for size in self.list(format!("{}?uploadId={id}", path(key)), "Size").await? {
                    bytes += size.parse::<u64>()?;
                }
            }
        }
        Ok(bytes)
    }

    /// Returns the text of each element of a listing that has this tag.
    async fn list(&self, target: String, tag: &str) -> Result<Vec<String>> {
        let text = String::from_utf8(self.send("GET", target, &[]).await?.body)?;
        let start = format!("<{tag}>");
        Ok(text.split(&start).skip(1).filter_map(|rest| Some(rest.split_once('<')?.0.to_owned())).collect())
    }

    async fn send(&self, method: &str, target: String, body: &[u8]) -> Result<HttpResponse> {
        let Api { world, node, ahead_ms, .. } = self.0;
        let now = UNIX_EPOCH + Duration::from_millis(world.now_ms().saturating_add_signed(ahead_ms));
        let mut headers = Vec::from(velo_tests::bucket::sign(S3_KEYS, now, HOST, method, &target, &[]));
        headers.push(("host", HOST.to_owned()));
        let request =
            HttpRequest { port: Port::S3, method: method.to_owned(), target, headers, body: body.into() };
        let response = Box::pin(world.http(node, request)).await?;
        ensure!(response.status < 300, "{}", String::from_utf8_lossy(&response.body).replace('\n', " "));
        Ok(response)
    }
}

/// Returns whether an object with these bytes has this ETag, after a plain upload or one with a single part.
pub fn has_etag(bytes: &[u8], etag: &str) -> bool {
    let digest = Md5::digest(bytes);
    etag == hex::encode(digest) || etag == hex::encode(Md5::digest(digest)) + "-1"
}

/// Returns the beginning of all keys, encoded for a query.
fn prefix() -> String {
    UPLOAD_NAME.replace('/', "%2F").replace(':', "%3A") + "%2F"
}

fn path(key: Key) -> String {
    format!("/velo/{}/{key}", UPLOAD_NAME.replace(':', "%3A"))
}
