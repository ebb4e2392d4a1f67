//! The steps of every get: choose the destination, compare it, check conflicts and space, stage, and rename.
//!
//! A [`Source`] supplies the bytes: the node of this host, or a server.

mod directory;
mod file;
mod source;

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use velo_context::exit::Failure;
use velo_context::node::Node;
use velo_object::{Entry, EntryKind, ObjectId, Tree};

pub(super) use self::file::summary as file_summary;
pub(super) use self::source::{FilePlan, Plan, Source};
use super::selection::{Selection, warn_of_mistakes};
use super::{Request, Summary, naming, special};
use crate::beneath;

/// The settings of one get.
#[derive(Clone, Copy)]
pub(super) struct Driver<'a> {
    pub(super) node: &'a Node,
    pub(super) request: &'a Request,
    /// Skip the check for free space.
    pub(super) force: bool,
}

impl Driver<'_> {
    /// Gets the requested part of a tree.
    pub(super) fn get_tree(
        &self,
        source: &mut impl Source,
        id: ObjectId,
        tree: &Tree<Vec<u8>>,
        dest: &Path,
    ) -> anyhow::Result<Summary> {
        let filter = &self.request.filter;
        let single = tree.find(filter.path.as_bytes()).filter(Entry::has_content);
        if special::is_special(dest) {
            let entry = single.filter(|entry| entry.kind != EntryKind::Symlink).ok_or_else(|| {
                Failure::usage(format!("`{}` takes one regular file: select it with --path", dest.display()))
            })?;
            self.request.check_for_file()?;
            return Ok(Summary { id: id.to_string(), ..source.stream_entry(tree, &entry, dest)? });
        }
        let Some(entry) = single else {
            let selection = Selection::new(tree, filter, None)?;
            warn_of_mistakes(&self.node.output, tree, self.request);
            return self.update_directory(source, id, &selection, dest);
        };
        self.request.check_for_file()?;
        let entry_name = OsStr::from_bytes(beneath::split(entry.path).1);
        let dest = if naming::is_folder(dest) { dest.join(entry_name) } else { dest.to_owned() };
        let dest = if entry.kind == EntryKind::Symlink { dest } else { special::resolve_link(&dest) };
        let (parent, name) = naming::split(&dest)?;
        self.update_directory(source, id, &Selection::new(tree, filter, Some(name.as_bytes()))?, parent)
    }

    /// Gets a single file.
    pub(super) fn get_blob(
        &self,
        source: &mut impl Source,
        id: ObjectId,
        dest: &Path,
    ) -> anyhow::Result<Summary> {
        self.request.check_for_file()?;
        if !self.request.filter.path.is_empty() {
            return Err(Failure::usage("this is a single file: omit --path"));
        }
        if naming::is_folder(dest) {
            let dest = dest.display();
            return Err(Failure::usage(format!("{dest} is a directory and {id} is a file: name the file")));
        }
        if special::is_special(dest) {
            return source.stream_blob(id, dest);
        }
        self.update_file(source, id, &special::resolve_link(dest))
    }
}
