//! Removes secrets from URLs that are stored or forwarded. Only the nodes that download a file receive them.
//!
//! Members sign, store and forward [`Mapping`](super::mapping::Mapping) records, which must not contain a
//! password or the signature of a presigned URL. So the URL in a record has its secrets replaced by a hash.
//! The full URL is embedded in the bearer token, which is never stored.
//!
//! The hash omits the signature of a presigned URL if the file has a strong ETag. So all links to one version share its
//! download, and a new link resumes it. The server has accepted each link before, when it reported the version.

use reqwest::Url;
use velo_peers::payloads::{SourceFile, Version};

/// Prefix of a token that contains the full URL. A newline is invalid in an HTTP header, so such a token
/// cannot be sent to a server by mistake.
const SEPARATOR: char = '\n';

/// The parameters that hold a signature: of S3, Cloud Storage, CloudFront and Azure.
const SIGNATURES: [&str; 4] = ["x-amz-signature", "x-goog-signature", "signature", "sig"];
/// The other parameters of those signatures. None of them selects an object or a version.
const SIGNATURE_PARAMETERS: [&str; 33] = [
    "x-amz-algorithm",
    "x-amz-credential",
    "x-amz-date",
    "x-amz-expires",
    "x-amz-signedheaders",
    "x-amz-security-token",
    "x-goog-algorithm",
    "x-goog-credential",
    "x-goog-date",
    "x-goog-expires",
    "x-goog-signedheaders",
    "awsaccesskeyid",
    "googleaccessid",
    "expires",
    "key-pair-id",
    "policy",
    "sv",
    "ss",
    "srt",
    "sr",
    "sp",
    "st",
    "se",
    "si",
    "sip",
    "spr",
    "skoid",
    "sktid",
    "skt",
    "ske",
    "sks",
    "skv",
    "sdd",
];

/// Returns a query without its signature, if the version alone tells the links to different content apart.
fn identifying_part(query: &str, version: &Version) -> String {
    let is_one_of = |names: &[&str], pair: &str| {
        let name = pair.split('=').next().unwrap_or_default();
        names.iter().any(|known| known.eq_ignore_ascii_case(name))
    };
    if !matches!(version, Version::Tag(_)) || !query.split('&').any(|pair| is_one_of(&SIGNATURES, pair)) {
        return query.to_owned();
    }
    let rest = query
        .split('&')
        .filter(|pair| !is_one_of(&SIGNATURES, pair) && !is_one_of(&SIGNATURE_PARAMETERS, pair));
    rest.collect::<Vec<_>>().join("&")
}

/// Moves the secrets of a file's URL into the token.
pub(super) fn move_secrets_to_token(file: &SourceFile, token: Option<&str>) -> (SourceFile, Option<String>) {
    let url = Url::parse(&file.url).ok().filter(|url| ["http", "https"].contains(&url.scheme()));
    let url = url.filter(|url| !contains_full_url(token) && (url.query().is_some() || has_user(url)));
    let Some(mut url) = url else { return (file.clone(), token.map(str::to_owned)) };
    let hash = |text: &str| blake3::hash(text.as_bytes()).to_hex();
    let mut hashed_query = url
        .query()
        .map(|query| hash(&identifying_part(query, &file.version)).to_string())
        .unwrap_or_default();
    if has_user(&url) {
        // Only a few digits, because a complete hash would allow guessing the password.
        let user = format!("{}:{}", url.username(), url.password().unwrap_or_default());
        hashed_query = format!("{hashed_query}-{}", &hash(&user)[..4]);
    }
    // Neither can fail for a URL that has a host.
    let _ = (url.set_username(""), url.set_password(None));
    url.set_query(Some(&hashed_query));
    let token = format!("{SEPARATOR}{}{SEPARATOR}{}", file.url, token.unwrap_or_default());
    (SourceFile { url: url.into(), ..file.clone() }, Some(token))
}

/// Reverses [`move_secrets_to_token`]: returns the full URL and the bearer token.
pub(super) fn restore_secrets(url: &str, token: Option<String>) -> (String, Option<String>) {
    let url_and_token =
        token.as_deref().and_then(|token| token.strip_prefix(SEPARATOR)?.split_once(SEPARATOR));
    match url_and_token {
        Some((url, token)) => (url.to_owned(), Some(token.to_owned()).filter(|token| !token.is_empty())),
        None => (url.to_owned(), token),
    }
}

/// Whether a token contains the full URL.
fn contains_full_url(token: Option<&str>) -> bool {
    token.is_some_and(|token| token.starts_with(SEPARATOR))
}

fn has_user(url: &Url) -> bool {
    !url.username().is_empty() || url.password().is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(url: &str) -> SourceFile {
        let version = Version::Tag("\"a\"".to_owned());
        SourceFile { url: url.to_owned(), version, size_bytes: Some(5), ranges: true, part: None }
    }

    #[test]
    fn links_to_one_version_share_a_key_only_with_a_strong_etag() {
        let links = [
            "https://host/a?Expires=1&Signature=a&id=7",
            "https://host/a?id=7&X-Amz-Date=2&X-Amz-Signature=b",
        ];
        for (version, is_shared) in [(file("").version, true), (Version::Weak("5 bytes".to_owned()), false)] {
            let key = |url| {
                move_secrets_to_token(&SourceFile { version: version.clone(), ..file(url) }, None).0.key()
            };
            assert_eq!(key(links[0]) == key(links[1]), is_shared);
        }
    }

    #[test]
    fn secrets_move_to_the_token_and_keys_stay_distinct() {
        let urls = [
            "https://host/a",
            "https://host/a?X-Amz-Signature=secret",
            "https://host/a?X-Amz-Signature=secret&versionId=2",
            "https://user:secret@host/a",
            "https://user:secret3@host/a",
            "https://user:secret@host/a?secret",
        ];
        let mut keys = std::collections::BTreeSet::new();
        for url in urls {
            for token in [None, Some("token")] {
                let (public_file, url_token) = move_secrets_to_token(&file(url), token);
                assert!(
                    !public_file.url.contains("secret") && !public_file.url.contains('@'),
                    "{}",
                    public_file.url
                );
                assert_eq!(
                    restore_secrets(&public_file.url, url_token.clone()),
                    (url.to_owned(), token.map(str::to_owned))
                );
                assert_eq!(
                    move_secrets_to_token(&public_file, url_token.as_deref()),
                    (public_file.clone(), url_token),
                    "a second call changes nothing"
                );
                keys.insert(public_file.key());
            }
        }
        assert_eq!(keys.len(), urls.len());
        for plain in ["https://host/a", "s3://bucket/what?", "file:///a?b"] {
            assert_eq!(
                move_secrets_to_token(&file(plain), Some("token")),
                (file(plain), Some("token".to_owned()))
            );
        }
    }
}
