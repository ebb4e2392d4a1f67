//! The content of one tenant: copies in the pool, mounts that read it while it arrives, and its saved writes.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use tempfile::TempDir;
use velo_api::{PathFilter, RefPut, routes};
use velo_context::exit::Failure;
use velo_context::interrupt::Interrupt;
use velo_context::job::{self, Limits};
use velo_context::node::Node;
use velo_context::output;
use velo_context::progress::Progress;
use velo_copy::get::{self, import};
use velo_copy::mount::ControlClient;
use velo_copy::{put, readers};
use velo_env::{Cluster, Pool};
use velo_mount::{FetchOptions, Mounted, Subject};
use velo_object::{ObjectId, ObjectKind};
use velo_peers::refs::RefName;
use velo_sandbox::{Tenant, Writes, saved_base};
use velo_socket::Priority;

use crate::environments::NodeCluster;

/// The time for which a read of a tenant waits for its content.
const READ_TIMEOUT: Duration = Duration::from_mins(5);
const MOUNT_DIR: &str = "content";
/// The file system type of overlayfs in `statfs`.
const OVERLAYFS: u32 = 0x794C_7630;

/// The locks and mounts that keep the content of a running tenant readable.
#[derive(Default)]
pub(super) struct Held {
    locks: Vec<File>,
    /// The mounts that this process serves, each in a private directory.
    mounts: Vec<(Mounted, TempDir)>,
    /// The id of the content at each path of the tenant.
    pub(super) bases: BTreeMap<PathBuf, String>,
}

impl Held {
    /// Warns of restored writes that lie over other content than when they were saved.
    pub(super) fn warn_of_other_bases(&self, node: &Node, tenant: &Tenant) {
        let Some(saved) = &tenant.restore else { return };
        let project = tenant.project.as_ref().map(|(project, _)| project.as_path());
        for (dest, id) in &self.bases {
            let earlier = saved_base(saved, dest, project).and_then(|text| text.parse::<ObjectId>().ok());
            if let Some(earlier) = earlier.filter(|earlier| earlier.to_string() != *id) {
                node.output.warn(format!(
                    "{} has other content than when its writes were saved: give {earlier} to continue with that",
                    dest.display()
                ));
            }
        }
    }

    /// Removes the mounts from the host. The tenant's overlays keep them, so nothing is left if this process is killed.
    pub(super) fn hide_mounts(&self) {
        for (_, dir) in &self.mounts {
            if velo_mount::unmount(&dir.path().join(MOUNT_DIR)).is_ok() {
                let _ =
                    std::fs::remove_dir(dir.path().join(MOUNT_DIR)).and_then(|()| std::fs::remove_dir(dir));
            }
        }
    }
}

pub(super) struct Content<'a> {
    node: &'a Node,
    pub(super) pool: Pool,
    checksum: bool,
    /// It is never set. Signal handlers would outlive this phase, and the signals belong to the tenant.
    interrupt: Interrupt,
    held: Held,
}

impl<'a> Content<'a> {
    pub(super) fn new(node: &'a Node, pool: Pool, checksum: bool) -> Self {
        Self { node, pool, checksum, interrupt: Interrupt::never(), held: Held::default() }
    }

    pub(super) fn close_pool(self) -> Held {
        self.held
    }

    fn resolve(&self, what: &str) -> Result<ObjectId> {
        if !import::is_url(what) {
            return self.node.resolve(what);
        }
        let mut progress = Progress::begin(&self.node.output, "finding", 0);
        let imported =
            import::import(self.node, what, &PathFilter::default(), &self.interrupt, &mut progress)?;
        import::report_skipped(self.node, &imported.left_out)?;
        Ok(imported.id)
    }

    fn resolve_kind(&self, what: &str, kind: ObjectKind) -> Result<ObjectId> {
        let id = self.resolve(what)?;
        if kind != id.kind {
            return Err(Failure::usage(format!(
                "{id} is of the wrong kind: --rootfs and --restore take a tree, and --blob a blob"
            )));
        }
        Ok(id)
    }

    /// Returns the path of an id, name or URL in the pool.
    pub(super) fn unpack(&mut self, what: &str, kind: ObjectKind) -> Result<PathBuf> {
        self.unpack_id(self.resolve_kind(what, kind)?)
    }

    /// Like [`Self::unpack`], for the root file system.
    pub(super) fn unpack_root(&mut self, what: &str) -> Result<PathBuf> {
        let id = self.resolve_kind(what, ObjectKind::Tree)?;
        self.held.bases.insert("/".into(), id.to_string());
        self.unpack_id(id)
    }

    fn unpack_id(&mut self, id: ObjectId) -> Result<PathBuf> {
        let unpacked = match self.pool.find(id, self.checksum) {
            Some(unpacked) => unpacked,
            None => {
                let cluster = NodeCluster::new(self.node, Interrupt::never());
                cluster.fetch(&[id])?;
                self.pool.unpack(&cluster, id)?.0
            }
        };
        self.held.locks.push(unpacked.hold()?);
        Ok(unpacked.path())
    }

    /// Like [`Self::unpack`], for the content at `dest`. Unless it `copies`, it mounts a tree that the pool lacks, if this
    /// user can use FUSE.
    pub(super) fn mount(&mut self, what: &str, dest: &Path, copies: bool) -> Result<PathBuf> {
        let id = self.resolve(what)?;
        let node = self.node;
        self.held.bases.insert(dest.to_owned(), id.to_string());
        if copies || id.kind == ObjectKind::Blob || self.pool.find(id, false).is_some() {
            return self.unpack_id(id);
        }
        let limits = Limits {
            priority: Priority::Interactive,
            interrupt: &self.interrupt,
            timeout: job::SOURCE_TIMEOUT,
        };
        get::fetch(node, &[id], true, limits, &mut Progress::begin(&node.output, "finding", 0))?;
        let mut velod = node.velod()?;
        let socket = node.paths().socket();
        let store = node.paths().store_dir();
        let options = velo_mount::Options {
            source: id.to_string(),
            fetching: FetchOptions { lazy: false, profile: true, timeout: READ_TIMEOUT },
            // The kernel stacks at most two file systems.
            passthrough: rustix::fs::statfs(&store).is_ok_and(|stat| stat.f_type as u32 != OVERLAYFS),
            changes: None,
            exec: true,
            group: None,
            readers: readers::load(&mut velod, id)?,
        };
        let subject = Subject::Tree(id, get::table(&mut velod, id)?);
        let dir = TempDir::with_prefix("velo-run-")?;
        let path = dir.path().join(MOUNT_DIR);
        let control = Arc::new(ControlClient::new(node, id));
        std::fs::create_dir(&path)?;
        match velo_mount::mount(&path, subject, (&socket, &store), control, &options) {
            Ok(mut mounted) => {
                mounted.retain_files()?;
                self.held.mounts.push((mounted, dir));
            }
            Err(error) => {
                node.output.note(format!("{what} is copied first, because it cannot be mounted: {error}"));
                return self.unpack_id(id);
            }
        }
        Ok(path)
    }
}

/// Stores and pins the writes of a tenant, and points a name at them.
pub(super) fn save(
    node: &Node,
    pool: &Pool,
    writes: &Writes,
    bases: &BTreeMap<PathBuf, String>,
    name: &RefName,
) -> Result<()> {
    let dir = pool.scratch()?;
    let mut progress = Progress::begin(&node.output, "saving", 0);
    writes.save(dir.path(), bases)?;
    let summary = put::put(
        &mut node.velod_as(velo_socket::Owner::Version(name.to_string()))?,
        dir.path(),
        put::Options::default(),
        &Interrupt::catch()?,
        &mut progress,
    )?;
    let put = RefPut::of(summary.id);
    let view = node.control()?.send_long(routes::SetRef::request(name.as_str(), &put))?;
    drop(progress);
    if writes.has_shared_memory() {
        node.output.warn("the files in /dev/shm are not saved: write them to /tmp to keep them");
    }
    node.output.note(format!(
        "Saved {} of writes as {name} (version {}).",
        output::bytes(summary.bytes),
        view.version
    ));
    Ok(())
}
