//! Identifies the version of a file outside the cluster.

use velo_proto::questions::Version;

use crate::now_ms;
use crate::remote::{Digest, Edition, Expected};

/// Time window in which a file without a validator counts as unchanged, so that concurrent imports share one
/// download.
const SAME_FOR_MS: u64 = 10_000;
/// Prefix of a version that is based on `Last-Modified`.
const MODIFIED: &str = "modified ";

/// Converts a server's validator into a version.
pub(crate) fn described(edition: &Edition) -> Version {
    if let Some(etag) = edition.strong() {
        return Version::Tag(etag.to_owned());
    }
    if edition.etag.is_none() && edition.modified.is_none() {
        return Version::Seen(format!("looked at in span {}", now_ms() / SAME_FOR_MS));
    }
    let modified = edition.modified.as_ref().map(|modified| format!("{MODIFIED}{modified}"));
    let size = edition.size_bytes.map(|size| format!("{size} bytes"));
    let parts: Vec<_> = [modified, size, edition.etag.clone()].into_iter().flatten().collect();
    Version::Seen(parts.join("; "))
}

/// Returns the check that ties all responses to this version.
pub(super) fn expected(version: &Version) -> Expected {
    let edition = match version {
        Version::Sha256(_) | Version::Git(_) => return Expected::Hash,
        Version::Tag(tag) => Edition { etag: Some(tag.clone()), ..Edition::default() },
        Version::Seen(text) => seen(text),
    };
    let is_known = edition.etag.is_some() || edition.modified.is_some();
    if is_known { Expected::Edition(edition) } else { Expected::Nothing }
}

/// Returns the digest that the content must match.
pub(super) fn digest(version: &Version, size_bytes: u64) -> Digest {
    match version {
        Version::Sha256(digest) => Digest::sha256(*digest),
        Version::Git(digest) => Digest::git(*digest, size_bytes),
        Version::Tag(_) | Version::Seen(_) => Digest::none(),
    }
}

/// Parses the text of [`Version::Seen`].
fn seen(text: &str) -> Edition {
    let mut edition = Edition::default();
    let mut rest = text;
    if let Some(after) = rest.strip_prefix(MODIFIED) {
        let (modified, after) = after.split_once("; ").unwrap_or((after, ""));
        (edition.modified, rest) = (Some(modified.to_owned()), after);
    }
    let (size, after) = rest.split_once("; ").unwrap_or((rest, ""));
    if let Some(size) = size.strip_suffix(" bytes").and_then(|size| size.parse().ok()) {
        (edition.size_bytes, rest) = (Some(size), after);
    }
    if rest.starts_with("W/") {
        edition.etag = Some(rest.to_owned());
    } else if httpdate::parse_http_date(rest).is_ok() {
        edition.modified = Some(rest.to_owned());
    }
    edition
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: &str = "Thu, 01 Jan 2026 00:00:00 GMT";

    #[test]
    fn a_version_remembers_what_its_server_said() {
        let text = |text: &str| Some(text.to_owned());
        let tag = "W/\"a; 3 bytes\"";
        for (etag, modified, size_bytes) in [
            (text(tag), text(DAY), Some(24)),
            (text(tag), None, Some(24)),
            (text(tag), None, None),
            (None, text(DAY), Some(24)),
            (None, text(DAY), None),
        ] {
            let edition = Edition { etag, modified, size_bytes };
            assert_eq!(expected(&described(&edition)), Expected::Edition(edition));
        }
        let strong = Edition { etag: text("\"a\""), modified: text(DAY), size_bytes: Some(24) };
        assert_eq!(described(&strong), Version::Tag("\"a\"".to_owned()));
    }

    #[test]
    fn versions_of_older_nodes_are_understood() {
        let expected = |text: &str| expected(&Version::Seen(text.to_owned()));
        let dated = Edition { modified: Some(DAY.to_owned()), ..Edition::default() };
        assert_eq!(expected(DAY), Expected::Edition(dated));
        let tagged = Edition { etag: Some("W/\"a\"".to_owned()), ..Edition::default() };
        assert_eq!(expected("W/\"a\""), Expected::Edition(tagged));
        assert_eq!(expected("looked at in minute 9"), Expected::Nothing);
        assert_eq!(expected("2026-01-01T00:00:00+00:00"), Expected::Nothing);
    }
}
