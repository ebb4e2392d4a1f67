//! Who may read what was put, where no tree says it: a single file, and the top folder of a tree. An id stands for bytes alone, so the
//! node where they were put remembers it, in velod's book.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use velo_object::{ObjectId, Readers};
use velo_socket::{Attribute, Client};

use crate::output::Output;

/// Who may read the file at a path. What is no file here, such as an export of QEMU, is taken for private.
pub fn of(path: &Path) -> Readers {
    std::fs::metadata(path).map_or(Readers::Owner, |metadata| Readers::of(metadata.permissions().mode(), 4))
}

/// Says where this is kept, if not everybody may read what was put.
pub fn warn(output: &Output, path: &Path, readers: Readers) {
    if readers != Readers::Everybody {
        output.note(format!(
            "{} is not world-readable: `velo get` keeps this restriction on this node, but other nodes apply their umask",
            path.display(),
        ));
    }
}

/// Remembers it. What everybody may read needs no entry.
pub fn remember(velod: &mut Client, id: ObjectId, readers: Readers) -> anyhow::Result<()> {
    let value = match readers {
        Readers::Owner => Some("owner"),
        Readers::Group => Some("group"),
        Readers::Everybody => None,
    };
    Ok(velod.set_attribute(Attribute::Readers, id, value)?)
}

/// Who may read it, as far as this node knows.
pub fn recall(velod: &mut Client, id: ObjectId) -> anyhow::Result<Readers> {
    Ok(match velod.attribute(Attribute::Readers, id)?.as_deref() {
        None => Readers::Everybody,
        Some("group") => Readers::Group,
        Some(_) => Readers::Owner,
    })
}
