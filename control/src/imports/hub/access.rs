//! Checks whether a caller may read a repository. Once read, its files are available in the whole cluster, but only the hub knows who has accepted
//! the terms of a gated repository. While it does not answer, those may read whom it has let read before.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use reqwest::header::{AUTHORIZATION, LOCATION};
use reqwest::{Response, StatusCode};

use super::known::{Known, Right};
use super::{HubError, HubFile, Repo, SAID, Upstream, endpoint};
use crate::lock;
use crate::remote::{HttpFile, RemoteError, still_client};

/// How long an answer counts for the other files of the repository.
const VALID: Duration = Duration::from_secs(60);
/// How long the hub may take; clients wait for 10 s.
const PATIENCE: Duration = Duration::from_secs(5);
/// How often a repository may have been renamed.
const MOST_MOVES: usize = 5;
/// Answers that are kept.
const MOST: usize = 1024;

/// What the hub says of a file. It names the new place of a repository that was renamed, and that place may be for others. Where it names another host, it
/// gives the file: that address is signed for GET, and refuses HEAD.
async fn head(hub: &Upstream, url: &str) -> Option<Response> {
    let mut url = url.to_owned();
    for _ in 0..MOST_MOVES {
        let mut request = still_client().head(&url);
        if let Some(token) = &hub.token {
            request = request.header(AUTHORIZATION, format!("Bearer {token}"));
        }
        let answer = request.send().await.ok()?;
        let moved = answer.headers().get(LOCATION).filter(|_| answer.status().is_redirection());
        let moved = moved.and_then(|to| answer.url().join(to.to_str().ok()?).ok());
        match moved.filter(|to| endpoint::is_at(&hub.endpoint, to.as_str())) {
            Some(to) => url = to.into(),
            None => return Some(answer),
        }
    }
    None
}

fn is_denial(answer: &Response) -> bool {
    match answer.status() {
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => true,
        StatusCode::TOO_MANY_REQUESTS => false,
        status => status.is_client_error() && answer.headers().contains_key(SAID[0]),
    }
}

/// Who was let in lately: the caller with the repository, and when.
#[derive(Debug, Default)]
pub(super) struct Access(Mutex<HashMap<[u8; 32], Instant>>);

impl Access {
    /// Asks the hub, unless it has answered lately, or is known to be `down`.
    pub(super) async fn check(
        &self,
        known: &Arc<Known>,
        hub: &Upstream,
        repo: &Repo,
        commit: &str,
        file: &HubFile,
        down: bool,
    ) -> Result<(), HubError> {
        let key =
            *blake3::hash(format!("{}/{}\n{}", repo.kind, repo.name, hub.caller()).as_bytes()).as_bytes();
        if lock(&self.0).get(&key).is_some_and(|asked| asked.elapsed() < VALID) {
            return Ok(());
        }
        if down && known.may(hub, repo, Right::Reads).await {
            return Ok(());
        }
        let url = hub.source(repo, commit, file).url;
        let answer = tokio::time::timeout(PATIENCE, head(hub, &url)).await.ok().flatten();
        match answer {
            Some(answer) if is_denial(&answer) => {
                known.note(hub, repo, Right::Reads, false).await;
                return Err(HubError::read(&HttpFile::new(url, None), answer).await);
            }
            // A mirror may not know HEAD.
            Some(answer)
                if !answer.status().is_server_error() && answer.status() != StatusCode::TOO_MANY_REQUESTS =>
            {
                known.note(hub, repo, Right::Reads, true).await;
            }
            _ if known.may(hub, repo, Right::Reads).await => return Ok(()),
            // With the time after which the hub wants to be asked again.
            Some(answer) if answer.status() == StatusCode::TOO_MANY_REQUESTS => {
                return Err(HubError::read(&HttpFile::new(url, None), answer).await);
            }
            _ => {
                let why = "the hub does not answer, so your access cannot be checked";
                return Err(RemoteError::Broken { url, why: why.to_owned() }.into());
            }
        }
        let mut granted = lock(&self.0);
        if granted.len() >= MOST {
            granted.retain(|_, asked| asked.elapsed() < VALID);
        }
        if granted.len() < MOST {
            granted.insert(key, Instant::now());
        }
        Ok(())
    }
}
