//! Writes the entries of a tree from a server: small files from ranges of their packs, and large ones into sinks.

use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::ops::Range;
use std::os::fd::AsFd as _;
use std::sync::Arc;

use parking_lot::Mutex;
use velo_api::MAX_CONNECTIONS;
use velo_context::interrupt::Interrupt;
use velo_files::cores::{Buffers, parallel_map};
use velo_object::{BlobId, Entry, SizedBlob};

use super::download::{Download, Step, Target, mismatch};
use crate::get::destination::open_regular_file;
use crate::get::place::{Placement, set_mtime};
use crate::get::selection::Selection;
use crate::get::staging::{Slot, Staging};
use crate::get::{Content, Destination, Sink};

/// The limits of one request for small files: its size, and the unwanted bytes between two of them.
const MAX_SPAN_BYTES: u64 = 4 << 20;
const MAX_GAP_BYTES: u64 = 64 << 10;

/// A range of a pack, and the entries in it with their offsets.
struct Span {
    pack: BlobId,
    range: Range<u64>,
    entries: Vec<(usize, u64)>,
}

/// Groups the small files among these entries into requests.
fn spans(selection: &Selection<'_>, indexes: &[usize]) -> Vec<Span> {
    let packs = Vec::from_iter(selection.tree.packs());
    let locations: HashMap<_, _> = selection
        .tree
        .packed()
        .map(|packed| (packed.entry.blob, (packed.pack, packed.offset_bytes)))
        .collect();
    let mut wanted = BTreeMap::<(usize, u64), Vec<usize>>::new();
    for &index in indexes.iter().filter(|&&index| selection.entry(index).is_packed()) {
        wanted.entry(locations[&selection.entry(index).blob]).or_default().push(index);
    }
    let mut spans = Vec::<Span>::new();
    for ((pack, offset), indexes) in wanted {
        let pack = packs[pack].blob;
        let end = offset + indexes.iter().map(|&index| selection.entry(index).size_bytes).max().unwrap_or(0);
        let entries = indexes.into_iter().map(|index| (index, offset));
        match spans.last_mut() {
            Some(span)
                if span.pack == pack
                    && offset <= span.range.end + MAX_GAP_BYTES
                    && end - span.range.start <= MAX_SPAN_BYTES =>
            {
                span.range.end = end;
                span.entries.extend(entries);
            }
            _ => spans.push(Span { pack, range: offset..end, entries: entries.collect() }),
        }
    }
    spans
}

/// Writes entries. With a staging, they keep their temporary names.
pub(super) struct Writer<'a> {
    pub(super) download: &'a Download<'a>,
    pub(super) interrupt: &'a Interrupt,
    pub(super) selection: &'a Selection<'a>,
    pub(super) target: Mutex<(&'a mut Destination, Option<&'a mut Staging>)>,
}

impl Writer<'_> {
    /// Returns the slot of an entry that is not received into a sink, and whether the entry is staged.
    fn slot_for_copy(&self, index: usize) -> anyhow::Result<(Slot, bool)> {
        let (destination, staging) = &mut *self.target.lock();
        let slot = Slot::of(destination, self.selection.entry(index).path, staging.is_some())?;
        staging.iter_mut().for_each(|staging| staging.copies.push((index, slot.dir_bytes)));
        Ok((slot, staging.is_some()))
    }

    /// Writes the directories, links and small files among these entries.
    pub(super) fn write_small(&self, indexes: &[usize], step: Step<'_>) -> anyhow::Result<()> {
        for (index, entry) in indexes.iter().map(|&index| (index, self.selection.entry(index))) {
            if !entry.has_content() && !self.slot_for_copy(index)?.1 {
                set_mtime(self.target.lock().0.directory(entry.path)?.as_fd(), entry.mtime_ns)?;
            }
        }
        let spans = spans(self.selection, indexes);
        let interrupt = self.interrupt;
        let job = |_: &mut [u8], at: u64| {
            let Span { pack, range, entries } = &spans[at as usize];
            let bytes = self.download.range(*pack, range.clone())?;
            let file = Arc::new(velo_socket::memory_file("velo-files", &bytes)?);
            for &(index, offset) in entries {
                interrupt.check()?;
                let Entry { path, kind, blob, size_bytes, mtime_ns, readers } = self.selection.entry(index);
                if BlobId::of(&bytes[(offset - range.start) as usize..][..size_bytes as usize]) != blob {
                    return Err(mismatch(blob));
                }
                let (Slot { dir, name, .. }, is_staged) = self.slot_for_copy(index)?;
                let content = Content::new(Arc::clone(&file), offset - range.start, size_bytes);
                let display_name = self.target.lock().0.display_path(path);
                let placement = Placement {
                    dir,
                    name,
                    display_name,
                    kind,
                    blob,
                    mtime_ns,
                    readers,
                    content,
                    link: false,
                };
                let step = |bytes| _ = step(bytes);
                if is_staged { placement.stage(interrupt, step) } else { placement.run(interrupt, step) }?;
            }
            Ok(())
        };
        parallel_map(spans.len() as u64, MAX_CONNECTIONS, &Buffers::default(), &job).map(drop)
    }

    pub(super) fn write_large(&self, indexes: &[usize], step: Step<'_>) -> anyhow::Result<()> {
        let (destination, staging) = &mut *self.target.lock();
        let mut sinks = Vec::new();
        for &index in indexes {
            let Entry { path, readers, kind, blob, size_bytes, mtime_ns } = self.selection.entry(index);
            let Slot { dir, name, .. } = Slot::of(destination, path, staging.is_some())?;
            let sink = Sink::open(readers, dir, &name, kind, blob, Some(size_bytes), mtime_ns)?;
            let old = open_regular_file(destination.fd(), path).map(|(old, _)| File::from(old));
            sinks.push((SizedBlob { blob, size_bytes }, sink, old));
        }
        let targets =
            sinks.iter().map(|(content, sink, old)| Target::new(*content, sink.file(), old.as_ref()));
        self.download.files(&Vec::from_iter(targets), step)?;
        let mut sinks = sinks.into_iter().map(|(_, sink, _)| sink);
        match staging {
            Some(staging) => staging.sinks.extend(indexes.iter().copied().zip(sinks)),
            None => sinks.try_for_each(|sink| sink.finish().map(drop))?,
        }
        Ok(())
    }
}
