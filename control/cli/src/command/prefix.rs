//! `velo prefix`: quotas and immutable names.

use serde_json::json;
use velo_api::{PrefixPut, PrefixView, Scope, routes};
use velo_config::{Bytes, QuantityError};
use velo_context::node::Node;
use velo_context::output;

use super::du::{Success, format_quota};

/// Give a prefix of names a quota, or make its names immutable
#[derive(Debug, clap::Subcommand)]
pub enum Prefix {
    /// Change the limits of a prefix
    ///
    /// `team-a` covers team-a/model and team-a:v1, but not team-ab. The limits of all prefixes of a name apply.
    Set {
        /// The start of names
        prefix: Scope,
        #[command(flatten)]
        limits: Limits,
    },
    /// List the prefixes that have limits. `velo du --cluster PREFIX` shows the usage
    Ls,
}

#[derive(Debug, clap::Args)]
#[group(required = true)]
pub struct Limits {
    /// Maximum size of the pinned files, such as 2TB, or `none`. A file counts once, however many copies it has
    #[arg(long, value_name = "SIZE", value_parser = parse_quota)]
    quota: Option<Bytes>,
    /// Refuse to change or remove a name once it exists
    #[arg(long)]
    immutable: bool,
    /// End --immutable
    #[arg(long, conflicts_with = "immutable")]
    mutable: bool,
}

fn parse_quota(text: &str) -> Result<Bytes, QuantityError> {
    if text.eq_ignore_ascii_case("none") { Ok(Bytes(0)) } else { text.parse() }
}

fn format_limits(prefixes: &[PrefixView]) -> String {
    if prefixes.is_empty() {
        return "No prefix has limits: `velo prefix set` sets them.".to_owned();
    }
    let row = |view: &PrefixView| {
        vec![
            view.prefix.clone(),
            format_quota(view),
            if view.immutable { "immutable" } else { "mutable" }.to_owned(),
        ]
    };
    output::table(&["prefix", "quota", "names"], &[1], &Vec::from_iter(prefixes.iter().map(row)))
}

impl Prefix {
    pub fn run(self, node: &Node) -> anyhow::Result<()> {
        let control = node.control()?;
        match self {
            Self::Set { prefix, limits: Limits { quota, immutable, mutable } } => {
                let put = PrefixPut {
                    quota_bytes: quota.map(|quota| quota.0),
                    immutable: (immutable || mutable).then_some(immutable),
                };
                let view = control.send(routes::SetPrefix::request(prefix, &put))?;
                node.output.result(&Success::of(&view), || format_limits(std::slice::from_ref(&view)))
            }
            Self::Ls => {
                let prefixes = control.send(routes::ListPrefixes::request())?;
                node.output.result(&json!({ "ok": true, "prefixes": prefixes }), || format_limits(&prefixes))
            }
        }
    }
}
