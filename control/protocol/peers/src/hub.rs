//! The budget of requests for the Hugging Face hub, which the whole cluster shares.
//!
//! The hub rate-limits requests for files, and redirects them to a URL that it does not limit. One member
//! tracks the budget of each account. Other members request a permit from it first, and get the permit, a
//! delay, or the URL that another member has already obtained.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::readers::Key;

/// Time for which a redirect URL is shared. The hub signs them for an hour.
const URL_LIFETIME: Duration = Duration::from_mins(15);
/// Time for which other members wait for one member's request to the hub.
const HUB_RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Polling interval of the waiting members.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of tracked files, and of accounts.
const MAX_ENTRIES: usize = 4096;

/// A request to the member that tracks an account.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum HubRequest {
    /// Requests a permit to query the hub for a file.
    Permit {
        /// The hub and the token.
        account: Key,
        /// The file.
        file: Key,
        /// The hash of a redirect URL that no longer works.
        refused: Option<Key>,
    },
    /// Reports the hub's response.
    Report {
        /// The hub and the token.
        account: Key,
        /// The file.
        file: Key,
        /// The location of its content.
        location: HubLocation,
        /// The remaining requests and the milliseconds until the limit resets, if the hub reports them.
        rate_limit: Option<(u64, u64)>,
    },
    /// Requests a cached response, because the hub is unreachable.
    GetCached(Key),
    /// Stores a response of the hub in that cache.
    PutCached(Key, #[serde(with = "serde_bytes")] Vec<u8>),
}

/// The location of a file's content.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum HubLocation {
    /// The hub did not report it.
    Unknown,
    /// The hub serves the file without a redirect, so each range request counts against the limit.
    Hub,
    /// At this temporary URL.
    Redirect(String),
}

/// The response to a [`HubRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum HubResponse {
    /// The caller may query the hub.
    Granted,
    /// Another member is querying this file. Retry after this many milliseconds.
    Pending(u64),
    /// The budget is exhausted for this many milliseconds.
    RateLimited(u64),
    /// The file is at this URL.
    Redirect(String),
    /// The report was recorded.
    Recorded,
    /// The cached response, if there is one.
    Cached(#[serde(with = "serde_bytes")] Option<Vec<u8>>),
}

#[derive(Debug, Clone, Copy)]
struct Account {
    remaining: u64,
    resets_at: Instant,
}

#[derive(Debug, Clone)]
enum File {
    /// A member is querying the hub.
    Requested(Instant),
    /// The hub serves the file without a redirect.
    Hub(Instant),
    Redirect(Instant, String),
}

impl File {
    fn is_current(&self, now: Instant) -> bool {
        let (since, lifetime) = match self {
            Self::Requested(since) => (since, HUB_RESPONSE_TIMEOUT),
            Self::Hub(since) | Self::Redirect(since, _) => (since, URL_LIFETIME),
        };
        now.duration_since(*since) < lifetime
    }
}

/// The rate limits and redirect URLs that one member tracks.
#[derive(Debug, Default)]
pub struct Budget {
    accounts: HashMap<Key, Account>,
    files: HashMap<(Key, Key), File>,
}

impl Budget {
    /// Handles a member's request.
    pub fn handle(&mut self, now: Instant, request: HubRequest) -> HubResponse {
        if self.files.len() >= MAX_ENTRIES {
            self.files.retain(|_, file| file.is_current(now));
        }
        if self.accounts.len() >= MAX_ENTRIES {
            self.accounts.retain(|_, account| account.resets_at > now);
        }
        match request {
            HubRequest::Permit { account, file, refused } => self.permit(now, account, file, refused),
            HubRequest::Report { account, file, location, rate_limit } => {
                let state = match location {
                    HubLocation::Unknown => None,
                    HubLocation::Hub => Some(File::Hub(now)),
                    HubLocation::Redirect(url) => Some(File::Redirect(now, url)),
                };
                match state.filter(|_| self.files.len() < MAX_ENTRIES) {
                    Some(state) => _ = self.files.insert((account, file), state),
                    None => _ = self.files.remove(&(account, file)),
                }
                if let Some((remaining, ms)) = rate_limit.filter(|_| self.accounts.len() < MAX_ENTRIES) {
                    let until = now + Duration::from_millis(ms.min(3_600_000));
                    let limit =
                        self.accounts.entry(account).or_insert(Account { remaining, resets_at: until });
                    // Reports may be reordered, so the budget only decreases within a period.
                    let same_period =
                        limit.resets_at > now && limit.resets_at + Duration::from_secs(2) > until;
                    *limit = Account {
                        remaining: if same_period { remaining.min(limit.remaining) } else { remaining },
                        resets_at: until,
                    };
                }
                HubResponse::Recorded
            }
            // Cache requests do not affect the budget.
            HubRequest::GetCached(_) => HubResponse::Cached(None),
            HubRequest::PutCached(..) => HubResponse::Recorded,
        }
    }

    fn permit(&mut self, now: Instant, account: Key, file: Key, refused: Option<Key>) -> HubResponse {
        match self.files.get(&(account, file)).filter(|file| file.is_current(now)) {
            Some(File::Redirect(_, url)) if refused != Some(*blake3::hash(url.as_bytes()).as_bytes()) => {
                return HubResponse::Redirect(url.clone());
            }
            Some(File::Requested(_)) => return HubResponse::Pending(POLL_INTERVAL.as_millis() as u64),
            _ => {}
        }
        if let Some(limit) = self.accounts.get_mut(&account).filter(|limit| limit.resets_at > now) {
            match limit.remaining.checked_sub(1) {
                Some(remaining) => limit.remaining = remaining,
                None => {
                    return HubResponse::RateLimited(
                        (limit.resets_at.duration_since(now).as_millis() as u64).max(1),
                    );
                }
            }
        }
        let is_at_hub = matches!(self.files.get(&(account, file)), Some(File::Hub(_)));
        if !is_at_hub && self.files.len() < MAX_ENTRIES {
            self.files.insert((account, file), File::Requested(now));
        }
        HubResponse::Granted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ACCOUNT: Key = [1; 32];

    fn permit(file: u8) -> HubRequest {
        HubRequest::Permit { account: ACCOUNT, file: [file; 32], refused: None }
    }

    fn report(file: u8, location: HubLocation, rate_limit: Option<(u64, u64)>) -> HubRequest {
        HubRequest::Report { account: ACCOUNT, file: [file; 32], location, rate_limit }
    }

    #[test]
    fn redirect_urls_are_shared_between_members() {
        let mut budget = Budget::default();
        let now = Instant::now();
        assert_eq!(budget.handle(now, permit(1)), HubResponse::Granted);
        assert_eq!(budget.handle(now, permit(1)), HubResponse::Pending(100));
        assert_eq!(
            budget.handle(now + HUB_RESPONSE_TIMEOUT, permit(1)),
            HubResponse::Granted,
            "the first permit has expired"
        );
        let at = |url: &str| HubLocation::Redirect(url.to_owned());
        budget.handle(now, report(1, at("a"), None));
        assert_eq!(budget.handle(now, permit(1)), HubResponse::Redirect("a".to_owned()));
        // The URL has expired. The first member to notice gets a new one, which the others reuse.
        let refused = Some(*blake3::hash(b"a").as_bytes());
        let retry = HubRequest::Permit { account: ACCOUNT, file: [1; 32], refused };
        assert_eq!(budget.handle(now, retry.clone()), HubResponse::Granted);
        budget.handle(now, report(1, at("b"), None));
        assert_eq!(budget.handle(now, retry), HubResponse::Redirect("b".to_owned()));
        assert_eq!(budget.handle(now + URL_LIFETIME, permit(1)), HubResponse::Granted);
        // URLs are not shared between tokens.
        let other = HubRequest::Permit { account: [2; 32], file: [1; 32], refused: None };
        assert_eq!(budget.handle(now, other), HubResponse::Granted);
    }

    #[test]
    fn permits_are_concurrent_without_redirects() {
        let mut budget = Budget::default();
        let now = Instant::now();
        assert_eq!(budget.handle(now, permit(1)), HubResponse::Granted);
        budget.handle(now, report(1, HubLocation::Hub, None));
        assert_eq!([(); 3].map(|()| budget.handle(now, permit(1))), [(); 3].map(|()| HubResponse::Granted));
    }

    #[test]
    fn requests_stay_within_the_rate_limit() {
        let mut budget = Budget::default();
        let now = Instant::now();
        budget.handle(now, report(0, HubLocation::Unknown, Some((2, 5000))));
        budget.handle(now, report(0, HubLocation::Unknown, Some((9, 5000))));
        let responses = [1, 2, 3].map(|file| budget.handle(now, permit(file)));
        assert_eq!(responses, [HubResponse::Granted, HubResponse::Granted, HubResponse::RateLimited(5000)]);
        assert_eq!(budget.handle(now + Duration::from_secs(5), permit(3)), HubResponse::Granted);
        let later = now + Duration::from_secs(9);
        budget.handle(later, report(0, HubLocation::Unknown, Some((0, 2000))));
        assert_eq!(budget.handle(later, permit(4)), HubResponse::RateLimited(2000));
        budget.handle(later + Duration::from_secs(3), report(0, HubLocation::Unknown, Some((100, 300_000))));
        assert_eq!(budget.handle(later + Duration::from_secs(3), permit(4)), HubResponse::Granted);
    }
}
