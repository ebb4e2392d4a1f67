//! Writes a version of an image as the fetch service plans it: from a delta chain, by the pieces that differ,
//! or completely.
//!
//! A chain is read through in one pass, so each piece is written once and memory use does not depend on the
//! image size. DEST is a clone of the base where reflinks exist, and only its changes are hashed. After an interruption,
//! correct pieces are not written again.

use std::fs::File;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;
use std::time::Instant;

use anyhow::{Context, bail};
use serde::Serialize;
use velo_api::PlanDetail;
use velo_context::exit::Failure;
use velo_context::job::Limits;
use velo_context::node::Node;
use velo_context::output;
use velo_context::progress::Progress;
use velo_files::Version;
use velo_object::{BlobId, EntryKind};
use velo_socket::Client;

use super::chain::{self, Loader, Plan};
use super::{Device, blob, links, qcow2, resolve_image, verified, with_progress};
use crate::get::{self, Destination, Sink, Traffic, threads};
use crate::get::{Rescue, image_lock};
use crate::put::Stamp;
use crate::readers;

/// Fetching this share of an image's bytes takes about as long as hashing all of them.
const HASHED_PER_FETCHED_BYTE: u64 = 32;

/// The format of the file that is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum OutputFormat {
    /// The stored bytes
    Raw,
    /// A new image without a backing file or snapshots. Needs qemu-img
    Qcow2,
}

/// The command's result.
#[derive(Debug, Clone, Serialize)]
pub struct Summary {
    pub ok: bool,
    pub id: String,
    pub bytes: u64,
    /// `deltas`, `pieces` (those that differ), `whole`, `copied` (from the user's file) or `unchanged`.
    pub way: &'static str,
    /// Length of the chain.
    pub deltas: usize,
    pub format: OutputFormat,
    /// The format from which the version was read, unless that was raw or is not recorded.
    pub source_format: Option<String>,
    #[serde(flatten)]
    pub traffic: Traffic,
    pub seconds: f64,
}

impl Summary {
    pub fn text(&self, dest: &Path) -> String {
        let method = match self.way {
            "deltas" => format!("over {}", output::count(self.deltas as u64, "delta")),
            "pieces" => "only pieces that differ".to_owned(),
            "copied" => "copied from the given file".to_owned(),
            "unchanged" => "already up to date".to_owned(),
            _ => "the whole image".to_owned(),
        };
        let received = output::bytes(self.traffic.received_bytes);
        let size = output::bytes(self.bytes);
        let seconds = output::seconds(self.seconds);
        format!(
            "{}: {size} in {seconds}, {method}; {received} received from other nodes; {}",
            dest.display(),
            self.id
        )
    }

    /// Says that the file is raw, if its version or its name suggests another format.
    pub fn format_note(&self, dest: &Path) -> Option<String> {
        let is_misnamed = dest.extension().is_some_and(|extension| extension == "qcow2")
            && !File::open(dest).is_ok_and(|file| qcow2::has_signature(&file));
        let source = self
            .source_format
            .as_ref()
            .map(|format| format!(", although equal content was put from {format}"));
        (source.is_some() || is_misnamed).then(|| {
            format!(
                "{} is a raw image{}: --format qcow2 writes qcow2",
                dest.display(),
                source.unwrap_or_default()
            )
        })
    }
}

/// The result of `velo get` for a version that is stored as a delta. It has the keys of both commands, so
/// that they do not depend on the route.
#[derive(Debug, Serialize)]
pub struct VersionSummary {
    #[serde(flatten)]
    file: get::Summary,
    way: &'static str,
    deltas: usize,
}

impl VersionSummary {
    /// Summarises an image that was built from deltas.
    pub fn of_chain(summary: &Summary) -> Self {
        let Summary { ok, id, bytes, way, deltas, traffic, seconds, .. } = summary.clone();
        let written_entries = u64::from(way != "unchanged");
        let file = get::Summary {
            ok,
            id,
            entries: 1,
            bytes,
            written_entries,
            written_bytes: written_entries * bytes,
            unchanged_entries: 1 - written_entries,
            traffic,
            transfer_seconds: seconds,
            seconds,
            ..get::Summary::default()
        };
        Self { file, way, deltas }
    }

    /// Summarises an image that was fetched as a file.
    pub fn of_image(file: &get::Summary) -> Self {
        Self {
            way: if file.unchanged_entries > 0 { "unchanged" } else { "whole" },
            deltas: 0,
            file: file.clone(),
        }
    }
}

/// One `velo vm get`.
pub struct Get<'a> {
    /// The local node.
    pub node: &'a Node,
    /// Skip the check for free space.
    pub force: bool,
    /// Read the written file back, including the extents that it shares with the store.
    pub checksum: bool,
    /// The format that the user has chosen. Without one, a raw image does not replace a qcow2 file.
    pub format: Option<OutputFormat>,
    /// Time to wait for a version of which no chain is available.
    pub wait: Duration,
    /// The limits of the jobs.
    pub limits: Limits<'a>,
    /// The progress display.
    pub progress: &'a mut Progress,
}

impl Get<'_> {
    /// Gets `what` into the file `dest`. `from`: a file that holds an earlier version.
    pub fn run(mut self, what: &str, dest: &Path, from: Option<&Path>) -> anyhow::Result<Summary> {
        let started = Instant::now();
        if get::special::is_special(dest) {
            return Err(Failure::usage(format!(
                "{} is not a file: give a file, or overwrite a block device with `velo vm get --device`",
                dest.display()
            )));
        }
        let dest = &get::special::resolve_link(dest);
        // QEMU would continue to write to the replaced file, and those writes would be lost.
        let replaced = File::open(dest).ok();
        if let Some(file) = &replaced {
            image_lock::deny(file, dest, image_lock::ANY_USE)?;
        }
        let target = resolve_image(self.node, what)?;
        let wants_qcow2 = self.format == Some(OutputFormat::Qcow2);
        // qemu-img copies the extents that the raw file shares with the store.
        self.checksum |= wants_qcow2;
        if self.format.is_none() {
            require_same_format(self.node, target, dest)?;
        }
        let mut write_raw = |dest: &Path| {
            Loader::with_repair(self.node, self.limits, |loader| {
                self.write_file(loader, target, dest, from, started)
            })
        };
        let summary = if wants_qcow2 {
            let staging = staging_for(dest)?;
            let raw = staging.path().join("raw");
            let summary = write_raw(&raw)?;
            self.convert(&raw, dest, target)?;
            Summary { format: OutputFormat::Qcow2, seconds: started.elapsed().as_secs_f64(), ..summary }
        } else {
            write_raw(dest)?
        };
        // The image has arrived, whatever happens to this request.
        let source_format =
            self.node.control().and_then(|control| links::recorded_format(&control, target)).ok().flatten();
        Ok(Summary { source_format, ..summary })
    }

    /// Replaces `dest` with a raw image in the format qcow2.
    fn convert(&mut self, raw: &Path, dest: &Path, target: BlobId) -> anyhow::Result<()> {
        let file = File::open(raw)?;
        if qcow2::has_signature(&file) && links::recorded_format(&self.node.control()?, target)?.is_none() {
            return Err(Failure::usage(format!(
                "{target} is a qcow2 file that was stored as it is: omit --format"
            )));
        }
        let (_, sink) =
            self.open_sink(&mut self.node.velod()?, dest, target, file.metadata()?.blocks() * 512)?;
        self.progress.phase("converting");
        // No later command can resume from a part of the image.
        qcow2::write(raw, sink.file(), self.limits.interrupt).inspect_err(|_| _ = sink.file().set_len(0))?;
        sink.finish().map(drop)
    }

    /// Returns whether `dest` is a qcow2 file that only another one may replace.
    fn must_stay_qcow2(&self, dest: &Path) -> bool {
        self.format.is_none() && File::open(dest).is_ok_and(|file| qcow2::has_signature(&file))
    }

    fn check_format(&self, version: &Version, dest: &Path) -> anyhow::Result<()> {
        let mut start = [0; qcow2::SIGNATURE.len()];
        if self.must_stay_qcow2(dest) && version.read(0, 0, &mut start).map(|()| start != qcow2::SIGNATURE)? {
            return Err(format_change(dest));
        }
        Ok(())
    }

    fn write_file(
        &mut self,
        loader: &mut Loader<'_>,
        target: BlobId,
        dest: &Path,
        from: Option<&Path>,
        started: Instant,
    ) -> anyhow::Result<Summary> {
        let mut velod = self.node.velod()?;
        let mut user_version = from.map(|from| self.hash_file(from)).transpose()?;
        let mut plan = self.request_plan(loader, target, user_version.as_ref())?;
        if let (Some(from), Some((version, _))) = (from, &user_version) {
            check_is_base(from, version.sized_blob().blob, target, &plan)?;
        }
        // DEST often holds the previous version, so hash it unless the store lacks only small deltas.
        let is_worth_hashing = |file: std::fs::Metadata| {
            let free_bytes =
                if plan.chain.links.is_empty() { 0 } else { file.blocks() * 512 / HASHED_PER_FETCHED_BYTE };
            file.is_file() && plan.missing_bytes > free_bytes
        };
        if user_version.is_none() && dest.metadata().is_ok_and(is_worth_hashing) {
            let existing = self.hash_file(dest)?;
            if existing.0.sized_blob().blob == target {
                return Ok(self.summary(
                    target,
                    existing.0.sized_blob().size_bytes,
                    "unchanged",
                    0,
                    Traffic::default(),
                    started,
                ));
            }
            plan = self.request_plan(loader, target, Some(&existing))?;
            user_version = Some(existing);
        }
        // A user's file that already holds the target is copied like any other base.
        let user_has_target =
            user_version.as_ref().is_some_and(|(version, _)| version.sized_blob().blob == target);
        if plan.chain.links.is_empty() && !user_has_target {
            return self.without_deltas(&mut velod, target, dest, &plan, user_version, started);
        }
        let (base, change_guard) =
            user_version.filter(|(version, _)| version.sized_blob().blob == plan.chain.start).unzip();
        let (version, traffic) = loader.open(&mut velod, &plan, base, self.progress)?;
        let bytes = version.sized_blob().size_bytes;
        self.check_format(&version, dest)?;

        let (_, sink) = self.open_sink(&mut velod, dest, target, data_bytes(&version))?;
        verified::write(&version, sink.file(), self.progress, self.limits.interrupt)?;
        change_guard.as_ref().map(ChangeGuard::check).transpose()?;
        if self.checksum {
            verified::check_file(&version, sink.file(), self.progress, self.limits.interrupt)?;
        }
        sink.finish()?;
        let method = if version.chain_len() == 0 { "copied" } else { "deltas" };
        Ok(self.summary(target, bytes, method, version.chain_len(), traffic, started))
    }

    /// Overwrites the block device `dest` with `what`.
    pub fn onto_device(mut self, what: &str, dest: &Path) -> anyhow::Result<Summary> {
        let started = Instant::now();
        let device = Device::open_destination(dest)?;
        let target = resolve_image(self.node, what)?;
        let mut velod = self.node.velod()?;
        Loader::with_repair(self.node, self.limits, |loader| {
            let plan = self.request_plan(loader, target, None)?;
            let (version, traffic) = loader.open(&mut velod, &plan, None, self.progress)?;
            device.write(&version, self.progress, self.limits.interrupt)?;
            let method = if version.chain_len() == 0 { "whole" } else { "deltas" };
            Ok(self.summary(
                target,
                version.sized_blob().size_bytes,
                method,
                version.chain_len(),
                traffic,
                started,
            ))
        })
    }

    fn request_plan(
        &mut self,
        loader: &mut Loader<'_>,
        target: BlobId,
        user_version: Option<&(Version, ChangeGuard)>,
    ) -> anyhow::Result<Plan> {
        self.progress.phase("finding");
        loader.wait = self.wait;
        loader.detail = PlanDetail::Chain;
        loader.plan(target, user_version.map(|(version, _)| version.sized_blob().blob))
    }

    /// Hashes a user's file to identify its version.
    fn hash_file(&mut self, path: &Path) -> anyhow::Result<(Version, ChangeGuard)> {
        let context = || format!("cannot read {}", path.display());
        let file = File::open(path).with_context(context)?;
        let metadata = file.metadata().with_context(context)?;
        if !metadata.is_file() {
            bail!("{} is not a file", path.display());
        }
        let change_guard = ChangeGuard::of(&file, path)?;
        self.progress.phase("checking");
        self.progress.total(metadata.len());
        let interrupt = self.limits.interrupt;
        let version =
            with_progress(self.progress, interrupt, |step| Version::open_and_hash(file, threads(), step))?;
        Ok((version, change_guard))
    }

    /// Gets the image without deltas. If another version is local, only the differing pieces are fetched.
    fn without_deltas(
        &mut self,
        velod: &mut Client,
        target: BlobId,
        dest: &Path,
        plan: &Plan,
        user_version: Option<(Version, ChangeGuard)>,
        started: Instant,
    ) -> anyhow::Result<Summary> {
        let size = plan.missing_bytes;
        let base = match user_version {
            Some((user_version, _)) => Some(user_version),
            // A seed only saves traffic, so an unreadable one is skipped.
            None if size > 0 => plan.seed.and_then(|seed| chain::open_stored(velod, seed).ok()),
            None => None,
        };
        if let Some(base) = base.filter(|_| size > 0) {
            // velod keeps the pieces of the sink that match, and fetches the rest.
            // The holes of the version are not known yet, but most are those of the base.
            let hole_bytes = base.sized_blob().size_bytes - data_bytes(&base);
            let (_, sink) = self.open_sink(velod, dest, target, size.saturating_sub(hole_bytes))?;
            self.progress.phase("writing");
            self.progress.total(base.sized_blob().size_bytes);
            with_progress(self.progress, self.limits.interrupt, |step| {
                base.write_unverified(sink.file(), threads(), step)
            })?;
            self.progress.phase("getting");
            let sinks = [sink];
            let traffic = get::pull_into(self.node, velod, &sinks, self.limits, self.progress)?;
            if self.must_stay_qcow2(dest) && !qcow2::has_signature(sinks[0].file()) {
                return Err(format_change(dest));
            }
            let size = sinks[0].finish()?.size_bytes;
            return Ok(self.summary(target, size, "pieces", 0, traffic, started));
        }
        if self.must_stay_qcow2(dest) {
            self.check_format(&chain::open_stored(velod, target)?, dest)?;
        }
        let request = get::Request { checksum: self.checksum, trusts_store: true, ..get::Request::default() };
        let result = self.plain_get(velod, target)?.run_with(&target.to_string(), dest, &request)?;
        let method = if result.unchanged_entries > 0 { "unchanged" } else { "whole" };
        Ok(self.summary(target, result.bytes, method, 0, result.traffic, started))
    }

    /// The `velo get` with the same limits.
    fn plain_get(&mut self, velod: &mut Client, target: BlobId) -> anyhow::Result<get::Get<'_>> {
        // A VM will modify the file, so the node needs another copy as the base of the next version.
        let is_in_place = velod.stat_one(target)?.is_some_and(|stat| get::is_in_place(&stat));
        let keep = if is_in_place { get::Keep::Nothing } else { get::Keep::InStore };
        let options = get::Options { link: false, keep, force: self.force };
        Ok(get::Get::new(self.node, options, self.limits, self.progress))
    }

    /// Opens the temporary file that will replace `dest`.
    fn open_sink(
        &mut self,
        velod: &mut Client,
        dest: &Path,
        target: BlobId,
        bytes: u64,
    ) -> anyhow::Result<(Destination, Sink)> {
        let name = dest.file_name().ok_or_else(|| Failure::usage("DEST must name a file"))?;
        let mut destination = Destination::open(folder_of(dest))?;
        let shared = destination.shares_extents_with(&self.node.config.content_dirs());
        if !self.force && !shared {
            destination.ensure_free_space(bytes)?;
        }
        Rescue {
            node: self.node,
            destination: &destination,
            force: self.force,
            interrupt: self.limits.interrupt,
        }
        .run(velod, [name.as_encoded_bytes()], self.progress)?;
        let readers = readers::load(velod, blob(target))?;
        let folder = destination.directory(b"")?;
        let sink = Sink::open(readers, folder, name, EntryKind::File, target, None, 0)?;
        Ok((destination, sink))
    }

    fn summary(
        &self,
        target: BlobId,
        bytes: u64,
        method: &'static str,
        deltas: usize,
        traffic: Traffic,
        started: Instant,
    ) -> Summary {
        Summary {
            ok: true,
            id: target.to_string(),
            bytes,
            way: method,
            deltas,
            format: OutputFormat::Raw,
            source_format: None,
            traffic,
            seconds: started.elapsed().as_secs_f64(),
        }
    }
}

fn data_bytes(version: &Version) -> u64 {
    version.data_ranges().iter().map(|range| range.end - range.start).sum()
}

/// Creates the directory for the raw form of `dest`. It replaces one that a killed command has left.
fn staging_for(dest: &Path) -> anyhow::Result<tempfile::TempDir> {
    let name = format!(
        ".velo-{:.16}.raw",
        BlobId::of(dest.file_name().unwrap_or_default().as_encoded_bytes()).to_hex()
    );
    let _ = std::fs::remove_dir_all(folder_of(dest).join(&name));
    std::fs::create_dir_all(folder_of(dest))
        .and_then(|()| tempfile::Builder::new().prefix(&name).rand_bytes(0).tempdir_in(folder_of(dest)))
        .with_context(|| format!("cannot write beside {}", dest.display()))
}

/// Fails if `dest` is a qcow2 file, and the version is known to be the raw disk from inside such a file.
pub fn require_same_format(node: &Node, image: BlobId, dest: &Path) -> anyhow::Result<()> {
    let is_qcow2 = dest.is_file() && File::open(dest).is_ok_and(|file| qcow2::has_signature(&file));
    if is_qcow2 && links::recorded_format(&node.control()?, image)?.is_some() {
        return Err(format_change(dest));
    }
    Ok(())
}

fn folder_of(file: &Path) -> &Path {
    file.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

fn format_change(dest: &Path) -> anyhow::Error {
    Failure::usage(format!(
        "{} is a qcow2 image, and the version is raw: `velo vm get` keeps the format with --format qcow2, and changes it with --format raw",
        dest.display()
    ))
}

/// A file that must not change while it is a base.
struct ChangeGuard {
    file: File,
    stamp: Stamp,
    display_name: String,
}

impl ChangeGuard {
    fn of(file: &File, path: &Path) -> anyhow::Result<Self> {
        let stamp = Stamp::of(&rustix::fs::fstat(file.as_fd())?);
        Ok(Self { file: file.try_clone()?, stamp, display_name: path.display().to_string() })
    }

    fn check(&self) -> anyhow::Result<()> {
        if Stamp::of(&rustix::fs::fstat(&self.file)?) != self.stamp {
            bail!(
                "{} changed while it was read: give a file that no program is writing to",
                self.display_name
            );
        }
        Ok(())
    }
}

/// Rejects a `--from` file that is the base of none of the target's deltas.
fn check_is_base(from: &Path, user_version: BlobId, target: BlobId, plan: &Plan) -> anyhow::Result<()> {
    let Some(needed) =
        plan.bases.first().filter(|_| user_version != target && !plan.bases.contains(&user_version))
    else {
        return Ok(());
    };
    Err(Failure::integrity(format!(
        "{} contains {user_version}, but {target} is built from {needed}: give a file with that version, or omit --from",
        from.display()
    )))
}
