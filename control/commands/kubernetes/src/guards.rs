//! Keeps a guard pod on each permanent host, because `kubectl drain` does not wait for the pods of a DaemonSet.
//!
//! No other controller runs one pod for each host, so the authority's agent creates them from a PodTemplate.
//! The template owns them: they go with the chart, and a drain needs no `--force`.

use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use velo_api::{PeerState, PeerView};

use super::api::{Api, HOSTS, collection};
use super::leaving::STATE_KEY;
use super::{IDENTITY_LABEL, identity_label};

/// The label of a guard with the name of its template.
const TEMPLATE_LABEL: &str = "leaving.velo/guard";
/// Karpenter waits for the node's own pod, and would not regard a host with a guard as empty.
const KARPENTER_LABEL: &str = "karpenter.sh/nodepool";
/// Time for which the guard of a node that is down stays.
const ABSENCE_LIMIT: Duration = Duration::from_mins(10);
const HOSTS_PER_REQUEST: usize = 100;

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn identity_of(object: &Value) -> &str {
    text(&object["metadata"]["labels"][IDENTITY_LABEL])
}

/// Returns a name that changes with the template.
fn pod_name(template: &Value, identity: &str) -> String {
    let hash =
        blake3::hash(format!("{identity}{}{}", template["metadata"]["uid"], template["template"]).as_bytes());
    format!("{}-{:.10}", text(&template["metadata"]["name"]), hash.to_hex().as_str())
}

fn new_pod(template: &Value, host: &Value) -> Value {
    let owner = &template["metadata"];
    let mut pod = template["template"].clone();
    pod["spec"]["nodeName"] = host["metadata"]["name"].clone();
    let metadata = &mut pod["metadata"];
    metadata["name"] = pod_name(template, identity_of(host)).into();
    metadata["labels"][IDENTITY_LABEL] = identity_of(host).into();
    metadata["labels"][TEMPLATE_LABEL] = owner["name"].clone();
    metadata["ownerReferences"] = json!([
        { "apiVersion": "v1", "kind": "PodTemplate", "name": owner["name"], "uid": owner["uid"], "controller": true }
    ]);
    pod
}

/// The controller of the guard pods.
#[derive(Default)]
pub(crate) struct Guards {
    /// The time at which each permanent member was last alive, or first listed.
    seen: HashMap<String, Instant>,
}

impl Guards {
    /// Creates the missing guards, and deletes those that have ended, have been replaced, or have lost their node.
    pub(crate) fn reconcile(
        &mut self,
        api: &Api,
        template_name: &str,
        peers: &[PeerView],
    ) -> anyhow::Result<()> {
        let template = api.get(&collection(&api.namespace, "podtemplates"), template_name)?;
        let path = collection(&api.namespace, "pods");
        let pods = api.list(&path, &format!("{TEMPLATE_LABEL}={template_name}"))?;
        let is_current = |pod: &Value| pod["metadata"]["name"] == pod_name(&template, identity_of(pod));
        let current: HashMap<&str, &Value> =
            pods.iter().filter(|pod| is_current(pod)).map(|pod| (identity_of(pod), pod)).collect();
        let wanted = self.wanted(peers);
        let unguarded =
            Vec::from_iter(wanted.iter().copied().filter(|identity| !current.contains_key(identity)));
        // One failure must not leave the other hosts without a guard.
        let mut result = Ok(());
        for batch in unguarded.chunks(HOSTS_PER_REQUEST) {
            let identities = batch.join(",");
            let selector = format!(
                "{IDENTITY_LABEL} in ({identities}),{STATE_KEY} in (staying,moving),!{KARPENTER_LABEL}"
            );
            for host in api.list(HOSTS, &selector)? {
                result = result.and(api.create(&path, &new_pod(&template, &host)));
            }
        }
        for pod in pods.iter().filter(|pod| pod["metadata"]["deletionTimestamp"].is_null()) {
            let has_ended = matches!(text(&pod["status"]["phase"]), "Succeeded" | "Failed");
            let is_replaced = !is_current(pod)
                && current.get(identity_of(pod)).is_some_and(|new| new["status"]["phase"] == "Running");
            if has_ended || is_replaced || !wanted.contains(identity_of(pod)) {
                let name = text(&pod["metadata"]["name"]);
                result = result.and(api.delete(&path, name));
            }
        }
        result
    }

    /// Returns the identity labels of the members that need a guard.
    fn wanted(&mut self, peers: &[PeerView]) -> BTreeSet<&str> {
        let permanent =
            peers.iter().filter(|peer| !peer.this && !peer.ephemeral && peer.state != PeerState::Revoked);
        let seen = permanent.map(|peer| {
            let earlier = self.seen.get(&peer.node).filter(|_| peer.state != PeerState::Alive);
            (peer.node.clone(), earlier.copied().unwrap_or_else(Instant::now))
        });
        self.seen = seen.collect();
        let recent = self.seen.iter().filter(|(_, seen)| seen.elapsed() < ABSENCE_LIMIT);
        recent.map(|(node, _)| identity_label(node)).collect()
    }
}
