//! Companion deltas, which `velo put --base` stores in addition to the complete files.
//!
//! A safetensors, GGUF or PyTorch file is compared tensor by tensor with the shards of the base. Any other large file is
//! compared page by page with the base's file at the same path. The fetch service of a node that has the base
//! builds the files from the deltas.

mod bases;
mod release;
mod report;

use std::collections::HashSet;
use std::fs::File;
use std::path::Path;
use std::rc::Rc;

use anyhow::Context as _;
use velo_context::control::Control;
use velo_context::exit::Failure;
use velo_context::job::Limits;
use velo_context::node::Node;
use velo_context::progress::Progress;
use velo_files::tensors::{Pairing, TensorFile, encode_tensors};
use velo_files::{Encoding, NewVersion, Version};
use velo_object::tree::path_text;
use velo_object::{BlobId, ObjectId, ObjectKind};
use velo_socket::Client;

pub use release::release_old_deltas;

use self::bases::{Bases, large_files, warn_if_unavailable};
use self::report::{DeltaFormat, DeltaReport, Kept, Skipped};
use super::links::{Link, Name, publish};
use super::{DeltaOptions, chain, verified, with_progress};
use crate::get::threads;
use crate::put::put_open_file;

/// Resolves `base`, which must be of the same kind as `path`.
pub fn resolve_base(node: &Node, base: &str, path: &Path) -> anyhow::Result<ObjectId> {
    let id = node.resolve(base)?;
    match (id.kind, path.is_dir()) {
        (ObjectKind::Tree, false) => {
            Err(Failure::usage(format!("{id} is a directory, but the base of a file must be a file")))
        }
        (ObjectKind::Blob, true) => {
            Err(Failure::usage(format!("{id} is a file, but the base of a directory must be a directory")))
        }
        _ => Ok(id),
    }
}

/// Creates deltas from `base` to the stored content `id`. Deltas only save traffic, so a file is skipped if its
/// base is missing or damaged.
pub fn create_deltas(
    node: &Node,
    id: ObjectId,
    base: ObjectId,
    options: DeltaOptions,
    limits: Limits<'_>,
    progress: &mut Progress,
) -> anyhow::Result<DeltaReport> {
    let mut velod = node.velod()?;
    let mut report = DeltaReport::default();
    let mut files = large_files(&mut velod, id)?;
    let Some(mut bases) = Bases::list(node, base, limits, progress)? else {
        files.keys().for_each(|path| report.add(path_text(path).to_string(), Err(Skipped::BaseUnavailable)));
        return Ok(report);
    };
    let mut known: HashSet<BlobId> = bases.files.values().copied().collect();
    files.retain(|_, blob| !known.contains(blob));
    let same_paths: Vec<BlobId> = files.keys().filter_map(|path| bases.files.get(path).copied()).collect();
    bases.fetch(&same_paths, progress)?;
    let mut writer = DeltaWriter { node, velod, control: node.control()?, bases, options, limits, progress };
    for (path, blob) in files {
        // Equal files share one delta.
        if !known.contains(&blob) {
            let outcome = writer.create(&path, blob)?;
            known.extend(outcome.is_ok().then_some(blob));
            report.add(path_text(&path).to_string(), outcome);
        }
    }
    Ok(report)
}

type Outcome = anyhow::Result<Result<Kept, Skipped>>;

struct DeltaWriter<'a> {
    node: &'a Node,
    velod: Client,
    control: Control,
    bases: Bases<'a>,
    options: DeltaOptions,
    limits: Limits<'a>,
    progress: &'a mut Progress,
}

impl DeltaWriter<'_> {
    fn create(&mut self, path: &[u8], blob: BlobId) -> Outcome {
        let same_path = self.bases.files.get(path).copied();
        let new = chain::open_stored(&mut self.velod, blob)?;
        if let Some(tensors) = TensorFile::read(&new)? {
            let own = self.bases.index(same_path.as_slice(), self.progress)?;
            let others = if own.covers(&tensors) {
                Rc::default()
            } else {
                self.bases.shards_near(path, self.progress)?
            };
            match Pairing::new(&tensors, &[&own, &others]) {
                Some(pairing) => return self.compare_tensors(&new, &tensors, &pairing),
                None if !own.is_empty() || (same_path.is_none() && !others.is_empty()) => {
                    // Pages still find the unchanged start of a tensor that has grown.
                    return Ok(self.compare_pages(&new, same_path)?.map_err(|_| Skipped::NoCommonTensors));
                }
                None => {}
            }
        }
        self.compare_pages(&new, same_path)
    }

    fn compare_tensors(&mut self, new: &Version, tensors: &TensorFile, pairing: &Pairing) -> Outcome {
        let bases: anyhow::Result<Option<Vec<_>>> =
            pairing.bases.iter().map(|base| self.bases.open(*base)).collect();
        let Some(bases) = bases? else { return Ok(Err(Skipped::BaseUnavailable)) };
        let mut file = tempfile::tempfile().context("cannot create a temporary file for the delta")?;
        self.progress.phase("comparing");
        self.progress.total(new.sized_blob().size_bytes);
        let encoded = with_progress(self.progress, self.limits.interrupt, |on_progress| {
            encode_tensors(new, pairing, &bases, threads(), &mut file, on_progress)
        });
        match warn_if_unavailable(self.node, encoded)? {
            None => Ok(Err(Skipped::BaseUnavailable)),
            Some(delta_bytes) if delta_bytes >= tensors.compressed_bytes() => Ok(Err(Skipped::TooDifferent)),
            Some(_) => self.keep(new, &pairing.bases, DeltaFormat::Tensors, &file),
        }
    }

    fn compare_pages(&mut self, new: &Version, base: Option<BlobId>) -> Outcome {
        let Some(base_id) = base else { return Ok(Err(Skipped::NewFile)) };
        let Some(base) = self.bases.open(base_id)? else { return Ok(Err(Skipped::BaseUnavailable)) };
        let size_bytes = new.sized_blob().size_bytes;
        self.progress.phase("comparing");
        self.progress.total(size_bytes);
        let encoding = Encoding {
            base: &base,
            new: NewVersion::Version(new),
            size_bytes,
            dirty: None,
            page_bytes: self.options.page_bytes,
            compression: self.options.compression(),
            threads: threads(),
            update: None,
        };
        match warn_if_unavailable(
            self.node,
            verified::encode(&encoding, self.progress, self.limits.interrupt),
        )? {
            None => Ok(Err(Skipped::BaseUnavailable)),
            Some((encoded, _)) if encoded.delta_bytes >= size_bytes - size_bytes / 8 => {
                Ok(Err(Skipped::TooDifferent))
            }
            Some((_, file)) => self.keep(new, &[base_id], DeltaFormat::Pages, &file),
        }
    }

    /// Stores, pins and publishes a delta.
    fn keep(&mut self, new: &Version, bases: &[BlobId], format: DeltaFormat, file: &File) -> Outcome {
        let delta = put_open_file(&mut self.velod, file)?;
        let target = new.sized_blob();
        let count = u8::try_from(bases.len()).expect("the format limits the number of bases");
        for (index, base) in (0..count).zip(bases) {
            let name = match format {
                DeltaFormat::Pages => Name::Beside,
                DeltaFormat::Tensors => Name::Tensors { index, count },
            };
            publish(&self.control, &Link { target: target.blob, base: *base, delta: delta.blob, name })?;
        }
        Ok(Ok(Kept {
            target: target.blob,
            format,
            bytes: target.size_bytes,
            delta_bytes: delta.size_bytes,
            bases: bases.len(),
        }))
    }
}
