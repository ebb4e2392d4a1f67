//! Parses `Range: bytes=…` with a single range or a suffix length.
//!
//! Source: RFC 9110, section 14. An invalid header, or one with several ranges, is ignored, as the RFC
//! allows.

use std::ops::Range;

/// The bytes that a request selects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RequestedRange {
    /// The complete content.
    Full,
    /// These bytes of the content.
    Partial(Range<u64>),
    /// The range is empty or starts past the end.
    Unsatisfiable,
}

/// Parses the header for content of `size` bytes.
pub fn parse_range(header: Option<&str>, size: u64) -> RequestedRange {
    let Some(spec) = header.and_then(|value| value.trim().strip_prefix("bytes=")) else {
        return RequestedRange::Full;
    };
    let Some((first, last)) = spec.trim().split_once('-') else { return RequestedRange::Full };
    let parse_number = |text: &str| {
        let is_numeric = !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit());
        // A number that overflows is past the end of any content.
        is_numeric.then(|| text.parse().unwrap_or(u64::MAX))
    };
    let range = match (parse_number(first), parse_number(last)) {
        (None, Some(last)) if first.is_empty() => size.saturating_sub(last)..size,
        (Some(first), None) if last.is_empty() => first..size,
        (Some(first), Some(last)) if first <= last => first..last.saturating_add(1).min(size),
        _ => return RequestedRange::Full,
    };
    if range.start < range.end && range.start < size {
        RequestedRange::Partial(range)
    } else {
        RequestedRange::Unsatisfiable
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_single_ranges_and_ignores_invalid_headers() {
        let parse = |header| parse_range(Some(header), 100);
        assert_eq!(parse("bytes=0-9"), RequestedRange::Partial(0..10));
        assert_eq!(parse("bytes=10-"), RequestedRange::Partial(10..100));
        assert_eq!(parse("bytes=-10"), RequestedRange::Partial(90..100));
        assert_eq!(parse("bytes=-1000"), RequestedRange::Partial(0..100));
        assert_eq!(parse("bytes=99-1000"), RequestedRange::Partial(99..100));
        assert_eq!(parse("bytes=0-99999999999999999999999"), RequestedRange::Partial(0..100));
        for unsatisfiable in ["bytes=100-", "bytes=-0", "bytes=99999999999999999999-"] {
            assert_eq!(parse(unsatisfiable), RequestedRange::Unsatisfiable, "{unsatisfiable}");
        }
        for invalid in
            ["bytes=9-0", "bytes=0-1,3-4", "bytes=", "bytes=-", "bytes=a-b", "bytes=+1-2", "items=0-1", ""]
        {
            assert_eq!(parse(invalid), RequestedRange::Full, "{invalid}");
        }
        assert_eq!(parse_range(None, 100), RequestedRange::Full);
        assert_eq!(parse_range(Some("bytes=0-0"), 0), RequestedRange::Unsatisfiable);
    }
}
