//! Lets the import of a URL use the destination: large files are downloaded into temporary files there, and files
//! that are already right are not downloaded.
//!
//! The id of a file is unknown during its download, so its temporary file is named after the key of the draft. The
//! update then adopts it as the [`super::Sink`] of the blob. If a file cannot be used, the download goes to the store.

use std::collections::HashMap;
use std::fs::File;
use std::io::Seek as _;
use std::os::fd::AsFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, FileType};
use rustix::process::{Resource, getrlimit};
use velo_api::{FilePlacement, PlannedFile};
use velo_context::interrupt::Interrupt;
use velo_context::node::Node;
use velo_context::progress::Progress;
use velo_object::{BlobId, EntryKind, ObjectId, PIECE_BYTES, Readers};
use velo_order::Order as _;
use velo_socket::Client;

use super::destination::open_regular_file;
use super::in_place::{self, CompleteFile};
use super::pages::charge_to_caller;
use super::permissions::Permissions;
use super::sink::SinkFile;
use super::staging::Slot;
use super::{Destination, Keep, Request, SPARE_BYTES, fetch, naming, recognize, special};

/// Maximum number of files that are downloaded into the destination. The others pass through the store.
const MAX_FILES: u64 = 1000;
/// The number of existing files that are open for their comparison.
const COMPARED_FILES: usize = 128;

/// A planned file, and its path in the destination.
type Target<'a> = (&'a PlannedFile, Vec<u8>);

/// The downloads of one `velo get`.
pub struct Downloads {
    url: String,
    dest: PathBuf,
    request: Request,
    keep: Keep,
    /// The temporary files, by their paths in the import, and then by their content.
    by_path: Vec<(String, SinkFile)>,
    by_blob: HashMap<BlobId, SinkFile>,
    duplicates: Vec<SinkFile>,
    /// velod uses the files for as long as this connection is open.
    connection: Option<Client>,
    /// The directories that were created for the temporary files, the deepest first.
    created: Vec<PathBuf>,
}

impl Downloads {
    /// Returns `None` if the request names no URL, or does not write to a regular destination.
    pub fn new(dest: &Path, request: &Request, keep: Keep) -> Option<Self> {
        Some(Self {
            url: request.url.clone().filter(|_| !request.dry_run && !special::is_special(dest))?,
            dest: dest.to_owned(),
            request: request.clone(),
            keep,
            by_path: Vec::new(),
            by_blob: HashMap::new(),
            duplicates: Vec::new(),
            connection: None,
            created: Vec::new(),
        })
    }

    /// Whether the import has left the files that other nodes have to this command.
    pub(super) fn is_direct(&self) -> bool {
        self.connection.is_some()
    }

    /// Decides where the planned files go. Earlier decisions are withdrawn.
    pub(super) fn place(
        &mut self,
        node: &Node,
        plan: &[PlannedFile],
        interrupt: &Interrupt,
        progress: &mut Progress,
    ) -> anyhow::Result<FilePlacement> {
        self.release();
        let mut placement = FilePlacement::default();
        // The update reports the reason why a destination cannot be used.
        let Some((mut destination, targets)) = self.open(plan) else { return Ok(placement) };
        let is_in_place = self.keep.is_in_place() && in_place::is_possible(node, &destination);
        let mut velod = node.velod()?;
        let mut missing = Vec::new();
        for batch in targets.chunks(COMPARED_FILES) {
            let mut candidates = Vec::new();
            for (planned, path) in batch {
                let id = planned.id.as_deref().map(parse_id).transpose()?;
                if id.map_or(Ok(false), |id| fetch::all_local(&mut velod, [id]))? {
                    continue;
                }
                let existing = open_regular_file(destination.fd(), path).filter(|(_, stat)| {
                    stat.st_size as u64 == planned.size_bytes && stat.st_mode & 0o100 == 0
                });
                candidates.extend(existing.map(|(fd, _)| recognize::Candidate {
                    file: fd.into(),
                    id,
                    planned,
                }));
                missing.push((*planned, path.clone()));
            }
            for (candidate, blob) in
                candidates.iter().zip(recognize::identify(&candidates, interrupt, progress)?)
            {
                if let Some(blob) = blob
                    && self.add_to_node(node, &mut velod, (blob, &candidate.file), is_in_place).is_ok()
                {
                    placement.present.insert(candidate.planned.path.clone(), blob.to_string());
                }
            }
        }
        missing.retain(|(planned, _)| {
            planned.size_bytes > PIECE_BYTES && !placement.present.contains_key(&planned.path)
        });
        if is_in_place || self.keep == Keep::Nothing {
            self.offer(&mut velod, &mut destination, missing)?;
            placement.sinks = self.by_path.iter().map(|(path, _)| path.clone()).collect();
            (placement.direct, self.connection) = (true, Some(velod));
        }
        Ok(placement)
    }

    /// Opens the directory that the files are written to.
    fn open<'a>(&mut self, plan: &'a [PlannedFile]) -> Option<(Destination, Vec<Target<'a>>)> {
        let selected = self.request.filter.path.as_str();
        let (root, targets) = match plan.iter().find(|planned| planned.path == selected) {
            Some(planned) => {
                self.request.check_for_file().ok()?;
                let dest = match (naming::is_folder(&self.dest), selected) {
                    (false, _) => self.dest.clone(),
                    (true, "") => self.dest.join(naming::source_file_name(&self.url)?),
                    (true, path) => self.dest.join(path.rsplit('/').next()?),
                };
                let dest = special::resolve_link(&dest);
                let (parent, name) = naming::split(&dest).ok()?;
                (parent.to_owned(), vec![(planned, name.as_bytes().to_vec())])
            }
            None => {
                let prefix = if selected.is_empty() { String::new() } else { format!("{selected}/") };
                let target =
                    |planned: &'a PlannedFile| Some((planned, planned.path.strip_prefix(&prefix)?.into()));
                (self.dest.clone(), plan.iter().filter_map(target).collect())
            }
        };
        self.created.extend(root.ancestors().take_while(|dir| !dir.exists()).map(Path::to_owned));
        Some((Destination::open(&root).ok()?, targets))
    }

    /// Makes an existing file available to the node, as if it had been downloaded.
    fn add_to_node(
        &self,
        node: &Node,
        velod: &mut Client,
        (blob, mut file): (BlobId, &File),
        is_in_place: bool,
    ) -> anyhow::Result<()> {
        if is_in_place && file.metadata()?.len() > PIECE_BYTES {
            in_place::try_register(node, velod, self.keep, &[CompleteFile { blob, file, mtime_ns: 0 }])?;
        } else if self.keep != Keep::Nothing {
            file.rewind()?;
            velod.ingest(blob, file.as_fd())?;
        }
        Ok(())
    }

    /// Offers velod a temporary file for each of the largest files. It offers none unless all fit, because the update
    /// may then be refused. Sparse files may still fit, but their holes are known only once they are stored.
    fn offer(
        &mut self,
        velod: &mut Client,
        destination: &mut Destination,
        mut files: Vec<Target<'_>>,
    ) -> anyhow::Result<()> {
        // Each file keeps three descriptors open, and the update needs its own.
        let max_files =
            getrlimit(Resource::Nofile).current.map_or(MAX_FILES, |limit| MAX_FILES.min(limit / 8));
        let mut needed_bytes =
            files.iter().fold(SPARE_BYTES, |sum, (planned, _)| sum.saturating_add(planned.size_bytes));
        files.order_by_key(|(planned, _)| std::cmp::Reverse(planned.size_bytes));
        let mut opened = Vec::new();
        for (planned, path) in files.into_iter().take(max_files as usize) {
            let key = parse_id(&planned.draft)?;
            let Slot { dir, name, .. } = Slot::of(destination, &path, true)?;
            let existing = rustix::fs::statat(&dir, &name, AtFlags::SYMLINK_NOFOLLOW).ok();
            // The update decides whether a directory may be replaced.
            if existing.is_some_and(|stat| FileType::from_raw_mode(stat.st_mode) == FileType::Directory) {
                continue;
            }
            let mode =
                Permissions::of(dir.as_fd(), &name, EntryKind::File, Readers::Everybody).initial_mode();
            match SinkFile::open(dir, &key, &name, mode) {
                Ok(temporary) => {
                    needed_bytes -= allocated_bytes(&temporary).min(planned.size_bytes);
                    opened.push((key, planned, temporary));
                }
                // The file may turn out to be unchanged.
                Err(_) if existing.is_some() => {}
                Err(error) => {
                    return Err(error.context(format!("cannot write {}", destination.display_path(&path))));
                }
            }
        }
        if needed_bytes <= destination.free_bytes()? {
            // velod refuses a file if another command downloads the same content.
            opened.retain(|(key, _, temporary)| velod.offer_sink(*key, temporary.file.as_fd()).is_ok());
            // A file that another node has gets its own sink later.
            for (_, planned, temporary) in opened.iter().filter(|(_, planned, _)| planned.id.is_none()) {
                charge_to_caller(velod, &temporary.file, planned.size_bytes);
            }
            self.by_path
                .extend(opened.into_iter().map(|(_, planned, temporary)| (planned.path.clone(), temporary)));
        }
        Ok(())
    }

    /// Adds the destination to an error of a full disk. The node has only descriptors, so its message lacks the path.
    pub(super) fn explain(&self, code: &str, error: anyhow::Error) -> anyhow::Error {
        match code == "full" && !self.by_path.is_empty() {
            true => error.context(format!("cannot complete {}", self.dest.display())),
            false => error,
        }
    }

    /// Records the content of the files. `blob_of` looks up a path of the import.
    pub(super) fn identify(&mut self, blob_of: impl Fn(&str) -> Option<BlobId>) {
        for (path, file) in self.by_path.drain(..).filter(|(_, file)| was_used(file)) {
            // A file whose download has failed stays for the next run.
            self.duplicates.extend(blob_of(&path).and_then(|blob| self.by_blob.insert(blob, file)));
        }
    }

    /// Returns the space that the download of a blob occupies.
    pub(super) fn received_bytes(&self, blob: &BlobId) -> u64 {
        self.by_blob.get(blob).map_or(0, allocated_bytes)
    }

    /// Hands over the file that a blob was downloaded into.
    pub(super) fn take(&mut self, blob: &BlobId) -> Option<SinkFile> {
        self.by_blob.remove(blob)
    }

    /// Deletes the files that the completed update did not need.
    pub(super) fn remove_unused(&self) {
        self.by_blob.values().chain(&self.duplicates).for_each(SinkFile::remove);
    }

    /// Closes all files. Those that have data stay for the next run.
    fn release(&mut self) {
        self.connection = None;
        self.by_path.clear();
        self.by_blob.clear();
        self.duplicates.clear();
    }
}

impl Drop for Downloads {
    fn drop(&mut self) {
        self.release();
        // This fails for a directory that has files.
        let _ = self.created.iter().try_for_each(std::fs::remove_dir);
    }
}

fn parse_id(text: &str) -> anyhow::Result<BlobId> {
    Ok(text.parse::<ObjectId>()?.blob)
}

fn allocated_bytes(temporary: &SinkFile) -> u64 {
    temporary.file.metadata().map_or(0, |metadata| metadata.blocks() * 512)
}

/// Whether the file has got its size, for a download or for its pages.
fn was_used(temporary: &SinkFile) -> bool {
    temporary.file.metadata().is_ok_and(|metadata| metadata.len() > 0)
}
