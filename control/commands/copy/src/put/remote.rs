//! Puts a file or a directory into a node on another host. This process computes the id, and uploads what the node
//! reports as lacking until it has everything.

use std::collections::HashMap;
use std::convert::Infallible;
use std::fs::File;
use std::io::{self, Read};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use anyhow::{Context as _, bail};
use velo_api::{MAX_CONNECTIONS, MAX_PUT_TABLE_BYTES, PutRequest, PutView, routes};
use velo_context::control::Control;
use velo_context::exit::Failure;
use velo_context::interrupt::Interrupt;
use velo_context::job::SOURCE_TIMEOUT;
use velo_context::progress::Progress;
use velo_context::retry::Retry;
use velo_files::Version;
use velo_files::cores::{Buffers, parallel_map, parallel_map_ordered};
use velo_files::extents::data_ranges;
use velo_object::{
    BlobId, ObjectId, ObjectKind, Outboard, PACKED_FILE_BYTES, PackBuilder, PackStep, SizedBlob, Tree,
    TreeBuilder, path_order,
};

use super::segments::{Previous, Segment, segments};
use super::walk::{Kind, Root, Stamp, WalkEntry};
use super::{Options, Summary, add_entry, batch, check_single_file, is_timestamp_bytecode};
use crate::get::threads;

/// An uploaded pack ends after this many bytes. Each file also counts with its entry in the index.
const PACK_BYTES: u64 = 4 << 20;
const INDEX_ENTRY_BYTES: u64 = 36;
/// The number of uploads in a row that may leave the node lacking as much as before.
const MAX_FUTILE_ROUNDS: usize = 3;

type Step<'a> = &'a (dyn Fn(u64) -> bool + Sync);
/// The hashes of the pieces of each large file.
type Outboards = HashMap<BlobId, Outboard>;

/// The files that were uploaded, without the table of a tree.
#[derive(Debug, Clone, Copy, Default, serde::Serialize)]
pub struct Sent {
    /// Their number.
    pub files: u64,
    /// Their bytes.
    pub bytes: u64,
}

/// The content of a put.
enum Source<'a> {
    File(&'a File),
    Directory { root: &'a Root, entries: &'a [WalkEntry], tree: &'a Tree<Vec<u8>> },
}

/// One request with content.
enum Upload<'a> {
    /// The file, or the table, from an offset.
    Root(u64),
    Large(&'a WalkEntry, BlobId, u64),
    Small(Vec<(&'a WalkEntry, BlobId)>),
}

/// The bytes of a file from an offset, which must not shrink. Reading reports the progress.
struct Body<'a> {
    file: &'a File,
    range: Range<u64>,
    step: Step<'a>,
}

impl Read for Body<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length =
            buffer.len().min(usize::try_from(self.range.end - self.range.start).unwrap_or(usize::MAX));
        let length = self.file.read_at(&mut buffer[..length], self.range.start)?;
        if length == 0 && !self.range.is_empty() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.range.start += length as u64;
        if (self.step)(length as u64) { Ok(length) } else { Err(io::Error::other("interrupted")) }
    }
}

/// Computes the ids of packs without keeping their bytes.
#[derive(Default)]
struct PackIds {
    hasher: blake3::Hasher,
    packs: Vec<SizedBlob>,
}

impl PackIds {
    fn step(&mut self, step: PackStep<'_>) -> Result<(), Infallible> {
        match step {
            PackStep::Append(bytes) => _ = self.hasher.update(bytes),
            PackStep::Close(_) => {
                let hasher = std::mem::take(&mut self.hasher);
                self.packs.push(SizedBlob {
                    blob: BlobId::from_bytes(hasher.finalize().into()),
                    size_bytes: hasher.count(),
                });
            }
        }
        Ok(())
    }
}

fn is_small(entry: &WalkEntry) -> bool {
    entry.kind != Kind::Directory && entry.size_bytes <= PACKED_FILE_BYTES
}

/// Returns the id of a file, or `None` if it has changed meanwhile.
fn hash(file: &File, outboards: &mut Outboards, step: Step<'_>) -> anyhow::Result<Option<SizedBlob>> {
    let before = Stamp::of(&rustix::fs::fstat(file)?);
    let version = Version::open_and_hash(file.try_clone()?, threads(), step)?;
    let content = version.sized_blob();
    outboards.extend(version.outboard().map(|outboard| (content.blob, outboard.clone())));
    Ok(Stamp::of(&rustix::fs::fstat(file)?).has_size_and_mtime_of(&before).then_some(content))
}

fn build_tree(
    root: &Root,
    entries: &[WalkEntry],
    mtimes: bool,
    outboards: &mut Outboards,
    step: Step<'_>,
) -> anyhow::Result<(Tree<Vec<u8>>, Summary)> {
    let mut builder = TreeBuilder::new();
    let mut packs = PackBuilder::new();
    let mut ids = PackIds::default();
    let mut summary = Summary::of(ObjectId { kind: ObjectKind::Tree, blob: BlobId::of(b"") });
    summary.warnings = root.warnings(entries);
    let read = |_: &mut [u8], index: u64| {
        let entry = &entries[index as usize];
        let bytes =
            if is_small(entry) { batch::read(root, std::slice::from_ref(entry))?.pop() } else { None };
        anyhow::Ok((entry, bytes.map(|bytes| (BlobId::of(&bytes), bytes))))
    };
    parallel_map_ordered(entries.len() as u64, threads(), &Buffers::default(), &read, &mut |(
        entry,
        small,
    )| {
        let content = match small {
            Some((blob, bytes)) => {
                let Ok(_) = packs.push(blob, &bytes, |step| ids.step(step));
                summary.count_link(entry, &bytes);
                if !step(bytes.len() as u64) {
                    return Err(Failure::interrupted());
                }
                Some(SizedBlob { blob, size_bytes: bytes.len() as u64 })
            }
            None if entry.kind == Kind::Directory => None,
            None => {
                let content = hash(&root.open_file(entry)?.0.into(), outboards, step)
                    .with_context(|| root.display_path(&entry.path))?;
                Some(
                    content
                        .filter(|content| content.size_bytes == entry.size_bytes)
                        .ok_or_else(|| root.changed_error(entry))?,
                )
            }
        };
        summary.bytes += content.map_or(0, |content| content.size_bytes);
        add_entry(&mut builder, &mut summary, entry, content, mtimes)
    })?;
    let Ok(()) = packs.finish(|step| ids.step(step));
    let tree = builder.finish(&ids.packs)?;
    summary.id.blob = tree.id();
    summary.needs_mtimes = !mtimes && entries.iter().any(|entry| is_timestamp_bytecode(root, entry));
    Ok((tree, summary))
}

/// Divides what the node lacks into requests.
fn plan<'a>(source: &Source<'a>, id: ObjectId, view: &PutView) -> anyhow::Result<Vec<Upload<'a>>> {
    let offset = |blob: BlobId| view.received.get(&blob.to_string()).copied().unwrap_or(0);
    let (Source::Directory { entries, tree, .. }, false) = (source, view.lacks_root) else {
        return Ok(vec![Upload::Root(offset(id.blob))]);
    };
    let mut uploads = Vec::new();
    let mut small = Vec::new();
    let mut small_bytes = 0;
    for &index in &view.lacks_entries {
        let listed = ((index as usize) < tree.len())
            .then(|| tree.entry(index as usize))
            .filter(|entry| entry.has_content());
        let listed = listed.context("the server asks for a file that the directory lacks")?;
        let entry = &entries[entries.partition_point(|entry| path_order(&entry.path, listed.path).is_lt())];
        if !is_small(entry) {
            uploads.push(Upload::Large(entry, listed.blob, offset(listed.blob).min(entry.size_bytes)));
            continue;
        }
        small.push((entry, listed.blob));
        small_bytes += listed.size_bytes + INDEX_ENTRY_BYTES;
        if small_bytes >= PACK_BYTES {
            uploads.push(Upload::Small(std::mem::take(&mut small)));
            small_bytes = 0;
        }
    }
    uploads.extend((!small.is_empty()).then_some(Upload::Small(small)));
    Ok(uploads)
}

/// One `velo put` to a server.
pub struct RemotePut<'a> {
    /// The server.
    pub control: &'a Control,
    /// The flag that ends the command.
    pub interrupt: &'a Interrupt,
    /// The present version of the name. The pieces that its files have at the same paths and offsets are not sent.
    pub previous: Option<ObjectId>,
    /// The name that the content will get.
    pub name: Option<&'a str>,
}

impl RemotePut<'_> {
    /// Stores and pins the file or directory at `path`.
    pub fn put(
        &self,
        path: &Path,
        options: Options,
        progress: &mut Progress,
    ) -> anyhow::Result<(Summary, Sent)> {
        let context = || format!("cannot put {}", path.display());
        let metadata = std::fs::metadata(path).with_context(context)?;
        if !metadata.is_dir() {
            check_single_file(path, &metadata, &options)?;
            return File::open(path)
                .map_err(Into::into)
                .and_then(|file| self.put_file(file, progress))
                .with_context(context);
        }
        progress.phase("looking");
        let root = Root::open(path, options.follow_links)?.with_filter(options.filter);
        let entries = root.walk(self.interrupt)?;
        progress.phase("hashing");
        progress.total(entries.iter().map(|entry| entry.size_bytes).sum());
        let mut outboards = Outboards::new();
        let (tree, summary) = progress.run_with_progress(self.interrupt, |step| {
            build_tree(&root, &entries, options.mtimes, &mut outboards, step)
        })??;
        let root_blob = SizedBlob { blob: tree.id(), size_bytes: tree.as_bytes().len() as u64 };
        if root_blob.size_bytes > MAX_PUT_TABLE_BYTES {
            return Err(Failure::usage(format!(
                "{} has too many files for a server: divide it, or put it on a node",
                path.display()
            )));
        }
        let sent = self.complete(
            &Source::Directory { root: &root, entries: &entries, tree: &tree },
            summary.id,
            root_blob,
            outboards,
            progress,
        )?;
        Ok((summary, sent))
    }

    /// Stores and pins an open file.
    pub fn put_file(&self, file: File, progress: &mut Progress) -> anyhow::Result<(Summary, Sent)> {
        progress.phase("hashing");
        progress.total(file.metadata()?.len());
        let mut outboards = Outboards::new();
        let content =
            progress.run_with_progress(self.interrupt, |step| hash(&file, &mut outboards, step))??;
        let content =
            content.context("it changed while it was read: put it again when no program is writing to it")?;
        let id = ObjectId { kind: ObjectKind::Blob, blob: content.blob };
        let sent = self.complete(&Source::File(&file), id, content, outboards, progress)?;
        Ok((Summary { files: 1, bytes: content.size_bytes, ..Summary::of(id) }, sent))
    }

    /// Runs rounds until the node has all of the content.
    fn complete(
        &self,
        source: &Source<'_>,
        id: ObjectId,
        root: SizedBlob,
        outboards: Outboards,
        progress: &mut Progress,
    ) -> anyhow::Result<Sent> {
        let mut previous = Previous::new(self.control.client(), self.interrupt, self.previous, outboards);
        let mut retry = Retry::new(self.interrupt, SOURCE_TIMEOUT);
        let mut futile_rounds = 0;
        let mut least_lacking = (true, u64::MAX);
        let sent = [AtomicU64::new(0), AtomicU64::new(0)];
        loop {
            progress.phase("checking");
            let control = self.control.clone();
            let query = velo_api::OwnerQuery { name: self.name.map(str::to_owned) };
            let request =
                routes::AdvancePut::request(id, &query, &PutRequest { size_bytes: root.size_bytes });
            let view = match self.interrupt.wait_for(move || control.send_long(request)) {
                Ok(view) if view.is_complete() => {
                    return Ok(Sent { files: sent[0].load(Relaxed), bytes: sent[1].load(Relaxed) });
                }
                Ok(view) => view,
                Err(error) => {
                    retry.after(error)?;
                    continue;
                }
            };
            let uploads = plan(source, id, &view)?;
            let size = |upload: &Upload<'_>| match upload {
                Upload::Root(offset) => (1, root.size_bytes.saturating_sub(*offset)),
                Upload::Large(entry, _, offset) => (1, entry.size_bytes - offset),
                Upload::Small(files) => {
                    (files.len() as u64, files.iter().map(|(entry, _)| entry.size_bytes).sum())
                }
            };
            let lacking = (view.lacks_root, uploads.iter().map(|upload| size(upload).1).sum());
            if lacking < least_lacking {
                (least_lacking, futile_rounds) = (lacking, 0);
                retry.reset();
            } else if futile_rounds >= MAX_FUTILE_ROUNDS {
                return Err(Failure::integrity(
                    "the uploaded bytes do not match their ids: put the content again when no program is writing to it",
                ));
            }
            progress.phase("sending");
            progress.total(lacking.1);
            let is_table = view.lacks_root && id.kind == ObjectKind::Tree;
            let result = progress.run_with_progress(self.interrupt, |step| {
                let step_sent = |bytes| {
                    sent[1].fetch_add(if is_table { 0 } else { bytes }, Relaxed);
                    step(bytes)
                };
                let job = |_: &mut [u8], index: u64| {
                    let upload = &uploads[index as usize];
                    self.upload(
                        source,
                        (id, root),
                        upload,
                        view.takes_omissions.then_some(&previous),
                        [&step_sent, step],
                    )?;
                    anyhow::Ok(sent[0].fetch_add(if is_table { 0 } else { size(upload).0 }, Relaxed))
                };
                parallel_map(uploads.len() as u64, MAX_CONNECTIONS, &Buffers::default(), &job)
            })?;
            let is_repeated = previous.end_round();
            match result {
                Ok(_) => futile_rounds += 1,
                Err(_) if is_repeated => self.interrupt.check()?,
                Err(error) => retry.after(error)?,
            }
        }
    }

    /// Sends one upload. Without `previous`, the node needs every byte. The steps count sent and omitted bytes.
    fn upload(
        &self,
        source: &Source<'_>,
        (id, root): (ObjectId, SizedBlob),
        upload: &Upload<'_>,
        previous: Option<&Previous<'_>>,
        [step, step_omitted]: [Step<'_>; 2],
    ) -> anyhow::Result<()> {
        let send = |content: SizedBlob, segment: &Segment, body: &mut dyn Read| {
            let request =
                routes::UploadBlob::request(id, content.blob, &segment.position(content.size_bytes));
            anyhow::Ok(self.control.client().upload(request, segment.body.end - segment.body.start, body)?)
        };
        let send_rest = |content: SizedBlob, rest: Range<u64>, file: &File| {
            let path = if let Upload::Large(entry, ..) = upload { Some(&entry.path[..]) } else { None };
            let segments = match previous {
                Some(previous) => {
                    segments(&data_ranges(file, rest.end)?, previous.shared_with(path, content.blob), rest)
                }
                None => vec![Segment::of(rest)],
            };
            segments.iter().try_for_each(|segment| {
                step_omitted(segment.body.start - segment.offset);
                send(content, segment, &mut Body { file, range: segment.body.clone(), step })
            })
        };
        let send_file = |content: SizedBlob, offset: u64, file: &File| {
            let before = Stamp::of(&rustix::fs::fstat(file)?);
            let range = offset.min(content.size_bytes)..content.size_bytes;
            let result =
                (file.metadata()?.len() == content.size_bytes).then(|| send_rest(content, range, file));
            let is_unchanged = Stamp::of(&rustix::fs::fstat(file)?).has_size_and_mtime_of(&before);
            result.filter(|_| is_unchanged).context(
                "the file changed while it was read: put it again when no program is writing to it",
            )?
        };
        match (source, upload) {
            (Source::File(file), Upload::Root(offset)) => send_file(root, *offset, file),
            (Source::File(_), _) => bail!("the server asks for a part of a single file"),
            (Source::Directory { tree, .. }, Upload::Root(offset)) => send(
                root,
                &Segment::of(root.size_bytes.min(*offset)..root.size_bytes),
                &mut tree.as_bytes().get(*offset as usize..).unwrap_or_default(),
            ),
            (Source::Directory { root, .. }, Upload::Large(entry, blob, offset)) => {
                let content = SizedBlob { blob: *blob, size_bytes: entry.size_bytes };
                send_file(content, *offset, &root.open_file(entry)?.0.into())
                    .with_context(|| root.display_path(&entry.path))
            }
            (Source::Directory { root, .. }, Upload::Small(files)) => {
                let mut builder = PackBuilder::new();
                let mut pack = Vec::new();
                let mut append = |step: PackStep<'_>| {
                    if let PackStep::Append(bytes) = step {
                        pack.extend_from_slice(bytes);
                    }
                    Ok::<_, Infallible>(())
                };
                for (entry, blob) in files {
                    self.interrupt.check()?;
                    let bytes = batch::read(root, std::slice::from_ref(entry))?.pop();
                    let bytes = bytes
                        .filter(|bytes| BlobId::of(bytes) == *blob)
                        .ok_or_else(|| root.changed_error(entry))?;
                    let Ok(_) = builder.push(*blob, &bytes, &mut append);
                    step(bytes.len() as u64);
                }
                let Ok(()) = builder.finish(append);
                Ok(self.control.client().upload(
                    routes::UploadPack::request(id),
                    pack.len() as u64,
                    &mut &pack[..],
                )?)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_body_of_a_file_that_has_shrunk_fails() {
        let file = tempfile::tempfile().unwrap();
        file.set_len(3).unwrap();
        let read = |range| Body { file: &file, range, step: &|_| true }.read_to_end(&mut Vec::new()).ok();
        assert_eq!((read(1..3), read(1..4)), (Some(2), None));
    }
}
