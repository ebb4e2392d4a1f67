//! DeleteObject and DeleteObjects for the bucket `velo`. Deleting a missing object succeeds, as in S3.

use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use futures_util::StreamExt as _;
use velo_remote::Element;

use super::error::{Code, S3Error};
use super::node::S3Node;
use super::put::{match_condition, write_condition};
use super::response::{document, element};
use super::{Request, check_unversioned, not_implemented};
use crate::uploads::Condition;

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

/// Handles DeleteObjects. Each key succeeds or fails by itself.
pub(super) async fn delete_many(node: &dyn S3Node, list: &Element) -> Result<Response, S3Error> {
    let malformed = || S3Error::new(Code::MalformedXML, format!("expected a list of 1 to {MAX_KEYS} keys"));
    if list.name() != "Delete" || !(1..=MAX_KEYS).contains(&list.children_named("Object").count()) {
        return Err(malformed());
    }
    let is_quiet = list.get("Quiet").is_some_and(|quiet| quiet.trim().eq_ignore_ascii_case("true"));
    let mut deletions = Vec::new();
    for object in list.children_named("Object") {
        let key = object.get("Key").ok_or_else(malformed)?;
        deletions.push(async move {
            match delete_listed(node, key, object).await {
                Ok(()) if is_quiet => String::new(),
                Ok(()) => format!("<Deleted>{}</Deleted>", element("Key", key)),
                Err(error) => format!("<Error>{}{}</Error>", element("Key", key), error.fields()),
            }
        });
    }
    let results: String =
        futures_util::stream::iter(deletions).buffered(CONCURRENT_DELETIONS).collect().await;
    Ok(document("DeleteResult", &results))
}

async fn delete_listed(node: &dyn S3Node, key: &str, object: &Element) -> Result<(), S3Error> {
    check_unversioned(object.get("VersionId"))?;
    if object.get("Size").or(object.get("LastModifiedTime")).is_some() {
        return Err(not_implemented("support conditions on the size or time for names: use the ETag"));
    }
    Ok(node.uploads().delete(key, object.get("ETag").map_or(Condition::None, match_condition)).await?)
}
