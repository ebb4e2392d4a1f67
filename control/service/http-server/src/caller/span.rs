//! The names of spans. That of a request has the method and the path, but never the query or a header.
//!
//! A path can contain secrets too, and a mirror does not know all paths of its upstream. So the name omits whatever
//! looks like one.

use axum::extract::Request;
use tracing::Span;
use velo_api::redact_url;

/// The segments after which the rest of a path grants access: a sealed address of Xet, or a token that is revoked.
const BEFORE_SECRETS: [&str; 3] = ["xet", "token", "tokens"];
/// Length from which a word of letters and digits may be a key.
const MIN_KEY_CHARS: usize = 32;
/// The part of such a word that is kept, because most of them are hashes.
const SHOWN_CHARS: usize = 8;

pub(super) fn of(request: &Request) -> Span {
    velo_config::logging::spans::request(&name(request.method().as_str(), request.uri().path()))
}

fn name(method: &str, path: &str) -> String {
    let mut name = String::with_capacity(method.len() + 1 + path.len());
    name.extend([method, " "]);
    append_path(name, path)
}

/// Returns the name for the span of a URL. Unlike [`redact_url`], it also omits the possible secrets of the path.
pub fn span_name_of_url(url: &str) -> String {
    let url = redact_url(url);
    let host = url.find("://").map_or(0, |at| at + "://".len());
    let (server, path) = url.split_at(url[host..].find('/').map_or(url.len(), |at| host + at));
    append_path(server.to_owned(), path)
}

fn append_path(mut name: String, path: &str) -> String {
    // Some servers put the id of a session after a semicolon.
    let (path, end) = path.split_once(';').map_or((path, ""), |(path, _)| (path, ";…"));
    for segment in path.split_inclusive('/') {
        if may_start_credentials(segment) {
            return name + "…";
        }
        for word in segment.split_inclusive(|c: char| !c.is_ascii_alphanumeric()) {
            match word.bytes().take_while(u8::is_ascii_alphanumeric).count() {
                ..MIN_KEY_CHARS => name.push_str(word),
                length => name.extend([&word[..SHOWN_CHARS], "…", &word[length..]]),
            }
        }
        if segment.strip_suffix('/').is_some_and(|segment| BEFORE_SECRETS.contains(&segment)) {
            return name + "…";
        }
    }
    name + end
}

/// Whether a segment has the scheme of a URL, or a user and a password. Both may be percent-encoded.
fn may_start_credentials(segment: &str) -> bool {
    if !segment.contains([':', '%']) {
        return false;
    }
    let decoded = segment.to_ascii_lowercase().replace("%3a", ":").replace("%2f", "/").replace("%40", "@");
    decoded.split_once(':').is_some_and(|(_, rest)| rest.starts_with('/') || rest.contains('@'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_keeps_the_path_without_secrets() {
        let key = "0123456789abcdef".repeat(2);
        for (path, expected) in [
            ("/", "/"),
            ("/v1/refs/models/llama-3:prod", "/v1/refs/models/llama-3:prod"),
            ("/npm/@scope%2fname", "/npm/@scope%2fname"),
            ("/v1/tokens", "/v1/tokens"),
            ("/v1/tokens/secret", "/v1/tokens/…"),
            ("/npm/-/user/token/secret", "/npm/-/user/token/…"),
            ("/xet/secret", "/xet/…"),
            (&format!("/v1/blobs/blob:{key}/ä"), "/v1/blobs/blob:01234567…/ä"),
            (&format!("/a/hf_{key}"), "/a/hf_01234567…"),
            ("/user:secret@forge/a.git", "/…"),
            ("/a/https://secret@host/b", "/a/…"),
            ("/a/https%3A%2F%2Fhost%3Fsignature%3Dsecret", "/a/…"),
        ] {
            assert_eq!(name("GET", path), format!("GET {expected}"));
        }
    }

    #[test]
    fn the_name_of_a_url_has_no_secret_of_its_path() {
        let key = "0123456789abcdef".repeat(2);
        for (url, expected) in [
            ("s3://bucket", "s3://bucket"),
            ("hf://org/model@v1", "hf://org/model@v1"),
            ("https://user:secret@host:8443/a?secret", "https://host:8443/a?…"),
            (&format!("https://host/t/tk-{key}/a"), "https://host/t/tk-01234567…/a"),
            ("https://host/a;jsessionid=secret", "https://host/a;…"),
            ("https://host/a/http%3A%2F%2Fuser%3Asecret%40host", "https://host/a/…"),
        ] {
            assert_eq!(span_name_of_url(url), expected);
        }
    }
}
