//! Finds the registry and the repository that a request means.
//!
//! | client | names the registry |
//! |---|---|
//! | containerd | in `?ns=` |
//! | podman, CRI-O | before the repository |
//! | Docker | never: it uses a mirror only for Docker Hub |
//! | ollama | never for its own registry, else as `REGISTRY--NAMESPACE/MODEL` |
//!
//! A name of ollama has exactly two parts after the host, and no dot in the first. So `_` stands for each dot
//! of the registry there.

use axum::http::{HeaderMap, StatusCode, header};
use velo_http_server::ApiError;
use velo_peers::oci::{DOCKER_HUB, Repository};

use super::token::parameter;

/// The registry of ollama's names without one.
const OLLAMA_REGISTRY: &str = "registry.ollama.ai";

/// Returns the repository for the name in a request's path.
///
/// # Errors
/// The name is invalid, or its registry is not mirrored.
pub(super) fn repository(
    config: &velo_config::Oci,
    name: &str,
    query: &str,
    headers: &HeaderMap,
) -> Result<Repository, ApiError> {
    let is_ollama = is_ollama(headers);
    let repository = match parameter(query, "ns") {
        Some(registry) => with_case(&registry, name),
        None if is_ollama => ollama_repository(config, name),
        None => Repository::parse(name),
    };
    let repository =
        repository.ok_or_else(|| ApiError::invalid("invalid name of a registry or repository"))?;
    if config.scheme(&repository.registry).is_some() {
        return Ok(repository);
    }
    let reason = format!("{} is not mirrored: add it to `oci.registries`", repository.registry);
    // Container runtimes turn to the registry after a 404. ollama does not, and hides the message of a 404.
    Err(if is_ollama {
        ApiError::new(StatusCode::FORBIDDEN, "denied", reason)
    } else {
        ApiError::not_found(reason)
    })
}

/// ollama has a second product name for the layers of models that are stored as tensors.
fn is_ollama(headers: &HeaderMap) -> bool {
    let agent = headers.get(header::USER_AGENT).and_then(|agent| agent.to_str().ok());
    matches!(agent.and_then(|agent| agent.split_once('/')), Some(("ollama" | "ollama-transfer", _)))
}

fn ollama_repository(config: &velo_config::Oci, name: &str) -> Option<Repository> {
    let (first, model) = name.split_once('/')?;
    if let Some((registry, namespace)) = first.rsplit_once("--") {
        let registry = registry.replace("__", ":").replace('_', ".");
        // Any other text is the name of a user.
        if config.scheme(&registry).is_some() {
            return with_case(&registry, &format!("{namespace}/{model}"));
        }
    }
    let named = Repository::parse(name).filter(|repository| repository.registry != DOCKER_HUB);
    named.or_else(|| with_case(OLLAMA_REGISTRY, name))
}

/// Like [`Repository::new`], and keeps capital letters. The specification has none, but the names of models
/// do.
fn with_case(registry: &str, name: &str) -> Option<Repository> {
    let mut repository = Repository::new(registry, &name.to_ascii_lowercase())?;
    // Docker Hub's short names have got a prefix.
    let start = repository.name.len() - name.len();
    repository.name.replace_range(start.., name);
    Some(repository)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_client_names_a_registry_in_its_own_way() {
        let registries = [DOCKER_HUB, OLLAMA_REGISTRY, "hf.co", "http://a.internal:5000", "host:5000"];
        let config =
            velo_config::Oci { registries: registries.map(str::to_owned).into(), ..Default::default() };
        for (agent, name, query, expected) in [
            ("docker/28", "library/app", "", "docker.io library/app"),
            ("docker/28", "hf_co--org/app", "", "docker.io hf_co--org/app"),
            ("containerd/2", "app", "ns=docker.io", "docker.io library/app"),
            ("containerd/2", "org/app", "ns=ghcr.io", "404"),
            ("ollama/0.12", "library/model", "", "registry.ollama.ai library/model"),
            ("ollama-transfer/1.0", "User/Model", "", "registry.ollama.ai User/Model"),
            ("ollama/0.12", "my_own--name/model", "", "registry.ollama.ai my_own--name/model"),
            ("ollama/0.12", "hf_co--Org/Model-GGUF", "", "hf.co Org/Model-GGUF"),
            ("ollama/0.12", "a_internal__5000--team/model", "", "a.internal:5000 team/model"),
            ("ollama/0.12", "host__5000/model", "", "host:5000 model"),
            ("ollama/0.12", "other__5000/model", "", "403"),
            ("ollama/0.12", "hf_co--../model", "", "400"),
            ("Go-http-client/1.1", "Org/Model-GGUF", "ns=hf.co", "hf.co Org/Model-GGUF"),
        ] {
            let headers = HeaderMap::from_iter([(header::USER_AGENT, agent.parse().expect("a header"))]);
            let found = match repository(&config, name, query, &headers) {
                Ok(Repository { registry, name }) => format!("{registry} {name}"),
                Err(error) => error.status.as_str().to_owned(),
            };
            assert_eq!(found, expected, "{agent} {name}");
        }
    }
}
