//! HTTP validators, which ensure that all responses for one file belong to the same version. A strong ETag
//! identifies a version. Without one, the date, the size and a weak ETag do so together.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use reqwest::header::{
    CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_RANGE, ETAG, HeaderMap, HeaderName, HeaderValue, IF_MATCH,
    IF_UNMODIFIED_SINCE, LAST_MODIFIED,
};

/// The metadata that distinguishes one version of a file from the next.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Validator {
    /// The entity tag, strong or weak.
    pub etag: Option<String>,
    /// The unparsed `Last-Modified` header.
    pub modified: Option<String>,
    /// The size of the whole file.
    pub size_bytes: Option<u64>,
}

/// The check that all responses for a file belong to one version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VersionCheck {
    /// The caller verifies a known digest of the content.
    Hash,
    /// Each response must match this validator.
    Validator(Validator),
    /// No check is possible, so the file must arrive in a single response.
    Unavailable,
}

/// Returns the values of a header in which Google describes the stored object, unless the body was unpacked or packed.
fn of_stored<'a>(headers: &'a HeaderMap, name: &'static str) -> impl Iterator<Item = &'a str> {
    let encoding = |name: &str| headers.get(name).filter(|value| *value != "identity");
    let is_as_stored = encoding("x-goog-stored-content-encoding") == encoding(CONTENT_ENCODING.as_str());
    let values = headers.get_all(name).into_iter().filter(move |_| is_as_stored);
    values.filter_map(|value| value.to_str().ok()).flat_map(|value| value.split(',')).map(str::trim)
}

/// Returns Google's checksum with a label such as `md5=`.
pub(super) fn google_hash(headers: &HeaderMap, label: &str) -> Option<Vec<u8>> {
    BASE64_STANDARD
        .decode(of_stored(headers, "x-goog-hash").find_map(|value| value.strip_prefix(label))?)
        .ok()
}

impl Validator {
    /// Reads response headers. For a range, the size comes from `Content-Range`.
    pub fn from_headers(headers: &HeaderMap) -> Self {
        let text = |name| headers.get(name).and_then(|value: &HeaderValue| value.to_str().ok());
        let size_bytes = match text(CONTENT_RANGE) {
            Some(range) => range.rsplit('/').next().and_then(|size| size.parse().ok()),
            None => text(CONTENT_LENGTH)
                .or_else(|| of_stored(headers, "x-goog-stored-content-length").next())
                .and_then(|size| size.parse().ok()),
        };
        let non_empty = |name| text(name).filter(|value| !value.is_empty()).map(str::to_owned);
        // Google can omit the ETag of an object with gzip. It is the MD5 in listings.
        let etag =
            non_empty(ETAG).or_else(|| Some(format!("\"{}\"", hex::encode(google_hash(headers, "md5=")?))));
        Self { etag, modified: non_empty(LAST_MODIFIED), size_bytes }
    }

    /// Returns the ETag if it is strong, and so identifies the version by itself.
    pub fn strong_etag(&self) -> Option<&str> {
        self.etag.as_deref().filter(|etag| !etag.starts_with("W/"))
    }

    /// Returns the precondition header for this version. Some servers ignore it.
    pub(super) fn precondition(&self) -> Option<(HeaderName, HeaderValue)> {
        let (name, value) = match self.strong_etag() {
            Some(etag) => (IF_MATCH, etag),
            None => (IF_UNMODIFIED_SINCE, self.modified.as_deref()?),
        };
        Some((name, value.parse().ok()?))
    }

    /// Whether a response matches this version. It must repeat the ETag and the date, where this validator
    /// has them.
    pub(super) fn matches(&self, actual: &Self) -> bool {
        // Some services omit the quotes in listings, and some proxies weaken ETags.
        let normalize = |etag: &Option<String>| {
            etag.as_deref().map(|etag| etag.trim_start_matches("W/").trim_matches('"').to_owned())
        };
        let same_size = match (self.size_bytes, actual.size_bytes) {
            (Some(size), Some(actual)) => size == actual,
            _ => true,
        };
        let same_etag = self.etag.is_none() || normalize(&self.etag) == normalize(&actual.etag);
        same_size && same_etag && (self.modified.is_none() || self.modified == actual.modified)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn validator(etag: &str, modified: &str, size_bytes: u64) -> Validator {
        let text = |text: &str| Some(text.to_owned()).filter(|text| !text.is_empty());
        Validator { etag: text(etag), modified: text(modified), size_bytes: Some(size_bytes) }
    }

    #[test]
    fn a_response_must_match_all_fields_of_the_validator() {
        let day = "Thu, 01 Jan 2026 00:00:00 GMT";
        let tagged = validator("\"a\"", "", 9);
        assert!(tagged.matches(&validator("\"a\"", day, 9)) && tagged.matches(&validator("W/\"a\"", "", 9)));
        assert!(tagged.matches(&validator("a", "", 9)), "a tag without quotes");
        for other in [validator("\"b\"", "", 9), validator("", day, 9), validator("\"a\"", "", 8)] {
            assert!(!tagged.matches(&other), "{other:?}");
        }
        let dated = validator("", day, 9);
        assert!(dated.matches(&validator("\"a\"", day, 9)));
        assert!(
            !dated.matches(&validator("", "Thu, 01 Jan 2026 00:00:30 GMT", 9))
                && !dated.matches(&validator("", "", 9))
        );
    }

    #[test]
    fn chooses_the_strongest_precondition() {
        let condition = |version: Validator| version.precondition().map(|(name, _)| name);
        assert_eq!(condition(validator("\"a\"", "x", 1)), Some(IF_MATCH));
        assert_eq!(
            condition(validator("W/\"a\"", "x", 1)),
            Some(IF_UNMODIFIED_SINCE),
            "a weak tag matches nothing"
        );
        assert_eq!(condition(validator("W/\"a\"", "", 1)), None);
    }

    #[test]
    fn the_size_comes_from_content_range() {
        let headers = [(CONTENT_LENGTH, "1"), (CONTENT_RANGE, "bytes 0-0/24"), (ETAG, "\"a\"")];
        let headers = headers.map(|(name, value)| (name, HeaderValue::from_static(value)));
        assert_eq!(Validator::from_headers(&HeaderMap::from_iter(headers)), validator("\"a\"", "", 24));
    }
}
