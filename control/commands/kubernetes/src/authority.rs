//! The agent of the authority's pod: creates the cluster, rotates the join token, revokes the earlier
//! identities of hosts, and runs the controllers.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use anyhow::ensure;
use velo_api::{PeerState, RevokeRequest, TokenRequest, routes};
use velo_context::interrupt::Interrupt;
use velo_context::node::Node;

use super::api::Api;
use super::guards::Guards;
use super::teams::Teams;
use super::{FailureLog, IDENTITY_LABEL, identity, identity_label};

const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Lifetime of a token in rotation intervals. A pod may have read it just before a rotation.
const TOKEN_INTERVALS: u64 = 3;

/// The options of the agent.
#[derive(Debug, clap::Args)]
#[group(skip)]
pub struct Authority {
    /// The Secret that receives the join token
    #[arg(long, value_name = "NAME")]
    secret: String,
    /// Another namespace with such a Secret. Can be repeated
    #[arg(long, value_name = "NAMESPACE")]
    share_with: Vec<String>,
    /// Interval between new tokens. Each is valid for three intervals
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = humantime::parse_duration)]
    rotate: Duration,
    /// Display name of a new cluster
    #[arg(long, default_value = "")]
    name: String,
    /// The PodTemplate of the pods that delay the drain of a host
    #[arg(long, value_name = "NAME", env = "GUARD_TEMPLATE")]
    guard_template: Option<String>,
    /// The ConfigMap with the chart's value `teams`
    #[arg(long, value_name = "NAME", env = "TEAMS_CONFIG_MAP")]
    teams: Option<String>,
    /// Run the controller of the resource Content
    #[arg(long)]
    resources: bool,
}

impl Authority {
    /// Waits until this node has a cluster.
    pub fn prepare(&self, node: &Node, api: &Api, interrupt: &Interrupt) {
        let mut failures = FailureLog::default();
        while failures.check("create the cluster", self.create_cluster(node, api)).is_none()
            && interrupt.sleep(POLL_INTERVAL)
        {}
    }

    fn create_cluster(&self, node: &Node, api: &Api) -> anyhow::Result<()> {
        if identity(node)?.is_none() {
            // All hosts would follow a new cluster, and lose their names.
            ensure!(
                api.token(&self.secret)?.is_none(),
                "a cluster exists, but the volume of its authority is empty: restore a backup with `velo cluster import`, or reinstall the chart for a new cluster"
            );
            velo_authority::init(node.data_dir(), &self.name)?;
        }
        Ok(())
    }

    /// Runs until the interrupt.
    pub fn run(&self, node: &Node, api: &Api, interrupt: &Interrupt) {
        std::thread::scope(|scope| {
            if self.resources {
                scope.spawn(|| super::controller::run(node, api, interrupt));
            }
            self.maintain(node, api, interrupt);
        });
    }

    fn maintain(&self, node: &Node, api: &Api, interrupt: &Interrupt) {
        let mut token = None;
        let mut teams = Teams::default();
        let mut guards = Guards::default();
        let [mut token_failures, mut revoke_failures, mut guard_failures, mut team_failures] =
            <[FailureLog; 4]>::default();
        loop {
            token_failures.check("publish the join token", self.publish_token(node, api, &mut token));
            if let Some(name) = &self.teams {
                team_failures.check(
                    "set up the teams",
                    node.control().and_then(|control| teams.reconcile(&control, api, name, &self.secret)),
                );
            }
            revoke_failures.check("revoke replaced nodes", revoke_replaced(node, api));
            if let Some(template) = &self.guard_template {
                let peers = node.control().and_then(|control| control.send(routes::ListPeers::request()));
                guard_failures.check(
                    "guard the hosts",
                    peers.and_then(|peers| guards.reconcile(api, template, &peers)),
                );
            }
            if !interrupt.sleep(POLL_INTERVAL) {
                return;
            }
        }
    }

    fn publish_token(
        &self,
        node: &Node,
        api: &Api,
        current: &mut Option<(String, Instant)>,
    ) -> anyhow::Result<()> {
        let interval = self.rotate.max(POLL_INTERVAL);
        current.take_if(|(_, created)| created.elapsed() >= interval);
        let (token, _) = match current {
            Some(current) => current,
            None => {
                let request = TokenRequest {
                    expires_s: interval.as_secs().saturating_mul(TOKEN_INTERVALS),
                    uses: u32::MAX,
                };
                let reply = node.control()?.send(routes::CreateJoinToken::request(&request))?;
                current.insert((reply.token, Instant::now()))
            }
        };
        // One missing namespace must not affect the others. Kubernetes ignores a patch that changes nothing.
        let mut result = api.set_secret(&api.namespace, &self.secret, "token", token);
        for namespace in &self.share_with {
            result = result.and(api.set_secret(namespace, &self.secret, "token", token));
        }
        result
    }
}

/// Revokes absent members that have the name of a host whose label names another, live node.
fn revoke_replaced(node: &Node, api: &Api) -> anyhow::Result<()> {
    let control = node.control()?;
    let peers = control.send(routes::ListPeers::request())?;
    let alive: HashMap<&str, &str> = peers
        .iter()
        .filter(|peer| peer.state == PeerState::Alive)
        .map(|peer| (&*peer.name, &*peer.node))
        .collect();
    for old in
        peers.iter().filter(|peer| matches!(peer.state, PeerState::Down | PeerState::Left) && !peer.authority)
    {
        if let Some(new) = alive.get(&*old.name)
            && api.has_host_with(IDENTITY_LABEL, identity_label(new))?
            && !api.has_host_with(IDENTITY_LABEL, identity_label(&old.node))?
        {
            control.send(routes::RevokeNode::request(&RevokeRequest { node: old.node.clone() }))?;
            tracing::info!(host = old.name, "revoked the earlier identity of a host");
        }
    }
    Ok(())
}
