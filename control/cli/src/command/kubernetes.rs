//! `velo kubernetes`: runs a node and its agent in a pod of the Helm chart.

use velo_client::interrupt::Interrupt;
use velo_client::node::Node;
use velo_kubernetes::api::Api;
use velo_kubernetes::authority::Authority;
use velo_kubernetes::host::Host;

use crate::supervise;

/// The longest `node.name`. Kubernetes allows longer names.
const MAX_NAME_CHARS: usize = 64;

/// Run this node in a pod, as the Helm chart does
#[derive(Debug, clap::Subcommand)]
pub enum Kubernetes {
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
}

impl Placement {
    /// Returns the zone of the host. While the API server is down, that is the zone of the last start.
    fn zone(&self, node: &Node, api: &Api) -> anyhow::Result<String> {
        let saved = node.data_dir().join("kubernetes-zone");
        match api.host(&self.host) {
            Ok(mut host) => {
                let zone = host.labels.remove(&self.zone_label).unwrap_or_default();
                // The node must start on a full disk too.
                let _ = std::fs::write(saved, &zone);
                Ok(zone)
            }
            Err(error) => std::fs::read_to_string(saved).map_err(|_| error),
        }
    }
}

impl Kubernetes {
    pub fn run(self, node: &Node) -> anyhow::Result<()> {
        let api = Api::in_cluster()?;
        velo_config::logging::start("velo-kubernetes", &node.config.log).map_err(anyhow::Error::msg)?;
        node.paths().check_format()?;
        let (mut node, interrupt) = (node.clone(), Interrupt::catch()?);
        let placement = match &self {
            Self::Authority { placement, agent } => {
                agent.prepare(&node, &api, &interrupt);
                placement
            }
            Self::Node { placement, agent } => {
                node.flags.push(format!("--set=node.name={:.MAX_NAME_CHARS$}", placement.host).into());
                agent.prepare(&node, &api, &interrupt);
                placement
            }
        };
        interrupt.check()?;
        let zone = placement.zone(&node, &api)?;
        if !zone.is_empty() {
            node.flags.push(format!("--set=node.zone={zone}").into());
        }
        let run_agent = || match &self {
            Self::Authority { agent, .. } => {
                agent.run(&node, &api, &interrupt);
                Ok(())
            }
            Self::Node { agent, .. } => {
                agent.run(&node, &api, &placement.host, &interrupt).inspect_err(|_| interrupt.set())
            }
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
