//! The hooks through which a repository tells its nodes of every push and every other change of a ref, before Git makes it.
//!
//! They lie in a folder of the repository's own, `velo/hooks`. The repository's configuration includes `velo/config`, which makes Git use that folder,
//! whatever `core.hooksPath` says elsewhere. The hooks of the repository's owner are run from there. `velo/config` also hands all pushes to the hook
//! `proc-receive` (see `receive.rs`): Git refuses a push where it cannot find that hook, so that no setting lets a push pass unnoticed.

use std::fs::{self, File, Metadata, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, lchown, symlink};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{FlockOperation, flock};

use crate::flush::FSYNC;
use crate::git::io_error;
use crate::{Git, GitError, RepositoryName};

/// What Velo keeps in a repository.
const FOLDER: &str = "velo";
/// The folder of hooks, in the repository.
pub(crate) const HOOKS: &str = "velo/hooks";
/// The script behind all hooks.
const SCRIPT: &str = "run";
/// What the repository's own configuration says; a path there begins where the configuration lies.
pub(crate) const INCLUDE: &str = "[include]\n\tpath = velo/config\n";
/// The hooks that Git may run in a bare repository and in working trees of one.
const NAMES: [&str; 21] = [
    "applypatch-msg",
    "commit-msg",
    "post-applypatch",
    "post-checkout",
    "post-commit",
    "post-merge",
    "post-receive",
    "post-rewrite",
    "post-update",
    "pre-applypatch",
    "pre-auto-gc",
    "pre-commit",
    "pre-merge-commit",
    "pre-push",
    "pre-rebase",
    "pre-receive",
    "prepare-commit-msg",
    "proc-receive",
    "reference-transaction",
    "sendemail-validate",
    "update",
];
/// Git does something else where these exist: they are there only where the repository's owner has them.
const MEANINGFUL: [&str; 2] = ["push-to-checkout", "post-index-change"];

/// The one hook that version 0.1.0 put among those of the owner, and a line in it.
const OLD_HOOK: &str = "reference-transaction";
const OLD_MARK: &str = "# velo: every change of a ref is logged before it is made";
/// Version 0.1.0 added this to the name of a hook that it found there.
const SET_ASIDE: &str = ".before-velo";

/// How long another process that changes the configuration is waited for.
const PATIENCE: Duration = Duration::from_secs(2);

/// A node, as its hooks need it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HookNode {
    /// The program `velo`.
    pub program: PathBuf,
    /// The node's data directory.
    pub data_dir: PathBuf,
}

/// A node that is told of all changes of a repository.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Watcher {
    /// What the repository is called there.
    pub name: RepositoryName,
    /// The node's data directory.
    pub data_dir: PathBuf,
}

fn quoted(path: &Path) -> Vec<u8> {
    let text = path.as_os_str().as_bytes();
    let parts: Vec<&[u8]> = text.split(|byte| *byte == b'\'').collect();
    [b"'", parts.join(&br"'\''"[..]).as_slice(), b"'"].concat()
}

/// The script that Git runs for every hook; its own name says which.
fn script(program: &Path) -> Vec<u8> {
    let (before, after) = include_str!("hook.sh").split_once("@VELO@").expect("a place for the program");
    [before.as_bytes(), &quoted(program), after.as_bytes()].concat()
}

/// The program in a script that is there.
fn program_in(script: &[u8]) -> Option<PathBuf> {
    let line = script.split(|byte| *byte == b'\n').find_map(|line| line.strip_prefix(b"program="))?;
    let text = line.strip_prefix(b"'")?.strip_suffix(b"'")?;
    let parts = String::from_utf8(text.to_vec()).ok()?;
    Some(parts.replace(r"'\''", "'").into())
}

/// `velo/config` of the repository that lies here.
fn settings(repository: &Path) -> Vec<u8> {
    let mut text =
        b"# Every push goes through the hooks of Velo; `velo repo remove` takes them away.\n".to_vec();
    text.extend(b"[core]\n\thooksPath = \"");
    for byte in repository.join(HOOKS).as_os_str().as_bytes() {
        text.extend((*byte == b'"' || *byte == b'\\').then_some(b'\\'));
        text.push(*byte);
    }
    text.extend(format!("\"\n\tfsync = {FSYNC}\n[receive]\n\tprocReceiveRefs = refs\n").as_bytes());
    text
}

/// The list of nodes: the name of the repository there and the data directory, one in each line.
fn list(watchers: &[Watcher]) -> Vec<u8> {
    let line = |watcher: &Watcher| {
        [watcher.name.as_str().as_bytes(), b" ", watcher.data_dir.as_os_str().as_bytes(), b"\n"].concat()
    };
    watchers.iter().flat_map(line).collect()
}

/// The nodes that are told of changes of the repository in this folder.
///
/// # Errors
/// [`GitError::Io`] where the list is there and cannot be read.
pub fn watchers(repository: &Path) -> Result<Vec<Watcher>, GitError> {
    let path = repository.join(FOLDER).join("nodes");
    let text = match fs::read(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        read => read.map_err(io_error(&path))?,
    };
    let of_line = |line: &[u8]| {
        let at = line.iter().position(|byte| *byte == b' ')?;
        let name = std::str::from_utf8(&line[..at]).ok()?.parse().ok()?;
        Some(Watcher { name, data_dir: std::ffi::OsString::from_vec(line[at + 1..].to_vec()).into() })
    };
    Ok(text.split(|byte| *byte == b'\n').filter_map(of_line).collect())
}

/// Whether two paths name one folder.
fn is_same(one: &Path, other: &Path) -> bool {
    one == other
        || matches!((fs::canonicalize(one), fs::canonicalize(other)), (Ok(one), Ok(other)) if one == other)
}

/// Whether hooks keep the program that they have. A link to the new one stays right when that is updated and the file that the link leads to goes.
fn is_better(there: &Path, new: &Path) -> bool {
    let is_link = fs::canonicalize(there).is_ok_and(|file| file != there);
    there.is_file() && (!new.is_file() || is_link && is_same(there, new))
}

impl Watcher {
    /// Whether its node has moved away or given the repository up.
    fn is_gone(&self, repository: &Path) -> bool {
        match fs::canonicalize(self.data_dir.join(format!("repositories/{}.git", self.name))) {
            Ok(there) => there != repository,
            Err(error) => error.kind() == io::ErrorKind::NotFound,
        }
    }
}

/// A repository whose hooks are changed. Only one process does so at a time.
struct Hooked<'a> {
    git: &'a Git,
    /// Where it lies, without links.
    dir: PathBuf,
    /// New files belong to whoever owns the repository: it may be root who adds it.
    owner: Metadata,
    _lock: File,
}

impl<'a> Hooked<'a> {
    fn new(git: &'a Git) -> Result<Self, GitError> {
        let dir = fs::canonicalize(git.dir()).map_err(io_error(git.dir()))?;
        let locked = || {
            let lock = File::open(&dir)?;
            flock(&lock, FlockOperation::LockExclusive)?;
            Ok((lock.metadata()?, lock))
        };
        let (owner, lock) = locked().map_err(io_error(&dir))?;
        Ok(Self { git, dir, owner, _lock: lock })
    }

    fn give(&self, path: &Path) {
        // Whoever may not give files away owns the repository, or its group does.
        let _ = lchown(path, Some(self.owner.uid()), Some(self.owner.gid()));
    }

    /// Writes a file durably where it has other content. Whether it did.
    fn put(&self, name: &str, content: &[u8], mode: u32) -> Result<bool, GitError> {
        let path = self.dir.join(name);
        let is_right = |found: &Metadata| found.permissions().mode() & 0o777 == mode;
        if fs::read(&path).is_ok_and(|there| there == content)
            && fs::metadata(&path).is_ok_and(|found| is_right(&found))
        {
            return Ok(false);
        }
        write(&path, content, mode, File::sync_all).map_err(io_error(&path))?;
        self.give(&path);
        flush_parent(&path).map_err(io_error(&path))?;
        Ok(true)
    }

    /// Makes the repository's own configuration include that of Velo, after everything else that it says of hooks.
    fn include(&self) -> Result<bool, GitError> {
        let used = self.git.line(&["config", "--local", "--includes", "--get", "core.hooksPath"]);
        if used.is_ok_and(|used| Path::new(&used) == self.dir.join(HOOKS)) {
            return Ok(false);
        }
        self.exclude()?;
        let path = self.dir.join("config");
        self.append(&path).map_err(io_error(&path)).map(|()| true)
    }

    fn exclude(&self) -> Result<(), GitError> {
        let included = self.git.line(&["config", "--local", "--get-all", "include.path", "^velo/config$"]);
        match included {
            Ok(_) => self
                .git
                .line(&["config", "--local", "--unset-all", "include.path", "^velo/config$"])
                .map(drop),
            Err(_) => Ok(()),
        }
    }

    /// Adds a section at the end of the configuration, with the lock that Git takes for that.
    fn append(&self, config: &Path) -> io::Result<()> {
        let config = fs::canonicalize(config)?;
        let mut lock = config.clone().into_os_string();
        lock.push(".lock");
        let began = std::time::Instant::now();
        let mut new = loop {
            match OpenOptions::new().write(true).create_new(true).open(&lock) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists && began.elapsed() < PATIENCE => {
                    std::thread::sleep(Duration::from_millis(10));
                }
                opened => break opened?,
            }
        };
        let written = (|| {
            let mut text = fs::read(&config)?;
            if text.last().is_some_and(|last| *last != b'\n') {
                text.push(b'\n');
            }
            text.extend(INCLUDE.as_bytes());
            new.write_all(&text)?;
            new.set_permissions(fs::metadata(&config)?.permissions())?;
            new.sync_all()?;
            self.give(Path::new(&lock));
            fs::rename(&lock, &config)
        })();
        written.inspect_err(|_| _ = fs::remove_file(&lock))?;
        flush_parent(&config)
    }

    /// The folder whose hooks Git would run without those of Velo, as far as the repository's own configuration says.
    fn owners_hooks(&self) -> PathBuf {
        let said = self.git.line(&["config", "--local", "--path", "--get", "core.hooksPath"]);
        self.dir.join(said.ok().filter(|path| !path.is_empty()).unwrap_or_else(|| "hooks".to_owned()))
    }

    /// Takes away the hook of version 0.1.0, if it is there and `is_meant`, and puts back what it had set aside. Whether it did.
    fn remove_old(&self, is_meant: impl Fn(&str) -> bool) -> Result<bool, GitError> {
        let dir = self.owners_hooks();
        let (hook, before) = (dir.join(OLD_HOOK), dir.join(format!("{OLD_HOOK}{SET_ASIDE}")));
        let text =
            fs::read(&hook).map(|text| String::from_utf8_lossy(&text).into_owned()).unwrap_or_default();
        if !text.contains(OLD_MARK) || !is_meant(&text) {
            return Ok(false);
        }
        let done = if before.exists() { fs::rename(&before, &hook) } else { fs::remove_file(&hook) };
        done.map_err(io_error(&hook)).map(|()| true)
    }
}

fn flush_parent(path: &Path) -> io::Result<()> {
    File::open(path.parent().unwrap_or(path))?.sync_all()
}

/// Writes a new file under a name that nobody knows, and gives it its name then: one that is there could be a link to another.
fn write(path: &Path, content: &[u8], mode: u32, flush: fn(&File) -> io::Result<()>) -> io::Result<()> {
    let dir = path.parent().unwrap_or(path);
    let mut new = tempfile::NamedTempFile::new_in(dir)?;
    new.write_all(content)?;
    new.as_file().set_permissions(fs::Permissions::from_mode(mode))?;
    flush(new.as_file())?;
    new.persist(path).map(drop).map_err(|error| error.error)
}

/// Lets the hooks of a repository tell this node of its changes, as well as those that they tell already. What version 0.1.0 had installed is replaced. Whether
/// anything had to be changed.
///
/// # Errors
/// [`GitError`].
pub fn install_hook(git: &Git, node: &HookNode, name: &RepositoryName) -> Result<bool, GitError> {
    let hooked = Hooked::new(git)?;
    let (dir, hooks) = (&hooked.dir, hooked.dir.join(HOOKS));
    let own = Watcher { name: name.clone(), data_dir: node.data_dir.clone() };
    let mut all = watchers(dir)?;
    all.retain(|other| {
        let is_own = other.name == own.name && is_same(&other.data_dir, &own.data_dir);
        !is_own && !other.is_gone(dir)
    });
    all.push(own);
    all.sort_by(|one, other| (&one.name, &one.data_dir).cmp(&(&other.name, &other.data_dir)));
    let mut changed = !hooks.is_dir();
    if changed {
        fs::create_dir_all(&hooks).map_err(io_error(&hooks))?;
        for made in [&dir.join(FOLDER), &hooks] {
            fs::set_permissions(made, fs::Permissions::from_mode(0o755)).map_err(io_error(made))?;
            hooked.give(made);
        }
    }
    changed |= hooked.put("velo/nodes", &list(&all), 0o644)?;
    let there = fs::read(hooks.join(SCRIPT)).ok().and_then(|text| program_in(&text));
    let kept = there.filter(|there| is_better(there, &node.program));
    changed |= hooked.put("velo/hooks/run", &script(kept.as_ref().unwrap_or(&node.program)), 0o755)?;
    let owners = hooked.owners_hooks();
    let names = NAMES.into_iter().chain(MEANINGFUL.into_iter().filter(|name| owners.join(name).exists()));
    for name in names {
        let hook = hooks.join(name);
        if fs::read_link(&hook).is_ok_and(|to| to == Path::new(SCRIPT)) {
            continue;
        }
        let _ = fs::remove_file(&hook);
        symlink(SCRIPT, &hook).map_err(io_error(&hook))?;
        hooked.give(&hook);
        changed = true;
    }
    changed |= hooked.put("velo/config", &settings(dir), 0o644)?;
    // Pushes that have begun before still use the old hook: it goes the next time.
    if hooked.include()? {
        return Ok(true);
    }
    Ok(hooked.remove_old(|_| true)? || changed)
}

/// The same for a repository that is being made in `staging` and will lie at `dir`.
pub(crate) fn put_hooks(
    staging: &Path,
    dir: &Path,
    node: &HookNode,
    name: &RepositoryName,
) -> Result<(), GitError> {
    let hooks = staging.join(HOOKS);
    // The caller flushes all files of the new repository together.
    let write = |path: &Path, content: &[u8], mode| write(path, content, mode, |_| Ok(()));
    let put = || {
        fs::create_dir_all(&hooks)?;
        let watcher = Watcher { name: name.clone(), data_dir: node.data_dir.clone() };
        write(&staging.join("velo/nodes"), &list(&[watcher]), 0o644)?;
        write(&staging.join("velo/config"), &settings(dir), 0o644)?;
        write(&hooks.join(SCRIPT), &script(&node.program), 0o755)?;
        NAMES.into_iter().try_for_each(|name| symlink(SCRIPT, hooks.join(name)))
    };
    put().map_err(io_error(&hooks))
}

/// The hooks tell this node no more. Where they tell no other one, they are taken away.
///
/// # Errors
/// [`GitError`].
pub fn remove_hook(git: &Git, data_dir: &Path, name: &RepositoryName) -> Result<(), GitError> {
    let hooked = Hooked::new(git)?;
    // That of version 0.1.0 names the repository at the end of its command.
    hooked.remove_old(|text| text.contains(&format!(" {name} \"$1\"")))?;
    let mut left = watchers(&hooked.dir)?;
    left.retain(|other| {
        !(other.is_gone(&hooked.dir) || other.name == *name && is_same(&other.data_dir, data_dir))
    });
    if !left.is_empty() {
        return hooked.put("velo/nodes", &list(&left), 0o644).map(drop);
    }
    hooked.exclude()?;
    let own = hooked.dir.join(FOLDER);
    match fs::remove_dir_all(&own) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(io_error(&own)(error)),
        _ => Ok(()),
    }
}

/// What the owner of a repository has as this hook in a folder.
pub(crate) fn owners_hook(folder: &Path, name: &str) -> Option<PathBuf> {
    let is_old = |path: &Path| {
        name == OLD_HOOK && fs::read(path).is_ok_and(|text| String::from_utf8_lossy(&text).contains(OLD_MARK))
    };
    let is_program =
        |path: &PathBuf| rustix::fs::access(path, rustix::fs::Access::EXEC_OK).is_ok() && !is_old(path);
    [folder.join(format!("{name}{SET_ASIDE}")), folder.join(name)].into_iter().find(is_program)
}

#[cfg(test)]
mod tests;
