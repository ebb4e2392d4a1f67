//! `velo login` and `velo logout`: the stored server and token of a host without a node.

use std::path::PathBuf;

use anyhow::Context as _;
use serde_json::json;
use velo_api::{Server, routes};
use velo_context::control::Control;
use velo_context::exit::Failure;
use velo_context::node::Node;
use velo_context::{login, output};

use super::token::describe;

/// Store an access token, so that commands use a node on another host
///
/// The token is read from the terminal or from standard input. put, get, ls, stat, where, ref, warm, replicate, status,
/// peers, du, rm, purge, prefix, token and dashboard then use that server. A CI job can set VELO_SERVER and
/// VELO_ACCESS_TOKEN or VELO_ACCESS_TOKEN_FILE instead.
#[derive(Debug, clap::Args)]
pub struct Login {
    /// The API of a node, such as `https://velo.example:7441`
    #[arg(value_name = "URL")]
    address: String,
    /// PEM file with the certificate of a private CA, or of the node itself
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
}

/// Delete the stored access token. It stays valid until it expires or is revoked
#[derive(Debug, clap::Args)]
pub struct Logout {}

impl Login {
    pub fn run(self, node: &Node) -> anyhow::Result<()> {
        let url = login::parse_url(&self.address)?;
        let ca_file = self.ca_file.or(login::variable("VELO_CA_FILE").map(PathBuf::from));
        let ca_file = ca_file.map(std::path::absolute).transpose()?;
        let server = Server {
            url,
            ca_file,
            token_file: None,
            token: login::parse_token(&crate::prompt::access_token()?)?,
        };
        let token = Control::remote(&server)?.send(routes::GetOwnToken::request())?;
        let token = token.ok_or_else(|| {
            Failure::usage("this is not an access token: create one with `velo token create`")
        })?;
        let path = login::store(&server)?;
        let url = &server.url;
        if node.paths().run_dir().exists() {
            node.output.note(format!("This host has its own node, so commands use the login only with --server {url} or VELO_SERVER."));
        }
        node.output.result(&json!({ "ok": true, "server": url, "token": token, "file": path }), || {
            let rights = describe(&token);
            let expiry = output::date(token.expires_ms);
            format!("Logged in to {url} as `{}` until {expiry} UTC, with the rights: {rights}", token.label)
        })
    }
}

impl Logout {
    pub fn run(self, node: &Node) -> anyhow::Result<()> {
        let path = login::path().filter(|path| path.exists());
        if let Some(path) = &path {
            std::fs::remove_file(path).with_context(|| format!("cannot delete {}", path.display()))?;
        }
        let text = if path.is_some() { "Logged out." } else { "There is no login." };
        node.output.result(&json!({ "ok": true, "removed": path.is_some() }), || text.to_owned())
    }
}
