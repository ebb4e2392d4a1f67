//! `velo dashboard`: the address of this node's live page.

use serde_json::json;
use velo_api::client::Client;
use velo_client::node::Node;

/// Print the address of the live page for the cluster and this node, including the access token
#[derive(Debug, clap::Args)]
pub struct Dashboard {}

impl Dashboard {
    pub fn run(self, node: &Node) -> anyhow::Result<()> {
        let client = Client::find(&node.paths())?;
        let (address, url) = (client.address(), client.dashboard_url());
        let port = address.port();
        node.output.note(format!(
            "The address gives full access to this node. From another machine, first run:\n  ssh -L {port}:{address} {}",
            rustix::system::uname().nodename().to_string_lossy()
        ));
        node.output.result(&json!({ "ok": true, "url": url }), || url.clone())
    }
}
