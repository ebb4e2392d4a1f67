//! The responses from which a client chooses its download: the branches and tags of a repository, and the
//! hub's choice of a GGUF file. llama.cpp requests one of them before any file, so both are kept for offline
//! use. They belong to no commit, and each caller has its own copy.

use serde_json::{Value, json};
use velo_runtime::boxed;

use super::access::Item;
use super::repo::encode_segment;
use super::{HubClient, HubError, Repo, RevisionPath, Upstream, View};

/// The default branch.
const MAIN: &str = "main";
/// The hub adds the names of the files to a manifest only for this client.
const LLAMA_CPP_AGENT: &str = "llama-cpp";

/// Returns the branches and tags of a repository. `query` is already percent-encoded.
///
/// While the hub is unreachable, `main` has the same commit here as in every other route. It is listed even
/// if nobody has requested the branches before, because an import does not.
#[boxed]
pub async fn refs(client: &HubClient, hub: &Upstream, repo: &Repo, query: &str) -> Result<Value, HubError> {
    let url = hub.api_url(repo, &if query.is_empty() { "refs".to_owned() } else { format!("refs?{query}") });
    let request = Box::pin(async {
        let mut refs = fetch(client, hub, repo, &url, None).await?;
        // The client continues with the commit, so no later request would store where `main` points.
        if main_branch(&mut refs).is_some() {
            let _ = client.resolve_path(hub, repo, &RevisionPath::root(MAIN)).await;
        }
        Ok(refs)
    });
    let stored = Box::pin(async {
        let refs = stored_response(client, hub, repo, &url).await;
        let Some(commit) = client.stored_commit(hub, repo, MAIN).await else { return refs };
        let mut refs = refs.unwrap_or_else(|| only_main(&commit));
        if let Some(branch) = main_branch(&mut refs) {
            branch["targetCommit"] = commit.into();
        }
        Some(refs)
    });
    client.request_or_stored((hub, repo), |_| false, request, stored).await
}

/// Like [`refs`], with `main` alone. This tells no more than the description of the repository.
#[boxed]
pub async fn main_ref(client: &HubClient, hub: &Upstream, repo: &Repo) -> Result<Value, HubError> {
    Ok(only_main(&client.resolve_path(hub, repo, &RevisionPath::root(MAIN)).await?.commit))
}

/// Returns the manifest that names the GGUF file for a tag, such as `latest` or `Q4_K_M`.
#[boxed]
pub async fn gguf_manifest(
    client: &HubClient,
    hub: &Upstream,
    repo: &Repo,
    tag: &str,
) -> Result<Value, HubError> {
    let url = format!("{}/v2/{}/manifests/{}", hub.endpoint, repo.name, encode_segment(tag));
    let request = Box::pin(fetch(client, hub, repo, &url, Some(LLAMA_CPP_AGENT)));
    let stored = Box::pin(stored_response(client, hub, repo, &url));
    client.request_or_stored((hub, repo), |_| false, request, stored).await
}

async fn fetch(
    client: &HubClient,
    hub: &Upstream,
    repo: &Repo,
    url: &str,
    user_agent: Option<&str>,
) -> Result<Value, HubError> {
    let response = hub.json(url, user_agent).await?;
    client.records.grant(View { hub, repo, commit: "" }, Item::Catalog(url), &response).await;
    Ok(response)
}

async fn stored_response(client: &HubClient, hub: &Upstream, repo: &Repo, url: &str) -> Option<Value> {
    client.records.granted_response(View { hub, repo, commit: "" }, Item::Catalog(url)).await
}

fn main_branch(refs: &mut Value) -> Option<&mut Value> {
    refs.get_mut("branches")?.as_array_mut()?.iter_mut().find(|branch| branch["name"] == MAIN)
}

fn only_main(commit: &str) -> Value {
    let branch = json!({"name": MAIN, "ref": format!("refs/heads/{MAIN}"), "targetCommit": commit});
    json!({"branches": [branch], "tags": [], "converts": [], "pullRequests": []})
}
