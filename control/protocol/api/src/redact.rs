//! Removes secrets from URLs.
//!
//! A URL can carry secrets: a user name and password, the signature of a presigned request, a token. Whatever
//! is logged, shown or reported passes through [`redact_url`] or [`redact_urls_in`]; only the request itself
//! uses the full URL.

/// Schemes under which `?` and `#` are ordinary characters of a name.
const LITERAL_SCHEMES: [&str; 3] = ["s3", "file", "hf"];

/// Returns a URL without its user name, password, query and fragment. `?…` marks a removed query.
pub fn redact_url(url: &str) -> String {
    let unmarked = crate::split_keys_mark(url).map(|[bucket, _, key]| format!("{bucket}{key}"));
    let url = unmarked.as_deref().unwrap_or(url);
    let Some((scheme, rest)) = url.split_once("://") else { return url.to_owned() };
    // A valid image reference has no place for a secret, and its `@` and query are part of its name.
    if velo_peers::oci::ImageUrl::parse(url).is_some() {
        return url.to_owned();
    }
    let rest = strip_userinfo(scheme, rest);
    let query =
        rest.find(['?', '#']).filter(|at| !LITERAL_SCHEMES.contains(&scheme) || rest[*at..].contains('='));
    // An empty query or fragment contains no secret.
    let query = query.filter(|at| at + 1 < rest.len());
    let mut base = &rest[..query.unwrap_or(rest.len())];
    let mut redacted = format!("{scheme}://");
    // The path of a proxy may contain another URL.
    while let Some((before, inner)) = base.split_once("://") {
        redacted.extend([before, "://"]);
        base = strip_userinfo("", inner);
    }
    redacted += base;
    if let Some(at) = query {
        redacted.extend([&rest[at..=at], "…"]);
    }
    redacted
}

/// Applies [`redact_url`] to every URL in a text, such as the error message of a library or server.
pub fn redact_urls_in(text: &str) -> String {
    let is_delimiter = |c: char| c.is_whitespace() || matches!(c, '"' | '\'' | '`' | '<' | '>');
    let mut redacted = String::with_capacity(text.len());
    for word in text.split_inclusive(is_delimiter) {
        let is_scheme_char = |c: char| c.is_ascii_alphanumeric() || matches!(c, '+' | '-' | '.');
        let Some(colon) = word.find("://") else {
            redacted += word;
            continue;
        };
        let start = word[..colon].trim_end_matches(is_scheme_char).len();
        let url = word[start..].trim_end_matches(is_delimiter);
        let url = url.trim_end_matches([')', ']', '}', ',', ';', ':', '.']);
        redacted.extend([&word[..start], &redact_url(url), &word[start + url.len()..]]);
    }
    redacted
}

/// Strips the user name and password from the part of a URL after `://`.
fn strip_userinfo<'a>(scheme: &str, rest: &'a str) -> &'a str {
    let host_end = rest.find(['/', '?', '#', '\\']).unwrap_or(rest.len());
    let at = rest[..host_end].rfind('@');
    // In `hf://gpt2@main`, the `@` introduces a revision.
    if let Some(at) = at.filter(|at| !["hf", "repo"].contains(&scheme) || rest[..*at].contains(':')) {
        return &rest[at + 1..];
    }
    // An unescaped `/`, `?` or `#` in a password makes the start of the password look like an invalid port.
    let port = rest[..host_end].rsplit_once(':').map_or("", |(_, port)| port);
    let is_port = port.bytes().all(|byte| byte.is_ascii_digit()) || rest[..host_end].ends_with(']');
    match rest.rfind('@') {
        Some(at) if !is_port => &rest[at + 1..],
        _ => rest,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_and_queries_are_removed() {
        for (url, expected) in [
            ("https://host/a/b.bin", "https://host/a/b.bin"),
            ("https://user:secret@host:8443/a", "https://host:8443/a"),
            ("https://secret@host", "https://host"),
            ("https://a@b:secret@host/x@1", "https://host/x@1"),
            ("https://host/a?X-Amz-Signature=secret&x=1", "https://host/a?…"),
            ("https://host?secret", "https://host?…"),
            ("https://host/a#access_token=secret", "https://host/a#…"),
            ("https://host/a?", "https://host/a?"),
            ("http://user:sec/ret@host/a", "http://host/a"),
            ("http://user:sec?ret#x@host/a", "http://host/a"),
            ("http://[::1]:80/a@b", "http://[::1]:80/a@b"),
            ("http://[::1]/a@b", "http://[::1]/a@b"),
            ("redis://:secret@host:6379/0", "redis://host:6379/0"),
            ("s3://bucket/what?/c#/d", "s3://bucket/what?/c#/d"),
            ("s3://key:secret@bucket/a", "s3://bucket/a"),
            ("s3://bucket/a?Signature=secret", "s3://bucket/a?…"),
            ("hf://gpt2@main/a", "hf://gpt2@main/a"),
            ("hf://org/model@v1", "hf://org/model@v1"),
            ("hf://user:secret@org/model", "hf://org/model"),
            ("https://proxy/http://user:secret@host/a", "https://proxy/http://host/a"),
            ("https://proxy/http://host/a?secret", "https://proxy/http://host/a?…"),
            ("no URL?secret", "no URL?secret"),
            ("", ""),
        ] {
            assert_eq!(redact_url(url), expected, "{url}");
        }
    }

    #[test]
    fn urls_in_text_are_redacted() {
        for (text, expected) in [
            (
                "error sending request for url (http://u:secret@h/a?sig=secret)",
                "error sending request for url (http://h/a?…)",
            ),
            (
                "see `https://h/?secret`, then http://h/b: it failed.",
                "see `https://h/?…`, then http://h/b: it failed.",
            ),
            ("„http://secret@h/“ is not there", "„http://h/“ is not there"),
            ("http://secret@a,http://secret@b", "http://a,http://b"),
            ("nothing :// here", "nothing :// here"),
            ("://", "://"),
            ("…://…", "…://…"),
            ("a://", "a://"),
            ("no URL", "no URL"),
        ] {
            assert_eq!(redact_urls_in(text), expected, "{text}");
        }
    }
}
