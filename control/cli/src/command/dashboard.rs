//! `velo dashboard`: the address of a node's live page.

use std::io::IsTerminal as _;
use std::time::Duration;

use serde_json::json;
use velo_api::{Grant, Right, routes};
use velo_context::node::Node;

use super::token;

/// The lifetime of a link that only observes.
const LIFETIME: Duration = Duration::from_hours(24);

/// Print the address of the live page for the cluster and this node, including an access token
#[derive(Debug, clap::Args)]
pub struct Dashboard {
    /// Create a token that only observes, and lasts a day. This is the default on a terminal of the node
    #[arg(long)]
    observe: bool,
}

impl Dashboard {
    pub fn run(self, node: &Node) -> anyhow::Result<()> {
        let control = node.control()?;
        // Scripts of earlier releases take a token with all rights from the address.
        let is_for_person = std::io::stdout().is_terminal() && !node.output.json && node.remote.is_none();
        let own = node
            .remote
            .as_ref()
            .map(|server| server.send(routes::GetOwnToken::request()))
            .transpose()?
            .flatten();
        let mut grants = own.map(|own| own.grants).unwrap_or_default();
        grants.retain(|grant| grant.right == Right::Administer);
        grants.iter_mut().for_each(|grant| grant.right = Right::Observe);
        if grants.is_empty() {
            grants.push(Grant { right: Right::Observe, on: "*".parse()? });
        }
        let created = (self.observe || is_for_person)
            .then(|| token::create(&control, "dashboard".into(), grants, LIFETIME));
        let created = created.transpose()?;
        let mut url = control.client().dashboard_url(created.as_ref().map(|created| created.token.as_str()));
        node.output.note(match (&created, &node.remote) {
            (Some(_), _) => "The address works for a day. It shows names, but can neither read content nor change anything.",
            (None, Some(_)) => "The address contains your own token: do not share it.",
            (None, None) => "The address gives full access to this node: --observe makes one that can be shared.",
        });
        if let Some(address) = control.client().address() {
            let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
            let http = &node.config.http;
            if let Ok(pod) = std::env::var("EVENT_POD_NAME") {
                node.output.note(format!(
                    "From your machine, first run this in Velo's namespace:\n  kubectl port-forward {pod} {}",
                    address.port()
                ));
            } else if created.is_some()
                && !address.ip().is_loopback()
                && !http.certificate.as_os_str().is_empty()
            {
                let public = format!("https://{}:{}", http.names.first().unwrap_or(&host), address.port());
                url = url.replacen(&format!("http://{address}"), &public, 1);
            } else {
                node.output.note(format!(
                    "From another machine, first run:\n  ssh -L {}:{address} {host}",
                    address.port()
                ));
            }
        }
        node.output.result(&json!({ "ok": true, "url": url }), || url.clone())
    }
}
