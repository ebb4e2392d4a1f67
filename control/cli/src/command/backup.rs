//! `velo backup`: keeps names and their versions in the origin, and restores them.

mod maintain;
mod restore;
mod status;

use std::time::Duration;

use serde_json::json;
use velo_api::{BackupPolicyPut, routes};
use velo_context::node::Node;
use velo_peers::refs::REPOSITORIES;

pub(super) use self::maintain::format_removal;
pub(super) use self::status::{wait_for_name, warn_of_lost_pushes};

/// Keep names and their versions in the origin, and restore them into a new cluster
///
/// The origin is the bucket or folder of the key origin.url. A prefix such as `models/` covers all its names, including
/// future ones, and `*` covers everything. The name of a Git repository is `repositories/NAME`.
#[derive(Debug, clap::Subcommand)]
pub enum Backup {
    /// Back up each version of a name or prefix, in the background
    Add {
        /// A name, or a prefix of names
        #[arg(value_name = "NAME|PREFIX")]
        names: String,
        /// Let puts and S3 uploads succeed only when the origin has them
        #[arg(long)]
        ack: bool,
    },
    /// Remove a backup policy; the saved versions stay
    Rm {
        /// The name or prefix of the policy
        #[arg(value_name = "NAME|PREFIX")]
        names: String,
    },
    /// Show the saved versions, and the names that are behind
    Status {
        /// Show only these names
        #[arg(value_name = "NAME|PREFIX")]
        names: Option<String>,
        /// Show the backup of this other cluster
        #[arg(long, value_name = "CLUSTER")]
        from: Option<String>,
    },
    /// Wait until the origin has the current versions. A single name without a policy is saved once
    Wait {
        /// Wait only for these names
        #[arg(value_name = "NAME|PREFIX")]
        names: Option<String>,
        /// Fail if the backup makes no progress for this time
        #[arg(long, value_name = "TIME", default_value = "2m", value_parser = humantime::parse_duration)]
        timeout: Duration,
    },
    /// List the clusters that have a backup in the origin
    Clusters,
    Restore(restore::Restore),
    Verify(maintain::Verify),
    Prune(maintain::Prune),
    Forget(maintain::Forget),
}

impl Backup {
    pub fn run(self, node: &Node) -> anyhow::Result<()> {
        let control = &node.control()?;
        match self {
            Self::Add { names, ack } => {
                let policy =
                    control.send_long(routes::SetBackupPolicy::request(&names, &BackupPolicyPut { ack }))?;
                if let Ok(view) = status::load(control, Some(&names), None) {
                    if view.names.is_empty() {
                        let hint = if policy.name.ends_with('*') {
                            ""
                        } else {
                            ": a prefix ends with `/`, `:` or `*`"
                        };
                        node.output.warn(format!("no name matches {} yet{hint}", policy.name));
                    }
                    let covers = |wide: &str| {
                        wide.strip_suffix('*').is_some_and(|prefix| policy.name.starts_with(prefix))
                    };
                    let wider =
                        view.policies.iter().filter(|wide| wide.name != policy.name && covers(&wide.name));
                    if let Some(wide) =
                        wider.max_by_key(|wide| wide.name.len()).filter(|wide| wide.ack && !ack)
                    {
                        let wide = &wide.name;
                        node.output.warn(format!(
                            "this replaces the policy of {wide}, so these writes no longer wait: add --ack"
                        ));
                    }
                }
                let covers_repositories = policy.name.starts_with(REPOSITORIES)
                    || policy.name.strip_suffix('*').is_some_and(|prefix| REPOSITORIES.starts_with(prefix));
                if ack && covers_repositories {
                    node.output.warn("--ack does not delay a Git push: run `velo backup wait` after one that must be saved");
                }
                node.output.result(&json!({ "ok": true, "policy": policy }), || {
                    let when = if ack { "before its write succeeds" } else { "in the background" };
                    format!("Each version of {} goes to the origin {when}.\n`velo backup status` shows the progress.", policy.name)
                })
            }
            Self::Rm { names } => {
                let policy = control.send_long(routes::RemoveBackupPolicy::request(&names))?;
                node.output.result(&json!({ "ok": true, "removed": policy }), || {
                    format!("Removed the backup policy of {}. The saved versions stay.", policy.name)
                })
            }
            Self::Status { names, from } => status::show(node, control, names.as_deref(), from.as_deref()),
            Self::Wait { names, timeout } => status::wait(node, control, names.as_deref(), timeout),
            Self::Clusters => status::show_clusters(node, control),
            Self::Restore(command) => command.run(node, control),
            Self::Verify(command) => command.run(node, control),
            Self::Prune(command) => command.run(node, control),
            Self::Forget(command) => command.run(node, control),
        }
    }
}
