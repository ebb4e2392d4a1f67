//! Identifies the version of a file outside the cluster.

use velo_origin_client::{Digest, Validator, VersionCheck};
use velo_peers::payloads::Version;
use velo_runtime::now_ms;

/// Time window in which a file without a validator counts as unchanged, so that concurrent imports share one
/// download.
const UNVERSIONED_WINDOW_MS: u64 = 10_000;
/// Prefix of a version that is based on `Last-Modified`.
const MODIFIED: &str = "modified ";

/// Converts a server's validator into a version.
pub(crate) fn from_validator(validator: &Validator) -> Version {
    if let Some(etag) = validator.strong_etag() {
        return Version::Tag(etag.to_owned());
    }
    if validator.etag.is_none() && validator.modified.is_none() {
        return Version::Weak(format!("looked at in span {}", now_ms() / UNVERSIONED_WINDOW_MS));
    }
    let modified = validator.modified.as_ref().map(|modified| format!("{MODIFIED}{modified}"));
    let size = validator.size_bytes.map(|size| format!("{size} bytes"));
    let parts: Vec<_> = [modified, size, validator.etag.clone()].into_iter().flatten().collect();
    Version::Weak(parts.join("; "))
}

/// Returns the check that ties all responses to this version.
pub(super) fn consistency_check(version: &Version) -> VersionCheck {
    let validator = match version {
        Version::Sha256(_) | Version::Git(_) | Version::Mirrored { .. } => return VersionCheck::Hash,
        Version::Tag(tag) => Validator { etag: Some(tag.clone()), ..Validator::default() },
        Version::Weak(text) => parse_validator(text),
    };
    let has_validator = validator.etag.is_some() || validator.modified.is_some();
    if has_validator { VersionCheck::Validator(validator) } else { VersionCheck::Unavailable }
}

/// Returns the digest that the content must match.
pub(super) fn digest(version: &Version, size_bytes: u64) -> Digest {
    match version {
        Version::Sha256(digest) => Digest::sha256(*digest),
        Version::Git(digest) => Digest::git(*digest, size_bytes),
        Version::Mirrored { checksum, .. } => Digest::checksum(checksum),
        Version::Tag(_) | Version::Weak(_) => Digest::none(),
    }
}

/// Parses the text of [`Version::Weak`].
fn parse_validator(text: &str) -> Validator {
    let mut validator = Validator::default();
    let mut rest = text;
    if let Some(after) = rest.strip_prefix(MODIFIED) {
        let (modified, after) = after.split_once("; ").unwrap_or((after, ""));
        (validator.modified, rest) = (Some(modified.to_owned()), after);
    }
    let (size, after) = rest.split_once("; ").unwrap_or((rest, ""));
    if let Some(size) = size.strip_suffix(" bytes").and_then(|size| size.parse().ok()) {
        (validator.size_bytes, rest) = (Some(size), after);
    }
    if rest.starts_with("W/") {
        validator.etag = Some(rest.to_owned());
    } else if httpdate::parse_http_date(rest).is_ok() {
        validator.modified = Some(rest.to_owned());
    }
    validator
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: &str = "Thu, 01 Jan 2026 00:00:00 GMT";

    #[test]
    fn validators_round_trip_through_versions() {
        let text = |text: &str| Some(text.to_owned());
        let tag = "W/\"a; 3 bytes\"";
        for (etag, modified, size_bytes) in [
            (text(tag), text(DAY), Some(24)),
            (text(tag), None, Some(24)),
            (text(tag), None, None),
            (None, text(DAY), Some(24)),
            (None, text(DAY), None),
        ] {
            let validator = Validator { etag, modified, size_bytes };
            assert_eq!(consistency_check(&from_validator(&validator)), VersionCheck::Validator(validator));
        }
        let strong = Validator { etag: text("\"a\""), modified: text(DAY), size_bytes: Some(24) };
        assert_eq!(from_validator(&strong), Version::Tag("\"a\"".to_owned()));
    }

    #[test]
    fn versions_of_older_nodes_are_understood() {
        let expected = |text: &str| consistency_check(&Version::Weak(text.to_owned()));
        let dated = Validator { modified: Some(DAY.to_owned()), ..Validator::default() };
        assert_eq!(expected(DAY), VersionCheck::Validator(dated));
        let tagged = Validator { etag: Some("W/\"a\"".to_owned()), ..Validator::default() };
        assert_eq!(expected("W/\"a\""), VersionCheck::Validator(tagged));
        assert_eq!(expected("looked at in minute 9"), VersionCheck::Unavailable);
        assert_eq!(expected("2026-01-01T00:00:00+00:00"), VersionCheck::Unavailable);
    }
}
