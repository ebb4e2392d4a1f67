//! The labels and annotations that Velo keeps on a host.

use std::collections::BTreeMap;

use serde::Deserialize as _;
use serde_json::{Map, Value, json};

use super::IDENTITY_LABEL;
use super::api::{Api, HOSTS, Metadata, if_found};
use super::leaving::STATE_KEY;
use super::resource::DOMAIN;

/// Returns whether a key belongs to a resource.
pub(crate) fn is_of_resource(key: &str) -> bool {
    key.split_once('/')
        .and_then(|(domain, _)| domain.strip_suffix(DOMAIN))
        .is_some_and(|start| start.ends_with('.'))
}

/// Returns whether a key belongs to a resource or to the chart's content.
pub(crate) fn is_of_content(key: &str) -> bool {
    is_of_resource(key) || key.split_once('/').is_some_and(|(domain, _)| domain == DOMAIN)
}

/// Returns the patch that sets the wanted keys and removes the other owned ones, if it changes anything.
pub(crate) fn patch(current: &Metadata, wanted: &Metadata, is_owned: impl Fn(&str) -> bool) -> Option<Value> {
    let changes =
        |current: &BTreeMap<String, String>, wanted: &BTreeMap<String, String>| -> Map<String, Value> {
            let keys = current.keys().filter(|key| is_owned(key)).chain(wanted.keys());
            keys.filter(|key| current.get(*key) != wanted.get(*key))
                .map(|key| (key.clone(), json!(wanted.get(key))))
                .collect()
        };
    let labels = changes(&current.labels, &wanted.labels);
    let annotations = changes(&current.annotations, &wanted.annotations);
    (!labels.is_empty() || !annotations.is_empty())
        .then(|| json!({ "labels": labels, "annotations": annotations }))
}

/// Removes them from all hosts.
pub fn remove_all(api: &Api) -> anyhow::Result<()> {
    for host in api.list(HOSTS, IDENTITY_LABEL)? {
        let is_owned = |key: &str| is_of_content(key) || [IDENTITY_LABEL, STATE_KEY].contains(&key);
        if let Some(patch) = patch(&Metadata::deserialize(&host["metadata"])?, &Metadata::default(), is_owned)
        {
            if_found(api.patch_host(host["metadata"]["name"].as_str().unwrap_or_default(), &patch))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_patch_touches_only_velos_outdated_keys() {
        let host = |labels| Metadata::deserialize(json!({ "labels": labels })).expect("metadata");
        let patch = |labels| patch(&host(labels), &host(json!({ IDENTITY_LABEL: "ab" })), is_of_content);
        assert_eq!(patch(json!({ "pool": "gpu", "mycontent.velo/a": "b", IDENTITY_LABEL: "ab" })), None);
        let changes =
            patch(json!({ "content.velo/old": "ready", "team.content.velo/old": "ready" })).expect("changes");
        assert_eq!(
            changes["labels"],
            json!({ "content.velo/old": null, "team.content.velo/old": null, IDENTITY_LABEL: "ab" })
        );
    }
}
