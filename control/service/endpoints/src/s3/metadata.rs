//! Selects the headers of a request that are stored with an object.

use axum::http::{HeaderMap, HeaderName, header};

use super::error::{Code, S3Error};

/// Maximum size of the stored names and values. S3 allows 8 KiB for all headers of an upload.
const MAX_METADATA_BYTES: usize = 8 << 10;
/// Standard headers that describe an object.
const STANDARD_HEADERS: [HeaderName; 6] = [
    header::CACHE_CONTROL,
    header::CONTENT_DISPOSITION,
    header::CONTENT_ENCODING,
    header::CONTENT_LANGUAGE,
    header::CONTENT_TYPE,
    header::EXPIRES,
];

pub(super) fn is_metadata(name: &HeaderName) -> bool {
    STANDARD_HEADERS.contains(name) || name.as_str().starts_with("x-amz-meta-")
}

/// Returns the metadata in the headers. Repeated headers are joined with commas.
pub(super) fn extract(headers: &HeaderMap) -> Result<Vec<(String, String)>, S3Error> {
    let mut metadata = Vec::new();
    for name in headers.keys().filter(|name| is_metadata(name)) {
        let values: Result<Vec<_>, _> =
            headers.get_all(name).iter().map(|value| str::from_utf8(value.as_bytes())).collect();
        let values =
            values.map_err(|_| S3Error::new(Code::InvalidArgument, format!("{name} is not UTF-8")))?;
        metadata.push((name.to_string(), values.join(",")));
    }
    if metadata.iter().map(|(name, value)| name.len() + value.len()).sum::<usize>() > MAX_METADATA_BYTES {
        let reason = format!("the metadata of an object is limited to {MAX_METADATA_BYTES} bytes");
        return Err(S3Error::new(Code::MetadataTooLarge, reason));
    }
    Ok(metadata)
}

/// Removes `aws-chunked` from `Content-Encoding`, because it describes the request and not the object.
pub(super) fn remove_chunked_encoding(headers: &mut HeaderMap) {
    let lists = headers.get_all(header::CONTENT_ENCODING).iter().filter_map(|list| list.to_str().ok());
    let encodings = lists.flat_map(|list| list.split(','));
    let remaining: Vec<&str> =
        encodings.filter(|encoding| !["", "aws-chunked"].contains(&encoding.trim())).collect();
    match remaining.join(",").trim().parse().ok().filter(|_| !remaining.is_empty()) {
        Some(list) => headers.insert(header::CONTENT_ENCODING, list),
        None => headers.remove(header::CONTENT_ENCODING),
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn aws_chunked_is_removed_from_the_content_encoding() {
        for (input, remaining) in
            [("aws-chunked", None), ("gzip,aws-chunked", Some("gzip")), ("gzip", Some("gzip"))]
        {
            let mut headers =
                HeaderMap::from_iter([(header::CONTENT_ENCODING, input.parse().expect("a value"))]);
            remove_chunked_encoding(&mut headers);
            assert_eq!(
                headers.get(header::CONTENT_ENCODING).and_then(|value| value.to_str().ok()),
                remaining
            );
        }
    }
}
