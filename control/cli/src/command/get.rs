//! `velo get`: fetches content, and writes the files that differ to DEST.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::builder::{PossibleValuesParser, TypedValueParser};
use serde::Serialize;
use velo_api::{SkippedFile, routes};
use velo_context::exit::{self, Failure};
use velo_context::interrupt::Interrupt;
use velo_context::job::{self, Limits};
use velo_context::node::Node;
use velo_context::output;
use velo_context::progress::Progress;
use velo_copy::get::remote::{Download, RemoteGet};
use velo_copy::get::{self, Explain, Keep, Traffic, hub_cache, import, naming};
use velo_copy::imported;
use velo_copy::vm;
use velo_object::{ObjectId, ObjectKind};
use velo_socket::Priority;

use crate::patterns::Patterns;

/// Get content by id, name or URL and write it to DEST
///
/// The cluster reads a URL once. Nodes that want it together each read a part.
///
///   velo get s3://BUCKET/PREFIX DEST
///       Gets one file, or all files under a prefix. Credentials come from the
///       daemon's environment or AWS profile, as for `aws s3 cp`. The key
///       origin.endpoint selects another S3 service.
///   velo get file:///FOLDER/PATH DEST
///       Gets a file or a directory from a shared file system, such as NFS.
///       The key origin.shared_folders names the folders that nodes may read.
///   velo get https://HOST/PATH DEST
///       Gets one file.
///   velo get hf://ORG/MODEL@REVISION DEST
///       Gets a Hugging Face model or dataset (hf://datasets/…), or a file or
///       folder in it. Velo uses HF_ENDPOINT, and HF_TOKEN or the token of `hf auth login`.
///   velo get oci://REGISTRY/REPOSITORY:TAG DEST
///       Gets the file system of a container image, or the files of an
///       artifact. Velo uses the login of `docker login` or `podman login`.
///   velo get repo://NAME@REVISION DEST
///       Gets the files of a commit of a Git repository (`velo repo`), with
///       Git LFS files resolved.
///
/// Destinations:
///
///   velo get TREE DIR
///       Writes the files of the tree into DIR, like `aws s3 cp --recursive`.
///       Velo creates DIR if necessary. It keeps identical files, and replaces the
///       others together at the end. Files that are not part of the tree stay,
///       unless --delete is given.
///   velo get FILE DEST
///       Writes the file to the path DEST, like `curl -o DEST`.
///   velo get FILE DIR/
///       Writes the file into DIR under its own name, like `cp` and `aws s3 cp`.
///       The slash is optional if DIR exists. A file requested by id has no name,
///       so give DIR/NAME.
///   velo get hf://ORG/MODEL --hf-cache
///       Writes the model into the cache of the Hugging Face library. Programs
///       find it there without a download.
///
/// Large files are stored only once. The node serves them to other nodes from DEST
/// until they are changed or deleted.
///
/// A file appears under its name only when it is complete. After Ctrl-C, the same
/// command resumes. Several commands can write to one DEST at the same time. Those
/// for the same content take turns, so that it is written once. No file gets wider
/// read permissions than its source. A replaced file keeps its owner and
/// permissions.
#[derive(Debug, Clone, clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Get {
    /// Content: an id or its first 8 or more digits, a name, or a URL
    #[arg(value_name = "ID|NAME|URL")]
    what: String,
    /// Destination: a path, a directory (add a trailing slash if it does not exist yet), or - for standard
    /// output
    #[arg(required_unless_present = "hf_cache")]
    dest: Option<PathBuf>,
    /// Write a Hugging Face repository (hf://) into the cache of its Python library (HF_HUB_CACHE or
    /// HF_HOME). Large files are stored only once
    #[arg(long, conflicts_with_all = ["dest", "link", "no_keep", "in_place"])]
    hf_cache: bool,
    /// Create read-only hard links to the store instead of copies, for large files that are not executable
    #[arg(long, conflicts_with = "no_keep")]
    link: bool,
    /// Write directly to DEST and keep nothing in the store
    #[arg(long)]
    no_keep: bool,
    /// Also move large files that are already cached in the store to DEST, so that they are stored only once.
    /// The last copy of a name stays in the store
    #[arg(long, conflicts_with_all = ["link", "no_keep"])]
    in_place: bool,
    /// Keep a copy in the store, so that the node still has the content after DEST is changed or deleted
    #[arg(long, conflicts_with_all = ["no_keep", "in_place", "hf_cache"])]
    keep_copy: bool,
    /// Get only this file or subdirectory of a directory. DEST takes its place
    #[arg(long, value_name = "PATH", conflicts_with = "hf_cache")]
    path: Option<String>,
    #[command(flatten)]
    patterns: Patterns,
    /// Delete the files in DEST that are not part of the directory. Files that the patterns skip are kept
    #[arg(long, conflicts_with = "hf_cache")]
    delete: bool,
    /// List the files that would be written or deleted, and leave DEST as it is. A URL is still read into the
    /// node's cache
    #[arg(long, conflicts_with = "hf_cache")]
    dry_run: bool,
    /// Hash every file in DEST, even if its timestamps show no change
    #[arg(long, conflicts_with = "hf_cache")]
    checksum: bool,
    /// Skip the check for free space, for example for sparse content. If both versions do not fit, files are
    /// replaced one at a time. The last copy of a name is replaced even if the store cannot save it
    #[arg(long)]
    force: bool,
    /// Priority among the transfers to this node
    #[arg(long, value_name = "PRIORITY", default_value = "normal", value_parser = priority())]
    priority: Priority,
    /// Time to wait for a node that has the missing content, such as 10min
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    wait: Option<Duration>,
    /// Show the time spent on lookup, waiting for peers, network transfer, verification and disk
    #[arg(long)]
    explain: bool,
    /// With --server, write only these bytes of a file, at their offsets in DEST
    #[arg(long, hide = true, value_name = "START-END", value_delimiter = ',', value_parser = byte_range)]
    ranges: Vec<Range<u64>>,
}

fn byte_range(text: &str) -> Result<Range<u64>, &'static str> {
    let range = text.split_once('-').and_then(|(start, end)| Some(start.parse().ok()?..end.parse().ok()?));
    range.ok_or("a range is two offsets, such as 0-4096")
}

/// Returns the directory that a full id without a kind has turned out to be. It counts as a blob while no source responds.
pub(super) fn corrected_id(node: &Node, typed: &str, fetched: &str) -> Option<ObjectId> {
    let is_guessed = fetched.strip_prefix("blob:")?.eq_ignore_ascii_case(typed);
    is_guessed.then(|| node.resolve(typed).ok())?.filter(|id| id.kind == ObjectKind::Tree)
}

fn confirm_kind(node: &Node, typed: &str, done: &get::Summary, dest: &Path) -> anyhow::Result<()> {
    if let Some(id) = corrected_id(node, typed, &done.id) {
        anyhow::bail!("{} has only the file table of a directory: remove it, and get `{id}`", dest.display());
    }
    Ok(())
}

/// Resolves content of which only some files are needed. They may be readable although other uploads of the name are lost.
fn resolve_part(node: &Node, what: &str, filter: &velo_api::PathFilter) -> anyhow::Result<ObjectId> {
    node.resolve(what).or_else(|error| {
        let request = velo_api::PartOfName { name: what.to_owned(), filter: filter.clone() };
        let part =
            node.control().and_then(|control| control.send_long(routes::ResolvePart::request(&request)));
        let Ok(part) = part else { return Err(error) };
        node.output.warn(format!("{error:#}. The requested files are not affected"));
        Ok(part.id.parse()?)
    })
}

/// Reads `interactive`, `normal` or `background`.
fn priority() -> impl TypedValueParser<Value = Priority> {
    let names = Priority::ALL.iter().rev().map(|priority| priority.name());
    PossibleValuesParser::new(names)
        .map(|name| Priority::ALL.into_iter().find(|priority| priority.name() == name).unwrap_or_default())
}

impl Get {
    pub fn run(self, node: &Node) -> anyhow::Result<()> {
        let has_files = self.dest.as_deref().is_some_and(|dest| !get::special::is_special(dest));
        let receives_at_dest = has_files && !self.dry_run && self.keep(node) != Keep::InStore;
        // Bytes that went into a pipe cannot be taken back.
        let is_repeatable = has_files || self.hf_cache;
        let attempt = |node: &Node| {
            let explain = self.explain.then(|| Explain::begin(node, &self.what)).transpose()?;
            self.clone()
                .get(node, explain.as_ref())
                .inspect_err(|_| explain.iter().for_each(|explain| explain.report_failure(node)))
        };
        let on_one_node = || node.on_one_node(attempt);
        let result = if is_repeatable { node.across_restarts(on_one_node) } else { on_one_node() };
        result.inspect_err(|error| {
            if receives_at_dest && exit::status(error) == exit::INTERRUPTED {
                node.output
                    .note("Incomplete files stay for the next attempt. To free them, delete any .velo-*.part at the destination, and run `velo prune`.");
            }
        })
    }

    fn get(mut self, node: &Node, explain: Option<&Explain>) -> anyhow::Result<()> {
        if node.remote.is_some() && (self.hf_cache || self.link || self.in_place || self.keep_copy) {
            return Err(Failure::usage(
                "--hf-cache, --link, --in-place and --keep-copy need a node on this host",
            ));
        }
        if node.remote.is_none() && !self.ranges.is_empty() {
            return Err(Failure::usage("--ranges needs --server"));
        }
        if self.hf_cache {
            return self.fill_hub_cache(node, explain);
        }
        let mut dest = self.dest.clone().unwrap_or_default();
        if get::special::is_stdout(&dest) && (node.output.json || self.explain) {
            return Err(Failure::usage("the content goes to standard output: omit --json and --explain"));
        }
        if self.dry_run && get::special::is_special(&dest) {
            return Err(Failure::usage("--dry-run needs a file or a directory as DEST"));
        }
        naming::refuse_overlap(&self.what, &dest, self.delete, &node.config.origin.shared_folders)?;
        let mut request = self.request();
        let interrupt = Interrupt::catch()?;
        let mut progress = Progress::begin(&node.output, "finding", 0);
        let started = Instant::now();
        let timeout = self.wait.unwrap_or(job::SOURCE_TIMEOUT);
        let limits = Limits { priority: self.priority, interrupt: &interrupt, timeout };
        let is_shared = !self.dry_run && self.ranges.is_empty() && !get::special::is_special(&dest);
        let _turn = is_shared
            .then(|| get::Turn::wait(&self.what, &request, &dest, &interrupt, &mut progress))
            .transpose()?;
        if let Some(server) = &node.remote {
            return self.download(
                node,
                Download::new(server.client(), limits),
                dest,
                explain,
                &interrupt,
                progress,
            );
        }
        let typed = self.what.clone();
        let mut resolved_id = None;
        let mut skipped_files = Vec::new();
        let mut keep = self.keep(node);
        let mut downloads = get::Downloads::new(&dest, &request, keep);
        let mut import_root = None;
        if import::is_url(&self.what) {
            import_root = Some(node.velod_for_job()?);
            let imported = import::import_into(
                node,
                &self.what,
                &request.filter,
                downloads.as_mut(),
                &interrupt,
                &mut progress,
            )?
            .checked_for(request.delete)?;
            // Some files pass through the store. Move them out only if they were not stored before.
            // The files of a commit stay, for the next one.
            if keep == Keep::Received && !self.what.starts_with(get::commit::SCHEME) {
                keep = Keep::Imported;
            }
            if !self.no_keep {
                imported::record_url(&mut node.velod()?, imported.id, &self.what)?;
            }
            resolved_id = Some(imported.id);
            skipped_files = imported.left_out;
            if request.delete && !skipped_files.is_empty() {
                node.output.warn("nothing is deleted, because some files of the URL could not be read");
                request.delete = false;
            }
        }
        let imported = resolved_id;
        let import_seconds = started.elapsed().as_secs_f64();
        if resolved_id.is_none() && !request.filter.is_empty() {
            resolved_id = Some(resolve_part(node, &self.what, &request.filter)?);
        }
        if naming::is_folder(&dest) {
            let id = resolved_id.map_or_else(|| node.resolve(&self.what), Ok)?;
            if id.kind == ObjectKind::Blob {
                dest = naming::in_folder(&dest, &self.what, id)?;
            }
            resolved_id = Some(id);
        }
        if let Some(id) = resolved_id {
            self.what = id.to_string();
        }
        let mut version = None;
        if !self.dry_run && request.filter.is_empty() && !get::special::is_special(&dest) {
            let id = node.resolve(&self.what)?;
            vm::require_same_format(node, id.blob, &dest)?;
            version = vm::is_stored_as_delta(node, id)?.then_some(id);
        }
        if let Some(id) = version
            && vm::should_get_by_chain(node, id, keep)?
        {
            request.check_for_file()?;
            let get = vm::Get {
                node,
                wait: self.wait.unwrap_or_default(),
                force: self.force,
                checksum: self.checksum,
                format: Some(vm::OutputFormat::Raw),
                limits,
                progress: &mut progress,
            };
            let mut outcome = get.run(&self.what, &dest, None)?;
            outcome.seconds = started.elapsed().as_secs_f64();
            return print_result(
                node,
                explain,
                progress,
                &outcome.traffic,
                (&vm::VersionSummary::of_chain(&outcome), skipped_files.as_slice()),
                || outcome.text(&dest),
            );
        }
        let options = get::Options { link: self.link, keep, force: self.force };
        let mut get = get::Get::new(node, options, limits, &mut progress);
        get.downloads = downloads;
        get.import_root = import_root;
        let mut done = get.run_with(&self.what, &dest, &request)?;
        confirm_kind(node, &typed, &done, &dest)?;
        done.seconds = started.elapsed().as_secs_f64();
        if imported.is_some() {
            done.transfer_seconds += import_seconds;
        }
        if version.is_some() {
            let result = (&vm::VersionSummary::of_image(&done), skipped_files.as_slice());
            return print_result(node, explain, progress, &done.traffic, result, || {
                format_summary(&dest, &done)
            });
        }
        warn_of_old_weights(node, &dest, &done);
        print_result(node, explain, progress, &done.traffic, (&done, skipped_files.as_slice()), || {
            describe(node, &dest, &done)
        })
    }

    /// Gets the content from a node on another host.
    fn download(
        &self,
        node: &Node,
        download: Download<'_>,
        mut dest: PathBuf,
        explain: Option<&Explain>,
        interrupt: &Interrupt,
        mut progress: Progress,
    ) -> anyhow::Result<()> {
        let mut request = self.request();
        let started = Instant::now();
        let (id, skipped_files) = match import::is_url(&self.what) {
            true if self.what.starts_with(get::commit::SCHEME) => {
                return Err(Failure::usage(
                    "repo:// needs a node on this host: clone the repository from the server's Git port",
                ));
            }
            true => import::import(node, &self.what, &request.filter, interrupt, &mut progress)?
                .checked_for(request.delete)
                .map(|done| (done.id, done.left_out))?,
            // The requests for the ranges wait for a node that restarts.
            false if !self.ranges.is_empty() => (self.what.parse()?, Vec::new()),
            false if request.filter.is_empty() => (node.resolve(&self.what)?, Vec::new()),
            false => (resolve_part(node, &self.what, &request.filter)?, Vec::new()),
        };
        if request.delete && !skipped_files.is_empty() {
            node.output.warn("nothing is deleted, because some files of the URL could not be read");
            request.delete = false;
        }
        if id.kind == ObjectKind::Blob && naming::is_folder(&dest) {
            dest = naming::in_folder(&dest, &self.what, id)?;
        }
        let get = RemoteGet { node, download, request: &request, force: self.force, interrupt };
        let mut done = match self.ranges.is_empty() {
            true => get.run(id, &dest, &mut progress)?,
            false => get.ranges(id, &self.ranges, &dest)?,
        };
        confirm_kind(node, &self.what, &done, &dest)?;
        done.seconds = started.elapsed().as_secs_f64();
        done.transfer_seconds = done.seconds;
        warn_of_old_weights(node, &dest, &done);
        print_result(node, explain, progress, &done.traffic, (&done, skipped_files.as_slice()), || {
            describe(node, &dest, &done)
        })
    }

    fn request(&self) -> get::Request {
        get::Request {
            filter: self.patterns.to_filter(self.path.as_deref().unwrap_or_default()),
            checksum: self.checksum,
            trusts_store: false,
            delete: self.delete,
            dry_run: self.dry_run,
            url: import::is_url(&self.what).then(|| self.what.clone()),
        }
    }

    fn keep(&self, node: &Node) -> Keep {
        match self {
            Self { no_keep: true, .. } => Keep::Nothing,
            Self { in_place: true, .. } => Keep::Moved,
            Self { link: true, .. } | Self { keep_copy: true, .. } => Keep::InStore,
            _ if node.config.store.keep_copy => Keep::InStore,
            _ => Keep::Received,
        }
    }

    /// Writes a Hugging Face repository into the cache of its Python library.
    fn fill_hub_cache(&self, node: &Node, explain: Option<&Explain>) -> anyhow::Result<()> {
        if !self.what.starts_with("hf://") {
            return Err(Failure::usage(format!(
                "--hf-cache takes a repository of Hugging Face, such as hf://ORG/MODEL, and not {}",
                velo_api::redact_url(&self.what)
            )));
        }
        let request = self.request();
        let interrupt = Interrupt::catch()?;
        let mut progress = Progress::begin(&node.output, "finding", 0);
        let started = Instant::now();
        let imported = import::import(node, &self.what, &request.filter, &interrupt, &mut progress)?;
        imported::record_url(&mut node.velod()?, imported.id, &self.what)?;
        let snapshot = node.control()?.send(routes::GetImportSnapshot::request(imported.import))?;
        let timeout = self.wait.unwrap_or(job::SOURCE_TIMEOUT);
        let limits = Limits { priority: self.priority, interrupt: &interrupt, timeout };
        let options = get::Options { link: true, keep: Keep::Moved, force: self.force };
        let mut summary = get::Get::new(node, options, limits, &mut progress)
            .with_repair(&request, |get| {
                hub_cache::place(node, imported.id, &snapshot, limits, get.progress)
            })?;
        if let Ok(tree) = get::table(&mut node.velod()?, imported.id) {
            get::warn_of_mistakes(&node.output, &tree, &request);
        }
        summary.seconds = started.elapsed().as_secs_f64();
        let result = (&summary, imported.left_out.as_slice());
        print_result(node, explain, progress, &Traffic::default(), result, || summary.text())
    }
}

/// Returns whether the destination has weights of another version, which a loader may prefer.
fn has_old_weights(done: &get::Summary) -> bool {
    const SUFFIXES: [&str; 5] = [".safetensors", ".index.json", ".gguf", ".pt", ".pth"];
    let is_weights = |path: &String| {
        SUFFIXES.iter().any(|suffix| path.ends_with(suffix))
            || path.ends_with(".bin") && path.contains("model")
    };
    done.extra_paths.iter().any(is_weights)
}

fn describe_extra_paths(dest: &Path, done: &get::Summary) -> String {
    let paths = get::list_paths(done.extra_paths.iter().cloned());
    format!("{} also has files that are not in this version (--delete removes them): {paths}", dest.display())
}

/// Warns in every mode of output, because a script would otherwise load the wrong model.
fn warn_of_old_weights(node: &Node, dest: &Path, done: &get::Summary) {
    if has_old_weights(done) {
        node.output.warn(format!("{}; a loader may prefer these weights", describe_extra_paths(dest, done)));
    }
}

/// Returns the text of the result, and notes what else the destination has.
fn describe(node: &Node, dest: &Path, done: &get::Summary) -> String {
    if !done.extra_paths.is_empty() && !has_old_weights(done) {
        node.output.note(describe_extra_paths(dest, done));
    }
    let summary = format_summary(dest, done);
    // DEST may be standard output.
    if get::special::is_special(dest) {
        node.output.note(summary);
        return String::new();
    }
    summary
}

fn format_summary(dest: &Path, summary: &get::Summary) -> String {
    if let Some(paths) = &summary.would_write {
        let written = paths.iter().map(|path| format!("write  {path}\n"));
        let deleted = summary.deleted_paths.iter().map(|path| format!("delete {path}\n"));
        return format!(
            "{}{}: {} of {} would be written, {} deleted",
            written.chain(deleted).collect::<String>(),
            dest.display(),
            paths.len(),
            summary.entries,
            summary.deleted_paths.len(),
        );
    }
    let mut text = format!(
        "{} in {}: {} of {} written, {}",
        dest.display(),
        output::seconds(summary.seconds),
        summary.written_entries,
        summary.entries,
        output::bytes(summary.written_bytes),
    );
    if summary.linked_entries > 0 {
        text.push_str(&format!(", {} linked", summary.linked_entries));
    }
    if summary.unchanged_entries > 0 {
        text.push_str(&format!(", {} unchanged", summary.unchanged_entries));
    }
    if !summary.deleted_paths.is_empty() {
        text.push_str(&format!(", {} deleted", summary.deleted_paths.len()));
    }
    let traffic = &summary.traffic;
    if traffic.received_bytes > 0 {
        let nodes = output::count(traffic.sources, "node");
        text.push_str(&format!("; {} received from {nodes}", output::bytes(traffic.received_bytes)));
    }
    if traffic.bad_pieces > 0 {
        text.push_str(&format!(", {} refused", output::count(traffic.bad_pieces, "damaged piece")));
    }
    text
}

/// Prints the result, the time breakdown if requested, and the unreadable files.
fn print_result(
    node: &Node,
    explain: Option<&Explain>,
    progress: Progress,
    traffic: &Traffic,
    (done, left_out): (&impl Serialize, &[SkippedFile]),
    text: impl FnOnce() -> String,
) -> anyhow::Result<()> {
    #[derive(Serialize)]
    struct Answer<'a, T> {
        #[serde(flatten)]
        done: &'a T,
        #[serde(skip_serializing_if = "<[_]>::is_empty")]
        left_out: &'a [SkippedFile],
        #[serde(skip_serializing_if = "Option::is_none")]
        explained: Option<get::Explanation>,
    }
    let explained = explain.map(|explain| explain.end(node, &progress, traffic)).transpose()?;
    drop(progress);
    let response = Answer { done, left_out, explained };
    let text = || {
        let text = if node.output.quiet { String::new() } else { text() };
        let explained = response.explained.as_ref().map(get::Explanation::text);
        [Some(text), explained]
            .into_iter()
            .flatten()
            .filter(|text| !text.is_empty())
            .collect::<Vec<_>>()
            .join("\n")
    };
    if left_out.is_empty() {
        return node.output.result(&response, text);
    }
    let reason = format!("{} could not be read", output::count(left_out.len() as u64, "file"));
    let printed = node.output.result_with_status(&response, Some((exit::FAILED, reason)), text);
    import::report_skipped(node, left_out).and(printed)
}
