//! `velo repo`: manages replicated Git repositories.

mod add;
pub mod blobs;
mod history;
mod hook;
mod lfs_agent;

use std::fs;
use std::os::fd::AsFd as _;
use std::path::PathBuf;

use anyhow::Context;
use serde_json::json;
use velo_api::{RepositoryAction, RepositoryCopyView, RepositoryView, routes};
use velo_context::control::Control;
use velo_context::exit::Failure;
use velo_context::node::Node;
use velo_context::output;
use velo_git::{
    Acknowledgement, Git, HookNode, ObjectIndex, ObjectLocation, Oid, RepositoryName, Watcher, install_hook,
    remove_hook,
};

use self::hook::Nodes;
use super::backup::warn_of_lost_pushes;
use super::stat::short_node_id;
use crate::{prompt, remote_helper};

/// Replicate Git repositories to all nodes
///
/// One node, the primary, accepts pushes. The other nodes follow within a moment, and serve clones and
/// fetches. Each replica is an ordinary bare repository.
#[derive(Debug, clap::Subcommand)]
pub enum Repo {
    /// Replicate a bare repository of this node, or follow one on a forge
    Add(add::Add),
    /// Update a mirror from its forge now
    Fetch {
        /// Name of the mirror
        #[arg(value_parser = RepositoryName::from_url_path)]
        name: RepositoryName,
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
    #[command(alias = "rm")]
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
    /// Compare the refs on this node with the log, check every object, and fetch missing ones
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
        /// Promote this node without the current primary, and without a quorum. Pushes that only the other nodes
        /// have will be kept under refs/velo/conflict/ if these return. On the primary, accept that its hooks differ
        /// from those of the former one
        #[arg(long)]
        force: bool,
    },
    #[command(flatten)]
    History(history::History),
    /// Serve `velo://NAME` as Git's remote helper `git-remote-velo`
    #[command(hide = true)]
    RemoteHelper { remote: String, url: String },
    /// Transfer the Git LFS files of `velo://NAME`
    #[command(hide = true)]
    LfsAgent,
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

impl Repo {
    /// Returns whether this is the command with which a team frees the space of its repository.
    pub fn is_purge(&self) -> bool {
        matches!(self, Self::History(history::History::Purge { .. }))
    }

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
            Self::Add(add) => add.run(node),
            Self::History(command) => command.run(node),
            Self::LfsAgent => lfs_agent::run(&node.control()?),
            Self::Fetch { name } => {
                node.control()?.send_long(routes::RunRepositoryAction::request(
                    name.as_str(),
                    &RepositoryAction::Fetch { force: true },
                ))?;
                node.output
                    .result(&json!({ "ok": true }), || format!("`{name}` is up to date with its forge."))
            }
            Self::Ack { name, level } => {
                node.control()?.send_long(routes::RunRepositoryAction::request(
                    name.as_str(),
                    &RepositoryAction::Acknowledge { level },
                ))?;
                node.output.result(&json!({ "ok": true }), || {
                    format!("A push to `{name}` succeeds when {} it.", ack_phrase(level))
                })
            }
            Self::Ls => {
                let views = node.control()?.send(routes::ListRepositories::request())?;
                let followed = node.control()?.send(routes::ListForges::request()).unwrap_or_default();
                node.output.result(
                    &json!({ "ok": true, "repositories": views, "followed": followed }),
                    || {
                        let prefixes = followed.iter().filter(|view| view.settings.is_prefix());
                        let lines = prefixes.map(|view| {
                            format!("`{}` follows the repositories below {}.\n", view.name, view.settings.url)
                        });
                        lines.collect::<String>() + &format_repositories(&views)
                    },
                )
            }
            Self::Status { name } => {
                let view = node.control()?.send(routes::GetRepository::request(name.as_str()))?;
                node.output.result(&json!({ "ok": true, "repository": view }), || format_status(&view))
            }
            Self::Remove { name } => {
                if let Ok(view) = node.control()?.send(routes::UnfollowForge::request(&name)) {
                    return node.output.result(&json!({ "ok": true, "removed": view }), || {
                        format!("Velo no longer follows {}, and deletes its copies.", view.settings.url)
                    });
                }
                if warn_of_lost_pushes(node, &node.control()?, &name)?
                    && prompt::has_terminal()
                    && !prompt::confirm(&format!("Remove `{name}` anyway?"))?
                {
                    anyhow::bail!("nothing was removed");
                }
                let link = repository(node, &name);
                let link_target = fs::canonicalize(&link).ok().filter(|_| link.is_symlink());
                let view = node.control()?.send(routes::RemoveRepository::request(name.as_str()))?;
                if let Some(path) = &link_target {
                    // The user may have write access to the repository that the daemon lacks.
                    let _ = remove_hook(&Git::new(path), node.data_dir(), &name);
                    let _ = fs::remove_file(&link);
                }
                node.output.result(&json!({ "ok": true, "removed": view }), || match link_target {
                    Some(path) => {
                        format!("`{name}` is no longer replicated. It stays at {}.", path.display())
                    }
                    None if view.follows.is_some() => format!("The mirror `{name}` is deleted."),
                    None => format!("`{name}` is no longer replicated. It stays on {}.", primary_name(&view)),
                })
            }
            Self::Verify { name } => {
                let reply = node.control()?.send_long(routes::RunRepositoryAction::request(
                    name.as_str(),
                    &RepositoryAction::Verify {},
                ))?;
                // The user may have write access to the repository that the daemon lacks.
                let _ = install_hook(&Git::new(repository(node, &name)), &hook_node(node)?, &name);
                reply.warnings.iter().for_each(|warning| node.output.warn(warning));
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
                let reply = node.control()?.send_long(routes::RunRepositoryAction::request(
                    name.as_str(),
                    &RepositoryAction::Index {},
                ))?;
                node.output.result(&json!({ "ok": true, "objects": reply.objects }), || {
                    format!(
                        "Indexed {} of `{name}`. New ones will be indexed, too.",
                        output::count(reply.objects, "packed object")
                    )
                })
            }
            Self::Cat { oid, repo, stat } => cat(node, &node.control()?, &oid, repo.as_ref(), stat),
            Self::Promote { name, force } => {
                let reply = node.control()?.send_long(routes::RunRepositoryAction::request(
                    name.as_str(),
                    &RepositoryAction::Promote { force },
                ))?;
                reply.warnings.iter().for_each(|warning| node.output.warn(warning));
                node.output.result(&json!({ "ok": true, "warnings": reply.warnings }), || {
                    format!("This node is now the primary of `{name}`.")
                })
            }
            Self::RemoteHelper { remote, url } => {
                remote_helper::serve(node, &hook_node(node)?, &remote, &url)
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

fn cat(
    node: &Node,
    control: &Control,
    oid: &Oid,
    name_filter: Option<&RepositoryName>,
    stat: bool,
) -> anyhow::Result<()> {
    let views = control.send(routes::ListRepositories::request())?;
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
        None if copy.behind_ms > 0 || copy.behind_updates > 0 => format!(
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
    if !view.copies.iter().any(|copy| copy.primary) && view.follows.is_none() {
        text.push_str(&format!(
            "The primary, {}, is down or reports no copy, so pushes may fail.\nIf it is lost, run `velo repo promote {}` on a replica. It says if pushes may be lost, and then needs --force.\n",
            primary_name(view),
            view.name
        ));
    }
    if let Some(path) = &view.path {
        text.push_str(&format!("Path on this node: {path}\n"));
    }
    if let Some(url) = &view.follows {
        text.push_str(&format!("It follows {url}.\n"));
    } else if let Some(level) = view.acknowledgement {
        text.push_str(&format!("A push succeeds when {} it.\n", ack_phrase(level)));
    }
    let recorded = view
        .copies
        .iter()
        .filter(|copy| copy.counts)
        .map(|copy| if copy.name.is_empty() { short_node_id(&copy.node) } else { &copy.name });
    if let names @ [_, ..] = &Vec::from_iter(recorded)[..] {
        text.push_str(&format!("These copies count for the quorum: {}.\n", names.join(", ")));
    }
    for copy in &view.copies {
        if let Some(hooks @ [_, ..]) = copy.differing_hooks.as_deref() {
            let name = if copy.name.is_empty() { short_node_id(&copy.node) } else { &copy.name };
            text.push_str(&format!("These hooks differ on {name}: {}.\n", hooks.join(", ")));
        }
    }
    for conflict in &view.conflicts {
        text.push_str(&format!("A change that the current primary has not got is kept as {conflict}.\n"));
    }
    text
}
