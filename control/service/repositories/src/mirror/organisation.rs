//! Keeps the set of mirrors equal to the repositories of an organisation. A rename is a deletion and a creation.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use velo_api::ForgeKind;
use velo_git::RepositoryName;

use super::listing::list_repositories;
use super::service::Mirrors;
use super::sources::Source;
use crate::error::RepositoryError;
use crate::heads::Head;

/// Interval between listings if polling is disabled.
const FALLBACK_INTERVAL: Duration = Duration::from_mins(10);
const MAX_CONCURRENT_CLONES: usize = 4;

/// Runs on every node until it is aborted. Only the first node that has the source contacts the forge.
pub(super) async fn follow(
    mirrors: Arc<Mirrors>,
    name: RepositoryName,
    head: Head,
    source: Arc<Source>,
    kind: ForgeKind,
) {
    let interval = Duration::from_secs(source.settings.interval_s);
    let mut unlisted = HashSet::new();
    loop {
        let mut problem = None;
        for node in mirrors.sources.candidates(head.primary, |zone| source.includes_zone(zone)) {
            if node == mirrors.cluster.node {
                let result = reconcile(&mirrors, &name, &source, kind, &mut unlisted).await;
                if let Err(error) = result {
                    mirrors.cluster.peers().metrics.git_forge_errors.inc();
                    tracing::warn!(organisation = %name, %error, "cannot update the list of mirrors");
                    problem = Some(error.to_string());
                }
                break;
            }
            if mirrors.sources.request(node, head.id).await.is_some() {
                break;
            }
        }
        match problem {
            Some(problem) => mirrors.listing_problems.lock().insert(name.clone(), problem),
            None => mirrors.listing_problems.lock().remove(&name),
        };
        tokio::time::sleep(if interval.is_zero() { FALLBACK_INTERVAL } else { interval }).await;
    }
}

/// A deletion between two pages hides another repository, so a mirror is removed only if the previous listing
/// lacked it too. `unlisted` carries these mirrors from one call to the next.
async fn reconcile(
    mirrors: &Arc<Mirrors>,
    prefix: &RepositoryName,
    source: &Source,
    kind: ForgeKind,
    unlisted: &mut HashSet<RepositoryName>,
) -> Result<(), RepositoryError> {
    let mut listed = HashSet::new();
    let mut new = Vec::new();
    for repository in list_repositories(kind, source, true).await? {
        let Some(name) = source.name_of(prefix, &repository) else {
            tracing::warn!(%repository, "a listed repository has no usable name, and is not mirrored");
            continue;
        };
        if let Some(upstream) = mirrors.sources.upstream(&name).await? {
            listed.insert(upstream.name.clone());
            new.extend(mirrors.heads.get(&upstream.name).is_err().then_some(upstream));
        }
    }
    // The fetcher reports failures.
    let create = |upstream| async move { drop(mirrors.refresh(&upstream).await) };
    stream::iter(new).for_each_concurrent(MAX_CONCURRENT_CLONES, create).await;
    let previously_unlisted = std::mem::take(unlisted);
    for (name, _) in mirrors.heads.all() {
        if !listed.contains(&name)
            && name.as_str().starts_with(&format!("{prefix}/"))
            && mirrors
                .sources
                .upstream(&name)
                .await?
                .is_some_and(|other| other.source.settings.url == source.settings.url)
        {
            // A renamed organisation and a token without rights look like one without repositories.
            if listed.is_empty() {
                return Err(RepositoryError::Forge(format!(
                    "the forge lists none below {}, and their mirrors stay: follow the new URL if it was renamed, or check the token",
                    source.settings.url
                )));
            }
            if previously_unlisted.contains(&name) {
                mirrors.heads.remove_repository(&name).await?;
            }
            unlisted.insert(name);
        }
    }
    Ok(())
}
