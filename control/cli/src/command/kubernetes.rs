//! `velo kubernetes`: runs a node and its agent in a pod of the Helm chart.

use std::collections::BTreeMap;

use velo_context::interrupt::Interrupt;
use velo_context::node::Node;
use velo_kubernetes::api::Api;
use velo_kubernetes::authority::Authority;
use velo_kubernetes::hold::Hold;
use velo_kubernetes::host::Host;

use crate::supervise;

/// The longest `node.name`. Kubernetes allows longer names.
const MAX_NAME_CHARS: usize = 64;

/// Run this node in a pod, as the Helm chart does
#[derive(Debug, clap::Subcommand)]
pub enum Kubernetes {
    #[command(flatten)]
    Member(Member),
    /// Wait until the node of a host that goes away has handed over its content
    Hold(Hold),
    /// Remove Velo's labels and annotations from all hosts, after an uninstallation
    Unlabel,
}

/// The pods that run a node.
#[derive(Debug, clap::Subcommand)]
pub enum Member {
    /// Create the cluster, run its authority, and keep a join token in a Secret
    Authority {
        #[command(flatten)]
        placement: Placement,
        #[command(flatten)]
        agent: Authority,
    },
    /// Join the cluster, run the node of a host, and keep the declared content there
    Node {
        #[command(flatten)]
        placement: Placement,
        #[command(flatten)]
        agent: Host,
    },
}

/// The location of the pod.
#[derive(Debug, clap::Args)]
pub struct Placement {
    /// Name of the host in Kubernetes
    #[arg(long, value_name = "NAME")]
    host: String,
    /// The label of the host that sets `node.zone`
    #[arg(long, value_name = "LABEL", default_value = "topology.kubernetes.io/zone")]
    zone_label: String,
    /// A label of the host that sets `node.ephemeral`. May be repeated
    #[arg(long, value_name = "LABEL[=VALUE]")]
    ephemeral_label: Vec<String>,
}

impl Placement {
    fn is_ephemeral(&self, labels: &BTreeMap<String, String>) -> bool {
        self.ephemeral_label.iter().any(|selector| match selector.split_once('=') {
            Some((label, value)) => labels.get(label.trim()).is_some_and(|found| found == value.trim()),
            None => labels.contains_key(selector.trim()),
        })
    }

    /// Returns the zone of the host, and whether it is short-lived. While the API server is down, these are the
    /// values of the last start.
    fn read(&self, node: &Node, api: &Api) -> anyhow::Result<(String, bool)> {
        let [saved_zone, marker] =
            ["kubernetes-zone", "kubernetes-ephemeral"].map(|name| node.data_dir().join(name));
        match api.host(&self.host) {
            Ok(host) => {
                let zone = host.labels.get(&self.zone_label).cloned().unwrap_or_default();
                let is_ephemeral = self.is_ephemeral(&host.labels);
                // The node must start on a full disk too.
                let _ = std::fs::write(saved_zone, &zone);
                let _ = if is_ephemeral { std::fs::write(marker, "") } else { std::fs::remove_file(marker) };
                Ok((zone, is_ephemeral))
            }
            Err(error) => Ok((std::fs::read_to_string(saved_zone).map_err(|_| error)?, marker.exists())),
        }
    }
}

impl Kubernetes {
    pub fn run(self, node: &Node) -> anyhow::Result<()> {
        let api = Api::in_cluster()?;
        velo_config::logging::start("velo-kubernetes", &node.config.log).map_err(anyhow::Error::msg)?;
        match self {
            Self::Member(member) => member.run(node, api),
            Self::Unlabel => velo_kubernetes::labels::remove_all(&api),
            Self::Hold(hold) => Interrupt::catch().map(|interrupt| hold.run(&api, &interrupt)),
        }
    }
}

impl Member {
    fn run(self, node: &Node, api: Api) -> anyhow::Result<()> {
        node.paths().check_format()?;
        let mut node = node.clone();
        let interrupt = Interrupt::catch()?;
        let placement = match &self {
            Self::Authority { placement, agent } => {
                agent.prepare(&node, &api, &interrupt);
                placement
            }
            Self::Node { placement, agent } => {
                node.flags.push(format!("--set=node.name={:.MAX_NAME_CHARS$}", placement.host).into());
                agent.prepare(&mut node, &api, &interrupt);
                placement
            }
        };
        interrupt.check()?;
        let (zone, is_ephemeral) = placement.read(&node, &api)?;
        if is_ephemeral {
            node.flags.push("--set=node.ephemeral=true".into());
        }
        if !zone.is_empty() {
            node.flags.push(format!("--set=node.zone={zone}").into());
        }
        let run_agent = || match &self {
            Self::Authority { agent, .. } => {
                agent.run(&node, &api, &interrupt);
                Ok(())
            }
            Self::Node { agent, .. } => agent.run(&node, &api, &placement.host, &interrupt),
        };
        std::thread::scope(|scope| {
            let mut agent = None;
            let result = supervise::run(&node, &interrupt, |_| {
                agent = Some(scope.spawn(run_agent));
                Ok(())
            });
            interrupt.set();
            result.and(agent.map_or(Ok(()), |agent| agent.join().expect("the agent does not panic")))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_listed_label_makes_a_host_ephemeral() {
        let ephemeral_label = vec!["karpenter.sh/capacity-type=spot".to_owned(), "preemptible".to_owned()];
        let placement = Placement { host: String::new(), zone_label: String::new(), ephemeral_label };
        let labels = [
            ("karpenter.sh/capacity-type", "spot"),
            ("karpenter.sh/capacity-type", "on-demand"),
            ("preemptible", ""),
        ];
        let results =
            labels.map(|(label, value)| placement.is_ephemeral(&[(label.into(), value.into())].into()));
        assert_eq!(results, [true, false, true]);
    }
}
