//! DeleteObject and DeleteObjects. In the bucket `velo`, deleting a missing object succeeds, as in S3.

use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use futures_util::StreamExt as _;
use velo_http_server::Caller;
use velo_origin_client::Element;
use velo_peers::access::Right;

use super::checksum::{Algorithm, Checksum};
use super::error::{Code, S3Error};
use super::node::S3Node;
use super::payload::Payload;
use super::put::{match_condition, write_condition};
use super::response::{document, element, header_map};
use super::{NAMES_BUCKET, Request, check_unversioned, not_implemented, rights};
use crate::uploads::{Condition, writable_name};

/// Maximum number of keys in one request, as in S3.
const MAX_KEYS: usize = 1000;
/// Concurrent deletions of one request. They share flushes and messages.
const CONCURRENT_DELETIONS: usize = 32;

/// Handles DeleteObject.
pub(super) async fn delete(node: &dyn S3Node, request: &Request) -> Result<Response, S3Error> {
    check_unversioned(request.parameter("versionId"))?;
    node.uploads().delete(&request.key, write_condition(request)?).await?;
    Ok(StatusCode::NO_CONTENT.into_response())
}

/// Handles DeleteObjects. Each key succeeds or fails by itself, if the caller may write all of them.
pub(super) async fn delete_many(
    node: &dyn S3Node,
    caller: &Caller,
    list: &Element,
) -> Result<Response, S3Error> {
    let malformed = || S3Error::new(Code::MalformedXML, format!("expected a list of 1 to {MAX_KEYS} keys"));
    if list.name() != "Delete" || !(1..=MAX_KEYS).contains(&list.children_named("Object").count()) {
        return Err(malformed());
    }
    let is_quiet = list.get("Quiet").is_some_and(|quiet| quiet.trim().eq_ignore_ascii_case("true"));
    let mut deletions = Vec::new();
    for object in list.children_named("Object") {
        let key = object.get("Key").ok_or_else(malformed)?;
        rights::check_key(caller, Right::Write, NAMES_BUCKET, key)?;
        deletions.push(async move {
            match delete_listed(node, caller, key, object).await {
                Ok(()) if is_quiet => String::new(),
                Ok(()) => format!("<Deleted>{}</Deleted>", element("Key", key)),
                Err(error) => format!("<Error>{}{}</Error>", element("Key", key), error.fields()),
            }
        });
    }
    caller.add_detail(describe(list));
    let results: String =
        futures_util::stream::iter(deletions).buffered(CONCURRENT_DELETIONS).collect().await;
    Ok(document("DeleteResult", &results))
}

async fn delete_listed(
    node: &dyn S3Node,
    caller: &Caller,
    key: &str,
    object: &Element,
) -> Result<(), S3Error> {
    check_unversioned(object.get("VersionId"))?;
    if object.get("Size").or(object.get("LastModifiedTime")).is_some() {
        return Err(not_implemented("support conditions on the size or time for names: use the ETag"));
    }
    writable_name(key).iter().try_for_each(|name| caller.require_mutable(name))?;
    node.uploads().delete(key, object.get("ETag").map_or(Condition::None, match_condition)).await?;
    writable_name(key).iter().for_each(|name| caller.record_upload(name));
    Ok(())
}

/// Lists the keys of a request for the audit log.
fn describe(list: &Element) -> String {
    let keys = Vec::from_iter(list.children_named("Object").filter_map(|object| object.get("Key")));
    format!("deletes {}: {}", velo_object::plural::count(keys.len() as u64, "key"), keys.join(", "))
}

/// Checks the keys of a DeleteObjects for a bucket. The document is written anew, so that the bucket's service cannot
/// read other keys in it.
pub(super) fn checked_request(
    caller: &Caller,
    request: &Request,
    list: &Element,
) -> Result<(Request, Payload), S3Error> {
    let fields = |parent: &Element, names: &[&str]| -> String {
        names.iter().filter_map(|name| Some(element(name, parent.get(name)?))).collect()
    };
    let mut xml = fields(list, &["Quiet"]);
    for object in list.children_named("Object") {
        rights::check_key(caller, Right::Write, &request.bucket, object.get("Key").unwrap_or("*"))?;
        xml += &format!(
            "<Object>{}</Object>",
            fields(object, &["Key", "VersionId", "ETag", "LastModifiedTime", "Size"])
        );
    }
    caller.add_detail(describe(list));
    let xml = format!("<Delete xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\">{xml}</Delete>");
    let mut hasher = Algorithm::Md5.hasher();
    hasher.update(xml.as_bytes());
    let (_, md5) = Checksum::new(Algorithm::Md5, &hasher.finish()).header();
    let describes_body =
        |name: &str| ["checksum", "content", "trailer"].iter().any(|word| name.contains(word));
    let mut headers = request.headers_matching(|name| !describes_body(name.as_str()));
    headers.extend(header_map([
        ("content-md5".to_owned(), md5),
        ("content-length".to_owned(), xml.len().to_string()),
    ]));
    Ok((Request { headers, ..request.clone() }, Payload::unsigned(xml.into())))
}
