//! The agent of a host's pod: joins the cluster, keeps the declared content, and labels the host.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::{Context as _, ensure};
use serde::Deserialize;
use serde_json::{Map, Value, json};
use velo_context::interrupt::Interrupt;
use velo_context::node::Node;
use velo_socket::join::Token;

use super::api::{Api, Metadata};
use super::content::Keeper;
use super::events::Events;
use super::leaving::{Mode, follow_host};
use super::{FailureLog, IDENTITY_LABEL, identity, identity_label};

/// Prefix of the label and the annotation of each declared content.
const CONTENT_PREFIX: &str = "content.velo/";
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Interval between requests for the host's labels and the token. Every host makes them.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);

/// The options of the agent.
#[derive(Debug, clap::Args)]
pub struct Host {
    /// The Secret with the join token
    #[arg(long, value_name = "NAME")]
    secret: String,
    /// A join token to try before that of the Secret
    #[arg(long, env = "VELO_TOKEN", hide_env_values = true)]
    token: Option<String>,
    /// Address of the authority's Service
    #[arg(long, value_name = "HOST:PORT")]
    join: String,
    /// The chart's value `content` as JSON. Changes need no restart
    #[arg(long, value_name = "FILE")]
    content: PathBuf,
    /// The reaction to a host that is cordoned or about to be removed
    #[arg(long, value_name = "MODE", env = "HOST_LEAVING", default_value = "off")]
    leaving: Mode,
}

/// An entry of the chart's value `content`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Declaration {
    name: String,
    source: String,
    #[serde(default)]
    node_selector: BTreeMap<String, String>,
}

impl Host {
    /// Waits until this node belongs to the cluster of the token.
    pub fn prepare(&self, node: &Node, api: &Api, interrupt: &Interrupt) {
        let mut given_failures = FailureLog::default();
        let mut published_failures = FailureLog::default();
        loop {
            let published = api.token(&api.namespace, &self.secret);
            let current = published.as_ref().ok().and_then(Option::as_ref);
            let has_joined = self.token.as_ref().is_some_and(|given| {
                let result = self.join_with_given(node, given, current);
                given_failures.check("use the token of node.joinSecret", result).is_some()
            });
            if has_joined
                || published_failures
                    .check("join the cluster", self.join_with_published(node, published))
                    .is_some()
                || !interrupt.sleep(POLL_INTERVAL)
            {
                return;
            }
        }
    }

    /// Joins with the user's token. It may be left over from an earlier installation, so it never decides
    /// against the published token or the node's identity.
    fn join_with_given(&self, node: &Node, given: &str, published: Option<&Token>) -> anyhow::Result<()> {
        let token: Token = given.trim().parse().map_err(anyhow::Error::msg)?;
        ensure!(
            published.is_none_or(|published| published.cluster == token.cluster),
            "it belongs to another cluster"
        );
        self.join(node, &token)
    }

    /// Joins with the authority's token. A member of another cluster leaves that one first.
    fn join_with_published(
        &self,
        node: &Node,
        published: anyhow::Result<Option<Token>>,
    ) -> anyhow::Result<()> {
        let identity = identity(node)?;
        let token = match published {
            Err(_) if identity.is_some() => return Ok(()),
            token => token?.context("the authority's pod has not published a token yet")?,
        };
        if identity.is_some_and(|identity| identity.cluster != token.cluster) {
            let suffix = UNIX_EPOCH.elapsed()?.as_secs().to_string();
            for dir in
                [node.paths().authority_dir(), node.paths().identity_dir()].iter().filter(|dir| dir.exists())
            {
                let saved = dir.with_extension(&suffix);
                std::fs::rename(dir, &saved).with_context(|| format!("cannot move {}", dir.display()))?;
                tracing::warn!(saved = %saved.display(), "this host leaves the cluster of an earlier installation");
            }
        }
        self.join(node, &token)
    }

    fn join(&self, node: &Node, token: &Token) -> anyhow::Result<()> {
        let mut command = Command::new(std::env::current_exe()?);
        command.args(&node.flags).args(["cluster", "join", &self.join]).env("VELO_TOKEN", token.to_string());
        let output = command.stdin(Stdio::null()).output()?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
        Ok(())
    }

    /// Runs until the interrupt, or until the node must restart to join another cluster.
    pub fn run(&self, node: &Node, api: &Api, host: &str, interrupt: &Interrupt) -> anyhow::Result<()> {
        std::thread::scope(|scope| {
            scope.spawn(|| follow_host(node, api, host, self.leaving, interrupt));
            self.keep_content(node, api, host, interrupt).inspect_err(|_| interrupt.set())
        })
    }

    fn keep_content(&self, node: &Node, api: &Api, host: &str, interrupt: &Interrupt) -> anyhow::Result<()> {
        let identity = identity(node)?.context("this node belongs to no cluster")?;
        let (mut keepers, mut metadata, mut refresh_at) = (BTreeMap::new(), None, Instant::now());
        let [mut read_failures, mut list_failures, mut label_failures, mut event_failures] =
            <[FailureLog; 4]>::default();
        let mut events = Events::default();
        loop {
            if Instant::now() >= refresh_at {
                refresh_at = Instant::now() + REFRESH_INTERVAL;
                metadata = read_failures.check("read the labels of the host", api.host(host));
                event_failures.check("report transfers as events", events.publish(node, api));
                if let Ok(Some(token)) = api.token(&api.namespace, &self.secret) {
                    ensure!(
                        token.cluster == identity.cluster,
                        "the authority has a new cluster: restarting to join it"
                    );
                }
            }
            // After a failure, the next attempt waits for the refresh.
            if let Some(current) = metadata.take() {
                list_failures
                    .check("read the declared content", self.update_keepers(node, &current, &mut keepers));
                metadata = match host_patch(&current, &identity.node.to_hex(), &keepers) {
                    Some(patch) => label_failures.check("label the host", api.patch_host(host, &patch)),
                    None => Some(current),
                };
            }
            if !interrupt.sleep(POLL_INTERVAL) {
                return Ok(());
            }
        }
    }

    fn update_keepers(
        &self,
        node: &Node,
        host: &Metadata,
        keepers: &mut BTreeMap<String, Keeper>,
    ) -> anyhow::Result<()> {
        let declared: Vec<Declaration> = serde_json::from_slice(&std::fs::read(&self.content)?)?;
        let selected: BTreeMap<String, String> = declared
            .into_iter()
            .filter(|entry| {
                entry.node_selector.iter().all(|(key, value)| host.labels.get(key) == Some(value))
            })
            .map(|entry| (format!("{CONTENT_PREFIX}{}", entry.name), entry.source))
            .collect();
        keepers.retain(|label, keeper| selected.get(label) == Some(&keeper.source));
        for (label, source) in selected {
            keepers.entry(label).or_insert_with(|| Keeper::start(node, source));
        }
        Ok(())
    }
}

/// Returns the changes to the metadata of the host, if it needs any.
fn host_patch(current: &Metadata, node: &str, keepers: &BTreeMap<String, Keeper>) -> Option<Value> {
    let mut wanted = Metadata::default();
    wanted.labels.insert(IDENTITY_LABEL.to_owned(), identity_label(node).to_owned());
    for (key, keeper) in keepers {
        let status = keeper.status();
        wanted.labels.insert(key.clone(), status.state.to_owned());
        wanted.annotations.insert(key.clone(), status.detail);
    }
    let labels = merge_patch(&current.labels, &wanted.labels);
    let annotations = merge_patch(&current.annotations, &wanted.annotations);
    (!labels.is_empty() || !annotations.is_empty())
        .then(|| json!({ "labels": labels, "annotations": annotations }))
}

fn merge_patch(current: &BTreeMap<String, String>, wanted: &BTreeMap<String, String>) -> Map<String, Value> {
    let keys = current.keys().filter(|key| key.starts_with(CONTENT_PREFIX)).chain(wanted.keys());
    keys.filter(|key| current.get(*key) != wanted.get(*key))
        .map(|key| (key.clone(), json!(wanted.get(key))))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_patch_touches_only_velos_outdated_keys() {
        let host = |labels| Metadata::deserialize(json!({ "labels": labels })).expect("metadata");
        let patch = |labels| host_patch(&host(labels), "ab", &BTreeMap::new());
        assert_eq!(patch(json!({ "pool": "gpu", IDENTITY_LABEL: "ab" })), None);
        let changes = patch(json!({ "pool": "gpu", "content.velo/old": "ready" })).expect("changes");
        assert_eq!(changes["labels"], json!({ "content.velo/old": null, IDENTITY_LABEL: "ab" }));
    }
}
