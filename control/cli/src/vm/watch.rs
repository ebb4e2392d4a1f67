//! Follows the memory of a running machine: one version after the other, each as a delta, until the machine is to go on elsewhere.
//!
//! The memory is a file that QEMU maps (`-object memory-backend-file,share=on`). A copy of the last version lies in a temporary file;
//! a round compares the memory with it, and brings it up to date in the same pass. What a running guest writes meanwhile is in this version
//! or in the next, page by page: only a version that was taken while it was paused is one that it can go on from.

use std::collections::HashSet;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use serde::Serialize;
use velo_control::client::{RefPut, RefView};
use velo_control::refs::DELTAS;
use velo_files::extents::{data_ranges, write_sparse};
use velo_files::{Encoded, Encoding, MAX_STEPS, New, Version, encode};
use velo_object::{BlobId, Named, ObjectId, Outboard, PIECE_BYTES};
use velo_socket::Client;

use super::links::{Link, known, unpublish};
use super::put::keep;
use super::qmp::Qmp;
use super::remove::forget;
use super::ring::Ring;
use super::{Manner, blob, chain, shown, verified};
use crate::control::{Control, path_of};
use crate::exit::Failure;
use crate::get::threads;
use crate::job::Limits;
use crate::node::Node;
use crate::output::{self, Output};
use crate::progress::Progress;
use crate::put::put_open;

/// Deltas after which one leads from the first version straight to the last: whoever comes new takes a short way.
const SHORT_CUT_EVERY: usize = 16;
/// Deltas from one version to the next that are kept, for those who follow.
const KEPT: usize = 32;
/// A guest is paused when a round sends no more than this.
const LITTLE_BYTES: u64 = 1 << 20;
/// Or after so many rounds: it writes faster than rounds are made.
const MOST_ROUNDS: u64 = 30;

/// One version that was taken.
#[derive(Debug, Clone, Serialize)]
pub struct Round {
    /// Always true: a failure has another answer.
    pub ok: bool,
    /// The version.
    pub id: String,
    /// Counted from 1.
    pub round: u64,
    /// Whether the guest was paused, so that it can go on from this version.
    pub consistent: bool,
    /// Bytes in pages that changed since the version before.
    pub dirty_bytes: u64,
    /// That, for each second since then.
    pub dirty_bytes_per_s: f64,
    /// Bytes that everybody fetches who has the version before.
    pub delta_bytes: u64,
    /// That, for each second since the version before.
    pub wire_bytes_per_s: f64,
    /// From the beginning of its reading until others could get it.
    pub lag_seconds: f64,
}

impl Round {
    fn text(&self) -> String {
        let rate = |rate: f64| output::bytes(rate as u64);
        let (dirty, wire) = (rate(self.dirty_bytes_per_s), rate(self.wire_bytes_per_s));
        let (delta, lag) = (output::bytes(self.delta_bytes), output::seconds(self.lag_seconds));
        let paused = if self.consistent { format!(", paused: {}", self.id) } else { String::new() };
        format!("{:>4}  dirty {dirty}/s, delta {delta} ({wire}/s), {lag} behind{paused}", self.round)
    }
}

/// One `velo vm watch`.
pub struct Watch<'a> {
    /// The node that versions are put on.
    pub node: &'a Node,
    /// How deltas are made.
    pub manner: Manner,
    /// The time from one round to the next.
    pub every: Duration,
    /// The name that means the last version.
    pub name: &'a str,
    /// Take a last version of a paused guest, and end.
    pub stop_and_copy: bool,
    /// QEMU's socket, by which the guest is paused for that.
    pub qmp: Option<&'a Path>,
    /// What ends it early.
    pub limits: Limits<'a>,
    /// How far the first version is.
    pub progress: Progress,
}

/// The last version, and what leads to it.
struct Last {
    /// A copy of it.
    copy: File,
    named: Named,
    outboard: Option<Outboard>,
    /// What is kept whole.
    start: BlobId,
    /// Whether this run put that.
    own_start: bool,
    /// What it takes to make the versions that `steps` begin with.
    needed: Vec<BlobId>,
    /// Where its deltas get their names.
    ring: Ring,
    /// Whether others use a version that this run made, so that what is whole has to stay.
    others: bool,
    /// From `start` to a later one.
    short_cut: Option<Link>,
    /// From one version to the next, oldest first; before them what earlier runs left in the ring.
    steps: Vec<Link>,
}

impl Watch<'_> {
    /// Takes versions of the memory at `path` until it is interrupted, or the last one was taken.
    pub fn run(mut self, path: &Path) -> anyhow::Result<()> {
        let memory = File::open(path).with_context(|| format!("cannot read {}", path.display()))?;
        let mut qmp = self.qmp.map(Qmp::connect).transpose()?;
        let (mut velod, control) = (self.node.velod()?, self.node.control()?);
        let mut begun = Instant::now();
        let mut last = self.first(&mut velod, &control, &memory)?;
        // From here on there is a line for each version.
        self.progress = Progress::begin(&Output { quiet: true, ..self.node.output }, "", 0);
        let (mut round, mut sent_bytes) = (0, u64::MAX);
        loop {
            round += 1;
            let little = sent_bytes <= LITTLE_BYTES || round > MOST_ROUNDS;
            let is_last = self.stop_and_copy && (qmp.is_none() || little);
            if !is_last {
                self.rest(begun)?;
            }
            let paused = qmp.as_mut().filter(|_| is_last);
            let since = std::mem::replace(&mut begun, Instant::now());
            let done = match paused {
                None => self.round(&mut velod, &control, &memory, &mut last),
                Some(qmp) => qmp.while_paused(|| self.round(&mut velod, &control, &memory, &mut last)),
            };
            let encoded = done?;
            if is_last && qmp.is_none() && self.round(&mut velod, &control, &memory, &mut last)?.pages > 0 {
                return Err(Failure::usage(
                    "the guest is still running: pause it (QMP `stop`), or give its socket with --qmp",
                ));
            }
            sent_bytes = encoded.delta_bytes;
            let (lag, seconds) = (begun.elapsed().as_secs_f64(), (begun - since).as_secs_f64());
            let dirty_bytes = encoded.pages * u64::from(self.manner.page_bytes);
            let report = Round {
                ok: true,
                id: last.named.blob.to_string(),
                round,
                consistent: is_last,
                dirty_bytes,
                dirty_bytes_per_s: dirty_bytes as f64 / seconds,
                delta_bytes: encoded.delta_bytes,
                wire_bytes_per_s: encoded.delta_bytes as f64 / seconds,
                lag_seconds: lag,
            };
            self.node.output.answer(&report, || report.text())?;
            if is_last {
                return Ok(());
            }
            if encoded.delta_bytes > 0 {
                self.shorten(&mut velod, &control, &mut last)?;
            }
        }
    }

    /// Waits for the next round.
    fn rest(&self, begun: Instant) -> anyhow::Result<()> {
        loop {
            self.limits.interrupt.check()?;
            let left = self.every.saturating_sub(begun.elapsed());
            if left.is_zero() {
                return Ok(());
            }
            std::thread::sleep(left.min(Duration::from_millis(50)));
        }
    }

    /// The version that the name means, where this node can have it; else all of the memory, as the first version.
    fn first(&mut self, velod: &mut Client, control: &Control, memory: &File) -> anyhow::Result<Last> {
        let size_bytes = size_of(memory)?;
        let copy = tempfile::tempfile().context("cannot create a temporary file")?;
        let (ring, left) = Ring::open(control, self.name)?;
        let mut steps = Vec::new();
        for link in left {
            // What another node keeps is for that one to remove.
            if velod.stat_one(link.delta)?.is_some_and(|stat| stat.pinned) {
                steps.push(link);
            }
        }
        if let Ok(known) = super::image(self.node, self.name)
            && let Ok(found) = chain::find(self.node, velod, known, None)
            && found.way.links.len() <= MAX_STEPS - 2 * SHORT_CUT_EVERY
        {
            let (version, _) =
                chain::version(self.node, velod, &found, None, self.limits, &mut self.progress)?;
            if version.named().size_bytes == size_bytes {
                verified::write(&version, &copy, &mut self.progress, self.limits.interrupt)?;
                let (named, outboard) = (version.named(), version.outboard().cloned());
                let start = found.way.start;
                let needed = found.way.links.iter().map(|link| link.delta).chain([start]).collect();
                // Those that lead here last: the others go before them.
                steps.sort_by_key(|step| found.way.links.iter().position(|link| link == step));
                let (own_start, others, short_cut) = (false, false, None);
                return Ok(Last {
                    copy,
                    named,
                    outboard,
                    start,
                    own_start,
                    needed,
                    ring,
                    others,
                    short_cut,
                    steps,
                });
            }
        }
        self.progress.phase("copying");
        copy.set_len(size_bytes)?;
        let mut buffer = vec![0; PIECE_BYTES as usize];
        for range in data_ranges(memory, size_bytes)? {
            for at in (range.start..range.end).step_by(PIECE_BYTES as usize) {
                self.limits.interrupt.check()?;
                let part = &mut buffer[..PIECE_BYTES.min(range.end - at) as usize];
                memory.read_exact_at(part, at)?;
                write_sparse(&copy, part, at)?;
            }
        }
        self.progress.phase("putting");
        let named = Named { blob: put_open(velod, &copy)?.blob, size_bytes };
        self.publish(control, named.blob)?;
        let outboard = velod.outboard(named.blob)?;
        let (start, own_start, needed, others, short_cut) = (named.blob, true, vec![named.blob], false, None);
        Ok(Last { copy, named, outboard, start, own_start, needed, ring, others, short_cut, steps })
    }

    fn round(
        &mut self,
        velod: &mut Client,
        control: &Control,
        memory: &File,
        last: &mut Last,
    ) -> anyhow::Result<Encoded> {
        let base = last.version()?;
        let mut to = tempfile::tempfile().context("cannot create a temporary file for the delta")?;
        let copy = last.copy.try_clone()?;
        let size_bytes = size_of(memory)?;
        let encoding = self.encoding(&base, New::File(memory), size_bytes, Some(&copy));
        let mut encoded =
            shown(&mut self.progress, self.limits.interrupt, |step| encode(&encoding, &mut to, step))?;
        copy.set_len(size_bytes)?;
        let Some(link) = keep(velod, control, &base, &encoded, &to, &last.needed, last.ring.free())? else {
            // Nothing changed, and nothing has to be sent.
            encoded.delta_bytes = 0;
            return Ok(encoded);
        };
        last.outboard = encoded.delta.outboard(last.outboard.as_ref())?;
        last.named = encoded.delta.target();
        last.ring.take(&link);
        last.steps.push(link);
        self.publish(control, last.named.blob)?;
        Ok(encoded)
    }

    /// Keeps the way from the version that is whole to the last one short, and forgets what nobody who follows needs any more.
    fn shorten(&mut self, velod: &mut Client, control: &Control, last: &mut Last) -> anyhow::Result<()> {
        if !last.steps.len().is_multiple_of(SHORT_CUT_EVERY) {
            return Ok(());
        }
        let (start, now) = (chain::stored(velod, last.start)?, last.version()?);
        let encoding = self.encoding(&start, New::Version(&now), last.named.size_bytes, None);
        let (encoded, to) = verified::encode(&encoding, &mut self.progress, self.limits.interrupt)?;
        let before = last.short_cut.take();
        if encoded.delta_bytes < last.named.size_bytes / 2 {
            last.short_cut = keep(velod, control, &start, &encoded, &to, &[], last.ring.free())?;
            last.short_cut.iter().for_each(|link| last.ring.take(link));
            last.needed = vec![last.start];
        } else {
            // Little is left of the first version: the last one takes its place.
            put_open(velod, &last.copy)?;
            let (gone, own) = (last.start, last.own_start);
            let versions: HashSet<BlobId> = last.steps.iter().map(|link| link.target).chain([gone]).collect();
            last.others |= last.is_used_by_others(control, self.name, &versions)?;
            (last.start, last.own_start, last.needed) = (last.named.blob, true, vec![last.named.blob]);
            if own && !last.others {
                velod.remove(blob(gone))?;
            }
        }
        let old = last.steps.len().saturating_sub(KEPT);
        let old: Vec<Link> = before.into_iter().chain(last.steps.drain(..old)).collect();
        let versions = old.iter().map(|link| link.target).collect();
        if last.is_used_by_others(control, self.name, &versions)? {
            last.others = true;
            return Ok(());
        }
        for link in &old {
            // The memory may have become again what it was: then one delta has two names.
            let mut kept = last.steps.iter().chain(&last.short_cut);
            if kept.any(|kept| kept.delta == link.delta) {
                unpublish(control, &link.name())?;
            } else {
                forget(velod, control, link)?;
            }
            last.ring.give_back(link);
        }
        Ok(())
    }

    fn encoding<'a>(
        &self,
        base: &'a Version,
        new: New<'a>,
        size_bytes: u64,
        update: Option<&'a File>,
    ) -> Encoding<'a> {
        Encoding {
            base,
            new,
            size_bytes,
            dirty: None,
            page_bytes: self.manner.page_bytes,
            compression: self.manner.compression(),
            threads: threads(),
            update,
        }
    }

    fn publish(&self, control: &Control, version: BlobId) -> anyhow::Result<()> {
        let put = RefPut { id: version.to_string(), expect: None };
        control.put::<RefView>(&format!("/v1/refs/{}", path_of(self.name)), &put)?;
        Ok(())
    }
}

/// The present size, which can change between rounds.
fn size_of(memory: &File) -> anyhow::Result<u64> {
    match memory.metadata()?.len() {
        0 => bail!("the memory is empty: is it a file that QEMU maps?"),
        size_bytes => Ok(size_bytes),
    }
}

impl Last {
    fn version(&self) -> anyhow::Result<Version> {
        Ok(Version::stored(self.copy.try_clone()?, 0, self.named, self.outboard.clone())?)
    }

    /// Whether another name than `name` means one of these versions, or another version is made of one: then all that leads there has to stay.
    fn is_used_by_others(
        &self,
        control: &Control,
        name: &str,
        versions: &HashSet<BlobId>,
    ) -> anyhow::Result<bool> {
        let strange = |link: &Link| self.ring.place(link).is_none();
        if known(control)?.iter().any(|link| strange(link) && versions.contains(&link.base)) {
            return Ok(true);
        }
        let refs: Vec<RefView> = control.get("/v1/refs", &[])?;
        let named = refs.iter().filter(|view| view.name != name && !view.name.starts_with(DELTAS));
        let mut named = named.filter_map(|view| view.id.parse::<ObjectId>().ok());
        Ok(named.any(|id| versions.contains(&id.blob)))
    }
}
