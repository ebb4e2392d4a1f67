//! Finds the current version of a file over HTTP by a GET of its first byte. A HEAD request would fail for
//! URLs that are signed for GET only, and would not show whether the server supports ranges.

use std::time::{Duration, SystemTime};

use bytes::{Bytes, BytesMut};
use reqwest::header::{CONTENT_LENGTH, DATE, HeaderMap, RANGE};
use reqwest::{Method, Response, StatusCode};
use velo_peers::readers::RANGE_BYTES;
use velo_runtime::{boxed, now_ms};

use super::client::failed;
use super::http::{has_framing, range_starts_at};
use super::{HttpFile, RemoteError, Validator};

/// Maximum number of downloads of a body whose truncation cannot be detected. The body is accepted when two
/// consecutive downloads are equal.
const MAX_DOWNLOADS: usize = 4;

/// The resolution of `Last-Modified`, with a margin.
const DATE_RESOLUTION: Duration = Duration::from_millis(1100);

/// The result of one probe request.
struct ProbeAttempt {
    /// Whether the file was modified in the current second, so that its date is not a validator yet.
    just_modified: bool,
    result: ProbeResult,
}

/// The result of probing a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProbeResult {
    /// The metadata for a download.
    File {
        /// Without an ETag or a date, the file must arrive in a single response.
        validator: Validator,
        /// Whether the server supports range requests.
        ranges: bool,
    },
    /// The content of a small file whose server reports no version or no size.
    Content(Bytes),
}

impl HttpFile {
    /// Finds the current version of the file.
    #[boxed]
    pub async fn probe(&self) -> Result<ProbeResult, RemoteError> {
        match self.probe_once().await? {
            // Wait until the date is a usable validator. Otherwise a large file needs one slow request.
            ProbeAttempt { just_modified: true, result: ProbeResult::File { .. } } => {
                tokio::time::sleep(DATE_RESOLUTION).await;
                Ok(self.probe_once().await?.result)
            }
            ProbeAttempt { result, .. } => Ok(result),
        }
    }

    async fn probe_once(&self) -> Result<ProbeAttempt, RemoteError> {
        let first_byte = HeaderMap::from_iter([(RANGE, "bytes=0-0".parse().expect("a valid header value"))]);
        let response = match self.send_checked(Method::GET, first_byte).await {
            // An empty file has no first byte, and some servers reject `Range`.
            Err(RemoteError::NoRange(_) | RemoteError::Failed { .. }) => self.get_full().await?,
            response => response?,
        };
        let (validator, is_new) = reliable_validator(response.headers());
        let is_partial = response.status() == StatusCode::PARTIAL_CONTENT;
        let ranges = is_partial && validator.size_bytes.is_some() && range_starts_at(response.headers(), 0);
        let has_validator = validator.etag.is_some() || validator.modified.is_some();
        if has_validator && validator.size_bytes.is_some() && (ranges || !is_partial) {
            return Ok(ProbeAttempt {
                just_modified: false,
                result: ProbeResult::File { validator, ranges },
            });
        }
        let response = if is_partial { self.get_full().await? } else { response };
        let validator =
            Validator { size_bytes: content_length(&response), ..reliable_validator(response.headers()).0 };
        let is_large = validator.size_bytes.is_some_and(|size| size > RANGE_BYTES);
        let result = match if is_large { None } else { self.read_small(response).await? } {
            Some(content) => ProbeResult::Content(content),
            None => ProbeResult::File { validator, ranges: false },
        };
        Ok(ProbeAttempt { just_modified: is_new, result })
    }

    /// Downloads the file without ranges. Returns `None` if it is large.
    pub(super) async fn download_small(&self) -> Result<Option<Bytes>, RemoteError> {
        self.read_small(self.get_full().await?).await
    }

    async fn get_full(&self) -> Result<Response, RemoteError> {
        self.send_checked(Method::GET, HeaderMap::new()).await
    }

    /// Reads a small body, and confirms it with another download if it has no framing. Returns `None` if it
    /// is large.
    async fn read_small(&self, response: Response) -> Result<Option<Bytes>, RemoteError> {
        let is_framed = has_framing(&response);
        let Some(mut content) = self.read_limited_body(response).await? else { return Ok(None) };
        if is_framed {
            return Ok(Some(content));
        }
        for _ in 1..MAX_DOWNLOADS {
            let Some(next_content) = self.read_limited_body(self.get_full().await?).await? else {
                return Ok(None);
            };
            if next_content == content {
                return Ok(Some(content));
            }
            content = next_content;
        }
        Err(RemoteError::Changed(self.url().to_owned()))
    }

    async fn read_limited_body(&self, mut response: Response) -> Result<Option<Bytes>, RemoteError> {
        let mut content = BytesMut::new();
        while let Some(chunk) = response.chunk().await.map_err(|error| failed(self.url(), &error))? {
            if (content.len() + chunk.len()) as u64 > RANGE_BYTES {
                return Ok(None);
            }
            content.extend_from_slice(&chunk);
        }
        Ok(Some(content.freeze()))
    }
}

/// Returns the reliable parts of a response's validator, and whether the file is too new to have any. A file
/// that was modified in the current second could change again without getting a new date.
fn reliable_validator(headers: &HeaderMap) -> (Validator, bool) {
    let mut validator = Validator::from_headers(headers);
    let seconds = |text: &str| {
        let date = httpdate::parse_http_date(text).ok()?;
        Some(date.duration_since(SystemTime::UNIX_EPOCH).ok()?.as_secs())
    };
    let now = headers.get(DATE).and_then(|now| seconds(now.to_str().ok()?));
    let now = now.unwrap_or_else(|| now_ms() / 1000);
    let Some(modified) = validator.modified.as_deref().and_then(seconds) else {
        validator.modified = None;
        return (validator, false);
    };
    let is_new = modified >= now;
    // Some servers derive the ETag from the date and size (nginx in base 16, Caddy in base 36). It is then no
    // more reliable than the date.
    let is_date_based =
        |etag: &String| [10, 16, 36].iter().any(|base| etag.contains(&format_radix(modified, *base)));
    let is_date_based = validator.etag.as_ref().is_some_and(is_date_based);
    if is_new && is_date_based {
        validator.etag = None;
    }
    if is_new || validator.strong_etag().is_some() {
        validator.modified = None;
    }
    let has_validator = validator.etag.is_some() || validator.modified.is_some();
    (validator, is_new && !has_validator)
}

/// Formats a number in a base of up to 36.
fn format_radix(mut number: u64, base: u32) -> String {
    let mut digits = Vec::new();
    loop {
        digits.extend(char::from_digit((number % u64::from(base)) as u32, base));
        number /= u64::from(base);
        if number == 0 {
            return digits.iter().rev().collect();
        }
    }
}

fn content_length(response: &Response) -> Option<u64> {
    response.headers().get(CONTENT_LENGTH)?.to_str().ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use axum::http::{Method, StatusCode, header};
    use axum::response::IntoResponse as _;

    use super::super::mock::{chunked, file, serve};
    use super::*;

    const DAY: &str = "Thu, 01 Jan 2026 00:00:00 GMT";

    async fn probe(url: String) -> ProbeResult {
        HttpFile::new(url, None).probe().await.expect("the file is readable")
    }

    #[tokio::test]
    async fn a_url_that_is_signed_only_for_get_can_be_probed() {
        let url = serve(|request| match request.method {
            Method::GET => {
                file(&request, b"weights", &[(header::ETAG, "\"a\""), (header::LAST_MODIFIED, DAY)])
            }
            _ => StatusCode::FORBIDDEN.into_response(),
        });
        let validator = Validator { etag: Some("\"a\"".to_owned()), modified: None, size_bytes: Some(7) };
        assert_eq!(probe(url.await).await, ProbeResult::File { validator, ranges: true });
    }

    #[tokio::test]
    async fn probes_servers_without_ranges_length_or_version() {
        let weak = "W/\"a\"";
        let tag = [(header::ETAG, weak)];
        let url =
            serve(move |request| match request.headers.contains_key(RANGE) && request.target != "/ignores" {
                true if request.target == "/empty" => StatusCode::RANGE_NOT_SATISFIABLE.into_response(),
                true => StatusCode::NOT_IMPLEMENTED.into_response(),
                false if request.target == "/empty" => file(&request, b"", &tag),
                false => {
                    let mut response = b"weights".to_vec().into_response();
                    response.headers_mut().insert(header::ETAG, weak.parse().expect("a tag"));
                    response
                }
            });
        let url = url.await;
        for (path, size) in [("/refuses", 7), ("/ignores", 7), ("/empty", 0)] {
            let validator = Validator { etag: Some(weak.to_owned()), modified: None, size_bytes: Some(size) };
            assert_eq!(
                probe(format!("{url}{path}")).await,
                ProbeResult::File { validator, ranges: false },
                "{path}"
            );
        }
        let content = ProbeResult::Content(Bytes::from_static(b"weights"));
        assert_eq!(probe(serve(|_| chunked(b"weights")).await).await, content, "no length");
        assert_eq!(
            probe(serve(|request| file(&request, b"weights", &[])).await).await,
            content,
            "no version"
        );
        let large = ProbeResult::File { validator: Validator::default(), ranges: false };
        assert_eq!(probe(serve(|_| chunked(&[7; 5 << 20])).await).await, large, "too large to buffer");
    }

    #[test]
    fn date_based_validators_are_ignored_within_their_second() {
        let classify = |etag: &str, modified: &str| {
            let headers = [(header::DATE, DAY), (header::LAST_MODIFIED, modified), (header::ETAG, etag)];
            let (validator, is_new) = reliable_validator(&HeaderMap::from_iter(
                headers.map(|(name, value)| (name, value.parse().expect("a header"))),
            ));
            (validator.etag.is_some(), validator.modified.is_some(), is_new)
        };
        let before = "Wed, 31 Dec 2025 23:59:59 GMT";
        assert_eq!((classify("", DAY), classify("", before)), ((false, false, true), (false, true, false)));
        // An ETag in the format of nginx.
        assert_eq!(classify("\"6955b900-7\"", DAY), (false, false, true));
        assert_eq!(classify("\"6955b8ff-7\"", before), (true, false, false));
        assert_eq!(classify("\"t85s007\"", DAY), (false, false, true), "Caddy's ETag format");
        assert_eq!(classify("\"file-1767225600-7\"", DAY), (false, false, true), "decimal timestamp");
        assert_eq!(classify("\"d41d8cd98f\"", DAY), (true, false, false), "content-based ETag");
    }
}
