//! Changes of files behind Velo's back, in a store or in a user directory.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{FileExt as _, PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use rand::RngExt as _;
use rustix::mm::{MapFlags, ProtFlags, mmap, munmap};

use crate::catalog::PATHS;
use crate::model::stamp;
use crate::sequence::{Action, Sequence};
use crate::statistics::Outcome;

pub const FAULTS: &[Action] = &[
    ("edit", 6, |sequence| modify(sequence, "edit", edit)),
    ("edit with old mtime", 3, |sequence| modify(sequence, "edit with old mtime", edit_and_restore_mtime)),
    ("mapped write", 6, |sequence| modify(sequence, "mapped write", write_through_mapping)),
    ("truncate", 2, |sequence| modify(sequence, "truncate", |path, offset| open(path)?.set_len(offset))),
    ("append", 1, |sequence| modify(sequence, "append", append)),
    ("replace", 2, |sequence| modify(sequence, "replace", replace)),
    ("delete", 4, |sequence| modify(sequence, "delete", |path, _| fs::remove_file(path))),
    ("touch", 2, |sequence| modify(sequence, "touch", |path, _| open(path)?.set_modified(SystemTime::now()))),
    ("chmod", 2, |sequence| modify(sequence, "chmod", |path, _| make_writable(path))),
    ("rename", 3, |sequence| relocate(sequence, "rename", |from, to| fs::rename(from, to))),
    ("hard link", 4, |sequence| relocate(sequence, "hard link", |from, to| fs::hard_link(from, to))),
    ("symbolic link", 1, link_to_edited_copy),
    ("new file", 1, create_file),
];

fn choose_user_path(sequence: &mut Sequence) -> Option<PathBuf> {
    let paths = if sequence.chance(0.6) { &PATHS[..2] } else { &PATHS };
    Some(sequence.choose_directory().join(sequence.choose(paths)?))
}

/// Chooses a user's file, or a blob, pack or outboard in the store. Returns its path and an offset in it.
fn choose_target(sequence: &mut Sequence) -> Option<(PathBuf, u64)> {
    let path = if sequence.chance(0.6) {
        choose_user_path(sequence)?
    } else {
        let stored = sequence.choose(&sequence.model.nodes[sequence.node].stored_files())?;
        if sequence.chance(0.15) { stored.with_extension("ob") } else { stored }
    };
    let (_, size, ..) = stamp(&path).filter(|stamp| stamp.1 > 0)?;
    // The second piece is short, and would rarely be hit otherwise.
    let start = if size > 1 << 20 && sequence.chance(0.3) { 1 << 20 } else { 0 };
    Some((path, sequence.random.random_range(start..size)))
}

fn apply(sequence: &mut Sequence, path: &Path, change: impl FnOnce() -> io::Result<()>) -> Option<Outcome> {
    sequence.model.apply_fault(sequence.node, path, || match change() {
        // The node has just quarantined the file.
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        result => result.expect("the fault is injected"),
    });
    Some(Outcome::Succeeded)
}

fn modify(sequence: &mut Sequence, kind: &str, change: fn(&Path, u64) -> io::Result<()>) -> Option<Outcome> {
    let (path, offset) = choose_target(sequence)?;
    sequence.log(format!("FAULT {kind} {} at {offset}", path.display()));
    apply(sequence, &path, || change(&path, offset))
}

/// Renames or links a file to a path in a user directory.
fn relocate(
    sequence: &mut Sequence,
    kind: &str,
    change: fn(&Path, &Path) -> io::Result<()>,
) -> Option<Outcome> {
    let (from, _) = choose_target(sequence)?;
    let to = choose_user_path(sequence).filter(|to| *to != from)?;
    sequence.delete(&to);
    sequence.log(format!("FAULT {kind} {} to {}", from.display(), to.display()));
    apply(sequence, &from, || change(&from, &to))
}

/// Replaces a user's file with a symbolic link to a file of the same size and other content.
fn link_to_edited_copy(sequence: &mut Sequence) -> Option<Outcome> {
    let path = choose_user_path(sequence).filter(|path| stamp(path).is_some_and(|stamp| stamp.1 > 0))?;
    let copy = sequence.current_node().dir.join(format!("copy{}", sequence.step));
    sequence.log(format!("FAULT symbolic link {} to {}", path.display(), copy.display()));
    apply(sequence, &path, || {
        fs::copy(&path, &copy)?;
        edit(&copy, 0)?;
        fs::remove_file(&path)?;
        symlink(&copy, &path)
    })
}

fn create_file(sequence: &mut Sequence) -> Option<Outcome> {
    let path = choose_user_path(sequence)?;
    sequence.delete(&path);
    sequence.log(format!("FAULT new file {}", path.display()));
    apply(sequence, &path, || fs::write(&path, "unrelated content"))
}

fn make_writable(path: &Path) -> io::Result<()> {
    fs::set_permissions(path, Permissions::from_mode(fs::metadata(path)?.permissions().mode() | 0o200))
}

/// Opens a file for writing. Only root can open a file of the store without changing its metadata.
fn open(path: &Path) -> io::Result<File> {
    let open = || File::options().read(true).write(true).open(path);
    open().or_else(|_| make_writable(path).and_then(|()| open()))
}

fn edit(path: &Path, offset: u64) -> io::Result<()> {
    let file = open(path)?;
    let mut byte = [0u8];
    file.read_at(&mut byte, offset)?;
    file.write_all_at(&[byte[0].wrapping_add(1)], offset)
}

fn edit_and_restore_mtime(path: &Path, offset: u64) -> io::Result<()> {
    let mtime = fs::metadata(path)?.modified()?;
    edit(path, offset)?;
    open(path)?.set_modified(mtime)
}

fn append(path: &Path, _offset: u64) -> io::Result<()> {
    edit(path, fs::metadata(path)?.len())
}

/// Saves a changed file as editors do, with a new inode.
fn replace(path: &Path, offset: u64) -> io::Result<()> {
    let temporary = path.with_extension("new");
    fs::copy(path, &temporary)?;
    edit(&temporary, offset)?;
    fs::rename(temporary, path)
}

/// On tmpfs, a write to a mapped page that was read first changes no timestamp. This simulates bit rot.
fn write_through_mapping(path: &Path, offset: u64) -> io::Result<()> {
    let file = open(path)?;
    let len = file.metadata()?.len().min(offset + 1) as usize;
    let protection = ProtFlags::READ | ProtFlags::WRITE;
    // SAFETY: The kernel chooses an unused address and rejects an empty mapping. The byte is inside the file,
    // which only this thread truncates, and no reference into the mapping exists.
    unsafe {
        let start = mmap(std::ptr::null_mut(), len, protection, MapFlags::SHARED, &file, 0)?;
        let byte = start.cast::<u8>().add(len - 1);
        byte.write_volatile(byte.read_volatile().wrapping_add(1));
        Ok(munmap(start, len)?)
    }
}
