//! The private writes of a tenant as plain files.
//!
//! The writes to each overlay are a *layer*, with a directory of their own:
//!
//! | path | content |
//! |---|---|
//! | `LAYER/files/` | the files that were created or changed |
//! | `LAYER/removed` | the paths that were removed, each with a zero byte after it |
//! | `LAYER/replaced` | likewise, the directories that hide all that the content below has in them |
//! | `LAYER/base` | the id of the content below, if it has one. Releases before 0.18.0 neither write nor read it |
//!
//! `LAYER` is `root`, `project`, or the path of a mount with `%2F` for each slash.

use std::collections::{BTreeMap, HashSet};
use std::ffi::{CStr, CString, OsStr};
use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt, symlink};
use std::path::{Component, Path, PathBuf};

use anyhow::{Context, Result, ensure};

use crate::setup::Step;

const FILES: &str = "files";
const REMOVED: &str = "removed";
const REPLACED: &str = "replaced";
const BASE: &str = "base";

/// The place of one overlay's writes.
#[derive(Debug, Clone)]
pub struct Layer {
    pub name: String,
    /// The directory in the tenant's tmpfs.
    pub upper: String,
    /// The path in the tenant.
    pub dest: PathBuf,
}

/// Returns the name of the layer for a path in the tenant. That of the project does not depend on its path.
pub fn layer_name(dest: &Path, project: Option<&Path>) -> String {
    let escape = |path: &Path| path.to_string_lossy().replace('%', "%25").replace('/', "%2F");
    match project.and_then(|project| dest.strip_prefix(project).ok()) {
        Some(inner) if inner.as_os_str().is_empty() => "project".to_owned(),
        Some(inner) => format!("project%2F{}", escape(inner)),
        None if dest.parent().is_none() => "root".to_owned(),
        None => escape(&PathBuf::from_iter(dest.components())),
    }
}

/// Returns the attribute with which overlayfs marks a replaced directory.
fn opaque_attribute() -> &'static CStr {
    if rustix::process::geteuid().is_root() { c"trusted.overlay.opaque" } else { c"user.overlay.opaque" }
}

/// Lists all paths below a directory, each directory before its entries.
fn walk(root: &Path, is_wanted: impl Fn(&Path) -> bool) -> Result<Vec<(PathBuf, fs::Metadata)>> {
    let mut found = Vec::new();
    let mut pending = vec![PathBuf::new()];
    while let Some(dir) = pending.pop() {
        for entry in root.join(&dir).read_dir().with_context(|| format!("cannot list {}", dir.display()))? {
            let (path, metadata) =
                entry.and_then(|entry| Ok((dir.join(entry.file_name()), entry.metadata()?)))?;
            if is_wanted(&path) {
                pending.extend(metadata.is_dir().then(|| path.clone()));
                found.push((path, metadata));
            }
        }
    }
    Ok(found)
}

/// Returns the directory with the saved files of a layer.
pub fn saved_files(saved: &Path, name: &str) -> PathBuf {
    saved.join(name).join(FILES)
}

/// Returns the id of the content over which the writes to a path of the tenant were saved, if that is recorded.
pub fn saved_base(saved: &Path, dest: &Path, project: Option<&Path>) -> Option<String> {
    let path = saved.join(layer_name(dest, project)).join(BASE);
    path.symlink_metadata().ok().filter(fs::Metadata::is_file)?;
    fs::read_to_string(path).ok()
}

/// Returns the steps that fill a layer from saved writes. Symbolic links come last, so that nothing is written through one.
pub fn restore(saved: &Path, layer: &Layer) -> Result<Vec<Step>> {
    let files = saved_files(saved, &layer.name);
    let mut steps = Vec::new();
    let mut links = Vec::new();
    if !saved.join(&layer.name).exists() {
        return Ok(steps);
    }
    ensure!(
        !saved.join(&layer.name).is_symlink() && !files.is_symlink(),
        "its layer {} is a symbolic link",
        layer.name
    );
    let c_path = |path: &Path| CString::new(path.as_os_str().as_bytes());
    let in_upper = |path: &Path| c_path(&Path::new(&layer.upper).join(path));
    for (path, metadata) in walk(&files, |_| true)? {
        let source = files.join(&path);
        let dest = in_upper(&path)?;
        match metadata.file_type() {
            kind if kind.is_dir() => steps.push(Step::CreateDir(dest)),
            kind if kind.is_symlink() => {
                links.push(Step::Link { target: c_path(&source.read_link()?)?, path: dest })
            }
            _ => steps.push(Step::Copy { source: c_path(&source)?, dest, mode: metadata.mode() & 0o777 }),
        }
    }
    for list in [REMOVED, REPLACED] {
        let paths = fs::read(saved.join(&layer.name).join(list))?;
        for path in paths
            .split(|byte| *byte == 0)
            .filter(|path| !path.is_empty())
            .map(|path| Path::new(OsStr::from_bytes(path)))
        {
            ensure!(
                path.components().all(|part| matches!(part, Component::Normal(_))),
                "it has the path {}",
                path.display()
            );
            let path = in_upper(path)?;
            steps.push(if list == REMOVED {
                Step::Whiteout(path)
            } else {
                Step::Mark { path, attribute: opaque_attribute() }
            });
        }
    }
    steps.extend(links);
    Ok(steps)
}

/// The private writes of a tenant that has ended.
#[derive(Debug)]
pub struct Writes {
    /// The tenant's tmpfs, which this keeps alive.
    pub(crate) scratch: File,
    pub(crate) layers: Vec<Layer>,
    /// The tenant's paths of mount points, and of the files that each start writes.
    pub(crate) generated: HashSet<PathBuf>,
}

impl Writes {
    /// Copies them into an empty directory. Sockets and pipes are left out. `bases` has the ids of the content at paths of
    /// the tenant.
    pub fn save(&self, dir: &Path, bases: &BTreeMap<PathBuf, String>) -> Result<()> {
        let save = |layer: &Layer| {
            self.save_layer(layer, dir, bases.get(&layer.dest))
                .with_context(|| format!("cannot read the writes to {}", layer.dest.display()))
        };
        self.layers.iter().try_for_each(save)
    }

    /// Returns whether the tenant has left something in `/dev/shm`, which is not saved.
    pub fn has_shared_memory(&self) -> bool {
        fs::read_dir(format!("/proc/self/fd/{}/shm", self.scratch.as_raw_fd()))
            .is_ok_and(|mut entries| entries.next().is_some())
    }

    fn save_layer(&self, layer: &Layer, dir: &Path, base: Option<&String>) -> Result<()> {
        let upper = PathBuf::from(format!("/proc/self/fd/{}/{}", self.scratch.as_raw_fd(), layer.upper));
        let entries = walk(&upper, |path| !self.generated.contains(&layer.dest.join(path)))?;
        if entries.is_empty() {
            return Ok(());
        }
        let files = saved_files(dir, &layer.name);
        let mut removed = Vec::new();
        let mut replaced = Vec::new();
        fs::create_dir_all(&files)?;
        for (path, metadata) in entries {
            let source = upper.join(&path);
            let dest = files.join(&path);
            let kind = metadata.file_type();
            let listed = || path.as_os_str().as_bytes().iter().copied().chain([0]);
            if kind.is_dir() {
                fs::create_dir(dest)?;
                let mut value = [0];
                if rustix::fs::lgetxattr(&source, opaque_attribute(), &mut value).is_ok() && value == *b"y" {
                    replaced.extend(listed());
                }
            } else if kind.is_symlink() {
                symlink(source.read_link()?, dest)?;
            } else if kind.is_char_device() {
                removed.extend(listed());
            } else if kind.is_file() {
                fs::copy(source, dest).with_context(|| format!("cannot copy {}", path.display()))?;
            }
        }
        base.map(|id| fs::write(files.with_file_name(BASE), id)).transpose()?;
        fs::write(files.with_file_name(REMOVED), removed)?;
        Ok(fs::write(files.with_file_name(REPLACED), replaced)?)
    }
}
