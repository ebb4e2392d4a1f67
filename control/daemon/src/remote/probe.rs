//! Finds the current version of a file over HTTP by a GET of its first byte. A HEAD request would fail for URLs that are signed for GET only, and
//! would not show whether the server supports ranges.

use std::time::{Duration, SystemTime};

use bytes::{Bytes, BytesMut};
use reqwest::header::{CONTENT_LENGTH, DATE, HeaderMap, RANGE};
use reqwest::{Method, Response, StatusCode};
use velo_proto::readers::RANGE_BYTES;

use super::client::failed;
use super::http::{begins_at, ends_for_certain};
use super::{Edition, HttpFile, RemoteError};
use crate::now_ms;

/// Maximum number of downloads of a body without framing. Two consecutive ones must be equal.
const READS: usize = 4;

/// The resolution of `Last-Modified`, with a margin.
const SECOND: Duration = Duration::from_millis(1100);

/// The result of one probe request.
struct Seen {
    /// Whether the file was modified in the current second, so that its date is not a validator yet.
    is_new: bool,
    looked: Looked,
}

/// The result of probing a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Looked {
    /// The metadata for a download.
    File {
        /// Without an ETag or a date, the file must arrive in a single response.
        edition: Edition,
        /// Whether the server supports range requests.
        ranges: bool,
    },
    /// The content of a small file whose server reports no version or no size.
    Content(Bytes),
}

impl HttpFile {
    /// Finds the current version of the file.
    pub(crate) async fn look(&self) -> Result<Looked, RemoteError> {
        match self.look_once().await? {
            // Wait until the date is a usable validator. Otherwise a large file needs one slow request.
            Seen { is_new: true, looked: Looked::File { .. } } => {
                tokio::time::sleep(SECOND).await;
                Ok(self.look_once().await?.looked)
            }
            Seen { looked, .. } => Ok(looked),
        }
    }

    async fn look_once(&self) -> Result<Seen, RemoteError> {
        let first = HeaderMap::from_iter([(RANGE, "bytes=0-0".parse().expect("plain text"))]);
        let answer = match self.ask(Method::GET, first).await {
            // An empty file has no first byte, and some servers reject `Range`.
            Err(RemoteError::NoRange(_) | RemoteError::Failed { .. }) => self.whole().await?,
            answer => answer?,
        };
        let (edition, is_new) = certain(answer.headers());
        let in_part = answer.status() == StatusCode::PARTIAL_CONTENT;
        let ranges = in_part && edition.size_bytes.is_some() && begins_at(answer.headers(), 0);
        let is_known = edition.etag.is_some() || edition.modified.is_some();
        if is_known && edition.size_bytes.is_some() && (ranges || !in_part) {
            return Ok(Seen { is_new: false, looked: Looked::File { edition, ranges } });
        }
        let answer = if in_part { self.whole().await? } else { answer };
        let edition = Edition { size_bytes: length(&answer), ..certain(answer.headers()).0 };
        let is_large = edition.size_bytes.is_some_and(|size| size > RANGE_BYTES);
        let looked = match if is_large { None } else { self.small(answer).await? } {
            Some(content) => Looked::Content(content),
            None => Looked::File { edition, ranges: false },
        };
        Ok(Seen { is_new, looked })
    }

    /// Downloads the file without ranges. Returns `None` if it is large.
    pub(super) async fn content(&self) -> Result<Option<Bytes>, RemoteError> {
        self.small(self.whole().await?).await
    }

    async fn whole(&self) -> Result<Response, RemoteError> {
        self.ask(Method::GET, HeaderMap::new()).await
    }

    /// Reads a small body, and confirms it with another download if it has no framing. Returns `None` if it
    /// is large.
    async fn small(&self, answer: Response) -> Result<Option<Bytes>, RemoteError> {
        let is_whole = ends_for_certain(&answer);
        let Some(mut content) = self.body(answer).await? else { return Ok(None) };
        if is_whole {
            return Ok(Some(content));
        }
        for _ in 1..READS {
            let Some(again) = self.body(self.whole().await?).await? else { return Ok(None) };
            if again == content {
                return Ok(Some(content));
            }
            content = again;
        }
        Err(RemoteError::Changed(self.url().to_owned()))
    }

    async fn body(&self, mut answer: Response) -> Result<Option<Bytes>, RemoteError> {
        let mut content = BytesMut::new();
        while let Some(chunk) = answer.chunk().await.map_err(|error| failed(self.url(), &error))? {
            if (content.len() + chunk.len()) as u64 > RANGE_BYTES {
                return Ok(None);
            }
            content.extend_from_slice(&chunk);
        }
        Ok(Some(content.freeze()))
    }
}

/// Returns the reliable parts of a response's validator. The flag is set if none remains because the file was
/// modified in the current second: it could change again and keep its date.
fn certain(headers: &HeaderMap) -> (Edition, bool) {
    let mut edition = Edition::of(headers);
    let seconds = |text: &str| {
        let date = httpdate::parse_http_date(text).ok()?;
        Some(date.duration_since(SystemTime::UNIX_EPOCH).ok()?.as_secs())
    };
    let now = headers.get(DATE).and_then(|now| seconds(now.to_str().ok()?));
    let now = now.unwrap_or_else(|| now_ms() / 1000);
    let Some(modified) = edition.modified.as_deref().and_then(seconds) else {
        edition.modified = None;
        return (edition, false);
    };
    let is_new = modified >= now;
    // Some servers derive the ETag from the date and size (nginx in base 16, Caddy in base 36). It is then no
    // more reliable than the date.
    let is_of_date = |etag: &String| [10, 16, 36].iter().any(|base| etag.contains(&digits(modified, *base)));
    let is_of_date = edition.etag.as_ref().is_some_and(is_of_date);
    if is_new && is_of_date {
        edition.etag = None;
    }
    if is_new || edition.strong().is_some() {
        edition.modified = None;
    }
    let is_known = edition.etag.is_some() || edition.modified.is_some();
    (edition, is_new && !is_known)
}

/// Formats a number in a base of up to 36.
fn digits(mut number: u64, base: u32) -> String {
    let mut digits = Vec::new();
    loop {
        digits.extend(char::from_digit((number % u64::from(base)) as u32, base));
        number /= u64::from(base);
        if number == 0 {
            return digits.iter().rev().collect();
        }
    }
}

fn length(answer: &Response) -> Option<u64> {
    answer.headers().get(CONTENT_LENGTH)?.to_str().ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use axum::http::{Method, StatusCode, header};
    use axum::response::IntoResponse as _;

    use super::super::mock::{chunked, file, serve};
    use super::*;

    const DAY: &str = "Thu, 01 Jan 2026 00:00:00 GMT";

    async fn look(url: String) -> Looked {
        HttpFile::new(url, None).look().await.expect("it is there")
    }

    #[tokio::test]
    async fn a_url_that_is_signed_for_get_alone_is_looked_at() {
        let url = serve(|asked| match asked.method {
            Method::GET => file(&asked, b"weights", &[(header::ETAG, "\"a\""), (header::LAST_MODIFIED, DAY)]),
            _ => StatusCode::FORBIDDEN.into_response(),
        });
        let edition = Edition { etag: Some("\"a\"".to_owned()), modified: None, size_bytes: Some(7) };
        assert_eq!(look(url.await).await, Looked::File { edition, ranges: true });
    }

    #[tokio::test]
    async fn servers_without_ranges_or_length_or_version_are_no_obstacle() {
        let weak = "W/\"a\"";
        let tag = [(header::ETAG, weak)];
        let url = serve(move |asked| match asked.headers.contains_key(RANGE) && asked.target != "/ignores" {
            true if asked.target == "/empty" => StatusCode::RANGE_NOT_SATISFIABLE.into_response(),
            true => StatusCode::NOT_IMPLEMENTED.into_response(),
            false if asked.target == "/empty" => file(&asked, b"", &tag),
            false => {
                let mut answer = b"weights".to_vec().into_response();
                answer.headers_mut().insert(header::ETAG, weak.parse().expect("a tag"));
                answer
            }
        });
        let url = url.await;
        for (path, size) in [("/refuses", 7), ("/ignores", 7), ("/empty", 0)] {
            let edition = Edition { etag: Some(weak.to_owned()), modified: None, size_bytes: Some(size) };
            assert_eq!(look(format!("{url}{path}")).await, Looked::File { edition, ranges: false }, "{path}");
        }
        let content = Looked::Content(Bytes::from_static(b"weights"));
        assert_eq!(look(serve(|_| chunked(b"weights")).await).await, content, "no length");
        assert_eq!(look(serve(|asked| file(&asked, b"weights", &[])).await).await, content, "no version");
        let large = Looked::File { edition: Edition::default(), ranges: false };
        assert_eq!(
            look(serve(|_| chunked(&[7; 5 << 20])).await).await,
            large,
            "too large to be taken at once"
        );
    }

    #[test]
    fn what_is_as_coarse_as_a_date_names_no_version_within_its_second() {
        let look = |etag: &str, modified: &str| {
            let said = [(header::DATE, DAY), (header::LAST_MODIFIED, modified), (header::ETAG, etag)];
            let (edition, is_new) = certain(&HeaderMap::from_iter(
                said.map(|(name, value)| (name, value.parse().expect("a header"))),
            ));
            (edition.etag.is_some(), edition.modified.is_some(), is_new)
        };
        let before = "Wed, 31 Dec 2025 23:59:59 GMT";
        assert_eq!((look("", DAY), look("", before)), ((false, false, true), (false, true, false)));
        // An ETag in the format of nginx.
        assert_eq!(look("\"6955b900-7\"", DAY), (false, false, true));
        assert_eq!(look("\"6955b8ff-7\"", before), (true, false, false));
        assert_eq!(look("\"t85s007\"", DAY), (false, false, true), "as Caddy makes it");
        assert_eq!(look("\"file-1767225600-7\"", DAY), (false, false, true), "in plain digits");
        assert_eq!(look("\"d41d8cd98f\"", DAY), (true, false, false), "a tag of the content");
    }
}
