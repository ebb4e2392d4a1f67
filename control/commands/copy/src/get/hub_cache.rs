//! `velo get hf://… --hf-cache`: files go where the clients of Hugging Face look for them, so that these
//! start without a download.
//!
//! | path below `KIND--ORG--NAME` | what it is |
//! |---|---|
//! | `blobs/TAG` | a content, named by its entity tag |
//! | `snapshots/COMMIT/PATH` | a link to it |
//! | `refs/REVISION` | the commit that a branch or tag was |
//!
//! A large file is on the disk once: the file in the cache shares its extents with the store, or is a hard
//! link to it. Where neither is possible (another file system, or another user), the file in the cache
//! becomes the copy of the node.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::Write as _;
use std::os::fd::AsFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context as _;
use rustix::fs::{AtFlags, Mode, OFlags};
use serde::Serialize;
use velo_api::{SnapshotFile, SnapshotView};
use velo_context::exit::Failure;
use velo_context::job::Limits;
use velo_context::node::Node;
use velo_context::output;
use velo_context::progress::Progress;
use velo_object::tree::check_path;
use velo_object::{BlobId, EntryKind, ObjectId, ObjectKind, PACKED_FILE_BYTES, PIECE_BYTES, Readers};
use velo_socket::Client;

use super::compare;
use super::content::{BlobOpener, Contents};
use super::destination::{Destination, open_regular_file, rename_over};
use super::place::{Placed, Placement};
use super::sink::{self, Sink};
use super::source::Content;
use super::temporary::{private_name, recreate, sweep};
use super::{in_place, is_in_place};
use crate::beneath;

/// Maximum number of sinks in one job.
const MAX_SINKS: usize = 64;

/// The command's result.
#[derive(Debug, Clone, Serialize)]
pub struct Summary {
    /// Whether the command succeeded.
    pub ok: bool,
    /// The id of the content.
    pub id: String,
    /// The directory of the snapshot, which clients return.
    pub path: String,
    /// The hash of the commit.
    pub commit: String,
    /// Files of the snapshot.
    pub entries: u64,
    /// The size of the files.
    pub bytes: u64,
    /// Files written to the cache.
    pub written_entries: u64,
    /// Files of the cache that are hard links to the store.
    pub linked_entries: u64,
    /// Files that the cache had already.
    pub unchanged_entries: u64,
    /// The duration of the command.
    pub seconds: f64,
}

impl Summary {
    /// Formats the result for a terminal.
    pub fn text(&self) -> String {
        let files = output::count(self.entries, "file");
        let bytes = output::bytes(self.bytes);
        let seconds = output::seconds(self.seconds);
        let mut text = format!("{}: {files}, {bytes} in {seconds}", self.path);
        if self.unchanged_entries > 0 {
            text.push_str(&format!("; {} there already", self.unchanged_entries));
        }
        text
    }
}

/// Returns the cache directory that the clients derive from their environment.
pub fn cache_dir(variable: impl Fn(&str) -> Option<String>) -> anyhow::Result<PathBuf> {
    let cache = path_from_env("HF_HUB_CACHE", &variable)
        .or_else(|| path_from_env("HUGGINGFACE_HUB_CACHE", &variable));
    cache.or_else(|| Some(client_home(&variable)?.join("hub"))).ok_or_else(|| {
        Failure::usage(
            "--hf-cache: cannot locate the cache of Hugging Face: set HF_HUB_CACHE, HF_HOME or HOME",
        )
    })
}

fn cleaned_token(text: &str) -> Option<String> {
    Some(velo_config::text::trim(text).trim().to_owned()).filter(|token| !token.is_empty())
}

/// Returns the token in the user's environment.
pub fn explicit_token(variable: impl Fn(&str) -> Option<String>) -> Option<String> {
    ["HF_TOKEN", "HUGGING_FACE_HUB_TOKEN"].into_iter().find_map(|name| cleaned_token(&variable(name)?))
}

/// Returns the token in the file of `hf auth login`. The daemon must not read that file, because it uses its
/// own token for every request that has none.
pub fn stored_token(variable: impl Fn(&str) -> Option<String>) -> Option<String> {
    let disabled = variable("HF_HUB_DISABLE_IMPLICIT_TOKEN").unwrap_or_default().to_ascii_lowercase();
    if ["1", "on", "yes", "true"].contains(&disabled.as_str()) {
        return None;
    }
    let path =
        path_from_env("HF_TOKEN_PATH", &variable).or_else(|| Some(client_home(&variable)?.join("token")))?;
    cleaned_token(&std::fs::read_to_string(path).ok()?)
}

fn client_home(variable: &impl Fn(&str) -> Option<String>) -> Option<PathBuf> {
    let caches = || {
        path_from_env("XDG_CACHE_HOME", variable)
            .or_else(|| Some(path_from_env("HOME", variable)?.join(".cache")))
    };
    path_from_env("HF_HOME", variable).or_else(|| Some(caches()?.join("huggingface")))
}

/// The path in an environment variable.
fn path_from_env(name: &str, variable: &impl Fn(&str) -> Option<String>) -> Option<PathBuf> {
    let text = variable(name).filter(|text| !text.is_empty())?;
    let home = variable("HOME").filter(|home| !home.is_empty());
    Some(PathBuf::from(expand_variables(&text, home.as_deref(), variable)))
}

/// Expands `~`, `$NAME` and `${NAME}` as the clients do. Unset variables are left unchanged.
fn expand_variables(text: &str, home: Option<&str>, variable: &impl Fn(&str) -> Option<String>) -> String {
    let text = match (text.strip_prefix('~'), home) {
        (Some(rest), Some(home)) if rest.is_empty() || rest.starts_with('/') => format!("{home}{rest}"),
        _ => text.to_owned(),
    };
    let mut parts = text.split('$');
    let mut path = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let is_name = |c: char| c.is_ascii_alphanumeric() || c == '_';
        let (name, rest) = match part.strip_prefix('{').and_then(|part| part.split_once('}')) {
            Some(found) => found,
            None => part.split_at(part.find(|c| !is_name(c)).unwrap_or(part.len())),
        };
        match variable(name).filter(|_| !name.is_empty()) {
            Some(value) => path.extend([value.as_str(), rest]),
            None => path.extend(["$", part]),
        }
    }
    path
}

/// Returns whether text from the hub is safe as a file name.
fn is_safe_file_name(text: &str) -> bool {
    let plain = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    !text.is_empty() && text.len() <= 200 && !text.starts_with('.') && text.chars().all(plain)
}

fn validate_snapshot(snapshot: &SnapshotView) -> anyhow::Result<()> {
    let invalid = |field: &str, name: &str| {
        Err(Failure::integrity(format!(
            "the hub's listing of {} has {field} that is not a valid file name: {name:?}",
            snapshot.name
        )))
    };
    if !is_safe_file_name(&snapshot.commit) {
        return invalid("a commit", &snapshot.commit);
    }
    if check_path(snapshot.revision.as_bytes()).is_err() {
        return invalid("a revision", &snapshot.revision);
    }
    for file in &snapshot.files {
        if !is_safe_file_name(&file.tag) {
            return invalid("an entity tag", &file.tag);
        }
        if check_path(file.repository_path.as_bytes()).is_err() {
            return invalid("a path", &file.repository_path);
        }
    }
    Ok(())
}

/// A repository in the cache.
struct Repository<'a> {
    node: &'a Node,
    limits: Limits<'a>,
    blobs: Destination,
    snapshot: Destination,
    summary: Summary,
    /// The blobs to move out of the store, with their file names.
    pending_moves: Vec<(BlobId, String)>,
}

/// Places the files of a snapshot, which have been imported as `id`.
pub fn place(
    node: &Node,
    id: ObjectId,
    snapshot: &SnapshotView,
    limits: Limits<'_>,
    progress: &mut Progress,
) -> anyhow::Result<Summary> {
    validate_snapshot(snapshot)?;
    let _hold = node.soft_hold(vec![id]);
    let name = format!("{}--{}", snapshot.kind, snapshot.name.replace('/', "--"));
    let root = cache_dir(|name| std::env::var(name).ok())?.join(name);
    let path = std::path::absolute(root.join("snapshots").join(&snapshot.commit))?;
    let summary = Summary {
        ok: true,
        id: id.to_string(),
        path: path.display().to_string(),
        commit: snapshot.commit.clone(),
        entries: 0,
        bytes: 0,
        written_entries: 0,
        linked_entries: 0,
        unchanged_entries: 0,
        seconds: 0.0,
    };
    let blobs = Destination::open(&root.join("blobs"))?;
    let links = Destination::open(&path)?;
    sweep(blobs.fd(), |_| true)?;
    let mut repository =
        Repository { node, limits, blobs, snapshot: links, summary, pending_moves: Vec::new() };
    let mut velod = node.velod()?;
    progress.phase("placing");
    let mut opener = BlobOpener::new(node, limits);
    if id.kind == ObjectKind::Blob {
        for file in &snapshot.files {
            if !repository.link_if_in_place(&mut velod, file, id.blob, progress)? {
                let content = opener.open(&mut velod, id.blob)?;
                repository.place(&mut velod, file, id.blob, &content, progress)?;
            }
        }
    } else {
        let tree = opener.table(&mut velod, id)?;
        progress.total(tree.total_bytes());
        let mut contents_velod = node.velod()?;
        let mut contents = Contents::of(&mut contents_velod, &mut opener, &tree, Default::default());
        let names: std::collections::HashMap<&[u8], &SnapshotFile> =
            snapshot.files.iter().map(|file| (file.path.as_bytes(), file)).collect();
        for entry in tree.iter().filter(|entry| entry.kind != EntryKind::Directory) {
            limits.interrupt.check()?;
            // The tree and the snapshot come from the same listing.
            let Some(file) = names.get(entry.path) else { continue };
            if !repository.link_if_in_place(&mut velod, file, entry.blob, progress)? {
                let content = contents.open_entry(&entry)?;
                repository.place(&mut velod, file, entry.blob, &content, progress)?;
            }
        }
    }
    // Open blobs could not be removed from the store.
    drop((velod, opener));
    repository.write_moved(progress)?;
    // This comes last, because clients then assume that the snapshot is complete.
    if snapshot.revision != snapshot.commit {
        write_reference(&root, &snapshot.revision, &snapshot.commit)?;
    }
    Ok(repository.summary)
}

impl Repository<'_> {
    /// Links the file and returns true if it is already the node's in-place copy. Opening the blob would copy
    /// it into the store.
    fn link_if_in_place(
        &mut self,
        velod: &mut Client,
        file: &SnapshotFile,
        blob: BlobId,
        progress: &mut Progress,
    ) -> anyhow::Result<bool> {
        let Some(stat) = velod.stat_one(blob)?.filter(is_in_place) else { return Ok(false) };
        let Some((cached_file, _)) = open_regular_file(self.blobs.fd(), file.tag.as_bytes()) else {
            return Ok(false);
        };
        let cached_file = File::from(cached_file);
        let interrupt = self.limits.interrupt;
        if !compare::is_unchanged(velod, &cached_file, blob, Readers::Everybody, interrupt, progress)? {
            return Ok(false);
        }
        self.summary.unchanged_entries += 1;
        self.summary.entries += 1;
        self.summary.bytes += stat.size_bytes.unwrap_or(0);
        self.link(&file.repository_path, &file.tag)?;
        Ok(true)
    }

    /// Moves the listed blobs from the store into the cache, where the node keeps them in place.
    fn write_moved(&mut self, progress: &mut Progress) -> anyhow::Result<()> {
        let dir = self.blobs.directory(b"")?;
        let mut velod = self.node.velod()?;
        for batch in std::mem::take(&mut self.pending_moves).chunks(MAX_SINKS) {
            let open = |(blob, tag): &(BlobId, String)| {
                let dir = Arc::clone(&dir);
                let name = OsStr::new(tag);
                Sink::open(Readers::Everybody, dir, name, EntryKind::File, *blob, None, 0)
            };
            let sinks = batch.iter().map(open).collect::<anyhow::Result<Vec<Sink>>>()?;
            sink::pull(self.node, &mut velod, &sinks, self.limits, progress)?;
            sinks.iter().try_for_each(|sink| sink.finish().map(drop))?;
            let complete_files: Vec<_> = sinks.iter().map(Sink::as_complete).collect();
            in_place::try_register(self.node, &mut velod, super::Keep::Moved, &complete_files)?;
        }
        Ok(())
    }

    fn place(
        &mut self,
        velod: &mut Client,
        file: &SnapshotFile,
        blob: BlobId,
        content: &Content,
        progress: &mut Progress,
    ) -> anyhow::Result<()> {
        match self.write_blob(velod, &file.tag, blob, content, progress)? {
            None => self.summary.unchanged_entries += 1,
            Some(Placed::Linked) => self.summary.linked_entries += 1,
            Some(Placed::Written) => self.summary.written_entries += 1,
        }
        self.summary.entries += 1;
        self.summary.bytes += content.size_bytes;
        self.link(&file.repository_path, &file.tag)
    }

    /// Writes or links a blob. Returns `None` if the cache already has it.
    fn write_blob(
        &mut self,
        velod: &mut Client,
        tag: &str,
        blob: BlobId,
        content: &Content,
        progress: &mut Progress,
    ) -> anyhow::Result<Option<Placed>> {
        if self.is_cached(tag, content)? {
            progress.add(content.size_bytes);
            return Ok(None);
        }
        let dir = self.blobs.directory(b"")?;
        let stat = velod.stat_one(blob)?;
        // A file outside the store must not be linked, because its owner may change it.
        let is_stored = stat.is_some_and(|stat| stat.complete && !is_in_place(&stat));
        let mut placement = Placement {
            dir: Arc::clone(&dir),
            name: OsString::from(tag),
            display_name: self.blobs.display_path(tag.as_bytes()),
            kind: EntryKind::File,
            blob,
            mtime_ns: 0,
            readers: Readers::Everybody,
            content: content.clone(),
            link: is_stored && !self.blobs.shares_extents_with(&self.node.config.content_dirs()),
        };
        let mut count = |bytes| progress.add(bytes);
        if placement.link {
            if let Ok(placed) = placement.run(self.limits.interrupt, &mut count) {
                if placed == Placed::Linked {
                    progress.add(content.size_bytes);
                }
                return Ok(Some(placed));
            }
            self.limits.interrupt.check()?;
            placement.link = false;
        }
        if is_stored
            && content.size_bytes > PIECE_BYTES
            && in_place::is_possible(self.node, &self.blobs)
            && super::Keep::Moved.writes_directly(velod, blob)?
        {
            self.pending_moves.push((blob, tag.to_owned()));
            return Ok(Some(Placed::Written));
        }
        placement.run(self.limits.interrupt, &mut count).map(Some)
    }

    /// Returns whether the cache has the same inode, or a small file with equal bytes.
    fn is_cached(&self, tag: &str, content: &Content) -> anyhow::Result<bool> {
        let Some((file, stat)) = open_regular_file(self.blobs.fd(), tag.as_bytes()) else {
            // Clients since 2.0 may link to a file that several repositories share.
            let shared = rustix::fs::statat(self.blobs.fd(), tag, AtFlags::empty());
            return Ok(shared.is_ok_and(|stat| stat.st_size as u64 == content.size_bytes));
        };
        if stat.st_size as u64 != content.size_bytes {
            return Ok(false);
        }
        let stored = content.file.metadata()?;
        if (stored.dev(), stored.ino()) == (stat.st_dev, stat.st_ino) {
            return Ok(true);
        }
        if content.size_bytes > PACKED_FILE_BYTES {
            return Ok(false);
        }
        let read = |file: &File, offset| {
            let mut bytes = vec![0; content.size_bytes as usize];
            file.read_exact_at(&mut bytes, offset).map(|()| bytes)
        };
        Ok(read(&File::from(file), 0)? == read(&content.file, content.offset_bytes)?)
    }

    /// Links a path of the snapshot to its content.
    fn link(&mut self, path: &str, tag: &str) -> anyhow::Result<()> {
        let (parent, name) = beneath::split(path.as_bytes());
        let target = format!("{}blobs/{tag}", "../".repeat(2 + path.matches('/').count()));
        if beneath::read_link(self.snapshot.fd(), path.as_bytes())
            .is_ok_and(|existing| existing == target.as_bytes())
        {
            return Ok(());
        }
        let display_name = self.snapshot.display_path(path.as_bytes());
        let dir = self.snapshot.directory(parent)?;
        let name = OsStr::from_bytes(name);
        let temporary = private_name(&BlobId::of(target.as_bytes()), name);
        recreate(dir.as_fd(), &temporary, || rustix::fs::symlinkat(target.as_str(), &dir, &temporary))
            .and_then(|()| rename_over(dir.as_fd(), &temporary, name))
            .with_context(|| format!("cannot write {display_name}"))
    }
}

/// Records the commit of a branch or tag.
fn write_reference(root: &Path, revision: &str, commit: &str) -> anyhow::Result<()> {
    let mut references = Destination::open(&root.join("refs"))?;
    let display_name = references.display_path(revision.as_bytes());
    let (parent, name) = beneath::split(revision.as_bytes());
    let dir = references.directory(parent)?;
    let name = OsStr::from_bytes(name);
    let temporary = private_name(&BlobId::of(commit.as_bytes()), name);
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let mode = Mode::from_raw_mode(0o644);
    let write = || {
        sweep(dir.as_fd(), |leftover| leftover.is_for(name.as_bytes()))?;
        loop {
            let file =
                recreate(dir.as_fd(), &temporary, || rustix::fs::openat(&dir, &temporary, flags, mode))?;
            File::from(file).write_all(commit.as_bytes())?;
            match rename_over(dir.as_fd(), &temporary, name) {
                // Another run removed the file as a leftover. The retries are bounded, because each run
                // sweeps only once.
                Err(rustix::io::Errno::NOENT) => {}
                renamed => return anyhow::Ok(renamed?),
            }
        }
    };
    write().with_context(|| format!("cannot write {display_name}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resolves_the_cache_directory_from_the_environment() {
        let at = |set: &[(&str, &str)]| {
            let variable = |name: &str| {
                let found = set.iter().chain(&[("HOME", "/home/a")]).find(|(key, _)| *key == name);
                found.map(|(_, value)| (*value).to_owned())
            };
            cache_dir(variable).expect("cache directory").display().to_string()
        };
        assert_eq!(at(&[]), "/home/a/.cache/huggingface/hub");
        assert_eq!(at(&[("XDG_CACHE_HOME", "/x"), ("HF_HOME", "")]), "/x/huggingface/hub");
        assert_eq!(at(&[("HF_HOME", "~/hf")]), "/home/a/hf/hub");
        assert_eq!(at(&[("HF_HOME", "/hf"), ("HF_HUB_CACHE", "$D/${D}s/$E"), ("D", "d")]), "d/ds/$E");
        assert_eq!(at(&[("HUGGINGFACE_HUB_CACHE", "/old")]), "/old");
        assert!(cache_dir(|_| None).is_err());
    }

    #[test]
    fn rejects_path_traversal() {
        let file = |path: &str, tag: &str| SnapshotFile {
            path: "a".to_owned(),
            repository_path: path.to_owned(),
            tag: tag.to_owned(),
        };
        let snapshot = |revision: &str, commit: &str, file| SnapshotView {
            kind: velo_api::HubKind::Models,
            name: "org/model".to_owned(),
            revision: revision.to_owned(),
            commit: commit.to_owned(),
            files: vec![file],
        };
        assert!(validate_snapshot(&snapshot("refs/pr/1", "c0", file("a/b", "00"))).is_ok());
        for wrong in [
            snapshot("../x", "c0", file("a", "00")),
            snapshot("main", "..", file("a", "00")),
            snapshot("main", "c0", file("a/../../b", "00")),
            snapshot("main", "c0", file("/a", "00")),
            snapshot("main", "c0", file("a", "../00")),
        ] {
            assert!(validate_snapshot(&wrong).is_err(), "{wrong:?}");
        }
    }
}
