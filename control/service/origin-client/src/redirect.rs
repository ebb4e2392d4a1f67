//! Reads the ranges of a file from the target of its redirect, so that the link itself gets few requests.

use reqwest::header::{ACCEPT_ENCODING, HeaderMap, LOCATION};
use reqwest::{Method, Response, StatusCode, Url};

use crate::client::{client, no_redirect_client, response_timeout, send};
use crate::direct::Trust;
use crate::{RemoteError, servers};

/// The handling of a response that redirects.
#[derive(Clone, Copy)]
pub(crate) enum Redirects {
    Follow,
    Return,
}

/// The URL of a file on a web server, and its bearer token.
#[derive(Clone, Copy)]
pub(crate) struct WebLink<'a> {
    pub(crate) url: &'a str,
    pub(crate) token: Option<&'a str>,
}

impl WebLink<'_> {
    /// Sends one request to `address`. Only the link's own server receives the token.
    pub(crate) async fn request(
        self,
        redirects: Redirects,
        method: Method,
        address: &str,
        headers: &HeaderMap,
    ) -> Result<Response, RemoteError> {
        let timeout = response_timeout(&method);
        let (client, direct) = match redirects {
            Redirects::Follow => (client(), Some(Trust::Host)),
            Redirects::Return => (no_redirect_client(), None),
        };
        // Compression would change the size and the ranges.
        let mut request =
            client.request(method, address).header(ACCEPT_ENCODING, "identity").headers(headers.clone());
        let origin = |url: &str| Url::parse(url).map(|url| url.origin());
        if let Some(token) = self.token.filter(|_| origin(self.url) == origin(address)) {
            request = request.bearer_auth(token);
        }
        send(self.url, request, timeout, direct).await
    }

    /// Requests the link itself, and follows its redirects.
    pub(crate) async fn follow(self, method: Method, headers: &HeaderMap) -> Result<Response, RemoteError> {
        let response = self.request(Redirects::Follow, method, self.url, headers).await?;
        if self.was_redirected(&response) {
            servers::update(self.url, |state| state.redirects = true);
        }
        Ok(response)
    }

    fn was_redirected(self, response: &Response) -> bool {
        let end = response.url();
        Url::parse(self.url).is_ok_and(|url| {
            (url.origin(), url.path(), url.query()) != (end.origin(), end.path(), end.query())
        })
    }
}

/// Returns the URL to which the response from `address` redirects, if any.
pub(crate) fn redirect_target(address: &str, response: &Response) -> Option<String> {
    let target = response.headers().get(LOCATION).filter(|_| response.status().is_redirection())?;
    Some(Url::parse(address).ok()?.join(target.to_str().ok()?).ok()?.into())
}

/// Whether a status indicates that a storage URL has expired.
pub(crate) fn is_expired(status: StatusCode) -> bool {
    matches!(status.as_u16(), 400 | 401 | 403 | 404 | 410)
}

#[derive(Clone, Default, PartialEq)]
enum Target {
    #[default]
    Unknown,
    /// The link does not redirect, or its targets serve only one request.
    Link,
    At(String),
}

/// The target of one link. Its lock is held while the link is resolved.
#[derive(Default)]
pub(crate) struct Redirect(tokio::sync::Mutex<Target>);

impl Redirect {
    /// Requests a range.
    pub(crate) async fn get(&self, link: WebLink<'_>, headers: &HeaderMap) -> Result<Response, RemoteError> {
        let mut refused = None;
        // A target that is refused right after it was resolved is not reusable.
        for _ in 0..2 {
            let mut target = self.0.lock().await;
            if *target == Target::Unknown && servers::state(link.url).redirects {
                let response = link.follow(Method::GET, headers).await?;
                if response.status().is_success() {
                    *target = if link.was_redirected(&response) {
                        Target::At(response.url().to_string())
                    } else {
                        Target::Link
                    };
                }
                return Ok(response);
            }
            if refused.as_ref() == Some(&*target) {
                // Without `Range`, because a server may sign its target for that range alone.
                let response =
                    link.request(Redirects::Return, Method::GET, link.url, &HeaderMap::new()).await?;
                *target = redirect_target(link.url, &response).map_or(Target::Unknown, Target::At);
            }
            let current = target.clone();
            drop(target);
            let Target::At(address) = &current else { return link.follow(Method::GET, headers).await };
            let result = link.request(Redirects::Follow, Method::GET, address, headers).await;
            if !result.as_ref().is_ok_and(|response| is_expired(response.status())) {
                // The link may lead to another mirror next time.
                if !result.as_ref().is_ok_and(|response| !response.status().is_server_error()) {
                    *self.0.lock().await = Target::Unknown;
                }
                return result;
            }
            refused = Some(current);
        }
        *self.0.lock().await = Target::Link;
        link.follow(Method::GET, headers).await
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    use axum::response::IntoResponse as _;
    use reqwest::header::{AUTHORIZATION, RANGE};

    use super::*;
    use crate::mock::{MockRequest, file, serve};

    /// Reads 20 ranges through a link, and returns the number of its requests. Targets are `/NUMBER/RANGE`.
    async fn count_resolutions(is_valid: fn(&MockRequest) -> bool) -> usize {
        let storage = serve(move |request| {
            assert!(!request.headers.contains_key(AUTHORIZATION));
            if is_valid(&request) {
                file(&request, &[7; 20], &[])
            } else {
                StatusCode::FORBIDDEN.into_response()
            }
        })
        .await;
        let count = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&count);
        let url = serve(move |request| {
            let target = format!("{storage}/{}/{}", counter.fetch_add(1, Relaxed), request.header(RANGE));
            (StatusCode::FOUND, [(LOCATION, target)]).into_response()
        })
        .await;
        let redirect = Redirect::default();
        for at in 0..20 {
            let headers =
                HeaderMap::from_iter([(RANGE, format!("bytes={at}-{at}").parse().expect("a range"))]);
            let response = redirect.get(WebLink { url: &url, token: Some("secret") }, &headers).await;
            assert_eq!(response.expect("a response").status(), StatusCode::PARTIAL_CONTENT);
        }
        count.load(Relaxed)
    }

    #[tokio::test]
    async fn a_target_is_reused_until_it_is_refused() {
        assert_eq!(count_resolutions(|_| true).await, 2);
        assert_eq!(
            count_resolutions(|request| request.index < 9 || request.target.starts_with("/2/")).await,
            3
        );
        assert_eq!(
            count_resolutions(
                |request| request.target.ends_with('/') || request.target.ends_with(request.header(RANGE))
            )
            .await,
            3
        );
        assert_eq!(count_resolutions(|request| request.target.ends_with(request.header(RANGE))).await, 21);
    }
}
