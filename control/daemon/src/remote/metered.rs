//! Files of the Hugging Face hub, which counts requests. It answers with an address elsewhere, whose requests it does not count. So a file is asked
//! for once, and all its ranges are read at that address until it is refused. The cluster shares one budget ([`velo_proto::hub`]).

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use reqwest::header::{AUTHORIZATION, HeaderMap, LOCATION, RETRY_AFTER};
use reqwest::{Method, Response, StatusCode, Url};
use velo_proto::hub::{HubLocation, HubRequest, HubResponse};
use velo_proto::readers::Key;

use super::RemoteError;
use super::client::{client, failed, still_client};
use super::retry::retry_after;

/// Redirects that one question follows.
const MOST_HOPS: usize = 10;
/// Files whose location is remembered.
const MOST: usize = 4096;
/// How often an address may turn out to be refused before that is the answer.
const TRIES: usize = 3;
/// How long the hub is left alone that says nothing about it.
const PAUSE: Duration = Duration::from_secs(1);

/// Who says when the hub may be asked.
pub(crate) trait Turns: Send + Sync {
    /// Asks whoever keeps the account.
    fn ask(&self, question: HubRequest) -> BoxFuture<'_, HubResponse>;
}

/// Where the bytes of a file are, as far as this node knows. Whoever finds it out holds the lock.
type SharedLocation = Arc<tokio::sync::Mutex<HubLocation>>;

/// What this node knows of the files of the hub.
pub(crate) struct Counting {
    turns: Arc<dyn Turns>,
    locations: Mutex<HashMap<(Key, Key), SharedLocation>>,
    limited: Arc<AtomicBool>,
}

/// A file whose requests are counted.
pub(super) struct Counted {
    url: String,
    token: Option<String>,
    turns: Arc<dyn Turns>,
    account: Key,
    file: Key,
    location: SharedLocation,
    /// Whether the hub has named a limit.
    limited: Arc<AtomicBool>,
}

impl Counted {
    pub(super) fn is_rationed(&self) -> bool {
        let is_at_hub = || self.location.try_lock().is_ok_and(|location| *location == HubLocation::Hub);
        self.limited.load(Ordering::Relaxed) && is_at_hub()
    }
}

fn hash(text: &str) -> Key {
    *blake3::hash(text.as_bytes()).as_bytes()
}

impl Counting {
    pub(crate) fn new(turns: Arc<dyn Turns>) -> Self {
        Self { turns, locations: Mutex::default(), limited: Arc::default() }
    }

    pub(super) fn of(&self, url: &str, token: Option<&str>) -> Counted {
        let account = hash(&format!("{}\n{}", super::server(url), token.unwrap_or_default()));
        let file = hash(url);
        let mut locations = self.locations.lock();
        if locations.len() >= MOST {
            locations.retain(|_, location| Arc::strong_count(location) > 1);
        }
        let unknown = || Arc::new(tokio::sync::Mutex::new(HubLocation::Unknown));
        let location = Arc::clone(locations.entry((account, file)).or_insert_with(unknown));
        let (turns, limited) = (Arc::clone(&self.turns), Arc::clone(&self.limited));
        Counted {
            url: url.to_owned(),
            token: token.map(str::to_owned),
            turns,
            account,
            file,
            location,
            limited,
        }
    }
}

/// What an answer says about further requests: how many, and for how many milliseconds. `RateLimit: "resolvers";r=2999;t=280`.
fn allows(answer: &Response) -> Option<(u64, u64)> {
    let text = |name: &str| answer.headers().get(name).and_then(|value| value.to_str().ok());
    let said = text("ratelimit").and_then(|limit| {
        let number = |name: &str| {
            limit.split([';', ',']).find_map(|part| part.trim().strip_prefix(name)?.parse::<u64>().ok())
        };
        Some((number("r=")?, number("t=")?.saturating_mul(1000)))
    });
    if answer.status() != StatusCode::TOO_MANY_REQUESTS {
        return said;
    }
    let after = text(RETRY_AFTER.as_str()).and_then(|text| retry_after(text, SystemTime::now()));
    let after = after.map(|after| after.as_millis() as u64).or_else(|| said.map(|(_, ms)| ms));
    Some((0, after.unwrap_or(PAUSE.as_millis() as u64)))
}

impl Counted {
    /// Asks for it where its bytes are.
    pub(super) async fn send(&self, headers: HeaderMap) -> Result<Response, RemoteError> {
        let (mut refused, mut left) = (None, TRIES);
        loop {
            let mut location = self.location.lock().await;
            if let HubLocation::Elsewhere(address) = &*location
                && refused != Some(hash(address))
            {
                let address = address.clone();
                drop(location);
                let answer = self.get(client(), &address, &headers).await?;
                left -= 1;
                if left == 0 || !is_over(answer.status()) {
                    return Ok(answer);
                }
                refused = Some(hash(&address));
                continue;
            }
            let (account, file) = (self.account, self.file);
            match self.turns.ask(HubRequest::Turn { account, file, refused }).await {
                HubResponse::At(address) => {
                    *location = HubLocation::Elsewhere(address);
                    continue;
                }
                HubResponse::Soon(ms) => {
                    tokio::time::sleep(Duration::from_millis(ms.clamp(10, 1000))).await;
                    continue;
                }
                HubResponse::Later(ms) => {
                    let reason = "the hub's rate limit is reached".to_owned();
                    let after = Some(Duration::from_millis(ms));
                    return Err(RemoteError::Busy { url: self.url.clone(), status: 429, why: reason, after });
                }
                HubResponse::Go | HubResponse::Noted | HubResponse::Known(_) => {}
            }
            // Where the hub sends it itself, ranges need not wait for each other.
            let held = if *location == HubLocation::Hub {
                drop(location);
                None
            } else {
                Some(location)
            };
            let asked = self.ask_hub(&headers).await;
            let (found, allows) = match &asked {
                Ok((answer, found)) => (found.clone(), allows(answer)),
                Err(_) => (HubLocation::Unknown, None),
            };
            if allows.is_some() {
                self.limited.store(true, Ordering::Relaxed);
            }
            if let Some(mut location) = held {
                location.clone_from(&found);
            }
            self.turns.ask(HubRequest::Heard { account, file, place: found, allows }).await;
            return asked.map(|(answer, _)| answer);
        }
    }

    /// Asks the hub, and follows it to where the bytes are.
    async fn ask_hub(&self, headers: &HeaderMap) -> Result<(Response, HubLocation), RemoteError> {
        let mut address = self.url.clone();
        for _ in 0..MOST_HOPS {
            let answer = self.get(still_client(), &address, headers).await?;
            let next = answer.headers().get(LOCATION).and_then(|next| next.to_str().ok());
            let next = next.filter(|_| answer.status().is_redirection());
            let Some(next) = next.and_then(|next| Url::parse(&address).ok()?.join(next).ok()) else {
                let location = match answer.status().is_success() {
                    false => HubLocation::Unknown,
                    true if address == self.url => HubLocation::Hub,
                    true => HubLocation::Elsewhere(address),
                };
                return Ok((answer, location));
            };
            address = next.into();
        }
        let reason = format!("it is redirected more than {MOST_HOPS} times");
        Err(RemoteError::Failed { url: self.url.clone(), why: reason })
    }

    /// One request. The token goes to the hub alone.
    async fn get(
        &self,
        client: &reqwest::Client,
        address: &str,
        headers: &HeaderMap,
    ) -> Result<Response, RemoteError> {
        let mut request = client.request(Method::GET, address).headers(headers.clone());
        request = request.header(reqwest::header::ACCEPT_ENCODING, "identity");
        let origin = |url: &str| Url::parse(url).map(|url| url.origin());
        if let (Some(token), Ok(hub), Ok(here)) = (&self.token, origin(&self.url), origin(address))
            && hub == here
        {
            request = request.header(AUTHORIZATION, format!("Bearer {token}"));
        }
        request.send().await.map_err(|error| failed(&self.url, &error))
    }
}

/// Whether an address that was good is so no longer.
fn is_over(status: StatusCode) -> bool {
    matches!(status.as_u16(), 400 | 401 | 403 | 404 | 410)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;
    use std::time::Instant;

    use axum::http::header;
    use axum::response::IntoResponse as _;
    use futures_util::{FutureExt as _, TryStreamExt as _};
    use velo_proto::hub::Budget;

    use super::super::mock::{file, serve};
    use super::super::{Expected, HttpFile, Limit, Location, Remote};
    use super::*;

    const SIZE: usize = (33 << 20) + 5;

    #[derive(Default)]
    struct Keeper(Mutex<Budget>);

    impl Turns for Keeper {
        fn ask(&self, question: HubRequest) -> BoxFuture<'_, HubResponse> {
            std::future::ready(self.0.lock().answer(Instant::now(), question)).boxed()
        }
    }

    fn remote(counting: &Counting, url: &str) -> Remote {
        let location = HttpFile::new(url.to_owned(), Some("secret".to_owned())).counted(counting);
        Remote { place: Location::Http(location), limit: Arc::new(Limit::default()) }
    }

    async fn read(remote: &Remote) -> Vec<u8> {
        let chunks = remote.read(Some(SIZE as u64), Expected::Hash, Arc::default()).await.expect("it begins");
        let chunks: Vec<bytes::Bytes> = chunks.try_collect().await.expect("it is read");
        chunks.concat()
    }

    #[tokio::test]
    async fn a_file_is_asked_for_once_until_its_address_is_refused() {
        let storage = serve(|asked| {
            assert!(!asked.headers.contains_key(header::AUTHORIZATION), "the token is for the hub");
            // The first address is good for a few requests.
            match asked.target == "/0" && asked.before >= 4 {
                true => StatusCode::FORBIDDEN.into_response(),
                false => file(&asked, &vec![7; SIZE], &[]),
            }
        });
        let (storage, asked_hub) = (storage.await, Arc::new(AtomicUsize::new(0)));
        let count = Arc::clone(&asked_hub);
        let hub = serve(move |asked| {
            assert_eq!(asked.header(header::AUTHORIZATION), "Bearer secret");
            let number = count.fetch_add(1, Ordering::Relaxed);
            (StatusCode::FOUND, [(header::LOCATION, format!("{storage}/{number}"))]).into_response()
        });
        let url = format!("{}/o/m/resolve/c/file", hub.await);
        // Two nodes, with one keeper.
        let keeper: Arc<dyn Turns> = Arc::new(Keeper::default());
        for _ in 0..2 {
            let counting = Counting::new(Arc::clone(&keeper));
            assert!(read(&remote(&counting, &url)).await == vec![7; SIZE]);
        }
        assert_eq!(asked_hub.load(Ordering::Relaxed), 2);
    }

    #[tokio::test]
    async fn a_hub_that_allows_nothing_more_is_left_alone_by_all() {
        let hub = serve(|asked| match asked.before {
            0 => (StatusCode::TOO_MANY_REQUESTS, [(header::RETRY_AFTER, "1")]).into_response(),
            _ => file(&asked, &vec![7; SIZE], &[]),
        });
        let (url, begun) = (hub.await, Instant::now());
        let counting = Counting::new(Arc::new(Keeper::default()));
        let (one, other) = (remote(&counting, &format!("{url}/a")), remote(&counting, &format!("{url}/b")));
        let asked = async {
            // The first has been refused by now.
            tokio::time::sleep(Duration::from_millis(300)).await;
            read(&other).await
        };
        let (one, other) = tokio::join!(read(&one), asked);
        assert!(one == other && begun.elapsed() >= Duration::from_secs(1));
    }
}
