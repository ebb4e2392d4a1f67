//! `velo repo`: manages replicated Git repositories.

pub mod blobs;
mod hook;

use std::fs;
use std::os::fd::AsFd as _;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context;
use serde_json::json;
use velo_api::redact_url;
use velo_api::{RepositoryAction, RepositoryActionReply, RepositoryCopyView, RepositoryPut, RepositoryView};
use velo_git::{
    Acknowledgement, Git, HookNode, ObjectIndex, ObjectLocation, Oid, RepositoryName, Watcher, install_hook,
    remove_hook,
};

use self::hook::Nodes;
use crate::control::{Control, encode_path};
use crate::exit::Failure;
use crate::node::Node;
use crate::output;

use super::stat::short_node_id;
use crate::remote_helper;

/// Replicate Git repositories to all nodes
///
/// One node, the primary, accepts pushes. The other nodes follow within a moment, and serve clones and
/// fetches. Each replica is an ordinary bare repository.
#[derive(Debug, clap::Subcommand)]
pub enum Repo {
    /// Replicate a bare repository of this node; this node becomes its primary
    Add {
        /// Path of a bare repository, or a URL to mirror
        #[arg(value_name = "PATH|URL")]
        from: String,
        /// Name of the repository in the cluster
        #[arg(long)]
        name: RepositoryName,
        /// Zone that keeps replicas; may be given several times [default: all zones]
        #[arg(long, value_name = "ZONE")]
        zone: Vec<String>,
        /// Copies that a push needs before it succeeds: local (this node), zone (also another node in its
        /// zone) or quorum (nodes in most zones)
        #[arg(long, value_name = "LEVEL", default_value = "local")]
        ack: Acknowledgement,
    },
    /// Set how many copies a push needs before it succeeds
    Ack {
        /// Name of the repository
        #[arg(value_parser = RepositoryName::from_url_path)]
        name: RepositoryName,
        /// local (the primary), zone (also another node in its zone) or quorum (nodes in most zones)
        level: Acknowledgement,
    },
    /// List all repositories
    Ls,
    /// Show which nodes have a repository, and whether they are up to date
    Status {
        /// Name of the repository
        #[arg(value_parser = RepositoryName::from_url_path)]
        name: RepositoryName,
    },
    /// Stop replication: the repository stays on its primary, and the replicas are deleted
    Remove {
        /// Name of the repository
        #[arg(value_parser = RepositoryName::from_url_path)]
        name: RepositoryName,
    },
    /// Keep an index of all objects on this node, which makes `cat` and Git faster
    Index {
        /// Name of the repository
        #[arg(value_parser = RepositoryName::from_url_path)]
        name: RepositoryName,
    },
    /// Print an object of a repository on this node
    Cat {
        /// Id of the object
        oid: Oid,
        /// Search only this repository
        #[arg(long, value_name = "NAME")]
        repo: Option<RepositoryName>,
        /// Print the type, size and location of the object instead
        #[arg(long)]
        stat: bool,
    },
    /// Compare the refs on this node with the log, and check every object
    Verify {
        /// Name of the repository
        #[arg(value_parser = RepositoryName::from_url_path)]
        name: RepositoryName,
    },
    /// Make this node the primary, which accepts pushes
    Promote {
        /// Name of the repository
        #[arg(value_parser = RepositoryName::from_url_path)]
        name: RepositoryName,
        /// Promote this node even if the current primary does not answer. Pushes that only the old primary
        /// has will be kept under refs/velo/conflict/
        #[arg(long)]
        force: bool,
    },
    /// Serve `velo://NAME` as Git's remote helper `git-remote-velo`
    #[command(hide = true)]
    RemoteHelper { remote: String, url: String },
    /// Run the `proc-receive` hook of a repository
    #[command(hide = true)]
    Receive {
        repository: PathBuf,
        /// The folder with the hooks of the repository's owner
        #[arg(long)]
        hooks: PathBuf,
    },
    /// Run the `reference-transaction` hook of a repository
    #[command(hide = true)]
    Report {
        repository: PathBuf,
        phase: String,
        #[arg(long)]
        process: u32,
    },
    /// Run the hook that version 0.1.0 installed
    #[command(hide = true)]
    Hook {
        name: RepositoryName,
        phase: String,
        #[arg(long)]
        process: u32,
    },
}

fn api_path(name: &RepositoryName) -> String {
    format!("/v1/repositories/{}", encode_path(name.as_str()))
}

impl Repo {
    pub fn run(self, node: &Node) -> anyhow::Result<()> {
        match self {
            // Hooks need a node only if there is a change to report.
            Self::Receive { repository, hooks } => {
                hook::receive(hook::nodes_of(&repository, node.output)?, &repository, &hooks)
            }
            Self::Report { repository, phase, process } => {
                hook::report(hook::nodes_of(&repository, node.output)?, &repository, &phase, process)
            }
            Self::Hook { name, phase, process } => {
                let path = repository(node, &name);
                let watcher = Watcher { name, data_dir: node.data_dir().to_owned() };
                hook::report(Nodes::new(vec![watcher], node.output), &path, &phase, process)
            }
            Self::Add { from, name, zone, ack } => {
                let put = RepositoryPut { zones: zone, acknowledgement: ack };
                add(node, &node.control()?, &from, &name, &put)
            }
            Self::Ack { name, level } => {
                let _: RepositoryActionReply =
                    node.control()?.post_long(&api_path(&name), &RepositoryAction::Acknowledge { level })?;
                node.output.result(&json!({ "ok": true }), || {
                    format!("A push to `{name}` succeeds when {} it.", ack_phrase(level))
                })
            }
            Self::Ls => {
                let views: Vec<RepositoryView> = node.control()?.get("/v1/repositories", &[])?;
                node.output
                    .result(&json!({ "ok": true, "repositories": views }), || format_repositories(&views))
            }
            Self::Status { name } => {
                let view: RepositoryView = node.control()?.get(&api_path(&name), &[])?;
                node.output.result(&json!({ "ok": true, "repository": view }), || format_status(&view))
            }
            Self::Remove { name } => {
                let link = repository(node, &name);
                let link_target = fs::canonicalize(&link).ok().filter(|_| link.is_symlink());
                let view: RepositoryView = node.control()?.delete(&api_path(&name))?;
                if let Some(path) = &link_target {
                    // The user may have write access to the repository that the daemon lacks.
                    let _ = remove_hook(&Git::new(path), node.data_dir(), &name);
                    let _ = fs::remove_file(&link);
                }
                node.output.result(&json!({ "ok": true, "removed": view }), || match link_target {
                    Some(path) => {
                        format!("`{name}` is no longer replicated. It stays at {}.", path.display())
                    }
                    None => format!("`{name}` is no longer replicated. It stays on {}.", primary_name(&view)),
                })
            }
            Self::Verify { name } => {
                let reply: RepositoryActionReply =
                    node.control()?.post_long(&api_path(&name), &RepositoryAction::Verify {})?;
                // The user may have write access to the repository that the daemon lacks.
                let _ = install_hook(&Git::new(repository(node, &name)), &hook_node(node)?, &name);
                if !reply.problems.is_empty() {
                    return Err(Failure::integrity(format!(
                        "`{name}` is damaged here: {}",
                        reply.problems.join("; ")
                    )));
                }
                node.output.result(&json!({ "ok": true }), || {
                    format!("`{name}` is complete: its refs match the log, and all objects are there.")
                })
            }
            Self::Index { name } => {
                let reply: RepositoryActionReply =
                    node.control()?.post_long(&api_path(&name), &RepositoryAction::Index {})?;
                node.output.result(&json!({ "ok": true, "objects": reply.objects }), || {
                    format!(
                        "Indexed {} of `{name}`. New ones will be indexed, too.",
                        output::count(reply.objects, "packed object")
                    )
                })
            }
            Self::Cat { oid, repo, stat } => cat(node, &node.control()?, &oid, repo.as_ref(), stat),
            Self::Promote { name, force } => {
                let _: RepositoryActionReply =
                    node.control()?.post_long(&api_path(&name), &RepositoryAction::Promote { force })?;
                node.output
                    .result(&json!({ "ok": true }), || format!("This node is now the primary of `{name}`."))
            }
            Self::RemoteHelper { url, .. } => {
                let name = remote_helper::parse_name(&url)?;
                let view: RepositoryView = node.control()?.get(&api_path(&name), &[])?;
                remote_helper::serve(&repository(node, &name), &view)
            }
        }
    }
}

/// Returns the executable and data directory that hooks use to call this node.
fn hook_node(node: &Node) -> anyhow::Result<HookNode> {
    let file = std::env::current_exe().context("cannot find the velo executable")?;
    // Prefer the path in `argv[0]`: it may be a link to the current version, which stays valid after an
    // upgrade.
    let argv0 = PathBuf::from(std::env::args_os().next().unwrap_or_default());
    let path = std::env::var_os("PATH").unwrap_or_default();
    let folders = std::env::split_paths(&path).filter(|_| argv0.components().count() == 1);
    let candidates = folders.map(|folder| folder.join(&argv0)).chain([argv0.clone()]);
    let mut candidates = candidates.filter_map(|candidate| std::path::absolute(candidate).ok());
    let stable_path =
        candidates.find(|candidate| fs::canonicalize(candidate).is_ok_and(|target| target == file));
    Ok(HookNode { program: stable_path.unwrap_or(file), data_dir: std::path::absolute(node.data_dir())? })
}

/// Returns the path of a repository in the data directory.
fn repository(node: &Node, name: &RepositoryName) -> PathBuf {
    node.paths().repositories_dir().join(format!("{name}.git"))
}

fn add(
    node: &Node,
    control: &Control,
    from: &str,
    name: &RepositoryName,
    put: &RepositoryPut,
) -> anyhow::Result<()> {
    let link = repository(node, name);
    let parent = link.parent().unwrap_or(&link);
    fs::create_dir_all(parent).with_context(|| format!("cannot create {}", parent.display()))?;
    if link.symlink_metadata().is_ok() {
        let existing: Result<RepositoryView, _> = control.get(&api_path(name), &[]);
        if existing.is_ok() || !link.is_symlink() {
            return Err(Failure::usage(format!("this node already has a repository `{name}`")));
        }
        fs::remove_file(&link).with_context(|| format!("cannot replace {}", link.display()))?;
    }
    let mirrored = !Path::new(from).exists() && from.contains(':');
    if mirrored {
        mirror(node, from, &link)?;
    } else {
        let path = fs::canonicalize(from).with_context(|| format!("no repository at {from}"))?;
        if path.join(".git").exists() && !path.join("HEAD").exists() {
            anyhow::bail!(
                "{from} has a working tree, and only bare repositories are replicated: `git clone --mirror` makes one"
            );
        }
        let error_context = || {
            format!(
                "cannot create {}: only the owner of the node and root may add repositories",
                link.display()
            )
        };
        std::os::unix::fs::symlink(&path, &link).with_context(error_context)?;
    }
    let path = fs::canonicalize(&link)?;
    let git = Git::new(&path);
    // Roll back if the path is not a repository or the hooks cannot be installed.
    let undo = || _ = if mirrored { fs::remove_dir_all(&link) } else { fs::remove_file(&link) };
    let added: anyhow::Result<RepositoryView> = control.put_long(&api_path(name), put);
    let view = added.inspect_err(|_| undo())?;
    if let Err(error) = install_hook(&git, &hook_node(node)?, name) {
        // This call created the replication log, so it is safe to delete.
        let _ = control.delete::<RepositoryView>(&api_path(name));
        undo();
        return Err(error.into());
    }
    node.output.result(&json!({ "ok": true, "repository": view }), || {
        format!("`{name}` is replicated. Push to {}, and clone from any node. `velo repo status {name}` shows the replicas.", path.display())
    })
}

fn cat(
    node: &Node,
    control: &Control,
    oid: &Oid,
    name_filter: Option<&RepositoryName>,
    stat: bool,
) -> anyhow::Result<()> {
    let views: Vec<RepositoryView> = control.get("/v1/repositories", &[])?;
    let is_selected = |view: &&RepositoryView| name_filter.is_none_or(|name| name.as_str() == view.name);
    for view in views.iter().filter(is_selected) {
        let Some(path) = &view.path else { continue };
        let git = Git::new(path);
        let Some((kind, size_bytes)) = ObjectIndex::new(&git).object_info(oid)? else { continue };
        if !stat && !node.output.json {
            return Ok(ObjectIndex::new(&git)
                .write_object(oid, &fs::File::from(std::io::stdout().as_fd().try_clone_to_owned()?))?);
        }
        let (file, offset_bytes) = match ObjectIndex::new(&git).locate(oid)? {
            Some(ObjectLocation::Packed { pack, offset_bytes }) => {
                (format!("objects/pack/{pack}"), Some(offset_bytes))
            }
            Some(ObjectLocation::Loose(file)) => (file.to_string_lossy().into_owned(), None),
            None => (String::new(), None),
        };
        let result = json!({
            "ok": true, "id": oid.to_string(), "repository": view.name, "kind": kind, "size_bytes": size_bytes,
            "file": file, "offset_bytes": offset_bytes,
        });
        return node.output.result(&result, || {
            let location = match offset_bytes {
                Some(offset_bytes) => format!("in {file} at {offset_bytes}"),
                None if file.is_empty() => {
                    format!("in a pack (`velo repo index {}` finds out which)", view.name)
                }
                None => format!("in {file}"),
            };
            format!("{kind}, {size_bytes} bytes, of `{}`, {location}", view.name)
        });
    }
    let reason = name_filter.map_or("no repository on this node has it".to_owned(), |name_filter| {
        format!("`{name_filter}` does not have it here")
    });
    Err(Failure::not_found(format!("there is no object {oid}: {reason}")))
}

/// Clones a remote repository with `git clone --mirror`.
fn mirror(node: &Node, url: &str, to: &Path) -> anyhow::Result<()> {
    // Like replicas, the mirror is not world-readable.
    fs::DirBuilder::new()
        .mode(0o750)
        .create(to)
        .with_context(|| format!("cannot create {}", to.display()))?;
    let mut command = Command::new("git");
    command.args(["clone", "--mirror"]);
    if node.output.quiet || node.output.json {
        command.arg("--quiet");
    }
    let status = command.arg("--").arg(url).arg(to).stdout(std::io::stderr()).status();
    let status = status
        .inspect_err(|_| _ = fs::remove_dir(to))
        .context("cannot run git: install the package `git`")?;
    if !status.success() {
        let _ = fs::remove_dir_all(to);
        return Err(Failure::unreachable(format!(
            "cannot mirror {}: see the message of git above",
            redact_url(url)
        )));
    }
    Ok(())
}

/// Returns the phrase that completes "A push succeeds when … it".
fn ack_phrase(level: Acknowledgement) -> &'static str {
    match level {
        Acknowledgement::Local => "the primary has",
        Acknowledgement::Zone => "another node of the primary's zone has",
        Acknowledgement::Quorum => "nodes in most zones have",
    }
}

fn primary_name(view: &RepositoryView) -> &str {
    if view.primary_name.is_empty() { short_node_id(&view.primary) } else { &view.primary_name }
}

fn format_copy_state(copy: &RepositoryCopyView) -> String {
    match &copy.problem {
        Some(problem) => problem.clone(),
        None if copy.behind_ms > 0 => format!(
            "{} behind, for {}",
            output::count(copy.behind_updates.max(1), "update"),
            output::seconds(copy.behind_ms as f64 / 1000.0)
        ),
        None => "current".to_owned(),
    }
}

fn format_repositories(views: &[RepositoryView]) -> String {
    if views.is_empty() {
        return "There are no repositories yet: `velo repo add PATH --name NAME` replicates one.".into();
    }
    let row = |view: &RepositoryView| {
        let local_state = view.copies.first().map_or("not here".to_owned(), format_copy_state);
        vec![
            view.name.clone(),
            primary_name(view).to_owned(),
            local_state,
            view.path.clone().unwrap_or_default(),
        ]
    };
    let rows: Vec<Vec<String>> = views.iter().map(row).collect();
    output::table(&["name", "primary", "here", "path"], &[], &rows)
}

fn format_status(view: &RepositoryView) -> String {
    let row = |copy: &RepositoryCopyView| {
        let name = if copy.name.is_empty() { short_node_id(&copy.node) } else { &copy.name };
        let role = if copy.primary { "primary" } else { "replica" };
        vec![
            name.to_owned(),
            copy.zone.clone(),
            role.to_owned(),
            copy.sequence.to_string(),
            format_copy_state(copy),
        ]
    };
    let rows: Vec<Vec<String>> = view.copies.iter().map(row).collect();
    let mut text = output::table(&["node", "zone", "role", "update", "state"], &[3], &rows);
    if !view.copies.iter().any(|copy| copy.primary) {
        text.push_str(&format!(
            "The primary, {}, is down or reports no copy, so pushes may fail.\nIf it is lost, run `velo repo promote --force {}` on a replica. Pushes that only the old primary has then become conflicts.\n",
            primary_name(view),
            view.name
        ));
    }
    if let Some(path) = &view.path {
        text.push_str(&format!("Path on this node: {path}\n"));
    }
    if let Some(level) = view.acknowledgement {
        text.push_str(&format!("A push succeeds when {} it.\n", ack_phrase(level)));
    }
    for conflict in &view.conflicts {
        text.push_str(&format!("Two primaries accepted pushes while they could not reach each other. The losing ones are kept as {conflict}.\n"));
    }
    text
}
