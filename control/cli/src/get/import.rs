//! Imports a URL through the control service, which has the cluster read it once.

use std::time::Duration;

use anyhow::Context as _;
use velo_api::{ImportRequest, ImportView, PathFilter, SkippedFile};
use velo_object::ObjectId;
use velo_object::plural;
use velo_object::tree::path_text;

use crate::control::Control;
use crate::exit::{FAILED, Failure, Reported};
use crate::interrupt::Interrupt;
use crate::node::Node;
use crate::output;
use crate::progress::Progress;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of unreadable files that are listed.
const MAX_LISTED: usize = 20;

/// Distinguishes a URL from an id or a name.
pub fn is_url(source: &str) -> bool {
    source.contains("://")
}

/// The result of an import.
pub struct Imported {
    /// The import's number on this node.
    pub import: u64,
    /// The id of the content.
    pub id: ObjectId,
    pub left_out: Vec<SkippedFile>,
}

/// Returns the user's endpoint and token if `url` is an `hf://` URL, and the login for an `oci://` URL.
pub fn hub_settings_from_env(control: &Control, url: &str) -> (Option<String>, Option<String>) {
    if let Some(image) = velo_proto::oci::ImageUrl::parse(url) {
        return (None, crate::oci::login::authorization(&image.repository));
    }
    let is_hub_url = url.starts_with("hf://");
    let variable =
        |name: &str| std::env::var(name).ok().filter(|value: &String| is_hub_url && !value.is_empty());
    // If the endpoint is this node itself, the node uses its configured upstream.
    (variable("HF_ENDPOINT").filter(|hub| !control.is_hub(hub)), super::hub_cache::token(variable))
}

/// Imports a URL into this node's store.
pub fn import(
    node: &Node,
    url: &str,
    filter: &PathFilter,
    interrupt: &Interrupt,
    progress: &mut Progress,
) -> anyhow::Result<Imported> {
    if let Some(commit) = url.strip_prefix(super::commit::SCHEME) {
        progress.phase("reading");
        return Ok(Imported {
            import: 0,
            id: super::commit::check_out(node, commit, filter, interrupt)?,
            left_out: Vec::new(),
        });
    }
    let control = node.control()?;
    let (hub, token) = hub_settings_from_env(&control, url);
    let request = ImportRequest { url: url.to_owned(), hub, token, filter: filter.clone() };
    let mut view: ImportView = control.post("/v1/imports", &request)?;
    let path = format!("/v1/imports/{}", view.import);
    progress.phase("reading");
    let mut wait_reported = false;
    loop {
        progress.total(view.total_bytes);
        let files = if view.files > 1 {
            format!("{} of {}", view.files_done, plural::count(view.files, "file"))
        } else {
            String::new()
        };
        progress.set(view.done_bytes, view.waiting.as_deref().unwrap_or(&files));
        // Without a progress bar, the next progress line may come only after the wait has ended.
        if let Some(waiting) = view.waiting.as_ref().filter(|_| !wait_reported && !node.output.terminal) {
            node.output.note(waiting);
            wait_reported = true;
        }
        if let Some(error) = view.error {
            return Err(Failure::from_code(&error.code, error.message));
        }
        if let Some(id) = view.id {
            view.notes.iter().for_each(|note| node.output.note(note));
            let id = id.parse().with_context(|| {
                format!("velo-control returned the invalid id `{id}` for {}", velo_api::redact_url(url))
            })?;
            return Ok(Imported { import: view.import, id, left_out: view.left_out });
        }
        if interrupt.is_set() {
            let _ = control.delete::<ImportView>(&path);
            return Err(Failure::interrupted());
        }
        std::thread::sleep(POLL_INTERVAL);
        view = control.get(&path, &[])?;
    }
}

/// Lists the files that could not be read, and fails if there are any.
pub fn report_skipped(node: &Node, left_out: &[SkippedFile]) -> anyhow::Result<()> {
    if left_out.is_empty() {
        return Ok(());
    }
    for SkippedFile { name, reason } in left_out.iter().take(MAX_LISTED) {
        let [name, reason] = [name, reason].map(|text| path_text(text.as_bytes()));
        node.output.warn(format_args!("not fetched: {name}: {reason}"));
    }
    if let Some(more) = left_out.len().checked_sub(MAX_LISTED).filter(|more| *more > 0) {
        node.output.warn(format_args!(
            "not fetched: {}; --json names them",
            output::count(more as u64, "more file")
        ));
    }
    Err(Reported(FAILED).into())
}
