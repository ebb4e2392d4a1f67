//! Evaluates conditional headers (`If-Match` and others) against the metadata of an object.
//!
//! Source: RFC 9110, section 13.2.2, and GetObject in the S3 API reference.

use std::time::SystemTime;

use axum::http::{HeaderMap, HeaderName, header};
use velo_object::BlobId;

/// The result of the evaluation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    /// A precondition failed (412).
    Failed,
    /// The client's copy is current (304).
    NotModified,
    /// Send the object. `with_range` is false if `If-Range` does not match.
    Send { with_range: bool },
}

fn parse_http_date(text: &str) -> Option<SystemTime> {
    httpdate::parse_http_date(text).ok()
}

/// Whether a list of ETags matches `etag`.
fn matches_etag(list: &str, etag: &str) -> bool {
    let normalize = |tag: &str| tag.trim().trim_start_matches("W/").trim_matches('"').to_owned();
    let etag = normalize(etag);
    list.split(',').map(normalize).any(|tag| tag == "*" || tag == etag)
}

/// Evaluates a request for the object that `head` describes. The `hash` of its content counts as a second
/// ETag, because programs for release 0.14.0 compute it as the ETag of an upload.
pub(super) fn evaluate(request: &HeaderMap, head: &HeaderMap, hash: Option<BlobId>) -> Outcome {
    fn text(headers: &HeaderMap, name: HeaderName) -> Option<&str> {
        headers.get(name)?.to_str().ok()
    }
    let etag = text(head, header::ETAG).unwrap_or_default();
    let matches =
        |list| matches_etag(list, etag) || hash.is_some_and(|hash| matches_etag(list, &hash.to_hex()));
    let modified = text(head, header::LAST_MODIFIED).and_then(parse_http_date);
    let changed_after = |name| Some(modified? > text(request, name).and_then(parse_http_date)?);
    let precondition_holds = match text(request, header::IF_MATCH) {
        Some(list) => matches(list),
        None => changed_after(header::IF_UNMODIFIED_SINCE) != Some(true),
    };
    let not_modified = match text(request, header::IF_NONE_MATCH) {
        Some(list) => matches(list),
        None => changed_after(header::IF_MODIFIED_SINCE) == Some(false),
    };
    if !precondition_holds {
        return Outcome::Failed;
    }
    if not_modified {
        return Outcome::NotModified;
    }
    let with_range = text(request, header::IF_RANGE).is_none_or(|validator| {
        matches(validator) || parse_http_date(validator).is_some_and(|validator| Some(validator) == modified)
    });
    Outcome::Send { with_range }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: &str = "Thu, 01 Jan 2026 00:00:00 GMT";
    const NEW: &str = "Fri, 02 Jan 2026 00:00:00 GMT";

    #[test]
    fn etags_take_precedence_over_dates() {
        let headers = |pairs: &[(HeaderName, &str)]| -> HeaderMap {
            pairs.iter().map(|(name, value)| (name.clone(), value.parse().expect("a value"))).collect()
        };
        let head = headers(&[(header::ETAG, "\"a\""), (header::LAST_MODIFIED, NEW)]);
        let send = |with_range| Outcome::Send { with_range };
        for (request, expected) in [
            (vec![], send(true)),
            (vec![(header::IF_MATCH, "a")], send(true)),
            (vec![(header::IF_MATCH, "\"b\", \"a\"")], send(true)),
            (vec![(header::IF_MATCH, "\"b\"")], Outcome::Failed),
            (vec![(header::IF_MATCH, "\"a\""), (header::IF_UNMODIFIED_SINCE, OLD)], send(true)),
            (vec![(header::IF_UNMODIFIED_SINCE, OLD)], Outcome::Failed),
            (vec![(header::IF_UNMODIFIED_SINCE, NEW)], send(true)),
            (vec![(header::IF_NONE_MATCH, "*")], Outcome::NotModified),
            (vec![(header::IF_NONE_MATCH, "\"b\""), (header::IF_MODIFIED_SINCE, NEW)], send(true)),
            (vec![(header::IF_MODIFIED_SINCE, NEW)], Outcome::NotModified),
            (vec![(header::IF_MODIFIED_SINCE, OLD)], send(true)),
            (vec![(header::IF_RANGE, "\"a\"")], send(true)),
            (vec![(header::IF_RANGE, NEW)], send(true)),
            (vec![(header::IF_RANGE, "\"b\"")], send(false)),
        ] {
            assert_eq!(evaluate(&headers(&request), &head, None), expected, "{request:?}");
        }
    }
}
