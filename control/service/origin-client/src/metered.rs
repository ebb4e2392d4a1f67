//! Downloads files within the rate limit of the Hugging Face hub. The hub redirects to a storage URL whose
//! requests are not limited. So a file is resolved once, and all its ranges are read from that URL until it
//! expires. The cluster shares one request budget ([`velo_peers::hub`]).
//!
//! The hub may sign a storage URL only for the `Range` of the request that it redirects. So only URLs from requests
//! without `Range` are reused. Requests for content keep theirs: the storage refuses to send a very large file whole.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use reqwest::header::{HeaderMap, RANGE, RETRY_AFTER};
use reqwest::{Method, Response, StatusCode};
use velo_peers::hub::{HubLocation, HubRequest, HubResponse};
use velo_peers::readers::Key;

use super::RemoteError;
use super::redirect::{Redirects, WebLink, is_expired, redirect_target};
use super::retry::parse_retry_after;

/// Maximum number of redirects for one request.
const MAX_REDIRECTS: usize = 10;
/// Number of cached locations above which unused ones are dropped.
const MAX_LOCATIONS: usize = 4096;
/// Maximum number of rejected storage URLs before the error is returned.
const MAX_ATTEMPTS: usize = 3;
/// Delay after a 429 that specifies none.
const DEFAULT_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Decides when a request may be sent to the hub.
pub trait RequestBudget: Send + Sync {
    /// Sends a request to the member that keeps the budget.
    fn request(&self, message: HubRequest) -> BoxFuture<'_, HubResponse>;
}

/// The cached location of a file. The lock is held while the location is resolved.
type SharedLocation = Arc<tokio::sync::Mutex<HubLocation>>;

/// This node's shared state for rate-limited files.
pub struct Metering {
    budget: Arc<dyn RequestBudget>,
    locations: Mutex<HashMap<(Key, Key), SharedLocation>>,
    has_rate_limit: Arc<AtomicBool>,
}

/// A file whose requests count against the hub's rate limit.
pub(super) struct MeteredFile {
    url: String,
    token: Option<String>,
    budget: Arc<dyn RequestBudget>,
    account: Key,
    file: Key,
    location: SharedLocation,
    /// Whether the hub has reported a limit.
    has_rate_limit: Arc<AtomicBool>,
}

impl MeteredFile {
    pub(super) fn is_rate_limited(&self) -> bool {
        let is_at_hub = || self.location.try_lock().is_ok_and(|location| *location == HubLocation::Hub);
        self.has_rate_limit.load(Ordering::Relaxed) && is_at_hub()
    }
}

fn hash(text: &str) -> Key {
    *blake3::hash(text.as_bytes()).as_bytes()
}

impl Metering {
    /// Counts requests against `budget`.
    pub fn new(budget: Arc<dyn RequestBudget>) -> Self {
        Self { budget, locations: Mutex::default(), has_rate_limit: Arc::default() }
    }

    pub(super) fn file(&self, url: &str, token: Option<&str>) -> MeteredFile {
        let account = hash(&format!("{}\n{}", super::server(url), token.unwrap_or_default()));
        // Members share their storage URLs under this hash, so it must not change.
        let file = hash(&format!("all ranges\n{url}"));
        let mut locations = self.locations.lock();
        if locations.len() >= MAX_LOCATIONS {
            locations.retain(|_, location| Arc::strong_count(location) > 1);
        }
        let unknown = || Arc::new(tokio::sync::Mutex::new(HubLocation::Unknown));
        let location = Arc::clone(locations.entry((account, file)).or_insert_with(unknown));
        let budget = Arc::clone(&self.budget);
        let limited = Arc::clone(&self.has_rate_limit);
        MeteredFile {
            url: url.to_owned(),
            token: token.map(str::to_owned),
            budget,
            account,
            file,
            location,
            has_rate_limit: limited,
        }
    }
}

/// Returns the remaining requests and the milliseconds until the limit resets. Example:
/// `RateLimit: "resolvers";r=2999;t=280`.
fn remaining_quota(response: &Response) -> Option<(u64, u64)> {
    let text = |name: &str| response.headers().get(name).and_then(|value| value.to_str().ok());
    let reported = text("ratelimit").and_then(|limit| {
        let parameter = |name: &str| {
            limit.split([';', ',']).find_map(|part| part.trim().strip_prefix(name)?.parse::<u64>().ok())
        };
        Some((parameter("r=")?, parameter("t=")?.saturating_mul(1000)))
    });
    if response.status() != StatusCode::TOO_MANY_REQUESTS {
        return reported;
    }
    let retry_delay = text(RETRY_AFTER.as_str()).and_then(|text| parse_retry_after(text, SystemTime::now()));
    let retry_delay =
        retry_delay.map(|retry_delay| retry_delay.as_millis() as u64).or_else(|| reported.map(|(_, ms)| ms));
    Some((0, retry_delay.unwrap_or(DEFAULT_RETRY_DELAY.as_millis() as u64)))
}

impl MeteredFile {
    /// Sends a GET to the file's storage URL, and resolves that URL first if necessary.
    pub(super) async fn send(&self, headers: HeaderMap) -> Result<Response, RemoteError> {
        let mut refused = None;
        let mut attempts_left = MAX_ATTEMPTS;
        loop {
            let mut location = self.location.lock().await;
            if let HubLocation::Redirect(address) = &*location
                && refused != Some(hash(address))
            {
                let address = address.clone();
                drop(location);
                let response = self.request(Redirects::Follow, Method::GET, &address, &headers).await?;
                attempts_left -= 1;
                if attempts_left == 0 || !is_expired(response.status()) {
                    return Ok(response);
                }
                refused = Some(hash(&address));
                continue;
            }
            let account = self.account;
            let file = self.file;
            match self.budget.request(HubRequest::Permit { account, file, refused }).await {
                HubResponse::Redirect(address) => {
                    *location = HubLocation::Redirect(address);
                    continue;
                }
                HubResponse::Pending(ms) => {
                    tokio::time::sleep(Duration::from_millis(ms.clamp(10, 1000))).await;
                    continue;
                }
                HubResponse::RateLimited(ms) => {
                    let reason = "the hub's rate limit is reached".to_owned();
                    let retry_delay = Some(Duration::from_millis(ms));
                    return Err(RemoteError::Busy {
                        url: self.url.clone(),
                        status: 429,
                        reason,
                        retry_after: retry_delay,
                    });
                }
                HubResponse::Granted | HubResponse::Recorded | HubResponse::Cached(_) => {}
            }
            // If the hub serves the file itself, there is nothing to resolve, and ranges can run
            // concurrently.
            let guard = if *location == HubLocation::Hub {
                drop(location);
                None
            } else {
                Some(location)
            };
            let result = if guard.is_some() && headers.contains_key(RANGE) {
                self.resolve_by_head(&headers).await
            } else {
                self.follow(self.url.clone(), &headers).await
            };
            let (resolved, quota) = match &result {
                Ok((response, resolved)) => (resolved.clone(), remaining_quota(response)),
                Err(_) => (HubLocation::Unknown, None),
            };
            if quota.is_some() {
                self.has_rate_limit.store(true, Ordering::Relaxed);
            }
            if let Some(mut location) = guard {
                location.clone_from(&resolved);
            }
            self.budget
                .request(HubRequest::Report { account, file, location: resolved, rate_limit: quota })
                .await;
            return result.map(|(response, _)| response);
        }
    }

    /// Finds the storage URL with HEAD, as the hub's own client does, and requests the range there. A GET without
    /// `Range` would make a hub without separate storage send the whole file.
    async fn resolve_by_head(&self, headers: &HeaderMap) -> Result<(Response, HubLocation), RemoteError> {
        let head = self.request(Redirects::Return, Method::HEAD, &self.url, &HeaderMap::new()).await?;
        if head.status() == StatusCode::TOO_MANY_REQUESTS {
            return Ok((head, HubLocation::Unknown));
        }
        if let Some(address) = redirect_target(&self.url, &head) {
            let (response, location) = self.follow(address, headers).await?;
            if !is_expired(response.status()) {
                return Ok((response, location));
            }
        }
        // A mirror may serve the file itself, lack HEAD, or sign its URLs for one method.
        self.follow(self.url.clone(), headers).await
    }

    /// Sends a GET, and follows redirects. Returns the response, and the location for other ranges.
    async fn follow(
        &self,
        mut address: String,
        headers: &HeaderMap,
    ) -> Result<(Response, HubLocation), RemoteError> {
        let mut is_reusable = true;
        for _ in 0..MAX_REDIRECTS {
            let response = self.request(Redirects::Return, Method::GET, &address, headers).await?;
            let Some(mut next) = redirect_target(&address, &response) else {
                let location = match response.status().is_success() && is_reusable {
                    false => HubLocation::Unknown,
                    true if address == self.url => HubLocation::Hub,
                    true => HubLocation::Redirect(address),
                };
                return Ok((response, location));
            };
            if headers.contains_key(RANGE) {
                // This address redirects, so a request without `Range` transfers no content.
                let repeated =
                    self.request(Redirects::Return, Method::GET, &address, &HeaderMap::new()).await?;
                match redirect_target(&address, &repeated) {
                    Some(target) => next = target,
                    None => is_reusable = false,
                }
            }
            address = next;
        }
        let reason = format!("the request was redirected more than {MAX_REDIRECTS} times");
        Err(RemoteError::Failed { url: self.url.clone(), reason })
    }

    /// Sends one request. Only the hub itself receives the token.
    async fn request(
        &self,
        redirects: Redirects,
        method: Method,
        address: &str,
        headers: &HeaderMap,
    ) -> Result<Response, RemoteError> {
        WebLink { url: &self.url, token: self.token.as_deref() }
            .request(redirects, method, address, headers)
            .await
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;
    use std::time::Instant;

    use axum::http::header;
    use axum::response::IntoResponse as _;
    use futures_util::{FutureExt as _, TryStreamExt as _};
    use velo_peers::hub::Budget;

    use super::super::mock::{file, serve};
    use super::super::{HttpFile, Limit, Location, Ranges, Remote, VersionCheck};
    use super::*;

    const SIZE: usize = (33 << 20) + 5;

    #[derive(Default)]
    struct LocalBudget(Mutex<Budget>);

    impl RequestBudget for LocalBudget {
        fn request(&self, request: HubRequest) -> BoxFuture<'_, HubResponse> {
            std::future::ready(self.0.lock().handle(Instant::now(), request)).boxed()
        }
    }

    fn remote(metering: &Metering, url: &str) -> Remote {
        let location = HttpFile::new(url.to_owned(), Some("secret".to_owned())).metered(metering);
        Remote { location: Location::Http(location), limit: Arc::new(Limit::default()) }
    }

    async fn read(remote: &Remote) -> Vec<u8> {
        let ranges = Ranges::new(remote.clone(), VersionCheck::Hash, Arc::default());
        let size = SIZE as u64;
        let mut chunks: Vec<bytes::Bytes> = Vec::new();
        for start in (0..size).step_by(4 << 20) {
            let range = ranges.read(start..size.min(start + (4 << 20)));
            chunks.extend(range.try_collect::<Vec<_>>().await.expect("read succeeds"));
        }
        chunks.concat()
    }

    #[tokio::test]
    async fn a_file_is_resolved_once_until_its_url_expires() {
        let storage = serve(|request| {
            assert!(!request.headers.contains_key(header::AUTHORIZATION), "the token is for the hub");
            // The first URL expires after a few requests.
            match request.target == "/0" && request.index >= 4 {
                true => StatusCode::FORBIDDEN.into_response(),
                false => file(&request, &vec![7; SIZE], &[]),
            }
        });
        let storage = storage.await;
        let hub_requests = Arc::new(AtomicUsize::new(0));
        let count = Arc::clone(&hub_requests);
        let hub = serve(move |request| {
            assert_eq!(request.header(header::AUTHORIZATION), "Bearer secret");
            let number = count.fetch_add(1, Ordering::Relaxed);
            (StatusCode::FOUND, [(header::LOCATION, format!("{storage}/{number}"))]).into_response()
        });
        let url = format!("{}/o/m/resolve/c/file", hub.await);
        // Two nodes share one budget.
        let budget: Arc<dyn RequestBudget> = Arc::new(LocalBudget::default());
        for _ in 0..2 {
            let metering = Metering::new(Arc::clone(&budget));
            assert!(read(&remote(&metering, &url)).await == vec![7; SIZE]);
        }
        assert_eq!(hub_requests.load(Ordering::Relaxed), 2);
    }

    #[tokio::test]
    async fn no_url_that_is_signed_for_one_range_is_reused() {
        let storage = serve(|request| {
            let range = request.header(RANGE);
            match !range.is_empty() && ["", range].contains(&&request.target[1..]) {
                true => file(&request, &vec![7; SIZE], &[]),
                false => StatusCode::FORBIDDEN.into_response(),
            }
        });
        let storage = storage.await;
        let hub_requests = Arc::new(AtomicUsize::new(0));
        let count = Arc::clone(&hub_requests);
        let hub = serve(move |request| {
            count.fetch_add(1, Ordering::Relaxed);
            let target = match (request.method.as_str(), request.target.as_str()) {
                ("HEAD", "/lacks-head") => return StatusCode::METHOD_NOT_ALLOWED.into_response(),
                ("HEAD", "/redirects-only-get") => return StatusCode::OK.into_response(),
                ("HEAD", "/signs-method") => format!("{storage}/head"),
                (_, "/renamed") => "/public".to_owned(),
                _ => format!("{storage}/{}", request.header(RANGE)),
            };
            (StatusCode::FOUND, [(header::LOCATION, target)]).into_response()
        });
        let hub = hub.await;
        let metering = Metering::new(Arc::new(LocalBudget::default()));
        for (path, expected) in
            [("public", 1), ("renamed", 3), ("lacks-head", 3), ("redirects-only-get", 3), ("signs-method", 3)]
        {
            assert!(read(&remote(&metering, &format!("{hub}/{path}"))).await == vec![7; SIZE], "{path}");
            assert_eq!(hub_requests.swap(0, Ordering::Relaxed), expected, "{path}");
        }
    }

    #[tokio::test]
    async fn a_rate_limit_delays_all_files() {
        let hub = serve(|request| match request.index {
            0 => (StatusCode::TOO_MANY_REQUESTS, [(header::RETRY_AFTER, "1")]).into_response(),
            _ => file(&request, &vec![7; SIZE], &[]),
        });
        let url = hub.await;
        let started = Instant::now();
        let metering = Metering::new(Arc::new(LocalBudget::default()));
        let one = remote(&metering, &format!("{url}/a"));
        let other = remote(&metering, &format!("{url}/b"));
        let request = async {
            // By then the first request has received its 429.
            tokio::time::sleep(Duration::from_millis(300)).await;
            read(&other).await
        };
        let (one, other) = tokio::join!(read(&one), request);
        assert!(one == other && started.elapsed() >= Duration::from_secs(1));
    }
}
