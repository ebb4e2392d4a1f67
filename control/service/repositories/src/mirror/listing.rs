//! Lists the repositories of an organisation through the API of GitHub, GitLab or Gitea.

use std::time::Duration;

use reqwest::header::LINK;
use reqwest::{Response, StatusCode};
use serde_json::Value;
use velo_api::ForgeKind;
use velo_git::RemoteUrl;
use velo_origin_client::client;
use velo_pacing::Backoff;
use velo_runtime::now_ms;

use super::forge::{authenticate, http_error, read_json};
use super::sources::Source;
use crate::error::RepositoryError;

const MAX_PAGES: u32 = 2000;
/// Delay after a rate limit whose response names none.
const RATE_LIMIT_BACKOFF: Backoff = Backoff::new(Duration::from_secs(60), Duration::from_hours(1));
/// Maximum number of waits for a rate limit in one listing.
const MAX_WAITS: u32 = 5;

/// Returns the URL of the listing. Where possible it is sorted by age, so that new repositories shift no page.
fn api_url(kind: ForgeKind, url: &str) -> Option<String> {
    let RemoteUrl { origin, path, .. } = RemoteUrl::parse(url).filter(|url| !url.path.is_empty())?;
    let (base, owner) = url.rsplit_once('/')?;
    Some(match kind {
        ForgeKind::GitHub => {
            let is_cloud = origin == "https://github.com" || origin.ends_with(".ghe.com");
            let api = if is_cloud { origin.replacen("://", "://api.", 1) } else { format!("{base}/api/v3") };
            format!("{api}/orgs/{owner}/repos?per_page=100&sort=created&direction=asc")
        }
        ForgeKind::GitLab => format!(
            "{origin}/api/v4/groups/{}/projects?per_page=100&include_subgroups=true&with_shared=false&simple=true&order_by=id&sort=asc",
            path.replace('/', "%2F")
        ),
        ForgeKind::Gitea => format!("{base}/api/v1/orgs/{owner}/repos?limit=50"),
    })
}

/// Returns the wait that a rate limit demands. GitHub asks for at least a minute if it names no time.
fn rate_limit_delay(response: &Response, waits: u32) -> Option<Duration> {
    let number = |name: &str| response.headers().get(name)?.to_str().ok()?.parse::<u64>().ok();
    let reset = number("x-ratelimit-reset").filter(|_| number("x-ratelimit-remaining") == Some(0));
    let seconds = number("retry-after").or(reset.map(|reset| reset.saturating_sub(now_ms() / 1000)));
    [403, 429].contains(&response.status().as_u16()).then(|| {
        Duration::from_secs(seconds.unwrap_or(RATE_LIMIT_BACKOFF.delay(waits).as_secs()).min(3600) + 1)
    })
}

/// Returns the web addresses of the repositories, as the forge describes them. Without `is_complete`, only
/// checks the credentials with the first page.
pub(super) async fn list_repositories(
    kind: ForgeKind,
    source: &Source,
    is_complete: bool,
) -> Result<Vec<Value>, RepositoryError> {
    let url = api_url(kind, &source.settings.url)
        .ok_or_else(|| RepositoryError::Refused("the URL names no organisation".to_owned()))?;
    let mut repositories = Vec::new();
    let mut page = 1;
    let mut waits = 0;
    while page <= MAX_PAGES {
        // The link to the next page is not followed, because it could send the token to another host.
        let request = client().get(format!("{url}&page={page}"));
        let request = match &source.credentials {
            Some((_, token)) if kind != ForgeKind::Gitea => request.bearer_auth(token),
            _ => authenticate(request, source),
        };
        let response = request.send().await.map_err(http_error)?;
        if let Some(delay) = rate_limit_delay(&response, waits).filter(|_| is_complete && waits < MAX_WAITS) {
            tracing::warn!(url, status = %response.status(), ?delay, "the forge refuses a listing; waiting");
            tokio::time::sleep(delay).await;
            waits += 1;
            continue;
        }
        if response.status() == StatusCode::FORBIDDEN && kind == ForgeKind::Gitea {
            let reason = format!("{url} responded with 403: the token needs the scope read:organization");
            return Err(RepositoryError::Forge(reason));
        }
        let has_next = response
            .headers()
            .get_all(LINK)
            .iter()
            .any(|link| link.to_str().is_ok_and(|link| link.contains("rel=\"next\"")));
        for mut repository in read_json::<Vec<serde_json::Map<String, Value>>>(response).await? {
            repository.retain(|key, _| key == "html_url" || key == "web_url");
            repositories.push(repository.into());
        }
        if !has_next || !is_complete {
            return Ok(repositories);
        }
        page += 1;
    }
    Err(RepositoryError::Forge(format!("{url} has more than {MAX_PAGES} pages")))
}
